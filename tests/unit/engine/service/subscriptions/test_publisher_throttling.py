"""Tests that event publishing runs at full speed while CPUs are idle and slows down while posting saturates them."""

from pathlib import Path

import pytest

from engine.service.subscriptions import publisher as processors
from engine.service.subscriptions.publisher import THROTTLED_BYTES_PER_S, CpuThrottle


def test_publisher_throttles_only_while_posts_arrive_and_no_cpu_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    throttle, stat = CpuThrottle(), tmp_path / "stat"
    monkeypatch.setattr(processors, "_PROC_STAT", stat)
    monkeypatch.setattr(processors, "CPU_SAMPLE_INTERVAL_S", 0.0)

    monkeypatch.setattr(processors, "_TICKS_PER_S", 100)
    busy, idle, waiting, own_s = 1000, 1000, 0, 0.0
    monkeypatch.setattr(processors.time, "process_time", lambda: own_s)

    def pauses(*idle_shares: int, own: int = 30) -> list[float]:
        """Post while so much of the processors is idle, and `own` are this replica's, of a hundred; return the pause
        after a second's worth of events each time."""
        nonlocal busy, idle, own_s
        found = []
        for share in idle_shares:
            busy, idle, own_s = busy + 100 - share, idle + share, own_s + own / 100
            stat.write_text(f"cpu  {busy} 0 0 {idle} {waiting} 0 0 0 0 0\ncpu0 1 2 3 4 5 6 7 8 9 10\n")
            throttle.on_rows()
            found.append(throttle.pause_s(THROTTLED_BYTES_PER_S))
        return found

    half_load, full_load = [56, 27, 5, 3, 0, 0, 30, 47, 46, 76], [7, 24, 9, 1, 10, 22, 8, 6]
    assert not any(pauses(*half_load)), "the background takes all processors for two seconds now and then"
    assert not any(pauses(*full_load, own=5)), "others have filled them"
    assert pauses(*full_load)[-1] == 1
    assert all(pauses(*full_load)), "a full load stays"
    throttle.on_rows()
    assert throttle.pause_s(THROTTLED_BYTES_PER_S) == 1, "no time has passed"
    assert pauses(30, 30, 0) == [1, 0, 0], "there is room again"
    assert pauses(*full_load)[-1] == 1
    waiting += 100
    assert pauses(0) == [0], "who waits for a disk leaves the processor to others"
    assert pauses(*full_load)[-1] == 1
    monkeypatch.setattr(processors, "SAMPLE_EXPIRY_S", 0.0)
    assert throttle.pause_s(THROTTLED_BYTES_PER_S) == 0, "nobody posts any more"
    assert not any(pauses(*full_load)), "it was long ago that anybody posted"
    stat.unlink()
    assert throttle.pause_s(0) == 0


def test_publisher_does_not_throttle_if_posting_is_well_below_its_recent_peak(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody who follows waits because ids are merged."""
    rows, busy, now_s, stat = 1, 1000, 100.0, tmp_path / "stat"
    throttle = CpuThrottle(lambda: rows)
    monkeypatch.setattr(processors, "_PROC_STAT", stat)
    monkeypatch.setattr(processors.time, "process_time", lambda: busy / 100)
    monkeypatch.setattr(processors.time, "monotonic", lambda: now_s)

    def pauses(per_s: int, looks: int) -> list[float]:
        nonlocal rows, busy, now_s
        found = []
        for _ in range(looks):
            rows, busy, now_s = rows + per_s // 2, busy + 100, now_s + 0.5
            stat.write_text(f"cpu  {busy} 0 0 0 0 0 0 0 0 0\n")
            throttle.on_rows()
            found.append(throttle.pause_s(THROTTLED_BYTES_PER_S))
        return found

    assert pauses(400_000, 10)[-1] == 1
    assert all(pauses(330_000, 10)), "it goes up and down"
    assert pauses(200_000, 20)[2:] == [0] * 18
    assert pauses(400_000, 10)[-1] == 1
