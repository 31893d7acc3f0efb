"""Measures how the servers' CPU time and memory grow with the size of a request."""
