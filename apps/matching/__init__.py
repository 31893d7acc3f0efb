"""Statements of banks and payment providers, matched with the entries of an account: reads, decides, asks and posts."""
