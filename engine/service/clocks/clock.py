"""The group clock, which timestamps log records without trusting any single machine's wall clock.

**The problem.** A wall clock can be wrong by a year, at boot or after a step. A record with such a timestamp expires
every reservation, and later records can never have an earlier one.

**The steps.**

1. Group time advances with this machine's monotonic clock. Each leader inherits it from the previous leader.
2. If no replica knows the time, the leader is *joining*, and admits no writes. It takes the time of a running group.
   Without one, it takes the median of the wall clocks of its *witnesses*: the other replicas or, for a group's only
   replica, the leaders of other groups.
3. If no witness responds within `WITNESS_WAIT_NS`, the leader continues from its last record. That time is
   *unconfirmed*, and jumps forward after a witness agrees with the leader's wall clock. If other groups already book
   in that time, the leader announces the jump.
4. `synchronize` compares group time with the wall clocks. It follows a difference of up to `CLOCK_SKEW_NS_MAX` at once,
   and ignores a wall clock that is further from the others.
5. If group time is far from clocks that agree, it runs slightly faster or at half speed until it meets them. It jumps
   forward only through `accept_step`, which an operator calls, and which a cluster on one machine calls by itself.

In a cluster of several groups, a leader stamps its records with the time that all groups share
(`engine.service.clocks.shared_time`), and steps 4 and 5 steer that time.

**The invariant.** Time jumps by more than `FOLLOWED_NS_MAX` only if two machines' clocks have reached the new time, or
if the cluster has no other replica or group that could contradict this one.

**After a crash.** Only the timestamps of the records are stored.

**Example.** Two groups with one replica each stop at 12:00. At 12:30, group 0 starts with a clock that is a year ahead.
It waits for ten seconds, and then books at 12:00:10. Group 1 starts at 12:31, which is the earlier of the two clocks,
so both groups jump to 12:31.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from engine.formatting import NS_PER_S
from engine.replication.interface import ClockReading
from engine.service.clocks.shared_time import (
    CATCH_UP_RATE,
    CLOCK_SKEW_NS_MAX,
    FOLLOWED_NS_MAX,
    NEVER_NS,
    NORMAL_RATE,
    SLOW_DOWN_RATE,
    WALL_STEP_NS_MIN,
    LeaderReading,
    SharedTime,
)

REMOTE_TIME_AHEAD_NS_MAX: Final = CLOCK_SKEW_NS_MAX
"""Furthest that group time jumps forward to match a timestamp received from another group."""
READING_AGE_NS_MAX: Final = 10 * NS_PER_S
"""How long a peer's clock reading stays valid."""
ROUND_TRIP_NS_MAX: Final = NS_PER_S
"""Longest round trip for which a peer's clock reading is precise enough to use."""
WITNESS_WAIT_NS: Final = 10 * NS_PER_S
"""How long a joining leader waits for a second clock, if its own clock is far ahead of its last record."""
STEP_CONFIRMATION_NS: Final = 10 * NS_PER_S
"""How long all clocks must agree on a large forward step before a cluster on one machine follows that step."""
_NO_GROUPS: Final = frozenset[int]()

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
        follows_steps: bool = False,
    ) -> None:
        """Start group time at the local wall clock.

        `wall_ns` reads UTC. Without a monotonic clock `steady_ns`, group time follows every jump of the wall clock.
        `replicas` is the size of the group. With `follows_steps`, the leader accepts a large forward step on which all
        clocks keep agreeing.
        """
        self.steady_ns = steady_ns or wall_ns
        self._wall_ns, self._quorum, self._follows_steps = wall_ns, replicas // 2 + 1, follows_steps
        self.can_share = steady_ns is not None
        """Whether this clock can take part in the shared time, which needs a monotonic clock."""
        self.list_other_groups: Callable[[], Sequence[int]] = tuple
        """Returns the groups with which a leader shares its time."""
        self.list_witness_groups: Callable[[], Sequence[int]] = tuple
        """Returns the other groups whose clocks can confirm the clock of a group's only replica."""
        self.shared: SharedTime | None = None
        """The shared time, while this replica leads one of several groups."""
        self._peer_samples: dict[str, _PeerClockSample] = {}
        self.is_confirmed = False
        """Whether group time comes from clocks that agreed, directly or through another replica or group."""
        self._joining_since_ns: int | None = None
        self._awaits_groups = self._leads = False
        self._last_record_ns, self._no_step_ns = 0, self.steady_ns()
        self.clock_ahead_ns = 0
        """Offset of this machine's wall clock from the replicas' agreed time. It is negative if the clock is slow."""
        self.time_ahead_ns = 0
        """Offset of group time from the replicas' agreed wall-clock time."""
        self.is_skewed = False
        """Whether this machine's wall clock is too far from the others to be used."""
        self._lag_ns_max = self._lagged_until_ns = 0
        """How far group time has ever been behind the agreed time here, and the last agreed time at which it was."""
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
        """Return this replica's wall clock and group time for a peer. Group time is 0 until it is confirmed."""
        return ClockReading(self._wall_ns(), self.stamp_ns() if self.is_confirmed else 0)

    def record_peer_reading(self, peer: str, clock_reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """Record a peer's clock reading. If the peer is the leader, adopt its group time."""
        now_ns = self.steady_ns()
        if not 0 <= now_ns - asked_ns <= ROUND_TRIP_NS_MAX:
            return
        read_ns = (asked_ns + now_ns) // 2
        group_ns = clock_reading.group_ns - read_ns if clock_reading.group_ns else None
        self._peer_samples[peer] = _PeerClockSample(now_ns, clock_reading.wall_ns - read_ns, group_ns)
        if leads and group_ns is not None and self.shared is None:
            self.is_confirmed = True
            self._set_time(now_ns + group_ns, NORMAL_RATE)

    # Called by the replica.

    def start_leading(self, last_record_ns: int, *, has_accounts: bool = True) -> None:
        """Continue from the latest known group time after an election, or start joining if no replica knows it.

        A new group keeps joining until it `has_accounts`, because it must take the time of the running cluster.
        """
        self.stop_leading()
        now_ns = self.steady_ns()
        group_times = [
            now_ns + sample.group_ns for sample in self._recent_samples(now_ns) if sample.group_ns is not None
        ]
        if self.is_confirmed:
            group_times.append(self.stamp_ns())
        self.is_confirmed, self._no_step_ns = bool(group_times), now_ns
        if group_times:
            self._set_time(max(group_times), NORMAL_RATE)  # A suspended machine can lose time, but never gains any.
        else:
            self._joining_since_ns, self._awaits_groups = now_ns, bool(self.list_other_groups())
            self._set_time(last_record_ns or self._wall_ns(), NORMAL_RATE)
        if self.list_other_groups():
            self.start_sharing()
        self.synchronize(last_record_ns, leads=has_accounts or not self.can_share)

    def stop_leading(self) -> None:
        """Continue from the shared time, because this replica's term as the leader has ended."""
        self._joining_since_ns, self._leads = None, False
        if self.shared is not None:
            self._set_time(self.stamp_ns(), NORMAL_RATE)
            self.shared = None

    def start_sharing(self) -> SharedTime:
        """Return this leader's view of the shared time, and start it from the group's time if it is missing."""
        if self.shared is None:
            wall_ns = self._wall_ns() - self.clock_ahead_ns * self.is_skewed
            self.shared = SharedTime(self.steady_ns, self.stamp_ns(), wall_ns, is_joining=self.is_joining)
            self._cache_shared_time(self.shared)
        return self.shared

    def build_group_reading(self, term: int) -> LeaderReading:
        """Return this leader's reading for another group's leader."""
        return self.start_sharing().build_reading(term)._replace(is_confirmed=self.is_confirmed)

    def record_group_reading(self, group: int, reading: LeaderReading) -> None:
        """Follow the reading of another group's leader, and take its time if this group is still looking for one."""
        shared = self.start_sharing()
        is_wanted = self.is_joining or (reading.is_confirmed and not self.is_confirmed)
        if is_wanted and shared.may_take_time(reading, self._last_record_ns):
            time_ns = max(reading.time_ns, self._last_record_ns)
            if self.is_joining or abs(time_ns - self.stamp_ns()) > FOLLOWED_NS_MAX:
                self._jump_to(time_ns)
            self.is_confirmed = reading.is_confirmed
            self._finish_joining()
        shared.record_reading(group, reading)
        self._cache_shared_time(shared)
        self._seek_start()

    def stop_awaiting_groups(self) -> None:
        """Let a joining leader start without a running group's time, because no such group has responded."""
        self._awaits_groups = False
        self._seek_start()

    @property
    def is_joining(self) -> bool:
        """Whether this leader must not admit writes yet, because it waits for the clock of a witness."""
        return self._joining_since_ns is not None

    @property
    def apart_groups(self) -> frozenset[int]:
        """The groups whose time differs too much from this leader's to be shared. Any thread may read it."""
        return _NO_GROUPS if (shared := self.shared) is None else shared.apart_groups

    def synchronize(self, last_record_ns: int, *, leads: bool) -> None:
        """Compare the replicas' clocks and, on the leader, steer group time towards them."""
        self._last_record_ns, self._leads = last_record_ns, leads
        self._seek_start()
        steady_ns, time_ns = self.steady_ns(), self.stamp_ns()
        clocks = self._sorted_wall_clocks(steady_ns)
        agreed_ns = min(max(time_ns, _find_median(clocks)), clocks[len(clocks) // 2])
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
        if not (leads and self._follows_steps and self._has_agreed_step(steady_ns)):
            self._no_step_ns = steady_ns
        elif steady_ns - self._no_step_ns >= STEP_CONFIRMATION_NS:
            self.accept_step(_find_median(clocks))
        self.time_ahead_ns = self.stamp_ns() - agreed_ns
        self._record_lag(agreed_ns)

    def find_earliest_stamp(self, wall_ns: int) -> int:
        """Return a time that is not later than any timestamp which the group has assigned since a wall-clock time.

        It is `wall_ns` itself, unless this replica has seen group time lag behind the clocks since then.
        """
        self._record_lag(self.agreed_wall_ns)
        if wall_ns > self._lagged_until_ns + CLOCK_SKEW_NS_MAX:
            return wall_ns
        # This replica may have started after `wall_ns`, when the group had already made up for a part of its lag.
        recovered_ns = max(0, self._lagged_until_ns - wall_ns) * (CATCH_UP_RATE - NORMAL_RATE) // NORMAL_RATE
        return max(0, wall_ns - self._lag_ns_max - recovered_ns)

    @property
    def agreed_wall_ns(self) -> int:
        """The wall-clock time on which the replicas agree, which group time may be far from."""
        return self._wall_ns() - self.clock_ahead_ns

    def find_clock_near(self, time_ns: int) -> int | None:
        """Return the median clock of this machine and its known witnesses if it agrees with a time, or else None."""
        median_ns = _find_median(self._list_witness_clocks(self.steady_ns()))
        return median_ns if abs(median_ns - time_ns) <= CLOCK_SKEW_NS_MAX else None

    def accept_step(self, clock_ns: int) -> int:
        """Confirm the wall-clock time `clock_ns`, and move group time forward to it. Return the step in ns, or 0.

        All groups whose clocks agree jump after `NOTICE_NS`. Call this only on the leader.
        """
        step_ns, self._no_step_ns = clock_ns - self.stamp_ns(), self.steady_ns()
        if step_ns <= CLOCK_SKEW_NS_MAX:
            return 0
        self.is_confirmed = True
        if self.shared is None or self.is_joining:
            self._jump_to(clock_ns)
            self._finish_joining()
        else:
            self.shared.announce_jump(clock_ns)
            self._cache_shared_time(self.shared)
        return step_ns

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

    def _seek_start(self) -> None:
        """Move an unconfirmed time to the latest time that the known clocks justify, and end joining if possible."""
        if not self._leads or (self.is_confirmed and not self.is_joining):
            return
        now_ns = self.steady_ns()
        clocks = self._list_witness_clocks(now_ns)
        median_ns = _find_median(clocks)
        self.is_confirmed = self._has_enough_near(clocks, median_ns)
        is_short_stop = self.is_joining and median_ns <= self._last_record_ns + FOLLOWED_NS_MAX
        is_justified = self.is_confirmed or is_short_stop or len(clocks) > 1
        start_ns = max(median_ns, self._last_record_ns) if is_justified else self._last_record_ns
        lag_ns = start_ns - self.stamp_ns()
        if lag_ns > CLOCK_SKEW_NS_MAX or (self.is_joining and is_justified and abs(lag_ns) > WALL_STEP_NS_MIN):
            if self.shared is None or not self.shared.is_followed:
                self._jump_to(start_ns)
            elif self.shared.announced_ns < start_ns - CLOCK_SKEW_NS_MAX:
                self.shared.announce_jump(start_ns)
                self._cache_shared_time(self.shared)
        if self._joining_since_ns is not None and (
            (is_justified and not self._awaits_groups) or now_ns - self._joining_since_ns >= WITNESS_WAIT_NS
        ):
            self._finish_joining()

    def _record_lag(self, agreed_ns: int) -> None:
        if (lag_ns := agreed_ns - self.stamp_ns()) > CLOCK_SKEW_NS_MAX and not self.is_joining:
            self._lag_ns_max, self._lagged_until_ns = max(self._lag_ns_max, lag_ns), agreed_ns

    def _finish_joining(self) -> None:
        self._joining_since_ns = None
        if self.shared is not None:
            self.shared.finish_joining()

    def _has_agreed_step(self, now_ns: int) -> bool:
        """Return whether all known clocks agree with this machine's, and are far ahead of group time."""
        wall_ns = self._wall_ns()
        if wall_ns - self.stamp_ns() <= CLOCK_SKEW_NS_MAX:
            return False
        other_clocks = self.shared.list_wall_clocks(self.list_other_groups()) if self.shared is not None else []
        clocks = self._sorted_wall_clocks(now_ns) + other_clocks
        is_unanimous = all(abs(clock - wall_ns) <= CLOCK_SKEW_NS_MAX for clock in clocks)
        return is_unanimous and self._has_enough_near(self._list_witness_clocks(now_ns), wall_ns)

    def _list_witness_clocks(self, now_ns: int) -> list[int]:
        """Return this machine's wall clock and the known clocks of its witnesses, earliest first."""
        clocks = self._sorted_wall_clocks(now_ns)
        if self._quorum == 1 and self.shared is not None:
            clocks += self.shared.list_wall_clocks(self.list_witness_groups())
        return sorted(clocks)

    def _has_enough_near(self, clocks: list[int], reference_ns: int) -> bool:
        """Return whether enough clocks agree with `reference_ns` to confirm it."""
        needed_count = max(self._quorum, 1 + bool(self.list_witness_groups())) if self.can_share else 1
        return sum(abs(clock - reference_ns) <= CLOCK_SKEW_NS_MAX for clock in clocks) >= needed_count

    def _jump_to(self, time_ns: int) -> None:
        if self.shared is None:
            self._set_time(time_ns, NORMAL_RATE)
        else:
            self.shared.set_time(time_ns)
            self._cache_shared_time(self.shared)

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


def _find_median(sorted_clocks: list[int]) -> int:
    """Return the median, or the earlier of the two middle clocks. Two of several clocks have reached that time."""
    return sorted_clocks[(len(sorted_clocks) - 1) // 2]
