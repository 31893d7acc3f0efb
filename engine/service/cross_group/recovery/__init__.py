"""Recovery: each group's leader finishes the cross-group transactions that a router left open.

A router drives a cross-group transaction but stores nothing. If it crashes after a participant has prepared, money
stays reserved until the participant learns the coordinator's decision. The recovery worker closes that gap:

1. The leader scans its own state for prepared transactions that are older than a grace period (`worker`).
2. It runs the same driver as a router (`engine.core.cross_group.driver`): prepare the remaining participants, request
   the coordinator's decision, and then commit or release. After the transaction's deadline it may request an abort.
3. Steps travel in one lane per group, so that an unavailable group delays only its own transactions (`step_sender`).
4. Refusals that never reached their coordinator are delivered separately (`refusals`).
5. Of transactions that wait for each other, the younger steps back and runs again (`deadlocks`).
6. Reservations whose coordinator has another deadline than this group are polled (`deadlines`).

The invariant is that only the coordinator's log decides a transaction, and every step is idempotent. A worker can
therefore run concurrently with a router or another worker. It needs no durable state of its own: after a crash, the
next leader finds the same open transactions in the log.

For example, Alice in group 0 pays Bob in group 1, the coordinator, 30. Group 0 reserves 30 and the router crashes.
Group 0's worker sends DECIDE to group 1, which credits Bob, and then sends COMMIT to its own group, which debits Alice.
If the router had already sent DECIDE, group 1 returns the recorded decision and Bob is still credited only once.
"""
