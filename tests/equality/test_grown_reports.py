"""Tests that reads and reports of earlier transfers do not change after a group is added."""

from typing import TypeAlias

import pytest

from engine.core.business_days import NO_CLOSED_DAY, ClosedDay
from engine.storage.sums.account_copy import AccountTotalsCopy
from engine.storage.sums.day_totals import ReportWindow, compute_day_totals
from postingengine.common import wire
from postingengine.v1 import posting_service_pb2
from postingengine.v1.day_report_pb2 import DayLine, ReportDayRequest, ReportDayResponse
from tests.checker.lifecycle.backups import restore_cluster
from tests.checker.lifecycle.deployment import Shape, deploy
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, Layout, cluster
from tests.equality.play import CALL_S, DATE, Player, id_of, signed

Told: TypeAlias = tuple[list[tuple[int, int]], int]
ACCOUNTS = "abcd"
HISTORY = """
account a
account b
account c
account d
post a b 10 id=t1
post c d 3 id=t2 + post b c 1 id=t3
post a b 10 id=t1
"""


def test_routers_that_missed_a_cutover_return_unchanged_account_statements():
    """Every line keeps the name of its event, too."""
    with cluster(1, Layout(1, grows=(0,))) as one:
        before, behind = one.loop.run_until_complete(_before_and_behind(one))
    assert behind == before
    assert [len(lines) for lines, _ in before] == [1, 2, 2, 1]
    assert {group for lines, _ in before for group, _ in lines} == {0}


def test_duplicate_transfer_before_a_cutover_is_counted_by_only_one_group():
    with cluster(1, Layout(1, grows=(0,))) as one:
        one.loop.run_until_complete(Player(one).play(read_lines(f"{HISTORY}grow 0")))
        day = ClosedDay(1, one.now_ns())
        counted = []
        for node in one.nodes:
            assert node.replica is not None
            machine = node.replica.machine
            machine.save()
            journal, ledger_state = machine.store.journal, machine.ledger_state
            window, first = ReportWindow(NO_CLOSED_DAY, day, day), ledger_state.first_own_position
            accounts = AccountTotalsCopy(ledger_state.account_count)
            accounts.copy_part(ledger_state, 0)
            counted.append(compute_day_totals(journal, ledger_state, accounts, window, [1], first).duplicates.transfers)
    assert sum(one or 0 for one in counted) == 1


@pytest.mark.long
def test_closed_day_report_per_group_is_unchanged_after_resharding():
    async def lines(*groups: int) -> dict[int, list[DayLine]]:
        told = await one.call("ReportDay", ReportDayRequest(date=DATE, groups=groups), ReportDayResponse, CALL_S)
        return {day.group: list(day.lines) for day in told.groups if day.lines}

    async def live() -> None:
        player = Player(one)
        await player.play(read_lines(f"{HISTORY}close 1\npost d a 7 id=t4"))
        before = await lines()
        for grown in range(2):
            await player.play_on(read_lines(f"grow 0\npost b c 2 id=g{grown}"))
            assert before and await lines() == await lines(0) == before and not await lines(1)

    with cluster(1, Layout(1, grows=(0, 1))) as one:
        one.loop.run_until_complete(live())


@pytest.mark.long
def test_closed_day_report_per_group_is_unchanged_after_resharding_and_restore():
    async def read_lines_by_group():
        report = await deployment.call("ReportDay", ReportDayRequest(date=DATE, groups=[0]), ReportDayResponse, CALL_S)
        return {day.group: list(day.lines) for day in report.groups if day.lines}

    async def play():
        await Player(deployment).play(read_lines(f"{HISTORY}close 1"))
        expected = await read_lines_by_group()
        await deployment.grow()
        await restore_cluster(deployment, lost_group=-1)
        assert await read_lines_by_group() == expected != {}

    with deploy(1, Shape(Layout(1, grows=(0,)), ("a",), has_cold_history=False, is_large=False)) as deployment:
        deployment.loop.run_until_complete(play())


async def _before_and_behind(one: Cluster) -> tuple[list[Told], list[Told]]:
    """What is told before a group is added, and right behind."""
    await Player(one).play(read_lines(HISTORY))
    moment_ns = one.now_ns()
    before = [await _told(one, name, moment_ns, OTHER_ROUTER) for name in ACCOUNTS]
    await one.grow()
    routers = (ROUTER, OTHER_ROUTER)  # the first answer lets a router look where accounts are
    behind = [await _told(one, name, moment_ns, routers[at % 2]) for at, name in enumerate(ACCOUNTS)]
    return before, behind


async def _told(one: Cluster, name: str, moment_ns: int, router: str) -> Told:
    """The names of an account's lines, and what it held at a moment."""
    at = posting_service_pb2.GetBalanceAtRequest(account=id_of(name), time=moment_ns)
    balance = (
        await one.call(wire.GET_BALANCE_AT, at, posting_service_pb2.GetBalanceAtResponse, CALL_S, router)
    ).balance
    asked = posting_service_pb2.ListEntriesRequest(account=id_of(name))
    lines = (await one.call(wire.LIST_ENTRIES, asked, posting_service_pb2.ListEntriesResponse, CALL_S, router)).entries
    return [(line.group, line.position) for line in lines], signed(balance.balance)
