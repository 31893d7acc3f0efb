"""Tests velocity limits in full clusters, with concurrent callers, day boundaries, added groups and split accounts."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from engine.core.formats.log_record import NEWEST_VERSION, RUN_RULES, read_parts
from engine.core.outcomes import Outcome
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.posting_service_pb2 import (
    PostTransfersRequest,
    PostTransfersResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.transfer_pb2 import Transfer, TransferResult
from tests.equality.acts import read_lines
from tests.equality.cluster import Cluster, Layout, cluster
from tests.equality.play import CALL_S, Player, id_of
from tests.support.storage.journal_scans import read_blocks_from

TOGETHER = Layout(1, (("card", 0), ("shop", 0), ("inn", 0), ("shut", 0)))
APART = Layout(3, (("card", 0), ("shop", 1), ("inn", 2), ("shut", 2)))
CALLERS, DAY_MAX = 64, 2000
BERLIN = admin.BusinessCalendar(time_zone="Europe/Berlin", ends=23 * 60 + 14)
"""Its first day ends 40 s behind the cluster's beginning."""


@pytest.fixture(autouse=True)
def quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def live(layout: Layout, story: Callable[[Cluster, Player], Awaitable[None]]) -> None:
    with cluster(1, layout) as one:
        one.loop.run_until_complete(one.start())
        one.loop.run_until_complete(story(one, Player(one)))
        one.judge_again()


async def right(player: Player, text: str) -> None:
    lines = read_lines(text)
    for line, answer in zip(lines, await player.play_on(lines), strict=True):
        assert line.right in (None, answer), f"{line}: {answer}"


@pytest.mark.long
@pytest.mark.parametrize("layout", [TOGETHER, APART], ids=str)
@pytest.mark.parametrize("side", ["DEBIT", "CREDIT"])
def test_concurrent_callers_use_the_exact_daily_limit_without_false_refusals(layout: Layout, side: str) -> None:
    """A third of them pay with an account that refuses: what these secure meanwhile must cost nobody anything."""
    random, spent, refused, told = Random(5), list[int](), list[int](), Counter[str]()

    async def story(_: Cluster, player: Player) -> None:
        limit = f"{'most' if side == 'DEBIT' else 'most_in'}=-/{DAY_MAX}/-"
        await right(player, f"account card {limit}\naccount shop\naccount inn\naccount shut frozen")

        async def pay(name: str, other: str, amount: int) -> None:
            accounts = f"card {other}" if side == "DEBIT" else f"{other} card"
            (answer,) = await player.play_on(read_lines(f"post {accounts} {amount} id={name}"))
            told[outcome := answer.split()[0].rstrip(",")] += 1
            if other != "shut":
                (spent if outcome == "POSTED" else refused).append(amount)

        async def caller(number: int) -> None:
            for turn in range(3):
                await pay(f"t{number}-{turn}", random.choice(("shop", "inn", "shut")), random.randint(1, 60))

        await asyncio.gather(*map(caller, range(CALLERS)))
        assert sum(spent) <= DAY_MAX < sum(spent) + min(refused)
        await right(player, f"update card version=1 id=u {limit.replace(str(DAY_MAX), str(sum(spent) + 40))}")
        before = len(spent)
        await asyncio.gather(*(pay(f"c{at}", ("shop", "inn", "shut")[at % 3], 1) for at in range(CALLERS)))
        assert len(spent) - before == 40

    live(layout, story)
    other = "CREDIT" if side == "DEBIT" else "DEBIT"
    assert set(told) == {"POSTED", f"{side}_DAY_MAX_EXCEEDED", f"{other}_ACCOUNT_FROZEN"}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("layout", [TOGETHER, APART], ids=str)
@pytest.mark.parametrize("is_calendar_first", [True, False])
def test_daily_limit_resets_at_cutoff_and_ignores_refunds_of_the_previous_day(
    layout: Layout, is_calendar_first: bool
) -> None:
    async def story(one: Cluster, player: Player) -> None:
        async def calendar() -> None:
            request = admin.ChangeCalendarRequest(calendar=BERLIN)
            await one.call("ChangeCalendar", request, admin.ChangeCalendarResponse, CALL_S)

        if is_calendar_first:
            await calendar()
        await right(player, "account card most=-/100/250")
        update = AccountUpdate(
            id=b"by business days", account=id_of("card"), ledger=1, expected_version=1, limits_time_zone="business"
        )
        await one.call("UpdateAccounts", UpdateAccountsRequest(updates=[update]), UpdateAccountsResponse, CALL_S)
        await right(
            player,
            """account shop
            post card shop 40 id=t1 => POSTED
            reserve card shop 30 id=h1 => POSTED
            reserve card shop 30 id=h2 => POSTED""",
        )
        await calendar()
        await right(player, "post card shop 1 id=t2 => DEBIT_DAY_MAX_EXCEEDED\nwait 41")
        await right(
            player,
            """read card => posted 40/0, reserved 60/0, left 100
            post card shop 100 id=t3 => POSTED
            commit card shop 30 id=c1 of=h1 => POSTED
            reverse card shop 30 id=r1 of=c1 => POSTED
            reverse card shop 40 id=r2 of=t1 => POSTED
            release card shop id=r3 of=h2 => POSTED""",
        )
        one.nodes[0].replica.machine.save()
        one.nodes[0].crash()
        await one.nodes[0].start()
        await asyncio.sleep(2)
        await right(
            player,
            """post card shop 1 id=t4 => DEBIT_DAY_MAX_EXCEEDED
            update card version=2 id=u most=-/none/-
            read card => posted 170/70, left 150""",
        )

    live(layout, story)


