"""Split accounts: spreads one busy account over all groups, and still presents it as one account.

Splitting gives an account a *bucket* in every group, so that each transfer runs inside the other account's group. A
bucket has two rows. The *head* has the account's own id and books callers' transfers. The *share account* is
system-owned and books moves between buckets. Group 0's journal is the *directory* of split accounts.

A router creates buckets (`splitting`, `maintenance`), routes transfers to them (`router.split.split_map`), and combines
them for reads (`reads`). It moves no money: the leaders fund their own buckets and decide refusals
(`engine.service.recall`). docs/internals/split-accounts.md gives the reasons for the design.
"""
