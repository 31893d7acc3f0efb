"""Compares this engine with alternative ledgers, using the same workloads on the same machine."""
