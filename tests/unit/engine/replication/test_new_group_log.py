"""Tests that a new group's log delivers no records until the replica has copied the source group's journal."""

from typing import Any

from engine.core.reshard_history import LOG_INDEX_SHIFT
from engine.replication import new_group_log
from engine.replication.new_group_log import NewGroupLog

FIRST = 3 << LOG_INDEX_SHIFT


class Log:
    """Hands over what the test says, and notes whether it may."""

    def __init__(self) -> None:
        self.is_paused = False

    async def start(self, apply: Any, applied_index: int) -> None:
        self.apply, self.applied_index = apply, applied_index

    def pause_applying(self) -> None:
        self.is_paused = True

    def resume_applying(self) -> None:
        self.is_paused = False


async def test_record_delivery_pauses_at_the_buffer_limit_during_the_journal_copy(monkeypatch: Any) -> None:
    monkeypatch.setattr(new_group_log, "BUFFERED_BYTES_MAX", 250)
    inner: Any = Log()
    log, applied = NewGroupLog(inner, 3), list[tuple[int, int, bytes]]()
    await log.start(lambda *one: applied.append(one), 0)
    for number in (1, 2):
        inner.apply(number, 1, bytes(100))
    assert not inner.is_paused
    inner.apply(3, 1, bytes(100))
    assert (inner.is_paused, applied) == (True, [])
    log.release()
    assert (inner.is_paused, [log_index for log_index, *_ in applied]) == (False, [FIRST + 1, FIRST + 2, FIRST + 3])
    inner.apply(4, 1, b"at once")
    assert applied[-1] == (FIRST + 4, 1, b"at once")
