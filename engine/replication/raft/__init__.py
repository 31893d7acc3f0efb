"""Raft consensus for one group, built on the election and commit rules of PySyncObj.

**The problem.** The replicas of a group must apply the same records in the same order, and an acknowledged record must
survive the loss of any minority of them. Processes crash, disks lose unsynced data, and messages are delayed or lost.

**The steps of a write.**

(1) The voters elect a leader for a numbered term. A pre-vote protects a healthy leader from needless elections
    (`election`).
(2) `RaftLog.propose` appends the record to the leader's write-ahead log, or refuses it at once (`log`).
(3) The leader sends the record to its followers and syncs its own copy in parallel (`sender`).
(4) A follower checks that the record continues its log (`inbox`, `message_filter`), syncs it, and only then
    acknowledges it (`follower_acks`).
(5) The record is committed once a majority of the voters has synced it, provided that it or a later record on that
    majority belongs to the leader's term (`core`).
(6) Each replica delivers the record to the service once it is committed and on the local disk. The service on the
    leader applies it and responds to the client.
(7) After the store has synced the result, the log may discard the record. A follower that still needs it receives a
    snapshot instead (`snapshot`).

A linearizable read writes no record. It waits until a majority has confirmed the leader (`read_index`).

**Invariants.**

* A term has at most one leader, because a vote is durable before it is sent and a replica that lost its disk cannot
  vote until it has caught up (`identity`).
* A committed record is never changed or lost, because a replica votes only for a candidate whose log is at least as up
  to date as its own. A replica that is asked to overwrite a committed record stops.
* The store's applied index lies within the local log. `boot` refuses to start a replica if it does not.
* Replicas have the same state at the same log index. A follower whose state hash differs from the leader's stops.

**After a crash.** The replica recovers its records, term and vote from the write-ahead log, and finishes any
interrupted snapshot installation. It starts as a follower and treats the store's applied index as committed. The leader
overwrites any conflicting uncommitted records and sends the missing ones. A proposal that was in flight has an unknown
outcome, so the client retries with the same transfer id.

**Example.** Replicas a, b and c have records 1 to 41, and a leads in term 3. A transfer of 25.00 becomes record 42.
Replicas a and b sync it, so it is committed, but a crashes before it responds. Replica c cannot win the election,
because b refuses to vote for a shorter log. Replica b wins term 4, appends a no-op as record 43 and sends both records
to c. Committing 43 also commits 42, so b and c apply the transfer. The client's retry finds the id already used and
receives the original outcome. The 25.00 moves once.

**Why PySyncObj is kept.** Its election timer, vote counting, log comparison and commit rule are the part of Raft in
which a new implementation most easily goes wrong, and they can be driven without its threads, sockets or files. Its
other parts are not safe for a ledger, so the engine replaces the transport, the log, sending, acknowledgements, the
apply loop, snapshots, compaction and membership changes. The engine adds pre-vote and ReadIndex. The version is
pinned, because `core` uses private names.

**The flaws of PySyncObj 0.3.17**, each with the engine's remedy. Comments cite them by number, and
`tests/unit/engine/replication/raft/test_pysyncobj_flaws.py` has a test for each.

1. A delayed append truncates matching records, even committed ones. Appends are trimmed to their new records.
2. Responses to pipelined appends overwrite the back-off and cause a livelock. One rejection is sent, with a hint.
3. Snapshot pieces advance the commit index. Only verified records advance it.
4. Acknowledgements carry no term. The engine's do, and those of other terms are not counted.
5. The log is never synced. It is synced before a record is acknowledged or a vote is sent.
6. The leader counts its own copy before it is durable. Only durable copies count.
7. Records have no checksums. Each record has a CRC-32C.
8. Trimming rewrites the log in place. Whole segments are deleted instead.
9. A snapshot that does not match the log clears the log. The replica refuses to start instead.
10. Errors while loading a snapshot are ignored. They stop the process.
11. Compaction can discard records whose state is not saved. Only records that the store has synced are discarded.
12. A failing command is retried endlessly. It stops the process.
13. The data queued for a slow follower is unbounded. Each follower has a send window of limited size.
14. Records just under the batch size raise an error. The engine does not use PySyncObj's batching.
15. Two membership changes can run at once. Voters change one at a time (`voters`).
16. A command reported as failed may still run. A proposal is refused before it is logged, or reported as unknown.
17. Data from any socket is unpickled. Frames are checksummed msgpack, and only known peers are accepted.
18. One bad connection closes the listening port. Only that connection is closed.
19. The whole log stays in memory. Durable records are evicted from a bounded cache.
"""
