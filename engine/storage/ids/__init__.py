"""The id index, which maps every transfer id to its position in the journal so that a retry never posts twice.

Problem
-------
Each id has one permanent outcome, so every incoming id must be checked against all ids that the group ever stored.
Almost all incoming ids are new, and the history does not fit in memory. A B-tree keyed by id would cost a random read
and a random write per transfer. The index is therefore a log-structured merge tree that stays on disk.

Steps
-----
1. The id is hashed to a 64-bit fingerprint with a random seed that callers cannot know (`entries`).
2. A Bloom filter of fixed size (`filter`) shows whether the id may be among the recent ids.
3. The ceiling of the id's range (`ranges`) shows whether the id may be among the old ids. For a new time-ordered id,
   both checks are negative and the lookup ends here.
4. Otherwise the fingerprint is searched in the memtable (`memtable`) and in the recent or old runs (`runs`), which have
   their own filters (`parts`). A match gives a journal position. The batch loader reads that row and compares the full
   id, because two ids can share a fingerprint.
5. After the batch is applied, its new entries go into the memtable. A full memtable becomes a sorted run.
6. Each save of the store writes a bounded share of the new runs (`stored_runs`). A run becomes live in the transaction
   that lists it in the manifest (`run_store`).
7. A background thread merges eight runs of one level into one run of the next level (`run_merger`).

The index also keeps totals for each original transfer, meaning a transfer that a COMMIT, RELEASE or REVERSE refers to:
the amount committed, the amount reversed, and how a reservation ended. With `unique_ids`, it also keeps the first claim
of each id in the group's slots (`claims`).

Invariant
---------
The index may report a false candidate, but it never misses an id that is in the journal. Rows below the manifest's
`covered_position` have their entries in saved runs, and later rows have theirs in memory. Every id is in the Bloom
filter, has no range, or does not exceed its range's ceiling. A search verifies the checksum of everything that it reads
from a run. A mismatch stops the replica, because a lost entry would let the transfer be posted twice.

After a crash
-------------
The index is derived from the journal, so a crash loses nothing. Startup deletes the parts that the manifest does not
list, checks the newest runs, and indexes the journal again from `covered_position`. All saved runs then count as old.
If startup or the previous process found damage, startup rebuilds the index from the whole journal.

Example
-------
Transfer T posts 100.00 and is stored at position 5,000, so the memtable gains the entry (fingerprint of T, 5,000). The
journal block is saved, and the replica crashes while `covered_position` is still 4,096. Startup indexes the rows from
4,096 on and restores the entry. The caller retries T: the filter passes it, the memtable gives position 5,000, the ids
are equal, and the stored outcome is returned without moving money. Two reversals of 30.00 and 50.00 then add up to
80.00 under T's id, so a third reversal of 25.00 is refused because only 20.00 remains.
"""
