"""The group clock, which timestamps log records without trusting any single replica's wall clock.

A wall clock can be set forward or back by hours. Group time therefore advances with this machine's monotonic clock, and
`synchronize` compares it with the local and peer wall clocks ten times per second, or once if the replica is idle.
Clocks agree if they differ by at
most `CLOCK_SKEW_NS_MAX`. Group time follows a difference of that size immediately, whether it comes from an NTP step or
a new leader. It never jumps further:

* If this replica's wall clock is far from the others, it is ignored and another replica should lead (`ClockMonitor`).
  With only two clocks there is no majority, so group time keeps running as before.
* If group time is far from clocks that agree, it runs slightly faster or slower until it meets them. This happens if
  all clocks were set, or if a record has a timestamp far in the future.

Each leader inherits group time from the previous leader. Only after all replicas have restarted is it taken from their
wall clocks, regardless of the age of the last record.

In a cluster of several groups, a leader does not follow its wall clock directly. It passes that clock to the time that
all groups share (`engine.service.writing.shared_time`), and stamps its records with the shared time.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from engine.replication.interface import ClockReading
from engine.service.writing.shared_time import (
    CATCH_UP_RATE,
    CLOCK_SKEW_NS_MAX,
    FOLLOWED_NS_MAX,
    NEVER_NS,
    NORMAL_RATE,
    SLOW_DOWN_RATE,
    LeaderReading,
    SharedTime,
)

NS_PER_S: Final = 10**9
REMOTE_TIME_AHEAD_NS_MAX: Final = CLOCK_SKEW_NS_MAX
"""Furthest that group time jumps forward to match a timestamp received from another group."""
READING_AGE_NS_MAX: Final = 10 * NS_PER_S
"""How long a peer's clock reading stays valid."""
ROUND_TRIP_NS_MAX: Final = NS_PER_S
"""Longest round trip for which a peer's clock reading is precise enough to use."""

since_boot_ns: Final[Callable[[], int]] = partial(
    time.clock_gettime_ns, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
)
"""Reads this machine's monotonic clock. On Linux the clock keeps running while the machine is suspended."""


class TimestampSource(Protocol):
    """A function that supplies timestamps for log records. See `GroupClock.stamp_ns`."""

    def __call__(self, remote_ns: int = 0, /) -> int:
        """Return the time to stamp the next record with."""


def stamp_after(clock_ns: TimestampSource, remote_times: npt.NDArray[np.uint64]) -> int:
    """Return a log record timestamp that is no earlier than the timestamps that the record carries from other groups.

    Timestamps that are too far ahead are ignored.
    """
    remote_ns = remote_times.item(remote_times.argmax()) if len(remote_times) else 0  # `max` is slower.
    stamp_ns = clock_ns(remote_ns)
    if stamp_ns < remote_ns:
        plausible_times = remote_times[remote_times <= np.uint64(stamp_ns + REMOTE_TIME_AHEAD_NS_MAX)]
        stamp_ns = max(stamp_ns, clock_ns(int(plausible_times.max(initial=0))))
    return stamp_ns


class _PeerClockSample(NamedTuple):
    """A peer's clock reading, with its wall clock and group time stored as offsets from the local monotonic clock."""

    at_ns: int
    wall_ns: int
    group_ns: int | None


