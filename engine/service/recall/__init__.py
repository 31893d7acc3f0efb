"""Recalls: how a leader gets a final outcome for a request that its bucket of a split account cannot decide alone.

**The problem.** A split account has a bucket in every group, and its balance limit applies to their sum. A bucket can
accept a payment that it covers. It cannot refuse one, because the money may be in another bucket.

**The steps.** The kernel reports such a request as underfunded (SHORT) and stores nothing. The request then waits in
its leader, which runs *rounds* for all waiting requests together:

1. A *funding round* reads all buckets and moves the missing money to this group, with half of the source's surplus. The
   leader then logs the requests again. This is the usual case, and it needs only the groups that have enough money.
2. If that cannot help, a *judging round* reads all buckets twice, and moves money between the readings. The leader
   logs the requests with a *mark*, which says what the whole account had (`engine.core.split.marks`). The kernel then
   validates them as if the account were not split.
3. If a request is still underfunded, the next judging round *seals* the buckets, which makes their leaders hold back
   new transfers for a moment, and gathers all of the money.

**The invariants.** A bucket spends only its own money, except with FORCE, so the account stays within its limit (I5). A
request is refused only if the whole account had too little at some moment while the request waited (I6). Neither
depends on seals, clocks or a leader's memory: totals that only grow prove the mark, and the kernel checks the local
bucket's totals again when it applies the record. Seals and turns (`turns`) only make a round finish under load, with
one exception that `turns` explains.

**After a crash.** A recall stores no state. A move is an ordinary cross-group transaction, which recovery workers
finish. A waiting request has no outcome, so its caller retries the same id, and the next leader starts again.

**Example.** An account has 70 in group 0 and 30 in group 1. Group 1 must pay 50. Its leader moves the missing 20 plus
half of group 0's remaining 50, and the payment leaves 25 in each bucket. A further payment of 60 cannot be funded. Two
readings show 50, so the leader logs the payment with a mark of 50, and the kernel refuses it.

**Modules.** `needs` estimates what requests need, `peers` reads buckets and moves money, and `rounds` runs the rounds.
`waits` takes one call through the steps above, and `turns` tracks the requests of other leaders. `pauses` stops the
other buckets while an account is frozen or closed. `recalls` connects these modules to a replica, and pays the debts
that FORCE leaves. docs/internals/split-accounts.md gives the reasons.
"""
