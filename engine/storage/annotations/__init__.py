"""Stores the annotations and redactions of transfers (`engine.core.annotations`)."""
