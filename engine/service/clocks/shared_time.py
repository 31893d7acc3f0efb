"""The time that all groups share, so that booking times have the order of the requests whatever the wall clocks say.

**The problem.** Snapshots and statements order transfers by booking time. If one caller pays in group 0, and another
caller then pays in group 1, no message carries a timestamp between the two payments.

**The steps.**

1. Each leader has a *plan*, which gives its group's own time as a function of its monotonic clock.
2. The leaders exchange their plans (`engine.service.clock_exchange`). A leader treats a plan as if it had
   arrived without delay, so that it never overestimates the other group's time.
3. Each leader stamps its records with the latest time of all plans, unless a plan is over `FOLLOWED_NS_MAX` ahead.
4. If its wall clock is set, a leader changes its plan from `NOTICE_NS` later on, so that all groups turn at the same
   instant. It does so only while it reaches all groups. Time jumps forward, but goes back by running at half speed.

**The invariant.** Time never decreases, and no group's time lags another's by more than one message between them. A
response, the next request and a log sync take longer, so the later of two consecutive transfers gets the later time.

Groups whose records are more than `FOLLOWED_NS_MAX` apart cannot share a time, because the earlier group would expire
its reservations and the later group cannot go back. Such groups are *apart*: each books in its own time, and reads
report that they have no common order.

**After a crash.** Nothing is stored. A new leader inherits the time from its replicas. If none of them knows it, the
leader is *joining*, and no group follows its plan (`engine.service.clocks.clock`).

**Example.** The clock of group 0 is set five seconds forward at 12:00:00. Both groups jump from 12:00:03 to 12:00:08.
After the clock is corrected, both groups need ten seconds to lose those five seconds again.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from engine.formatting import NS_PER_S

CLOCK_SKEW_NS_MAX: Final = 10 * NS_PER_S
"""Largest difference at which two clocks still agree."""
NORMAL_RATE: Final = 10
"""Normal speed of the group clock, which timestamps log records, in tenths of a second per real second."""
CATCH_UP_RATE: Final = 11
"""Speed of the group clock while it lags the wall clocks, in tenths of a second per real second.

It is only slightly fast, because the wall clocks may be wrong and an early expiry cannot be undone.
"""
SLOW_DOWN_RATE: Final = 5
"""Speed of the group clock while it is ahead of the wall clocks, in tenths of a second per real second."""
FOLLOWED_NS_MAX: Final = 60 * NS_PER_S
"""The largest lead of another group's time that a group follows. Reservations can expire that much too early."""
NOTICE_NS: Final = 3 * NS_PER_S
"""How long before a change of its plan a leader announces that change."""
WARNING_NS: Final = NS_PER_S // 10
"""The difference between the wall clocks of two groups at which the operator is warned."""
WALL_STEP_NS_MIN: Final = NS_PER_S // 50
"""The smallest step of the wall clock that changes a plan. Reading two clocks in turn can cause smaller steps."""
LAG_NS_MAX: Final = NS_PER_S // 1000
"""The lag behind a time that another group has reached at which a leader changes its plan without notice."""
DRIFT_DIVISOR: Final = 10_000
"""Two monotonic clocks are assumed to drift apart by at most one part in this many."""
CONTACT_AGE_NS_MAX: Final = 3 * NS_PER_S // 2
"""The age up to which a reading shows that its group can be reached."""
READING_AGE_NS_MAX: Final = 30 * NS_PER_S
"""The age up to which a reading causes warnings, and outranks the readings of earlier terms."""
NEVER_NS: Final = 1 << 63


