"""Holds the requests whose outcome depends on an open cross-group transaction, and gives each of them a turn."""
