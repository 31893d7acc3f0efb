"""Reads what this group has stored about cross-group transactions.

That covers their states, the list of open transactions, and the responses to retried two-phase commit requests.
"""
