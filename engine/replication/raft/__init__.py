"""Raft on PySyncObj's core, its flaws mended.

The flaws of PySyncObj 0.3.17, and what the engine does instead. Comments name them by number, and
`tests/unit/engine/replication/raft/test_pysyncobj_flaws.py` has a test for each:

1. a late append cuts off records that match, committed ones too: appends are trimmed to what is new
2. replies to pipelined appends overwrite the back-off: a livelock: one rejection at a time, with a hint
3. snapshot pieces advance the commit index: only what was verified does
4. acknowledgements have no term: they have
5. the log is never synced: synced before a record is acknowledged or a vote leaves
6. the leader counts its own copy before it is durable: it counts what is durable
7. no checksums: CRC-32C for each record
8. trimming rewrites the log in place: whole segments are dropped
9. a snapshot that does not fit clears the log: the start is refused
10. errors while loading a snapshot are swallowed: the process stops
11. compaction can leave no state behind: the store says what may go
12. a command that fails is tried for ever: the process stops
13. no bound on what waits for a slow follower: a window of bytes
14. records just under the batch size raise an error: no such limit
15. two membership changes at once: one at a time (`voters.py`)
16. a "failed" command may still run: it is refused before it is in the log, or its fate is unknown
17. pickle from any socket: checked frames, from peers only
18. one bad connection closes the port: it closes itself
19. the whole log is in memory: records leave it once applied
"""
