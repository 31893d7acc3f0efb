"""Tests that a new leader admits no request until it knows which accounts it owns.

Otherwise it could permanently refuse a transfer that the owning group posts.
"""

from types import SimpleNamespace
from typing import Any

import pytest

from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.replication.interface import read_records_after
from engine.replication.wal.segmented_log import LogEntry
from engine.service import replica
from engine.service.replica import Replica
from tests.support.storage.histories import change_record

TICK = encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=1, callers=[])
CUT = change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))))
NO_OP = b"\0"


class Log:
    """A log's records, from index 1 on."""

    base_index = 0

    def __init__(self, *records: bytes) -> None:
        self._records, self.last_index = records, len(records)

    def entry_at(self, index: int) -> LogEntry:
        return LogEntry(index, 1, self._records[index - 1], 0)


def may_be_placed_anew(*unapplied: bytes) -> bool:
    """Ask a replica that has applied two records before these."""
    log = Log(CUT, TICK, *unapplied)
    follower: Any = SimpleNamespace(
        machine=SimpleNamespace(applied_index=2),
        log=SimpleNamespace(records_after=lambda index, bytes_max: read_records_after(log, index, bytes_max)),
    )
    return Replica._may_have_unapplied_change(follower)


def test_new_leader_detects_a_resharding_cutover_anywhere_in_its_unapplied_log_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replica, "UNAPPLIED_BYTES_MAX", 4 * len(TICK))
    assert not may_be_placed_anew()
    assert not may_be_placed_anew(TICK, TICK, NO_OP)
    assert may_be_placed_anew(TICK, CUT, NO_OP)
    assert may_be_placed_anew(*[TICK] * 9, CUT, NO_OP)
