"""Resharding: a new group takes over a share of an existing group's accounts while the cluster keeps serving.

The problem
-----------
An account belongs to the group that owns its slot (a hash of the account id). Adding a group moves slots from one
existing group, the *source group*, to the *new group*. The new group takes the highest of the source group's slots,
but not their split accounts (`cutover_plan`). Balances, reservations and the outcome of every past id must be
available to the new group. Every *other group* must also stop routing by the old placement, because a cross-group
transaction that was prepared against the source group could never finish after its account had moved.

The steps
---------
1. Copy. Each replica of the new group installs a snapshot (`source_snapshot`), and replays the source group's journal
   after it (`journal_copy`). The new group serves nothing yet. After the copy has nearly caught up, its leader drives
   steps 2 to 7 (`cutover_driver`), and the leaders of the existing groups respond (`cutover_participant`).
2. Probe. The driver sends "the attempt is over" (`AwaitCutover` with `is_over=True`) to every existing group, twice.
   This message doubles as a latency probe: it clears any earlier attempt, pauses no traffic, and shows that every group
   is reachable. The driver derives the timeout for steps 3 to 5 from the faster of the two rounds. It then checks that
   the copy is close to the log of the source group's leader.
3. Announce to the source group. The source group logs `AwaitCutover`. The timestamp of that record is the attempt id.
   Here and in step 4, the group first checks that its debits equal its credits.
4. Announce to the other groups. Each group pauses new cross-group transactions, *drains* (waits for its open
   transactions to finish), logs `AwaitCutover` and responds.
5. Cut over. The driver sends `MoveSlots` with the attempt id to the source group. If that attempt is still current, the
   source group also pauses and drains, compares the transit accounts of all groups (`transit_check`), and then logs
   the *cutover record*. This record is the commit point.
6. Take over. The cutover record reaches the new group through the copy. Each replica applies the record, keeps only the
   moved accounts, stops copying and starts to apply the new group's own log.
7. Notify. Concurrently with step 6, the driver sends `MoveSlots` to the other groups. Each logs the new placement and
   resumes. A router that still uses the old placement gets PLACEMENT_STALE, refreshes the placement and retries.

A transaction is *open* if it is prepared and awaits its coordinator's decision. Only open transactions delay the
cutover. A caller's reservation does not, and a reservation on a moved account continues as a cross-group reservation.

What callers notice
-------------------
* Every existing group, including the source group, pauses new cross-group transactions for up to 3 s by default. The
  limit is longer if the probe was slow, or if earlier attempts failed after their probe.
* Even after its pause has expired, each of the other groups starts no transaction with the source group until it learns
  the outcome of the attempt.
* Between the source group's cutover record (step 5) and the new group's replay of that record (step 6), no group serves
  the moved accounts. Requests for those accounts wait or are retried.

The invariant
-------------
The source group's log alone decides who owns the moved slots: the source group before the cutover record, and the new
group after it. When that record is logged, no cross-group transaction is open under the old placement, and none can
start afterwards. `tests/model/cuts.py` checks this for every ordering of lost, late and repeated messages.

Accounts move, but past decisions do not. The source group remains the coordinator of the transfers that it decided
before the cutover. It answers their retries, and decides their commits, releases and reversals.

After a timeout
---------------
Every group must be available for an attempt to succeed. If a request or a drain times out in steps 3 to 5, the driver
ends the attempt, first at the source group. The driver ends it at the other groups only after the source group has
confirmed, because until then the source group may still log the cutover record. A failure in step 2 leaves no attempt
to end. In both cases, the driver retries after a backoff that doubles from 1 s to 30 s.

After a crash
-------------
* In step 1 or 2, nothing has moved and no group is paused. A restarted replica resumes from the end of its saved copy.
* In step 3 or 4, the announcement survives because it is in the log. If the driver crashed, each group that has waited
  too long sends "the attempt is over" to the source group, this time as a question. The source group logs the end of
  the attempt before it confirms, so a delayed `MoveSlots` for that attempt is rejected. The waiting group then resumes,
  and the new group's next leader starts again at step 2.
* In step 5, the cutover record is either committed or not. If it is not, the previous case applies. If it is, the
  source group refuses to confirm that the attempt is over, so the other groups keep waiting for step 7.
* In step 6 or 7, the accounts have moved for good. A restarted replica copies up to the cutover record, and whichever
  replica leads the new group repeats step 7 until every group has confirmed. The repeated request is harmless.

Example
-------
Group 0 holds a funding account that has paid 100 to Alice and 40 to Bob. New group 2 takes over Bob's slot. Both groups
apply the same cutover record (`engine.core.apply.cutover`), and each keeps a different side:

============================  ================  ===============  ===============
account                       group 0, before   group 0, after   group 2, after
============================  ================  ===============  ===============
funding                       debits 140        debits 140       0
Alice                         credits 100       credits 100      0
Bob                           credits 40        0                credits 40
transit, between 0 and 2      does not exist    credits 40       debits 40
============================  ================  ===============  ===============

Debits still equal credits in each group, and the two transit accounts cancel out. Suppose that Carol, in group 1, pays
Bob 10 during step 4. Group 1 does not start that transaction: the request waits for the pause to end, and then gets
PLACEMENT_STALE. After step 7 the router's retry runs between groups 1 and 2, and Bob has 50. A retry of the old payment
of 40 returns its original outcome from group 0, which remains the coordinator of that payment
(`engine.core.reshard_history`).
"""
