"""Pure logic for split accounts: routing, arithmetic over buckets, and marks.

A split account has one *bucket* in every group, so that a transfer with it runs inside one group. `buckets` chooses
that group, `pools` computes what the buckets can spend together, and `marks` carries that amount into a log record.
`engine.service.recall` explains the whole mechanism, and docs/internals/split-accounts.md gives the reasons.
"""
