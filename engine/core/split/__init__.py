"""Split accounts: where a transfer runs, what buckets hold together, what keeps them near the demand.

docs/concepts/split-accounts.md explains them.
"""
