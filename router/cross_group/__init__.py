"""Posts a batch of transfers across groups, and drives the two-phase commit of transfers that span groups.

**The problem.** Each group has its own replicated log, so no single log record can debit an account in one group and
credit an account in another. The router must make such a transfer atomic and exactly-once, although it stores nothing
and can crash at any time.

**The steps.** A *transaction* is one transfer or one chain of linked transfers. Its *coordinator* is the home group of
the last credit account, or the original transfer's coordinator for a commit, release or reversal. Its other groups are
*participants*. `engine.core.cross_group` holds the rules, and this package sends the messages.

1. The router sends RESERVE to each participant, which validates its side and reserves the amount, or refuses.
2. If all participants have prepared, the router sends DECIDE to the coordinator, which posts its side or refuses. If a
   participant refused, the router sends ABORT instead. The coordinator's log record is the permanent outcome.
3. The router responds to the caller. POSTED waits until every credited group has the money, which for a plain transfer
   is true after step 2. A refusal waits until every group has the ids on record.
4. The router sends COMMIT or RELEASE to the remaining participants in the background. If the caller asked for a
   reservation, HOLD replaces COMMIT and precedes the response.

**The invariant (I9).** All legs take effect or none does, because only the coordinator decides, it decides once, and it
posts only amounts that the participants have reserved. Groups ignore repeated and late steps, so every step can be
retried.

**After a crash.** A caller without a response retries the same id through any router. The groups respond with their
logged states, and that router continues from there. Without a retry, the recovery worker on each participant's leader
finishes the transaction after a grace period. If a step may have been logged, the router reports an error as "outcome
unknown" and never as "not posted".

**Example.** Alice has 100 in group 0 and pays 30 to Bob in group 1. RESERVE leaves her with a balance of 100, of which
70 is available. DECIDE credits 30 to Bob against group 1's transit account, and the caller receives POSTED. COMMIT then
moves her reserved 30 to group 0's transit account, which leaves a balance of 70. If the router crashes before COMMIT,
group 0's recovery worker repeats DECIDE, learns that the transfer is posted, and commits.

**The four posting paths.** `dispatch` places each row, has `classify` sort the batch, and runs the parts concurrently:

- Local (`local_driver`): every side of a transfer or chain is in one group. That group posts the rows in one log
  record, without two-phase commit. A single transfer with a split account also runs here.
- Single transfer (`single_transfer`): a small or shared batch has exactly one unlinked transfer from a given debit
  group to a given credit group. This path avoids array overhead. After a refusal, a retry, a changed amount or an
  error, it hands the transfer to the vectorized path.
- Vectorized (`vectorized_driver`): all other unlinked transfers between two groups. They form one *run*, which sends
  each group one request per step and creates no Python object per transfer. `run_queue` forms the runs, and under load
  merges the small calls of one caller into one run.
- General (`general_driver`): a chain of several legs spans groups. This path also takes over a row for which a group
  reports another plan, a reused id, an original transfer that runs elsewhere, or an underfunded bucket during a
  cross-group step.

The two fast paths use a table that is computed from the general path's driver, so all three send the same steps.

**Other modules.** `step_sender` combines the steps of concurrent callers into requests. `claims` detects one id being
used for different transfers in unrelated groups. `background_work` keeps track of work that outlives its request.
`batch_results` collects the outcomes, and `network` holds the context that the paths share.
"""
