"""Lets concurrent callers compete for a few accounts, under overload and with cancelled calls."""
