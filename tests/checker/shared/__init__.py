"""Checks callers whose posts and chains share batches, so that routers form arrays and leaders join records."""
