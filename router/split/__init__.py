"""Funds, reads, splits and merges split accounts (docs/concepts/split-accounts.md)."""
