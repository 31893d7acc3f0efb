"""Drives cross-group transactions through one queue per group. Routers and recovery workers share this package.

**The problem.** A request and its log record cost as much as dozens of transfers. Transactions of all kinds, phases and
callers must therefore share requests, but a slow group or transfer must not delay the others.

**The steps.**

1. A `transaction.TransactionDriver` takes its next steps from the rules (`engine.core.cross_group.driver`), and puts
   each into the *lane* of its group as an *item* (`items`). Lookups and the work of a router's rounds are items too.
2. The lane (`lanes`) sends all waiting items in one request after its previous request has ended or is overdue.
3. The `sender` encodes items of the same kind as one *part* of that request. It sends a part separately if the leader
   would have to wait for it, or rejects only some of its items.
4. Each item receives its own response or fault, and its driver continues with step 1.
5. Steps for which no caller waits join a later request (`background`).

**The invariant.** Every item ends exactly once, by its deadline. Its fault says "not logged" only if no request that
carried the item can have been logged.

**After a crash.** Nothing here is stored. A retry or a recovery worker continues from the groups' logged states.

**Example.** Sixty-four callers each post a purchase and its fee between two groups. Each lane sends one request with
the RESERVE steps and one with the DECIDE steps. The COMMIT steps travel with the callers' next purchases.
"""
