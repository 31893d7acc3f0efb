"""Reads this group's side of cross-group transactions from the store: their states, the open ones, and responses to
retries.
"""
