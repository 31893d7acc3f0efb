"""Stores, archives and damaged files for tests of storage."""
