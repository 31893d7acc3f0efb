"""The write path: turns requests into log records, applies committed records, and returns the results.

Syncing and replicating each transfer separately would be too slow, so many callers share one log record:

1. Transfers (`transfer_queue`) and cross-group steps (`engine.service.pipeline.step_queue`) enter bounded
   queues (`request_queue`). A full queue refuses a request before any of it is logged. Steps of open transactions go
   first.
2. In each turn (`engine.pacing.turns`), the leader's `batcher` queues the batches of its `inbox`, packs the queued rows
   into a record, timestamps it (`clock`) and proposes it to the log.
3. After a majority has synced the record, every replica applies it in log order (`applier`).
4. The leader returns the results. Each replica saves them to its store in the background.
5. A transfer whose result depends on an undecided cross-group transaction gets no outcome yet. It waits and is
   submitted again (`engine.service.in_doubt.resolver`,
   `engine.service.in_doubt.transaction_waiters`, `engine.service.in_doubt.prepare_gate`).

The invariant is that an outcome is returned only after its record is committed, and depends only on the log. A crash
before step 2 logs nothing. After a crash in step 2 or 3 the outcome is unknown, so the caller retries with the same id.
After a crash in step 4, the replica replays the unsaved records from the log.

For example, Alice has 100, and two callers concurrently pay 70 and 50 from her account. Both rows go into one record.
Every replica posts the 70 and refuses the 50. If the leader crashes before it responds, the retries return those same
outcomes from the next leader, and Alice still has 30.
"""
