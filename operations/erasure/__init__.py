"""Finds what belongs to a customer, and confirms its erasure, for the command `erase`."""
