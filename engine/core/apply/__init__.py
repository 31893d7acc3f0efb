"""Applies log records to the ledger state with the compiled kernel."""
