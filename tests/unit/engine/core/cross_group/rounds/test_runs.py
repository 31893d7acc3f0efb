"""Tests how rounds carry claims, local transfers, runs and settlements."""

from random import Random

import numpy as np
import pytest

from engine.core.cross_group.rounds.planning import NO_CLAIM
from engine.core.cross_group.rounds.requests import RequestKind, pack_runs, pack_settlements
from engine.core.cross_group.rounds.responses import record_passed, record_runs
from engine.core.cross_group.rounds.table import CARRIER, Carrier, collect_ended
from engine.core.cross_group.runs.request import NO_ROWS, NO_RUNS, RunRequest, require_valid_runs
from engine.core.cross_group.states import Step
from engine.core.formats.records import Flag, Kind
from tests.support.core.protocol_rows import linked, row
from tests.support.core.round_tables import ABORT_NS, CALLS, fill_table, take_requests
from tests.support.core.run_requests import Run, Settlement, list_runs, list_settlements


def build_posts(sides):
    return fill_table(b"".join(row(f"t{index}") for index in range(len(sides))), sides, uses_runs=True)


def record(table, sends, position, time_ns, *skipped):
    record_runs(table.entries, table.roles, table.results, sends, position, time_ns, np.array(skipped, np.int64))


def build_runs(table, sends):
    return RunRequest(*pack_runs(*table[:4], CALLS, sends))


def take_settlements(table):
    ((kind, _, sends),) = take_requests(table)
    assert kind is RequestKind.SETTLEMENTS
    return list_settlements(RunRequest(NO_ROWS, NO_RUNS, pack_settlements(table.entries, table.roles, sends)))


def describe(requests):
    return [(kind, group, sends[:, 0].tolist()) for kind, group, sends in requests]


def test_only_plain_posts_between_two_groups_travel_as_runs():
    plain_rows = [row(), row(flags=Flag.FORCE | Flag.LATE | Flag.LIMIT_EXEMPT)]
    other_rows = [
        *(row(kind=kind) for kind in (Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE)),
        *(row(flags=flag) for flag in (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)),
    ]
    packed = b"".join((*plain_rows, *other_rows, row(), linked(row(), row())))
    table = fill_table(packed, [(0, 1)] * 8 + [(1, 1), (0, 1), (0, 1)], uses_runs=True)
    assert (table.entries[:10, CARRIER] == Carrier.RUN).tolist() == [True] * 2 + [False] * 8


@pytest.mark.parametrize("seed", range(3))
def test_requests_are_sorted_by_group_and_keep_the_order_of_each_pair_of_groups(seed):
    random = Random(seed)
    sides = [tuple(random.choices((0, 1, 2, 6), k=2)) for _ in range(80)]
    expected = {}
    for index in sorted(range(80), key=lambda index: (sides[index][0] != sides[index][1], sides[index])):
        debit, credit = sides[index]
        expected.setdefault((RequestKind.LOCAL if debit == credit else RequestKind.RESERVE_RUNS, debit), []).append(
            index
        )
    assert describe(take_requests(build_posts(sides))) == [(*key, rows) for key, rows in expected.items()]


def test_chain_starts_only_after_all_of_its_claims_and_leaves_if_one_fails():
    packed = linked(row("a"), row("b")) + linked(row("c"), row("d")) + row("e")
    table = fill_table(packed, [(0, 0)] * 5, uses_runs=True, claim_groups=[1, 2, 1, 2, NO_CLAIM])
    _, first, second = requests = take_requests(table)
    assert describe(requests) == [
        (RequestKind.LOCAL, 0, [4]),
        *((RequestKind.CLAIMS, group, [0, 2]) for group in (1, 2)),
    ]
    record_passed(table.entries, first[2], np.array([False, True]))
    assert not take_requests(table) and not any(map(len, collect_ended(table.entries, 0, 5)))
    record_passed(table.entries, second[2], np.array([False, False]))
    assert describe(take_requests(table)) == [(RequestKind.CLAIMED_LOCAL, 0, [0, 0])]
    assert collect_ended(table.entries, 0, 5)[1].tolist() == [2]


def test_prepare_request_has_one_run_per_coordinator_and_carries_the_deadline():
    table = build_posts([(0, 2), (0, 1), (0, 2)])
    ((_, _, sends),) = take_requests(table)
    require_valid_runs(runs := build_runs(table, sends), 0)
    assert list_runs(runs) == [
        Run(Step.RESERVE, 0, 1, [row("t1")], ABORT_NS),
        Run(Step.RESERVE, 0, 2, [row("t0"), row("t2")], ABORT_NS),
    ]


def test_decision_request_carries_the_latest_prepare_time_of_each_participant():
    table = build_posts([(1, 0), (2, 0), (1, 0)])
    (_, _, first), (_, _, second) = take_requests(table)
    record(table, first[1:], 10, 400)
    record(table, first[:1], 11, 500)
    record(table, second, 20, 100)
    ((_, _, sends),) = take_requests(table)
    assert list_runs(build_runs(table, sends)) == [
        Run(Step.DECIDE, 1, 0, [row("t0"), row("t2")], 500),
        Run(Step.DECIDE, 2, 0, [row("t1")], 100),
    ]


def test_transfers_that_a_group_skips_leave_and_are_not_settled():
    table = build_posts([(0, 1)] * 6)
    record(table, take_requests(table)[0][2], 500, 1_000, 1)
    record(table, take_requests(table)[0][2], 80, 2_000, 2)
    assert take_settlements(table) == [Settlement(500, 1_000, 2_000, 2), Settlement(503, 1_003, 2_002, 2)]
    ended_rows, left = collect_ended(table.entries, 0, 6)
    assert left.tolist() == [1, 3] and table.results[ended_rows, 0].tolist() == [80, 81, 82, 83]


def settle(*settlements):
    """Prepare and decide one post per settlement, and return the settlements that the table builds for them."""
    table = build_posts([(0, settlement.coordinator) for settlement in settlements])
    for time_field in ("prepared_ns", "decided_ns"):
        for send in np.concatenate([sends for _, _, sends in take_requests(table)]):
            settlement = settlements[send[0]]
            record(table, send[None], settlement.position, getattr(settlement, time_field))
    return take_settlements(table)


@pytest.mark.parametrize(
    ("second", "is_joined"),
    [
        (Settlement(11, 101, 201), True),
        (Settlement(12, 101, 201), False),
        (Settlement(11, 102, 201), False),
        (Settlement(11, 101, 202), False),
        (Settlement(11, 101, 201, coordinator=2), False),
    ],
)
def test_commits_merge_into_a_range_only_with_one_coordinator_and_adjacent_positions_and_times(second, is_joined):
    first = Settlement(10, 100, 200)
    assert settle(first, second) == ([first._replace(length=2)] if is_joined else [first, second])


def test_commit_time_is_not_before_the_prepare_time_if_the_coordinators_clock_lags():
    assert settle(Settlement(10, 900, 300), Settlement(11, 901, 301)) == [Settlement(10, 900, 900, 2)]
