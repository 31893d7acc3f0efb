"""Tests that the totals which the groups add up equal the totals that are read account by account."""

import asyncio
from collections import defaultdict
from itertools import combinations, count, product
from unittest.mock import Mock

import pytest

from engine.rpc.faults import Reason
from engine.service.pipeline import capacity
from engine.service.reading import account_sums
from engine.storage.accounts import account_metadata
from engine.storage.journal import range_reader
from engine.storage.sums import account_copy, account_selection, account_totals
from engine.storage.views.index import run_totals
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse
from postingengine.v1.types_pb2 import BASIS_BOOKED, BASIS_VALUE
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout
from tests.equality.play import Player, day_ns, name_of
from tests.equality.reports import call, play, read_reason, run, store_runs

ACCOUNTS = """
account hot label=Fees:Cards
account a label=Customers:EU:Ann
account b label=Customers:EU:Bob
account c label=Customers:US:Cy
account d label=Customers:Dee
account e label=customers:Eve
account f
account g label=Customers:Gus ledger=2
account h label=Bank ledger=2
"""
ROUND = """
post a hot 100 id=p#
post hot b 7 id=q# day=-2
reserve c d 70 id=r#
commit c d 20 id=c# of=r# day=-1
reverse a hot 3 id=v# of=p#
post e f 5 id=x# + post d hot 8 id=y# + post h g 6 id=z# ledger=2
post f c 11 id=w# day=-3
"""
TWO_GROUPS = Layout(2, (("hot", 0), ("a", 1), ("b", 0), ("c", 1), ("d", 0)))
LOOKUP_COSTS = {"journal": 10**9, "lookups": -(10**9)}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Make every loop take several steps, even with a few accounts."""
    monkeypatch.setattr(account_copy, "ACCOUNTS_PER_COPY", 2)
    monkeypatch.setattr(account_selection, "ROWS_PER_STEP", 3)
    monkeypatch.setattr(account_metadata, "NAMES_PER_STEP", 2)
    monkeypatch.setattr(range_reader, "STEP_ROWS_MAX", 5)
    monkeypatch.setattr(range_reader, "STEP_BLOCKS_MAX", 3)
    monkeypatch.setattr(run_totals, "ACCOUNTS_PER_STEP", 2)


async def pay_round(player: Player, turn: int) -> int:
    """Post one round of transfers, and return the time after it."""
    outcomes = await player.play_on(read_lines(ROUND.replace("#", str(turn))))
    assert all(outcome.startswith("POSTED") for outcome in outcomes), outcomes
    return player.cluster.now_ns()


async def read_totals(player: Player, **fields) -> GetTotalsResponse:
    return await call(player, GetTotalsRequest(**{"by_code": True, "by_level": True} | fields))


async def compare_with_each_account(player: Player, **fields) -> GetTotalsResponse:
    totals = await read_totals(player, **fields)
    expected = await read_totals(player, **fields | {"time": totals.time, "with_accounts": True})
    expected.ClearField("accounts")
    assert totals == expected, fields
    return totals


@pytest.mark.long
@pytest.mark.parametrize("method", LOOKUP_COSTS)
def test_past_totals_are_exact_after_splits_and_resharding(method, monkeypatch):
    monkeypatch.setattr(account_totals, "LOOKUP_COST_ROWS", LOOKUP_COSTS[method])

    async def test(player: Player) -> None:
        await pay_round(player, 0)
        times = [(await read_totals(player)).time + 1000]
        store_runs(player)
        for turn, change in enumerate(("split hot", "grow 0", "split a\nsplit b\nsplit c\nsplit d"), 1):
            await player.play_on(read_lines(change))
            times.append(await pay_round(player, turn))
            store_runs(player)  # Value dates are then found through the bounds of runs.
        for time_ns in times:
            await compare_with_each_account(player, time=time_ns, from_time=times[0] - 1000)
        for day, name in product((-2, 1), ("", "Customers:*")):
            await compare_with_each_account(
                player, basis=BASIS_VALUE, time=day_ns(day), from_time=day_ns(-2), name=name
            )
        (euros,) = (await compare_with_each_account(player, ledger=1, time=times[1])).ledgers
        assert (euros.accounts, euros.debits, euros.credits) == (7, "308", "308")
        await compare_with_each_account(player, codes=[2], name="Fees:Cards", time=times[0])

    run(TWO_GROUPS._replace(grows=(0,)), ACCOUNTS, test)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "basis"),
    [("journal", BASIS_BOOKED), ("lookups", BASIS_VALUE), ("journal", BASIS_VALUE), ("lookups", BASIS_BOOKED)],
)
def test_transfers_that_are_booked_during_the_copy_are_left_out(method, basis, monkeypatch):
    monkeypatch.setattr(account_totals, "LOOKUP_COST_ROWS", LOOKUP_COSTS[method])
    monkeypatch.setattr(account_sums, "to_monotonic", lambda _: float("inf"))  # The payments below take real time.
    copy_accounts, turns = account_sums.copy_accounts, count(1)

    async def test(player: Player) -> None:
        async def copy_between_payments(replica, copy, parts, deadline_s):
            for part in parts:
                await copy_accounts(replica, copy, [part], deadline_s)
                await pay_round(player, next(turns))
                store_runs(player)

        await player.play_on(read_lines("split hot"))
        await pay_round(player, 0)
        expected = await compare_with_each_account(player, basis=basis)
        monkeypatch.setattr(account_sums, "copy_accounts", copy_between_payments)
        totals = await read_totals(player, basis=basis)
        assert next(turns) > 4
        assert (totals.ledgers, totals.levels) == (expected.ledgers, expected.levels)

    run(TWO_GROUPS, ACCOUNTS, test)


@pytest.mark.long
@pytest.mark.parametrize("basis", [BASIS_BOOKED, BASIS_VALUE])
def test_complete_runs_are_subtracted_only_from_the_totals_that_precede_them(basis, monkeypatch):
    monkeypatch.setattr(account_totals, "LOOKUP_COST_ROWS", LOOKUP_COSTS["journal"])
    monkeypatch.setattr(account_totals, "RunTotals", whole_runs := Mock(wraps=run_totals.RunTotals))

    async def test(player: Player) -> None:
        times = list[int]()
        for day in range(-6, 0):
            await play(player, f"post a b {2**-day} id=t{day} day={day}")
            times.append(day_ns(day) if basis == BASIS_VALUE else (await read_totals(player)).time)
            await read_totals(player)  # This waits for the participant's commit.
            if day % 2:
                store_runs(player)
        for first, last in combinations(range(len(times)), 2):
            totals = await read_totals(player, basis=basis, ledger=1, from_time=times[first] + 1, time=times[last])
            (euros,) = totals.ledgers
            assert int(euros.debits) == int(euros.credits) == (64 >> first) - (64 >> last)
            assert int(euros.debit_balance) == 128 - (64 >> last)
        assert whole_runs.called

    run(TWO_GROUPS, ACCOUNTS, test)


def test_totals_omit_accounts_that_are_created_after_their_cutoff(monkeypatch):
    async def test(player: Player) -> None:
        monkeypatch.setattr(account_sums, "wait_until_decided", lambda *_: play(player, "account late"))
        assert (await read_totals(player, ledger=1)).ledgers[0].accounts == 7

    run(Layout(1), ACCOUNTS, test)


def test_groups_report_each_account_once_after_splits_and_resharding(monkeypatch):
    monkeypatch.setattr(capacity, "ROWS_PER_STEP", 2)

    async def test(player: Player) -> None:
        for change, expected in (("post a b 1 id=t", 9), ("split hot", 9), ("grow 0", 9), ("account i", 10)):
            await play(player, change)
            for node in player.cluster.begun:
                await counters[node].update(node.replica.machine.ledger_state)
            assert sum(counter.count for counter in counters.values()) == expected, change
        assert [counter.count > 0 for counter in counters.values()] == [True] * 3

    counters = defaultdict[object, capacity.AccountCounter](capacity.AccountCounter)
    run(TWO_GROUPS._replace(grows=(0,)), ACCOUNTS, test)


@pytest.mark.long
def test_totals_wait_for_a_participant_that_has_not_learned_the_decision():
    async def test(player: Player) -> None:
        async def pay() -> None:
            for turn in count():
                await pay_round(player, turn)

        payments, volumes = asyncio.create_task(pay()), set[str]()
        while len(volumes) < 8:
            (euros,) = (await read_totals(player, ledger=1)).ledgers
            assert (euros.debits, euros.debit_balance) == (euros.credits, euros.credit_balance)
            volumes.add(euros.debits)
        payments.cancel()

    run(TWO_GROUPS, ACCOUNTS, test)


@pytest.mark.long
def test_levels_follow_the_prefix_and_stop_at_the_limit():
    def describe(totals: GetTotalsResponse) -> list[tuple[str, str, int]]:
        return [(line.name, name_of(line.account), int(line.total.balance)) for line in totals.levels]

    async def test(player: Player) -> None:
        await player.play_on(read_lines("split a"))
        await pay_round(player, 0)
        totals = await compare_with_each_account(player, name="Customers:*", ledger=1)
        assert describe(totals) == [
            ("Customers:Dee", "d", 12),
            ("Customers:EU:", "", -97),
            ("Customers:EU:", "", 7),
            ("Customers:US:", "", -9),
        ]
        assert not totals.has_more_levels
        first = await compare_with_each_account(player, name="Customers:*", ledger=1, levels_max=2)
        assert (describe(first), first.has_more_levels, first.codes) == (describe(totals)[:3], True, totals.codes)
        top = await compare_with_each_account(player, levels_max=2)
        assert describe(top) == [("", "", -6), ("Bank", "h", -6)]
        for name in ("*", "Customers:Dee", "Customers:De", "Customers:Dee\0*", "x" * 600):
            totals = await read_totals(player, name=name)
            assert sum(total.accounts for total in totals.ledgers) == {"*": 8, "Customers:Dee": 1}.get(name, 0)

    run(TWO_GROUPS, ACCOUNTS, test)


def test_a_level_that_spans_several_batches_of_names_counts_once_toward_the_limit(monkeypatch):
    monkeypatch.setattr("engine.reading.totals.INLINE_LINES_MAX", 0)

    async def test(player: Player) -> None:
        totals = await compare_with_each_account(player, name="*", levels_max=3)
        assert {line.name for line in totals.levels} == {"Bank", "Customers:", "Fees:"}

    run(Layout(1), ACCOUNTS, test)


def test_totals_cover_only_the_requested_codes_of_visible_ledgers():
    async def test(player: Player) -> None:
        assert {line.code for line in (await compare_with_each_account(player, codes=[0, 2])).codes} == {0, 2}
        for ledger, expected in ((0, [2]), (2, [2]), (1, [])):
            totals = await read_totals(player, ledger=ledger, visible_ledgers=[2])
            assert [total.ledger.ledger for total in totals.ledgers] == expected

    run(TWO_GROUPS, ACCOUNTS, test)


def test_sums_exceed_128_bits_and_limits_are_enforced(monkeypatch):
    amount = (1 << 127) - 1

    async def test(player: Player) -> None:
        await player.play_on(read_lines("\n".join(f"post {a} {b} {amount} id={a}" for a, b in ("ab", "cd", "ef"))))
        (euros,) = (await read_totals(player, ledger=1, by_code=False, by_level=False)).ledgers
        assert {euros.debits, euros.credits, euros.debit_balance, euros.credit_balance} == {str(3 * amount)}
        monkeypatch.setattr(account_totals, "LINES_MAX", 4)
        for fields, reason in (
            ({}, Reason.TOO_MANY_ACCOUNTS),
            ({"name": "Customers:EU:*", "accounts_max": 1}, Reason.TOO_MANY_ACCOUNTS),
            ({"name": "*Ann"}, Reason.VALUE_OUT_OF_RANGE),
        ):
            assert await read_reason(player, GetTotalsRequest(by_level=True, **fields)) == reason

    run(Layout(1), ACCOUNTS, test)


def test_totals_at_a_past_booking_time_subtract_later_runs_as_a_whole(monkeypatch):
    monkeypatch.setattr(account_totals, "LOOKUP_COST_ROWS", LOOKUP_COSTS["journal"])
    monkeypatch.setattr(account_totals, "RunTotals", whole_runs := Mock(wraps=run_totals.RunTotals))

    async def test(player: Player) -> None:
        times = []
        for turn in range(3):
            times.append(await pay_round(player, turn))
            store_runs(player)
        await compare_with_each_account(player, time=times[0])
        assert whole_runs.called

    run(TWO_GROUPS, ACCOUNTS, test)
