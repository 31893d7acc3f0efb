"""Archives are backups of a whole cluster, and this package writes, reads and restores them.

The journal is the only source of truth, so an archive holds just a copy of each group's journal. Any past point in time
can be restored from it. If history was already cold when the archive began, the archive may refer to the cold objects
instead (`cold_prefix`).

1. `writer` appends the blocks that a group sends, verifying each against the hash of the previous block.
2. It syncs the block files and then replaces the manifest atomically (`manifest`). Only bytes that the manifest lists
   are part of the archive.
3. If a group has lost its majority, the surviving replica's unapplied log records are stored too (`tail`).
4. A restore chooses each group's last record (`restore_limits`), reads the blocks up to it (`reader`), rebuilds the
   stores from them (`rebuild`), and checks their sums (`books`).

After a crash during a backup, the archive is as its last manifest describes it, and the next backup discards the bytes
after that.

A restore must never contain a step without the steps in other groups that it depends on. For example, group 1 prepares
a debit of 40.00, and group 2 decides to post it. If the archive of group 1 ends before that prepare, restoring group
2's decision would create 40.00. Group 2 is therefore restored only up to the record before that decision.
"""
