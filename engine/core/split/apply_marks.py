"""Prepares the account marks of a log record for the kernel (`engine.core.split.marks`)."""

from typing import Final

import numpy as np

from engine.core.apply.batch import StagedBatch
from engine.core.cross_group.apply_steps import StagedSteps
from engine.core.formats.words import LOW_64_BITS
from engine.core.ledger_state import LedgerState
from engine.core.split.buckets import AccountPresence, parse_bucket_report, read_states_at
from engine.core.split.marks import decode_marks, resolve_mark

_MAGNITUDE_MAX: Final = (1 << 128) - 1


def attach_marks[Staged: (StagedBatch, StagedSteps)](
    ledger_state: LedgerState, staged: Staged, encoded_marks: bytes
) -> Staged:
    """Return a staged log record with its marks in `WorkArrays.marks`. Call this just before applying the record.

    A mark has no effect if this group has no bucket of its account.
    """
    if not encoded_marks:
        return staged
    marks, entries = decode_marks(encoded_marks), []
    ids = np.frombuffer(b"".join(mark.account for mark in marks), np.uint64).reshape(-1, 2)
    head_rows = ledger_state.locate_accounts(ids)
    indexes = np.argsort(head_rows, kind="stable")[np.count_nonzero(head_rows < 0) :]
    states = read_states_at(ledger_state.account_rows(), ledger_state.group, head_rows[indexes])
    for index, report in zip(indexes.tolist(), map(parse_bucket_report, states), strict=True):
        if report.presence is not AccountPresence.BUCKET:
            continue
        is_exact, elsewhere = resolve_mark(marks[index], report.bucket)
        for amount in elsewhere:
            magnitude = min(abs(amount), _MAGNITUDE_MAX)
            entries.append((int(head_rows[index]), is_exact, amount < 0, magnitude & LOW_64_BITS, magnitude >> 64))
    return staged._replace(work=staged.work._replace(marks=np.array(entries, np.uint64))) if entries else staged
