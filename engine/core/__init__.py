"""The ledger rules: a deterministic state machine that turns log records into journal rows.

Every replica of a group must reach the same balances and give the same outcome for each id. This package is therefore
pure and synchronous. It uses no clock, I/O, asyncio, randomness or floating point.

A committed log record (`log_record`) carries a batch of 128-byte records (`records`), each a transfer or an account
command. It is applied to the in-memory `LedgerState` (`ledger_state`) in these steps:

1. Storage loads the journal rows of all ids that the batch mentions (`apply.batch_io.PreloadedRows`).
2. `apply_batch` takes the time from the record's header, and moves it forward if it is not after the last journal row.
3. Reservations that are due at that time expire, each with an EXPIRE row.
4. The compiled `kernel` processes the records in order. A known id gets its stored outcome, or a conflict if its fields
   differ. A new transfer is validated, and then either posted or refused. Both outcomes are permanent.
5. The caller receives the new journal rows and one result per record (`apply.batch_io.BatchResult`).

Invariant: debits equal credits in each ledger after every log record (I1), and an id keeps its first outcome (I4).

After a crash, storage restores the ledger state from a checkpoint and replays the journal rows after it without
validating them again (`engine.core.apply.replay`). Log records that had not reached the journal are applied again, with
the same results.

Example: account A has 100 and cannot be overdrawn. A batch holds t1 (A pays 70 to B), t2 (A pays 50 to B) and a retry
of t1. The results are POSTED, INSUFFICIENT_FUNDS, and POSTED with the REPLAYED flag. The journal gains two rows, for t1
and t2, and A has 30 left.

`cross_group.apply_steps` applies the steps of cross-group transactions in the same way. `model` states all rules again
in plain Python, and tests require the kernel and the model to agree. Read the model first.
"""
