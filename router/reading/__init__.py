"""Serves the router's reads, and merges the responses of the groups."""