class GroupClock:
    """The clock that timestamps a group's log records, as one replica sees it. It tolerates a wrong wall clock.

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
        self.can_share = steady_ns is not None
        """Whether this clock can take part in the shared time, which needs a monotonic clock."""
        self.list_other_groups: Callable[[], Sequence[int]] = tuple
        """Returns the groups with which a leader shares its time."""
        self.shared: SharedTime | None = None
        """The shared time, while this replica leads one of several groups."""
        self._peer_samples: dict[str, _PeerClockSample] = {}
        self._is_established = False
        """Whether group time has been established, either by a leader or by a quorum of agreeing clocks."""
        self.clock_ahead_ns = 0
        """Offset of this machine's wall clock from the replicas' agreed time. It is negative if the clock is slow."""
        self.time_ahead_ns = 0
        """Offset of group time from the replicas' agreed wall-clock time."""
        self.is_skewed = False
        """Whether this machine's wall clock is too far from the others to be used."""
        self._set_time(wall_ns(), NORMAL_RATE)

    def stamp_ns(self, remote_ns: int = 0, /) -> int:
        """Return the timestamp for the next log record, in ns UTC: the later of the group clock's time and `remote_ns`.

        `remote_ns` is the latest timestamp that the record's two-phase commit steps carry from other groups. It is
        ignored if it is more than `REMOTE_TIME_AHEAD_NS_MAX` ahead, and the steps are still logged. The state machine
        ensures that record timestamps never decrease.
        """
        steady_ns = self.steady_ns()
        if steady_ns < self._normal_until_ns:  # fast path, because each post reads the clock twice
            now_ns = steady_ns + self._offset_ns
        elif (shared := self.shared) is not None:
            now_ns = shared.read(steady_ns)[0]
        else:
            now_ns = self._since_ns + self._offset_ns + (steady_ns - self._since_ns) * self._rate // NORMAL_RATE
        return remote_ns if now_ns < remote_ns <= now_ns + REMOTE_TIME_AHEAD_NS_MAX else now_ns

    # Called by the log when it exchanges clock readings with peers.

    def reading(self) -> ClockReading:
        """Return this replica's wall clock and group time for a peer. Group time is 0 until it is established."""
        return ClockReading(self._wall_ns(), self.stamp_ns() if self._is_established else 0)

    def record_peer_reading(self, peer: str, clock_reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """Record a peer's clock reading. If the peer is the leader, adopt its group time."""
        now_ns = self.steady_ns()
        if not 0 <= now_ns - asked_ns <= ROUND_TRIP_NS_MAX:
            return
        read_ns = (asked_ns + now_ns) // 2
        group_ns = clock_reading.group_ns - read_ns if clock_reading.group_ns else None
        self._peer_samples[peer] = _PeerClockSample(now_ns, clock_reading.wall_ns - read_ns, group_ns)
        if leads and group_ns is not None and self.shared is None:
            self._is_established = True
            self._set_time(now_ns + group_ns, NORMAL_RATE)

    # Called by the replica.

    def start_leading(self, last_record_ns: int) -> None:
        """Initialize group time after this replica was elected.

        Continues from the latest known group time. If no replica knows it, uses the earliest wall clock that is not far
        behind the last record.
        """
        self.stop_sharing()
        now_ns = self.steady_ns()
        group_times = [
            now_ns + sample.group_ns for sample in self._recent_samples(now_ns) if sample.group_ns is not None
        ]
        if self._is_established:
            group_times.append(self.stamp_ns())
        if group_times:
            self._is_established = True
            self._set_time(max(group_times), NORMAL_RATE)  # a suspended machine can lose time, but never gains any
        else:
            clocks, floor_ns = self._sorted_wall_clocks(now_ns), last_record_ns - CLOCK_SKEW_NS_MAX
            self._set_time(next((clock for clock in clocks if clock >= floor_ns), clocks[-1]), NORMAL_RATE)
        if self.list_other_groups():
            self.start_sharing(is_joining=not group_times and last_record_ns > 0)
        self.synchronize(last_record_ns, leads=True)

    def start_sharing(self, *, is_joining: bool = False) -> SharedTime:
        """Return this leader's view of the shared time, and start it from the group's time if it is missing."""
        if self.shared is None:
            wall_ns = self._wall_ns() - self.clock_ahead_ns * self.is_skewed
            self.shared = SharedTime(self.steady_ns, self.stamp_ns(), wall_ns, is_joining=is_joining)
            self._cache_shared_time(self.shared)
        return self.shared

    def stop_sharing(self) -> None:
        """Continue from the shared time, because this replica's term as the leader has ended."""
        if self.shared is not None:
            self._set_time(self.stamp_ns(), NORMAL_RATE)
            self.shared = None

    def record_group_reading(self, group: int, reading: LeaderReading) -> None:
        """Follow the reading of another group's leader."""
        shared = self.start_sharing()
        self._is_established |= shared.is_joining and not reading.is_joining
        shared.record_reading(group, reading)
        self._cache_shared_time(shared)

    @property
    def is_joining(self) -> bool:
        """Whether this leader must not log records yet, because it still waits for another group's time."""
        return self.shared is not None and self.shared.is_joining

    @property
    def apart_groups(self) -> frozenset[int]:
        """The groups whose time differs too much from this leader's to be shared."""
        return frozenset() if self.shared is None else self.shared.apart_groups

    def synchronize(self, last_record_ns: int, *, leads: bool) -> None:
        """Compare the replicas' clocks and, on the leader, steer group time towards them."""
        steady_ns, time_ns = self.steady_ns(), self.stamp_ns()
        clocks = self._sorted_wall_clocks(steady_ns)
        low_ns, high_ns = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
        if leads and not self._is_established and self._has_quorum_near(clocks, low_ns):
            self._is_established = True
            if self.shared is None:
                time_ns = low_ns
            elif abs(time_ns - low_ns) > FOLLOWED_NS_MAX:
                self.shared.set_time(time_ns := low_ns)
        agreed_ns = min(max(time_ns, low_ns), high_ns)
        wall_ns = self._wall_ns()
        self.clock_ahead_ns = wall_ns - agreed_ns
        # Hysteresis: recover only at half the limit, so that a clock near the limit does not flap.
        self.is_skewed = abs(self.clock_ahead_ns) > (CLOCK_SKEW_NS_MAX // 2 if self.is_skewed else CLOCK_SKEW_NS_MAX)
        if self.shared is not None:
            self.shared.steer(agreed_ns if self.is_skewed else wall_ns, last_record_ns, self.list_other_groups())
            self._cache_shared_time(self.shared)
        elif leads:
            if last_record_ns > time_ns + REMOTE_TIME_AHEAD_NS_MAX:
                time_ns = last_record_ns
            self._steer_towards(time_ns, agreed_ns if self.is_skewed else wall_ns)
        self.time_ahead_ns = self.stamp_ns() - agreed_ns

    def peers_in_sync(self) -> set[str]:
        """Return the peers whose wall clocks agree with the group's."""
        now_ns = self.steady_ns()
        agreed_ns = self._wall_ns() - self.clock_ahead_ns
        return {
            peer
            for peer, sample in self._peer_samples.items()
            if now_ns - sample.at_ns <= READING_AGE_NS_MAX
            and abs(now_ns + sample.wall_ns - agreed_ns) <= CLOCK_SKEW_NS_MAX
        }

    # Internal helpers.

    def _steer_towards(self, time_ns: int, clock_ns: int) -> None:
        if abs(time_ns - clock_ns) <= CLOCK_SKEW_NS_MAX:
            self._set_time(clock_ns, NORMAL_RATE)
        else:
            self._set_time(time_ns, SLOW_DOWN_RATE if time_ns > clock_ns else CATCH_UP_RATE)

    def _set_time(self, time_ns: int, pace: int) -> None:
        self._since_ns, self._rate = self.steady_ns(), pace
        self._offset_ns, self._normal_until_ns = time_ns - self._since_ns, NEVER_NS if pace == NORMAL_RATE else 0

    def _cache_shared_time(self, shared: SharedTime) -> None:
        """Let `stamp_ns` take its fast path for as long as the shared time runs at the normal rate."""
        self._normal_until_ns, steady_ns = 0, self.steady_ns()
        time_ns, normal_ns = shared.read(steady_ns)
        self._offset_ns, self._normal_until_ns = time_ns - steady_ns, steady_ns + normal_ns

    def _recent_samples(self, now_ns: int) -> list[_PeerClockSample]:
        """Return the peer clock readings that are still valid."""
        return [sample for sample in self._peer_samples.values() if now_ns - sample.at_ns <= READING_AGE_NS_MAX]

    def _sorted_wall_clocks(self, now_ns: int) -> list[int]:
        """Return the current values of the local and peer wall clocks, earliest first."""
        return sorted([self._wall_ns(), *(now_ns + sample.wall_ns for sample in self._recent_samples(now_ns))])

    def _has_quorum_near(self, clocks: list[int], reference_ns: int) -> bool:
        """Return whether a quorum of the clocks agrees with `reference_ns`."""
        return sum(abs(clock - reference_ns) <= CLOCK_SKEW_NS_MAX for clock in clocks) >= self._quorum
