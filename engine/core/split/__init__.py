"""Pure logic for split accounts: routing, arithmetic over buckets, and rebalancing.

A split account has one *bucket* in every group, so that a transfer with it runs inside one group. `buckets` chooses
that group, `pools` computes what the buckets can spend together and proves refusals, and `rebalancer` chooses
background moves between buckets. The `router.split` package explains the whole mechanism, and
docs/internals/split-accounts.md gives the reasons.
"""
