"""Shares the keys of accounts' texts between replicas, and schedules erasure (`engine.storage.erasure`)."""
