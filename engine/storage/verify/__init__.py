"""Verifies a data folder offline from its first block, trusting nothing but the journal's hash chain."""
