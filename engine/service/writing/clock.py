"""The group clock, which timestamps log records without trusting any single replica's wall clock.

A wall clock can be set forward or back by hours. Group time therefore advances with this machine's monotonic clock, and
`synchronize` compares it with the local and peer wall clocks ten times per second. Clocks agree if they differ by at
most `CLOCK_SKEW_NS_MAX`. Group time follows a difference of that size immediately, whether it comes from an NTP step or
a new leader. It never jumps further:

* If this replica's wall clock is far from the others, it is ignored and another replica should lead (`ClockMonitor`).
  With only two clocks there is no majority, so group time keeps running as before.
* If group time is far from clocks that agree, it runs slightly faster or slower until it meets them. This happens if
  all clocks were set, or if a record has a timestamp far in the future.

Each leader inherits group time from the previous leader. Only after all replicas have restarted is it taken from their
wall clocks, regardless of the age of the last record.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from engine.replication.interface import ClockReading

NS_PER_S: Final = 10**9
DIFFERENCE_NS_MAX: Final = 10 * NS_PER_S
"""Largest difference at which two clocks still agree."""
BROUGHT_AHEAD_NS_MAX: Final = DIFFERENCE_NS_MAX
"""Furthest that group time jumps forward to match a timestamp received from another group."""
READING_NS_MAX: Final = 10 * NS_PER_S
"""How long a peer's clock reading stays valid."""
ROUND_TRIP_NS_MAX: Final = NS_PER_S
"""Longest round trip for which a peer's clock reading is precise enough to use."""
STEADY: Final = 10
"""Normal rate of group time, in tenths of a second per second."""
BEHIND: Final = 11
"""Rate of group time while it lags the wall clocks.

It is only slightly fast, because the clocks may be wrong and an early expiry cannot be undone.
"""
AHEAD: Final = 5
"""Rate of group time while it is ahead of the wall clocks, in tenths of a second per second."""

since_boot_ns: Final[Callable[[], int]] = partial(
    time.clock_gettime_ns, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
)
"""Reads this machine's monotonic clock. On Linux the clock keeps running while the machine is suspended."""


class StampNs(Protocol):
    """A function that supplies timestamps for log records. See `GroupClock.stamp_ns`."""

    def __call__(self, brought_ns: int = 0, /) -> int:
        """Return the time to stamp the next record with."""


class _Heard(NamedTuple):
    """A peer's clock reading, with its wall clock and group time stored as offsets from the local monotonic clock."""

    at_ns: int
    wall_ns: int
    group_ns: int | None


