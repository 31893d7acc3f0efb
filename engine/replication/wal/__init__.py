"""The write-ahead log, which stores a replica's log entries, term and vote on disk.

**The problem.** An acknowledged entry must survive a power failure, but one sync per entry would be too slow. After a
crash, the log must also distinguish an unfinished write, which is harmless, from corruption of acknowledged data.

**The steps of a write.**

1. `SegmentedLog.append` adds a checksummed record to the current write batch in memory.
2. `start_sync` writes the batch to a preallocated segment file and syncs it. Only one batch is in flight at a time.
3. After the sync, `durable_index` advances and the entries may be acknowledged.
4. After the store has synced the entries, whole segments are recycled. Votes and truncations are appended as records
   too, so no record is ever changed in place.

**The invariant.** Each record stores the position at which its batch starts (`synced_to`), and everything before that
position was durable when the record was written.

**After a crash.** `recovery` replays the records up to the first invalid one. If a later record proves that the invalid
one had been durable, the replica refuses to start. Otherwise the log ends there.

**Example.** One batch holds entries 10 and 11, and the next holds 12 and 13. Power fails during the second sync, which
stores 13 but only half of 12. The `synced_to` of 13 is the start of 12, so neither was acknowledged and the log ends at
11. If entry 11 were invalid instead, the same `synced_to` would prove corruption.
"""
