"""Compares every response of a cluster with the model, while the cluster grows, fails and is restored.

See "Lifecycle" in docs/internals/testing.md.
"""