class GroupClock:
    """A replica's view of group time.

    Implements `replication.interface.ComparedClock`. Use it only on the event loop.
    """

    def __init__(
        self,
        wall_ns: Callable[[], int] = time.time_ns,
        *,
        steady_ns: Callable[[], int] | None = None,
        replicas: int = 1,
    ) -> None:
        """Start group time at the local wall clock.

        `wall_ns` reads UTC. Without a monotonic clock `steady_ns`, group time follows every jump of the wall clock.
        `replicas` is the size of the group.
        """
        self.steady_ns = steady_ns or wall_ns
        self._wall_ns, self._quorum = wall_ns, replicas // 2 + 1
        self._heard: dict[str, _Heard] = {}
        self._is_known = False
        """Whether group time has been established, either by a leader or by a quorum of agreeing clocks."""
        self.clock_ahead_ns = 0
        """Offset of this machine's wall clock from the replicas' agreed time. It is negative if the clock is slow."""
        self.time_ahead_ns = 0
        """Offset of group time from the replicas' agreed wall-clock time."""
        self.is_off = False
        """Whether this machine's wall clock is too far from the others to be used."""
        self._go_on(wall_ns(), STEADY)

    def stamp_ns(self, brought_ns: int = 0, /) -> int:
        """Return the timestamp for the next record, in ns UTC: the later of group time and `remote_ns`.

        `remote_ns` is the latest timestamp that the record's steps carry from other groups. It is ignored if it is more
        than `REMOTE_TIME_AHEAD_NS_MAX` ahead, and the steps are still logged. The state machine ensures that record
        timestamps never decrease.
        """
        if self._pace == STEADY:  # fast path, because each post reads the clock twice
            now_ns = self.steady_ns() + self._ahead_ns
        else:
            now_ns = self._since_ns + self._ahead_ns + (self.steady_ns() - self._since_ns) * self._pace // STEADY
        return brought_ns if now_ns < brought_ns <= now_ns + BROUGHT_AHEAD_NS_MAX else now_ns

    # Called by the log when it exchanges clock readings with peers.

    def reading(self) -> ClockReading:
        """Return this replica's wall clock and group time for a peer. Group time is 0 until it is established."""
        return ClockReading(self._wall_ns(), self.stamp_ns() if self._is_known else 0)

    def heard(self, peer: str, reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """Record a peer's clock reading. If the peer is the leader, adopt its group time."""
        now_ns = self.steady_ns()
        if not 0 <= now_ns - asked_ns <= ROUND_TRIP_NS_MAX:
            return
        read_ns = (asked_ns + now_ns) // 2
        group_ns = reading.group_ns - read_ns if reading.group_ns else None
        self._heard[peer] = _Heard(now_ns, reading.wall_ns - read_ns, group_ns)
        if leads and group_ns is not None:
            self._is_known = True
            self._go_on(now_ns + group_ns, STEADY)

    # Called by the replica.

    def lead(self, last_record_ns: int) -> None:
        """Initialize group time after this replica was elected.

        Continues from the latest known group time. If no replica knows it, uses the earliest wall clock that is not far
        behind the last record.
        """
        now_ns = self.steady_ns()
        group_times = [now_ns + sample.group_ns for sample in self._answers(now_ns) if sample.group_ns is not None]
        if self._is_known:
            group_times.append(self.stamp_ns())
        if group_times:
            self._is_known = True
            self._go_on(max(group_times), STEADY)  # a suspended machine can lose time, but never gains any
        else:
            clocks, floor_ns = self._clocks(now_ns), last_record_ns - DIFFERENCE_NS_MAX
            self._go_on(next((clock for clock in clocks if clock >= floor_ns), clocks[-1]), STEADY)
        self.keep(last_record_ns, leads=True)

    def keep(self, last_record_ns: int, *, leads: bool) -> None:
        """Compare the replicas' clocks and, on the leader, steer group time towards them."""
        steady_ns, time_ns = self.steady_ns(), self.stamp_ns()
        clocks = self._clocks(steady_ns)
        low_ns, high_ns = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
        if leads and not self._is_known and self._agree(clocks, low_ns):
            self._is_known, time_ns = True, low_ns
        agreed_ns = min(max(time_ns, low_ns), high_ns)
        wall_ns = self._wall_ns()
        self.clock_ahead_ns = wall_ns - agreed_ns
        # Hysteresis: recover only at half the limit, so that a clock near the limit does not flap.
        self.is_off = abs(self.clock_ahead_ns) > (DIFFERENCE_NS_MAX // 2 if self.is_off else DIFFERENCE_NS_MAX)
        if leads:
            if last_record_ns > time_ns + BROUGHT_AHEAD_NS_MAX:
                time_ns = last_record_ns
            self._approach(time_ns, agreed_ns if self.is_off else wall_ns)
        self.time_ahead_ns = self.stamp_ns() - agreed_ns

    def right_peers(self) -> set[str]:
        """Return the peers whose wall clocks agree with the group's."""
        now_ns = self.steady_ns()
        agreed_ns = self._wall_ns() - self.clock_ahead_ns
        return {
            peer
            for peer, sample in self._heard.items()
            if now_ns - sample.at_ns <= READING_NS_MAX and abs(now_ns + sample.wall_ns - agreed_ns) <= DIFFERENCE_NS_MAX
        }

    # Internal helpers.

    def _approach(self, time_ns: int, clock_ns: int) -> None:
        if abs(time_ns - clock_ns) <= DIFFERENCE_NS_MAX:
            self._go_on(clock_ns, STEADY)
        else:
            self._go_on(time_ns, AHEAD if time_ns > clock_ns else BEHIND)

    def _go_on(self, time_ns: int, pace: int) -> None:
        self._since_ns, self._pace = self.steady_ns(), pace
        self._ahead_ns = time_ns - self._since_ns

    def _answers(self, now_ns: int) -> list[_Heard]:
        """Return the peer clock readings that are still valid."""
        return [sample for sample in self._heard.values() if now_ns - sample.at_ns <= READING_NS_MAX]

    def _clocks(self, now_ns: int) -> list[int]:
        """Return the current values of the local and peer wall clocks, earliest first."""
        return sorted([self._wall_ns(), *(now_ns + sample.wall_ns for sample in self._answers(now_ns))])

    def _agree(self, clocks: list[int], on_ns: int) -> bool:
        """Return whether a quorum of the clocks agrees with `reference_ns`."""
        return sum(abs(clock - on_ns) <= DIFFERENCE_NS_MAX for clock in clocks) >= self._quorum
