"""Tests writes between groups whose times are far apart, and through a router whose clock differs from all of them.

The checker's `apart-` modes cover concurrent callers and crashes.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from cli.day.report import UNORDERED_NOTE, format_summary_lines, report_to_json
from engine.core.cross_group.states import Step
from engine.core.ledger_state import LedgerState
from engine.service.clocks.clock import GroupClock
from postingengine.days import build_day_report
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotateTransfersResponse, AnnotationChange
from postingengine.v1.day_report_pb2 import ReportDayRequest, ReportDayResponse
from tests.equality.cluster import OTHER_ROUTER, Layout, cluster
from tests.equality.play import DATE, id_of
from tests.support.router.split_cluster import NO_ANSWER, SplitCluster
from tests.support.storage.archives import back_up
from tests.support.storage.journal_scans import read_blocks_from
from tests.support.storage.recoveries import select_ends

YEAR_S = 365 * 86_400
LAYOUT = Layout(3, (("ann", 0), ("eve", 0), ("bob", 1), ("cy", 2)))
HISTORY = "account ann limit=debits\naccount eve\naccount bob\naccount cy\npost eve ann 100 id=funds"
CHAIN = "post ann cy 30 id=first + post bob cy 20 id=second"
"""Groups 0 and 1 prepare this chain, and group 2 decides it."""

in_both_directions = pytest.mark.parametrize(
    "leads_s", [(YEAR_S, -YEAR_S, 0), (-YEAR_S, YEAR_S, 0)], ids=["first group ahead", "first group behind"]
)


def play(leads_s: tuple[float, ...], story: Callable[[SplitCluster], Awaitable[None]], layout: Layout = LAYOUT) -> None:
    """Run a story in groups whose times are ahead of the routers' clocks by `leads_s`, and must stay so."""
    with cluster(1, layout) as simulated:
        for node, lead_s in zip(simulated.nodes, leads_s, strict=True):
            node.shares_time, node.skew_s = False, lead_s
        running = SplitCluster(simulated)
        simulated.loop.run_until_complete(running.start(HISTORY))
        simulated.loop.run_until_complete(story(running))
        assert not simulated.raised and not running.unfired_hooks
        simulated.judge_again()
        for group in range(len(leads_s)):
            assert is_own_time(running, group, get_ledger(running, group).last_timestamp_ns)


def get_ledger(running: SplitCluster, group: int) -> LedgerState:
    return running.simulated.nodes[group].replica.machine.ledger_state


def is_own_time(running: SplitCluster, group: int, time_ns: int) -> bool:
    return abs(time_ns - running.simulated.nodes[group].clock_ns()) < 3600 * 10**9


async def books_in_own_time(running: SplitCluster, account: str, group: int) -> bool:
    request = api.ListEntriesRequest(account=id_of(account))
    page = await running.simulated.call("ListEntries", request, api.ListEntriesResponse, 5, OTHER_ROUTER)
    return bool(page.entries) and all(is_own_time(running, group, entry.timestamp) for entry in page.entries)


async def withdraw_chain(running: SplitCluster) -> None:
    """Have group 0 withdraw `CHAIN` during an outage of group 1, so that the fence has group 0's time."""
    node = running.simulated.nodes[1]
    node.replica.machine.save()
    node.crash()
    assert NO_ANSWER in await running.send(CHAIN)
    assert get_ledger(running, 0).open_transaction_count == 1
    await asyncio.sleep(45)
    assert get_ledger(running, 0).open_transaction_count == 0
    await node.start()


