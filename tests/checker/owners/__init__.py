"""Owners of accounts and limited callers, in every mode."""
