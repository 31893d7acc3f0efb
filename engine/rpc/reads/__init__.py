"""Serves reads in batches, in routers and in replicas. See docs/internals/reads.md."""
