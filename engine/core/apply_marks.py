"""Prepares the account marks of a log record for the kernel (`engine.core.split.marks`)."""

from typing import Final, TypeVar

import numpy as np

from engine.core.apply_batch import StagedBatch
from engine.core.apply_steps import StagedSteps
from engine.core.ledger_state import LedgerState
from engine.core.split.buckets import AccountPresence, parse_bucket_report, read_states_at
from engine.core.split.marks import decode_marks, resolve_mark

Staged = TypeVar("Staged", StagedBatch, StagedSteps)

_MAGNITUDE_MAX: Final = (1 << 128) - 1
_LOW_64_BITS: Final = (1 << 64) - 1


def attach_marks(ledger_state: LedgerState, staged: Staged, encoded_marks: bytes) -> Staged:
    """Return a staged log record with its marks in `WorkArrays.marks`. Call this just before applying the record.

    A mark has no effect if this group has no bucket of its account.
    """
    entries = []
    for mark in decode_marks(encoded_marks):
        head_rows = ledger_state.locate_accounts(np.frombuffer(mark.account, np.uint64).reshape(1, 2))
        if head_rows[0] < 0:
            continue
        report = parse_bucket_report(read_states_at(ledger_state.account_rows(), ledger_state.group, head_rows)[0])
        if report.presence is not AccountPresence.BUCKET:
            continue
        is_exact, elsewhere = resolve_mark(mark, report.bucket)
        for amount in elsewhere:
            magnitude = min(abs(amount), _MAGNITUDE_MAX)
            entries.append((int(head_rows[0]), is_exact, amount < 0, magnitude & _LOW_64_BITS, magnitude >> 64))
    return staged._replace(work=staged.work._replace(marks=np.array(entries, np.uint64))) if entries else staged
