"""The durable state of one replica. This is the only package that imports `lmdb`.

The Raft log makes requests durable. This package stores their outcomes, so that the log can be truncated and past
transfers can be read.

1. `apply.batch_loader` finds what is already stored about the ids in a committed log record.
2. `apply.state_machine` has the kernel apply the record in memory, and encodes the result as a journal block.
3. A background save writes the blocks of many records in one synced LMDB transaction, along with a bounded share of id
   index runs and checkpoint chunks.
4. After a crash, `recovery` loads the latest checkpoint and replays the journal after it. The Raft log then delivers
   the records that had not been saved.

The journal is the only source of truth. Checkpoints, the id index, the views and the cached sums each record the
journal position that they reflect, and each is rebuilt from the journal if it is lost. `migrations`
converts their old forms.

===============  ======================================================================================
package          contents
===============  ======================================================================================
`journal`        the hash-chained blocks of rows, with a worked example
`ids`            the id index, which makes retries idempotent, with a worked example
`cross_group`    this group's state for each cross-group transaction, read from the journal
`views`          read models for statements, searches and past balances
`sums`           totals for daily reports, interest and audits
`archive`        backups of all groups' journals, and restores from them
`verify`         the offline check of a data folder from its first block
===============  ======================================================================================
"""
