"""Logs annotations and redactions of transfers, and copies them to other groups (`engine.core.annotations`)."""
