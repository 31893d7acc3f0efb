"""Checks callers whose posts share batches, so that routers hold decisions and leaders join records."""
