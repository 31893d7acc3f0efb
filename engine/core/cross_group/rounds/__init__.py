"""The compiled loops with which a router takes the transactions of many calls through rounds, without drivers.

docs/internals/cross-group.md describes the protocol, and `router.posting.rounds` calls these loops.

- `table` defines the arrays that hold each transaction's phase, and collects the transactions that have ended.
- `planning` enters a call's transfers and chains into the table.
- `coordinators` chooses the coordinator of a chain, and the order of its participants.
- `originals` gives a chain of reversals the coordinator of its original transfers.
- `requests` sorts the work that is due by group, and builds the requests of a round.
- `responses` advances the transactions.

**The invariant.** Each ordinary step has exactly the bytes that a driver would send (`engine.core.cross_group.driver`).
A table handles only success, and a refusal by a transaction's only participant. After any other response, the whole
transaction *leaves* the table, and a driver continues from the responses so far. Retries, conflicts and withdrawals
thus have a single implementation, and recovery workers cannot tell a table from drivers.
"""
