"""Histories and an in-memory ledger for tests of the chaos checker."""
