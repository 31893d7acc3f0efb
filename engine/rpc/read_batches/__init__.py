"""Collects concurrent reads into batches, in routers and in replicas. See docs/internals/reads.md."""