@in_both_directions
def test_each_group_books_its_side_in_its_own_time(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        bulk = " ; ".join(f"post {'eve bob' if number % 2 else 'bob eve'} 1 id=bulk{number}" for number in range(300))
        for line in (
            "post ann bob 5 id=there",
            "post bob ann 1 id=back",
            "reverse ann bob 2 id=r of=there",
            CHAIN,
            bulk,
        ):
            assert set((await running.send(line)).split(", ")) == {"POSTED"}
        for account, group in LAYOUT.homes:
            assert await books_in_own_time(running, account, group)

    play(leads_s, story)


def test_router_that_learns_the_decision_during_an_outage_does_not_backdate_the_participants_side() -> None:
    async def story(running: SplitCluster) -> None:
        node = running.simulated.nodes[0]

        async def stop_participant() -> None:
            node.replica.machine.save()
            node.crash()

        running.before(lambda call: call.has_step(Step.DECIDE, "t"), stop_participant)
        running.crash_router_before(lambda call: call.has_step(Step.COMMIT, "t"))
        await running.send("post ann bob 5 id=t")
        assert NO_ANSWER in await running.send("post ann eve 1 id=probe", OTHER_ROUTER)
        assert await running.send("post ann bob 5 id=t", OTHER_ROUTER) == "POSTED replayed"
        running.simulated.be_late(1, math.inf)  # The participant's recovery worker must not be first.
        await node.start()
        await asyncio.sleep(1)
        running.simulated.reconnect()
        await asyncio.sleep(15)
        assert await running.send("read ann", OTHER_ROUTER) == "posted 5/100, available 95"
        assert await books_in_own_time(running, "ann", 0)

    play((YEAR_S, 0, 0), story)


@pytest.mark.parametrize("leads_s", [(YEAR_S, -YEAR_S, 0), (-YEAR_S, YEAR_S, 0), (0, 0, 0)])
def test_withdrawn_chain_posts_on_retry_and_needs_the_new_format_only_below_its_fence(
    leads_s: tuple[float, ...],
) -> None:
    async def story(running: SplitCluster) -> None:
        await withdraw_chain(running)
        assert await running.send_with_retries(CHAIN) == "POSTED, POSTED"
        assert await running.send("read ann") == "posted 30/100, available 70"
        assert await books_in_own_time(running, "bob", 1)

    play(leads_s, story)


def test_restore_keeps_a_decision_whose_prepare_passed_a_fence_from_ahead(tmp_path: Path) -> None:
    async def story(running: SplitCluster) -> None:
        await withdraw_chain(running)
        assert await running.send_with_retries(CHAIN) == "POSTED, POSTED"
        await asyncio.sleep(1)
        machines = {node.group: node.replica.machine for node in running.simulated.nodes}
        ends = select_ends(tmp_path, back_up(tmp_path, machines), {})
        for group, machine in machines.items():
            assert ends[group] >= max(block.header.log_index for block in read_blocks_from(machine.store.journal, 0))

    play((YEAR_S, -YEAR_S, 0), story)


@in_both_directions
@pytest.mark.parametrize("lines", [["timeout=20"], ["timeout=900", "timeout=20"]], ids=["opened", "adjusted"])
def test_reservation_expires_in_both_groups_after_its_timeout(leads_s: tuple[float, ...], lines: list[str]) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send(f"reserve ann bob 60 id=h {lines[0]}") == "POSTED"
        for line in lines[1:]:
            assert await running.send(f"adjust ann bob 70 id=more of=h {line}") == "POSTED"
        await asyncio.sleep(18)
        node = running.simulated.nodes[0]
        assert not len(node.replica.machine.open_queries.find_overdue(node.replica.now_ns()))
        assert await running.send("post ann eve 100 id=early") == "INSUFFICIENT_FUNDS"
        await asyncio.sleep(4)
        assert [get_ledger(running, group).open_reservation_count for group in (0, 1)] == [0, 0]

    play(leads_s, story)


@in_both_directions
def test_receipt_has_the_balances_right_after_the_transfer_in_both_groups(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        for line in ("post ann bob 5 id=t", "post ann bob 7 id=later"):
            assert await running.send(line) == "POSTED"
        request = api.GetTransferBalancesRequest(ids=[id_of("t"), id_of("later")])
        response = await running.simulated.call("GetTransferBalances", request, api.GetTransferBalancesResponse, 5)
        assert [(pair.debit_balance.low, pair.credit_balance.low) for pair in response.balances] == [(95, 5), (88, 12)]

    play(leads_s, story)


def test_receipt_of_a_reservation_is_a_fault_and_not_the_balance_of_a_year_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("reserve ann bob 5 id=across ; reserve ann eve 5 id=within") == "POSTED, POSTED"
        for name, expected in (("across", (True, 0)), ("within", (False, 100))):
            request = api.GetTransferBalancesRequest(ids=[id_of(name)])
            response = await running.simulated.call("GetTransferBalances", request, api.GetTransferBalancesResponse, 5)
            assert [(pair.HasField("fault"), pair.debit_balance.low) for pair in response.balances] == [expected]

    monkeypatch.setattr(GroupClock, "apart_groups", frozenset({0, 1}))
    play((YEAR_S, 0, 0), story)


@in_both_directions
def test_split_account_is_funded_frozen_emptied_and_closed(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        await running.send("split ann")
        for line, outcome in (
            ("post ann bob 60 id=most", "POSTED"),
            ("update ann version=1 id=freeze frozen", "ACCOUNT_UPDATED"),
            ("post ann cy 40 id=stopped", "DEBIT_ACCOUNT_FROZEN"),
            ("update ann version=2 id=thaw", "ACCOUNT_UPDATED"),
            ("post ann cy 40 id=rest", "POSTED"),
            ("update ann version=3 id=closing closed", "ACCOUNT_UPDATED"),
        ):
            assert await running.send(line) == outcome

    play(leads_s, story)


@in_both_directions
def test_velocity_limit_counts_payments_and_refunds_in_its_groups_time(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        for line, outcome in (
            ("update eve version=1 id=limits most=-/10/-", "ACCOUNT_UPDATED"),
            ("post eve bob 8 id=paid", "POSTED"),
            ("post eve bob 8 id=excess", "DEBIT_DAY_MAX_EXCEEDED"),
            ("reverse eve bob 8 id=refund of=paid", "POSTED"),
            ("reserve eve bob 8 id=h", "POSTED"),
            ("release eve bob id=freed of=h", "POSTED"),
            ("post eve bob 10 id=again", "POSTED"),
        ):
            assert await running.send(line) == outcome

    play(leads_s, story)


@in_both_directions
def test_group_is_added_and_ids_stay_unique(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("reserve ann bob 5 id=h") == "POSTED"
        await running.simulated.grow()
        assert await running.send_with_retries("commit ann bob 5 id=c of=h") == "POSTED"
        assert (await running.send_with_retries("post cy eve 1 id=c")).startswith("ID_REUSED")

    play((*leads_s, leads_s[0]), story, LAYOUT._replace(grows=(0,), unique_ids=True))


@in_both_directions
def test_annotation_reaches_the_participant(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("post ann bob 5 id=t description=secret") == "POSTED"
        changes = [AnnotationChange(id=id_of("n"), transfer=id_of("t"), redact=True)]
        request = AnnotateTransfersRequest(changes=changes)
        response = await running.simulated.call("AnnotateTransfers", request, AnnotateTransfersResponse, 5)
        assert [result.version for result in response.results] == [1]
        await asyncio.sleep(5)
        request = api.ListEntriesRequest(account=id_of("ann"))
        assert "secret" not in str(await running.simulated.call("ListEntries", request, api.ListEntriesResponse, 5))

    play(leads_s, story)


@pytest.mark.parametrize("leads_s", [(YEAR_S, 0, 0), (0, YEAR_S, 0)])
def test_day_closes_in_all_groups(leads_s: tuple[float, ...]) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("post ann bob 5 id=t") == "POSTED"
        assert await running.send("close 1") == "closed 1"
        assert await running.send("post ann bob 5 id=later") == "POSTED"

    play(leads_s, story)


@pytest.mark.parametrize(
    ("leads_s", "is_apart_now", "is_balanced", "is_unordered"),
    [
        ((0, 0, 0), False, True, False),
        ((YEAR_S, 0, 0), False, False, True),
        ((YEAR_S, YEAR_S, 0), True, True, True),
    ],
    ids=["shared time", "one side on a later day", "both sides on a later day"],
)
def test_day_report_says_that_the_groups_times_are_or_were_apart(
    monkeypatch: pytest.MonkeyPatch,
    leads_s: tuple[float, ...],
    is_apart_now: bool,
    is_balanced: bool,
    is_unordered: bool,
) -> None:
    async def story(running: SplitCluster) -> None:
        assert await running.send("post ann bob 5 id=t") == "POSTED"
        assert await running.send("close 1") == "closed 1"
        response = await running.simulated.call("ReportDay", ReportDayRequest(date=DATE), ReportDayResponse, 5)
        report = build_day_report(DATE, DATE, response.groups, {})
        assert (report.is_balanced, report.is_unordered) == (is_balanced, is_unordered)
        assert (UNORDERED_NOTE in format_summary_lines(report)) == is_unordered
        assert report_to_json(report).get("is_unordered", False) == is_unordered

    monkeypatch.setattr(GroupClock, "apart_groups", frozenset({2} if is_apart_now else ()))
    play(leads_s, story)
