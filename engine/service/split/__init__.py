"""Serves the requests that create, read and change the buckets of split accounts, and the steps that need a recall."""
