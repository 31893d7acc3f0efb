"""Tests the time that leaders share, on machines whose readings arrive after a fixed delay."""

from itertools import permutations

import pytest

from engine.service.clocks.shared_time import FOLLOWED_NS_MAX, NOTICE_NS, SharedTime

NS = 10**9
START_NS = 1_700_000_000 * NS
DELAY_NS = 200_000
TICK_NS = NS // 10
YEAR_S = 365 * 86_400


class Leaders:
    """One leader per group. Each has its own wall clock, and a monotonic clock with its own origin."""

    def __init__(self, *errors_s: float) -> None:
        self.elapsed_ns, self.errors_s = 0, list(errors_s)
        self.origins_ns = [group * 1000 * NS for group in range(len(errors_s))]
        self.cut_off = set[int]()
        self.times = [self.start(group) for group in range(len(errors_s))]
        self.exchange()

    def start(self, group: int, *, is_joining: bool = False) -> SharedTime:
        wall_ns = self.read_wall(group)
        return SharedTime(lambda: self.origins_ns[group] + self.elapsed_ns, wall_ns, wall_ns, is_joining=is_joining)

    def read_wall(self, group: int) -> int:
        return START_NS + self.elapsed_ns + round(self.errors_s[group] * NS)

    def exchange(self, term: int = 1) -> None:
        for sender, receiver in permutations(set(range(len(self.times))) - self.cut_off, 2):
            reading = self.times[sender].build_reading(term)
            self.elapsed_ns += DELAY_NS
            self.times[receiver].record_reading(sender, reading)

    def list_leads_s(self) -> list[float]:
        """Return how far each group's time is ahead of the true time."""
        readings = (shared.build_reading(1) for shared in self.times)
        return [(reading.time_ns - START_NS - self.elapsed_ns) / NS for reading in readings]

    def run(self, seconds: float) -> float:
        """Let time pass, check that the groups agree and never go back, and return the final lead of their time."""
        for tick in range(round(seconds * 10)):
            earlier_ns = self.times[0].build_reading(1).time_ns
            self.elapsed_ns += TICK_NS
            for group, shared in enumerate(self.times):
                shared.steer(self.read_wall(group), 0, [other for other in range(len(self.times)) if other != group])
            if tick % 10 == 0:
                self.exchange()
            assert self.times[0].build_reading(1).time_ns > earlier_ns
            assert max(self.list_leads_s()) - min(self.list_leads_s()) < 0.002
        return round(self.list_leads_s()[0], 1)


def test_groups_follow_the_latest_clock_and_only_the_slower_group_warns() -> None:
    leaders = Leaders(0, 0.5)
    assert leaders.run(5) == 0.5
    assert [shared.find_clock_ahead() for shared in leaders.times] == [(1, NS // 2 - DELAY_NS), None]


def test_groups_jump_together_after_the_notice_and_return_after_a_correction() -> None:
    leaders = Leaders(0, 0, 0)
    leaders.errors_s[1] = 5
    assert leaders.run(NOTICE_NS / NS - 0.5) == 0
    assert leaders.run(2) == 5
    leaders.errors_s[1] = 0
    assert 0 < leaders.run(8) < 5
    assert leaders.run(8) == 0


@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S, 30])
@pytest.mark.parametrize("groups", [2, 3])
def test_clock_that_leaves_the_others_far_behind_or_ahead_is_ignored(groups: int, error_s: float) -> None:
    leaders = Leaders(*[0] * groups)
    leaders.errors_s[0] = error_s
    assert leaders.run(20) == 0
    assert any(shared.find_clock_ahead() for shared in leaders.times)


def test_leader_follows_no_step_while_a_group_is_unreachable() -> None:
    leaders = Leaders(0, 0, 0)
    leaders.cut_off = {2}
    leaders.run(3)
    leaders.errors_s[0] = 5
    assert leaders.run(20) == 0
    leaders.cut_off = set()
    assert leaders.run(6) == 5


@pytest.mark.parametrize(
    ("time_s", "wall_s", "is_confirmed", "is_taken"),
    [(5, 5, False, True), (3600, 3600, True, True), (3600, 3600, False, False), (YEAR_S, 0, True, False)],
)
def test_starting_group_takes_a_far_time_only_if_clocks_vouch_for_it(
    time_s: int, wall_s: int, is_confirmed: bool, is_taken: bool
) -> None:
    leaders = Leaders(0, 0)
    times = {"time_ns": START_NS + time_s * NS, "wall_ns": START_NS + wall_s * NS}
    reading = leaders.times[0].build_reading(1)._replace(**times, is_confirmed=is_confirmed)
    assert leaders.start(1, is_joining=True).may_take_time(reading, START_NS) == is_taken


def test_groups_make_an_announced_jump_together_and_then_run_at_the_normal_rate() -> None:
    leaders = Leaders(0, 0, 0)
    leaders.errors_s = [3600] * 3
    leaders.times[1].announce_jump(leaders.read_wall(1))
    assert leaders.run(NOTICE_NS / NS - 0.5) == 0
    assert leaders.run(15) == 3600
    assert all(shared.read(shared._steady_ns())[1] for shared in leaders.times)


def test_groups_that_start_too_far_apart_keep_their_own_times_and_know_it() -> None:
    lead_s = FOLLOWED_NS_MAX / NS + 1
    leaders = Leaders(0, lead_s)
    assert leaders.list_leads_s() == [0, lead_s]
    assert [shared.apart_groups for shared in leaders.times] == [{1}, {0}]


def test_groups_that_were_apart_share_their_time_after_it_has_met() -> None:
    leaders = Leaders(0, 200)
    leaders.errors_s[1] = 0
    for _ in range(500):
        leaders.elapsed_ns += NS
        leaders.exchange()
        for group, shared in enumerate(leaders.times):
            shared.steer(leaders.read_wall(group), 0, [1 - group])
    assert leaders.run(2) == 0
    assert [shared.apart_groups for shared in leaders.times] == [set(), set()]


def test_paused_machine_does_not_make_time_run_away() -> None:
    leaders = Leaders(0, 0)
    leaders.origins_ns[1] -= 5 * NS
    leaders.exchange()
    assert leaders.run(30) == 0


def test_reading_of_a_deposed_leader_is_ignored() -> None:
    leaders = Leaders(0, 0)
    leaders.exchange(term=2)
    leaders.errors_s[1] = 5
    leaders.times[0].record_reading(1, leaders.start(1).build_reading(1))
    assert leaders.list_leads_s() == [0, 0]