class Course(NamedTuple):
    """A part of a plan. An *offset* is the group's time minus the leader's monotonic clock."""

    start_ns: int
    offset_ns: int
    target_offset_ns: int

    def read_offset(self, steady_ns: int) -> int:
        """Return the offset at a time of the monotonic clock."""
        gap_ns, elapsed_ns = self.target_offset_ns - self.offset_ns, max(0, steady_ns - self.start_ns)
        if gap_ns < 0:
            return self.offset_ns + max(gap_ns, elapsed_ns * (SLOW_DOWN_RATE - NORMAL_RATE) // NORMAL_RATE)
        if gap_ns > CLOCK_SKEW_NS_MAX:
            return self.offset_ns + min(gap_ns, elapsed_ns * (CATCH_UP_RATE - NORMAL_RATE) // NORMAL_RATE)
        return self.target_offset_ns


class Plan(NamedTuple):
    """A group's own time. The `announced` course replaces the `current` course at its start."""

    current: Course
    announced: Course

    def read(self, steady_ns: int) -> tuple[int, int]:
        """Return the time, and for how many nanoseconds it will certainly advance at the normal rate."""
        notice_ns = self.announced.start_ns - steady_ns
        course = self.current if notice_ns > 0 else self.announced
        offset_ns = course.read_offset(steady_ns)
        normal_ns = 0 if offset_ns != course.target_offset_ns else notice_ns if notice_ns > 0 else NEVER_NS
        return steady_ns + offset_ns, normal_ns


class LeaderReading(NamedTuple):
    """The state of one leader's clocks at one instant."""

    term: int
    steady_ns: int
    wall_ns: int
    time_ns: int
    """The shared time, as that leader knows it."""
    plan: Plan
    is_joining: bool
    is_confirmed: bool = False
    """Whether clocks that agreed have confirmed that leader's time."""


class _OtherGroup(NamedTuple):
    reading: LeaderReading
    received_ns: int
    shift_ns: int
    """A lower bound of the other leader's monotonic clock minus the local one."""
    is_apart: bool


class SharedTime:
    """One leader's view of the shared time during one term. Other threads may call only `read`."""

    def __init__(self, steady_ns: Callable[[], int], time_ns: int, wall_ns: int, *, is_joining: bool) -> None:
        """Start at `time_ns`. `wall_ns` is the wall-clock time that this group would follow alone."""
        self._steady_ns, self.is_joining = steady_ns, is_joining
        self._others = dict[int, _OtherGroup]()
        self._followed: tuple[tuple[Plan, int], ...] = ()
        self._wall_offset_ns = self._announced_wall_offset_ns = wall_ns - steady_ns()
        self._changing_until_ns = 0
        self.revision = 0
        """Rises whenever the other groups need a new reading at once."""
        self.apart_groups = frozenset[int]()
        """The groups whose time differs too much to be shared."""
        self.set_time(time_ns)

    def read(self, steady_ns: int) -> tuple[int, int]:
        """Return the shared time, and for how many nanoseconds it will certainly advance at the normal rate."""
        time_ns, normal_ns = self._plan.read(steady_ns)
        for plan, shift_ns in self._followed:
            other_ns, other_normal_ns = plan.read(steady_ns + shift_ns)
            time_ns, normal_ns = max(time_ns, other_ns), min(normal_ns, other_normal_ns)
        return time_ns, normal_ns

    @property
    def is_changing(self) -> bool:
        """Whether a plan is new or should change, so that frequent readings are worth their cost."""
        return self._steady_ns() < self._changing_until_ns

    @property
    def is_followed(self) -> bool:
        """Whether another group books in this group's time, and therefore needs notice of a jump."""
        return bool(self._followed) and not self.is_joining

    @property
    def announced_ns(self) -> int:
        """The time that this group's plan would give now, if its announced course had already begun."""
        now_ns = self._steady_ns()
        return now_ns + self._plan.announced.read_offset(now_ns)

    def set_time(self, time_ns: int) -> None:
        """Replace this group's plan without notice."""
        now_ns = self._steady_ns()
        course = Course(now_ns, time_ns - now_ns, time_ns - now_ns)
        self._set_plan(Plan(course, course))

    def announce_jump(self, time_ns: int) -> None:
        """Let all groups jump after `NOTICE_NS` to a clock that now shows `time_ns`."""
        now_ns, (current, announced) = self._steady_ns(), self._plan
        jump = Course(now_ns + NOTICE_NS, time_ns - now_ns, time_ns - now_ns)
        self._set_plan(Plan(current if now_ns < announced.start_ns else announced, jump))

    def may_take_time(self, reading: LeaderReading, last_record_ns: int) -> bool:
        """Return whether a group that starts may take the time of a reading.

        A time that is far ahead of that leader's own clock comes from a past error, which must not spread.
        """
        is_sound = reading.is_confirmed and reading.time_ns <= reading.wall_ns + FOLLOWED_NS_MAX
        is_current = not reading.is_joining and reading.time_ns >= last_record_ns - FOLLOWED_NS_MAX
        return is_current and (is_sound or self._is_near(reading))

    def list_wall_clocks(self, groups: Sequence[int]) -> list[int]:
        """Return the current wall clocks of those of `groups` that have sent a recent reading."""
        now_ns = self._steady_ns()
        return [
            other.reading.wall_ns + now_ns - other.received_ns
            for group, other in self._others.items()
            if group in groups and now_ns - other.received_ns < READING_AGE_NS_MAX
        ]

    def finish_joining(self) -> None:
        """Let the other groups follow this group's plan."""
        self.revision += self.is_joining
        self.is_joining = False

    def build_reading(self, term: int) -> LeaderReading:
        """Return this leader's reading for another group."""
        now_ns = self._steady_ns()
        time_ns, wall_ns = self.read(now_ns)[0], now_ns + self._wall_offset_ns
        return LeaderReading(term, now_ns, wall_ns, time_ns, self._plan, self.is_joining)

    def record_reading(self, group: int, reading: LeaderReading) -> None:
        """Follow the reading that has just arrived from another group's leader."""
        now_ns, known = self._steady_ns(), self._others.get(group)
        if known and now_ns - known.received_ns < READING_AGE_NS_MAX and reading[:2] < known.reading[:2]:
            return
        shift_ns = reading.steady_ns - now_ns
        # A better shift is kept only for the same plan. If the other machine's monotonic clock had stood still, each
        # leader would otherwise keep overtaking the other (`test_paused_machine_does_not_make_time_run_away`).
        if known and (known.reading.term, known.reading.plan) == (reading.term, reading.plan):
            shift_ns = max(shift_ns, known.shift_ns - (now_ns - known.received_ns) // DRIFT_DIVISOR)
        else:
            self._changing_until_ns = now_ns + NOTICE_NS
        reached_ns, is_near = self.read(now_ns)[0], self._is_near(reading)
        is_followed = is_near and not reading.is_joining
        is_apart = not reading.is_joining and not (is_near and reading.time_ns >= reached_ns - FOLLOWED_NS_MAX)
        self._others[group] = _OtherGroup(reading, now_ns, shift_ns, is_apart)
        self.apart_groups = frozenset(number for number, other in self._others.items() if other.is_apart)
        self._followed = tuple(
            (other.reading.plan, other.shift_ns)
            for other in self._others.values()
            if not (other.is_apart or other.reading.is_joining)
        )
        self._catch_up(max(reached_ns, reading.time_ns * is_followed), LAG_NS_MAX)

    def steer(self, wall_ns: int, last_record_ns: int, other_groups: Sequence[int]) -> None:
        """Announce a change of this group's plan if the plan does not lead to the wall-clock time `wall_ns`."""
        now_ns = self._steady_ns()
        self._wall_offset_ns = wall_ns - now_ns
        if abs(self._wall_offset_ns - self._announced_wall_offset_ns) >= WALL_STEP_NS_MIN:
            self._announced_wall_offset_ns, self.revision = self._wall_offset_ns, self.revision + 1
        self._catch_up(last_record_ns, WARNING_NS)
        course, target_offset_ns = self._plan.announced, self._choose_target(now_ns)
        if now_ns < course.start_ns:
            return
        # After another group's jump, this plan would need days to follow. Skipping ahead changes no group's time.
        reached_ns = min(self.read(now_ns)[0], now_ns + target_offset_ns)
        if self._plan.read(now_ns)[0] < reached_ns - CLOCK_SKEW_NS_MAX:
            self.set_time(reached_ns)
            return
        if abs(target_offset_ns - course.target_offset_ns) < WALL_STEP_NS_MIN:
            return
        self._changing_until_ns, start_ns = now_ns + NOTICE_NS, now_ns + NOTICE_NS
        reachable = {group for group, other in self._others.items() if now_ns - other.received_ns < CONTACT_AGE_NS_MAX}
        if reachable.issuperset(other_groups) and not self.is_joining:
            self._set_plan(Plan(course, Course(start_ns, course.read_offset(start_ns), target_offset_ns)))

    def estimate_lead(self, group: int) -> int:
        """Return how far another group's time is ahead of this group's, in ns. That group must have sent a reading."""
        other, now_ns = self._others[group], self._steady_ns()
        return other.reading.time_ns + now_ns - other.received_ns - self.read(now_ns)[0]

    def find_clock_ahead(self) -> tuple[int, int] | None:
        """Return the group whose wall clock is furthest ahead of this group's, and its lead, if that needs a warning.

        Only the group that is behind can warn, because a delayed reading makes the other clock look slow.
        """
        now_ns = self._steady_ns()
        leads = [
            (other.reading.wall_ns - other.received_ns - self._wall_offset_ns, group)
            for group, other in self._others.items()
            if now_ns - other.received_ns < READING_AGE_NS_MAX
        ]
        lead_ns, group = max(leads, default=(0, 0))
        return (group, lead_ns) if lead_ns > WARNING_NS else None

    def _is_near(self, reading: LeaderReading) -> bool:
        """Return whether this group's time or wall clock has nearly reached a reading's time and its announced jump."""
        now_ns = self._steady_ns()
        latest_ns = max(reading.time_ns, reading.steady_ns + reading.plan.announced.read_offset(reading.steady_ns))
        return latest_ns <= max(self.read(now_ns)[0], now_ns + self._wall_offset_ns) + FOLLOWED_NS_MAX

    def _choose_target(self, now_ns: int) -> int:
        """Return the offset that this group's plan should reach. A wall clock far from the others is ignored."""
        others = (other.reading.wall_ns - other.received_ns for other in self._others.values())
        walls = sorted((self._wall_offset_ns, *others))
        agreed_ns = min(max(self.read(now_ns)[0] - now_ns, walls[(len(walls) - 1) // 2]), walls[len(walls) // 2])
        if abs(self._wall_offset_ns - agreed_ns) <= CLOCK_SKEW_NS_MAX:
            return self._wall_offset_ns
        return min(agreed_ns, self._plan.announced.target_offset_ns)

    def _catch_up(self, time_ns: int, lag_ns_max: int) -> None:
        if self.read(self._steady_ns())[0] < time_ns - lag_ns_max:
            self.set_time(time_ns)

    def _set_plan(self, plan: Plan) -> None:
        self._plan, self._changing_until_ns = plan, self._steady_ns() + NOTICE_NS
        self.revision += 1
