"""Split accounts: spreads one busy account over all groups, and still presents it as one account.

**The problem.** A fee or settlement account takes part in transfers with accounts of every group. Most of those
transfers need a cross-group transaction, and all of them load the account's home group. Splitting gives the account a
*bucket* in every group, so that each transfer runs inside the other account's group. A balance limit still applies to
the sum of the buckets, which no single group can see.

**Terms.** A bucket has two rows. The *head* has the account's own id and books callers' transfers. The *share account*
is system-owned and books *moves*, which are cross-group transactions between two buckets. A bucket can spend the sum of
both rows. Group 0's journal is the *directory* of split accounts, and each router caches it as a `SplitMap`.

**The steps** of a payment from a split account with a limit:

1. The router sends the transfer to the other account's home group, which posts it if the local bucket covers it.
2. If the bucket is underfunded, the group logs nothing and responds SHORT. It also holds back the batch's later
   transfers that depend on this one.
3. The router reads all buckets. If they have enough in total, it moves money to the underfunded bucket and posts the
   transfer again.
4. If they do not, the router reads the buckets a second time. Inflow and outflow only grow, so the second reading's
   inflow minus the first reading's outflow is an upper bound on the funds between the readings. If that bound is below
   the amount, the router has the group log the refusal.
5. If the transfer is neither paid nor proven unaffordable in time, the caller receives a retryable fault.

**The invariants.** No bucket spends more than it has, except with FORCE, so the account stays within its limit (I5). A
transfer is refused for insufficient funds only if the whole account had too little at some moment (I6). Moves never
touch heads, so the heads always add up to the account's balance.

**After a crash.** The router stores nothing. Recovery workers finish an interrupted move like any cross-group
transaction, and the money stays in the account. A SHORT response logged nothing, so the caller can retry the same id. A
split is logged in the home group first, and any router's background round completes an interrupted split.

**Example.** An account has 100, with 70 in group 0 and 30 in group 1. It pays 50 to a customer in group 1, which
responds SHORT. The router moves the missing 20 plus half of group 0's remaining 50, so the buckets hold 25 and 75. The
payment then leaves 25 and 25. A further payment of 60 is refused after two readings have bounded the funds at 50.

**Modules.** `buckets` reads, creates and funds buckets, and `reads` combines them for balances and statements.
`splitting`, `closing` and `rebalancing` manage an account's life cycle. Routing and funding live elsewhere:
`router.split_map` routes rows, and `router.funding` and `router.cross_group.shortfall_retry` implement steps 3 to 5.
The pure arithmetic is in `engine.core.split`, and docs/internals/split-accounts.md gives the reasons for the design.
"""
