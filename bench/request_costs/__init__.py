"""Counts the work of one request in units that do not depend on the machine."""
