"""The kernel: the rules of the ledger, compiled, on arrays. Called by `engine.core.apply_batch` and `steps`."""