@pytest.mark.long
def test_velocity_limit_usage_moves_with_accounts_to_a_new_group() -> None:
    names = [f"card{number}" for number in range(6)]

    async def story(one: Cluster, player: Player) -> None:
        await right(player, "account shop")
        for name in names:
            opened = f"account {name} most=-/100/-\npost {name} shop 60 id=t{name}\nreserve {name} shop 30 id=h{name}"
            await right(player, opened)
        await one.grow()
        assert 0 < one.nodes[1].replica.machine.ledger_state.local_account_count - 1 < len(names)
        for name in names:
            await right(
                player,
                f"""post {name} shop 11 id=a{name} => DEBIT_DAY_MAX_EXCEEDED
                commit {name} shop 20 id=c{name} of=h{name} => POSTED
                reverse {name} shop 5 id=r{name} of=c{name} => POSTED
                reverse {name} shop 7 id=s{name} of=t{name} => POSTED
                read {name} => posted 80/12, left 32""",
            )

    live(Layout(1, grows=(0,)), story)


def test_splitting_and_velocity_limits_are_mutually_exclusive() -> None:
    async def story(_: Cluster, player: Player) -> None:
        await right(
            player,
            """account card most=5/-/-
            account shop
            split card => no answer: BUCKETS_INVALID
            post card shop 6 id=t1 => DEBIT_PAYMENT_MAX_EXCEEDED
            update card version=1 id=u1 most=none/-/- => ACCOUNT_UPDATED
            split card
            update card version=2 id=u2 most=5/-/- => ACCOUNT_IS_SPLIT
            post card shop 6 id=t2 => POSTED
            read card => posted 6/0""",
        )

    live(APART, story)


async def post_fee(running: Cluster) -> TransferResult:
    fee = Transfer(
        id=id_of("fee"),
        debit_account=id_of("card"),
        credit_account=id_of("shop"),
        amount={"low": 9},
        ledger=1,
        kind="TRANSFER_KIND_POST",
        flags=["TRANSFER_FLAG_LIMIT_EXEMPT"],
    )
    response = await running.call("PostTransfers", PostTransfersRequest(transfers=[fee]), PostTransfersResponse, CALL_S)
    return response.results[0]


def logged_versions(running: Cluster, group: int) -> set[int]:
    machine = running.nodes[group].replica.machine
    machine.save()
    blocks = [block for block in read_blocks_from(machine.store.journal, 1) if len(block.rows)]
    return {version for block in blocks for version in read_parts(block.preamble)[:2]} - {0, RUN_RULES}


@pytest.mark.parametrize("layout", [TOGETHER, APART], ids=str)
def test_all_transfers_and_steps_use_the_newest_log_format(layout: Layout) -> None:
    async def story(running: Cluster, player: Player) -> None:
        await right(player, "account shop\naccount card most=5/5/-\npost card shop 1 id=t => POSTED")
        assert (await post_fee(running)).outcome == Outcome.POSTED
        await right(player, "read card => posted 10/0, left 4")
        assert all(
            logged_versions(running, group) == {NEWEST_VERSION} for group in ({0} if layout is TOGETHER else {0, 1})
        )

    live(layout, story)


@pytest.mark.long
@pytest.mark.parametrize("asked", [1000, 2**127, 2**128 - 1])
def test_journal_verifies_after_another_group_refuses_a_balancing_transfer(asked: int) -> None:
    """It finds 30; what it asks for may fail by an earlier rule, as an overflow."""

    async def story(_: Cluster, player: Player) -> None:
        await right(
            player,
            f"""account card limit=debits
            account shop limit=credits
            account inn
            post inn card 30 id=t1 => POSTED
            post card shop {asked} id=t2 flags=BALANCING_DEBIT => CREDIT_LIMIT_EXCEEDED""",
        )

    live(APART, story)
