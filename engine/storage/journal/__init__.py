"""The journal: the append-only, hash-chained record of everything that a group has done, and the store's source of
truth.

Problem
-------
A replica must keep every outcome permanently, and must be able to show that its history equals that of the other
replicas. Updating a database row per transfer and per account is too slow. The Raft log cannot serve either, because it
holds requests rather than outcomes and is truncated.

Steps
-----
1. The state machine applies a committed log record in memory. The result is a list of 128-byte rows, each with its
   outcome. A row's position is its number in the journal, counted from 0.
2. The rows become one block (`block`), whose BLAKE3 hash covers the previous block's hash. The hash of the latest block
   is the replica's state hash.
3. The block joins the cache of recent blocks (`rows`), so reads can use it before it is saved. Callers get their
   responses without waiting for the save, because a majority already has the log record on disk.
4. One synced LMDB transaction appends the blocks of many records and updates the head, which holds the last log index,
   the next position and the state hash (`journal`).
5. Only after that transaction may the Raft log discard those records.

Invariant
---------
The journal only grows (I14), and a block contains nothing that differs between replicas, so replicas have equal hashes
at equal log indexes (I12). The head is saved atomically with its blocks. Checkpoints, the id index and the views are
derived data: each records the position that it reflects, and each can be rebuilt from the journal.

After a crash
-------------
Startup loads the latest checkpoint and replays the saved blocks after it, verifying the hash chain. Replay repeats the
recorded effects and validates nothing again. Blocks that were not saved are lost, but the Raft log still has their
records and delivers them again. Applying is deterministic, so the same blocks result. A block that fails its hash stops
the replica with `DATA_DAMAGED`.

Example
-------
Account A may not be overdrawn and has 100.00. The head is at log index 41 and position 900. Record 42 requests two
transfers from A, of 70.00 and 50.00. Its block has two rows: position 900 is posted, and position 901 is refused for
insufficient funds. The caller receives both outcomes, and the replica crashes before the next save. Startup recovers
the head at index 41, where A has 100.00. The log delivers record 42 again, which produces the same two rows and the
same hash and leaves A with 30.00.
"""
