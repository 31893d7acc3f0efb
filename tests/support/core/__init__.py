"""Scenarios and random histories for tests of the ledger rules."""
