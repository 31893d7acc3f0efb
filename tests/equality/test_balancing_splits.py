"""Tests that a balancing transfer uses the total balance of a split account, and that `verify` agrees."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from engine.core.formats.log_record import NEWEST_VERSION, read_format_version
from tests.equality.acts import read_lines
from tests.equality.cluster import Cluster, Layout, cluster
from tests.equality.play import LATE, SILENT, Player
from tests.support.storage.journal_scans import read_blocks_from

HISTORY = """
account a
account full limit=credits
account poor limit=debits
account payer limit=debits
account taker limit=credits
post a payer 15 id=f1
post taker a 15 id=f2
split payer
split taker
post payer full 40 id=t1 flags=BALANCING_DEBIT => CREDIT_LIMIT_EXCEEDED
post poor taker 40 id=t2 flags=BALANCING_CREDIT => INSUFFICIENT_FUNDS
post payer taker 40 id=t3 flags=BALANCING_DEBIT => POSTED
"""


@pytest.mark.long
@pytest.mark.parametrize("groups", [2, 3])
def test_verify_passes_after_a_refused_balancing_transfer_on_a_split_account(groups: int) -> None:
    last = groups - 1
    homes = (("a", last), ("full", 1), ("poor", 0), ("payer", 0), ("taker", 1))
    with cluster(1, Layout(groups, homes)) as one:
        answers = one.loop.run_until_complete(Player(one).play(read_lines(HISTORY)))
        one.judge_again()
    expected = [line.right for line in read_lines(HISTORY)]
    assert [told for told, right in zip(answers, expected, strict=True) if right] == [one for one in expected if one]


OWING = """
account a
account b
account d
account c
post a c 30 id=f1
split c by=other
"""
"""The home has 30, and only the other router knows of the split."""
APART = Layout(3, (("a", 0), ("b", 1), ("c", 0), ("d", 2)))


def after_debt(history: str, seed: int = 1) -> list[str]:
    """Let the bucket beside b owe 20, by the other router; return the answers to what follows."""
    with cluster(seed, APART) as one:
        player = Player(one)

        async def played() -> list[str]:
            await player.play(read_lines(OWING))
            await player.play_on(read_lines("split c by=other\nmark m\n& post c b 20 id=f2"))
            return await player.play_on(read_lines(history))

        answers = one.loop.run_until_complete(played())
        one.judge_again()
    return answers


@pytest.mark.long
@pytest.mark.parametrize("payee", ["a", "d"])
def test_balancing_transfer_uses_all_buckets_if_the_router_missed_the_split(payee: str) -> None:
    assert after_debt(f"post c {payee} 25 id=t flags=BALANCING_DEBIT\nread c") == ["POSTED", "posted 30/30"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("payees", ["ad", "bd"])
def test_concurrent_balancing_debits_move_the_available_funds_only_once(payees: str, seed: int) -> None:
    both = "\n& ".join(f"post c {payee} 10 id=t{at} flags=BALANCING_DEBIT" for at, payee in enumerate(payees))
    told = after_debt(f"split c by=other\nwait 11\n{both}\nread c", seed)
    assert [one.removesuffix(LATE) for one in told[2:]] == ["POSTED", "POSTED", "posted 30/30"]


def test_bucket_outage_blocks_new_balancing_transfers_but_not_replays() -> None:
    first, second = (f"post c a 4 id={name} flags=BALANCING_DEBIT" for name in ("t1", "t2"))
    told = after_debt(f"{first}\naway 2\n{first}\n{second} ; post a c 1 id=t3\npost a c 1 id=t4")
    assert told[2:] == ["POSTED replayed", f"no answer: {SILENT}", "POSTED"]


OVERDRAWN = """
account a
account b
account d
account c limit=debits overdraft=40
post c a 8 id=t1
split c
"""
PAID_BACK = "post b c 9 id=t2 flags=BALANCING_CREDIT"


def after_overdraft(story: Callable[[Cluster, Player], Awaitable[list[str]]], seed: int = 1) -> list[str]:
    """Let c owe 8 at its home; return the answers of what follows."""
    with cluster(seed, APART) as one:
        player = Player(one)
        one.loop.run_until_complete(player.play(read_lines(OVERDRAWN)))
        answers = one.loop.run_until_complete(story(one, player))
        one.judge_again()
    return [told.removesuffix(LATE) for told in answers]


def versions(one: Cluster, group: int) -> set[int]:
    machine = one.nodes[group].replica.machine
    machine.save()
    return {read_format_version(block.preamble) for block in read_blocks_from(machine.store.journal, 0)}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("second", ["d c 7 id=t3", "a c 7 id=t3", "b c 9 id=t2"])
def test_concurrent_balancing_credits_repay_an_overdraft_only_once(second: str, seed: int) -> None:
    history = f"split c by=other\n{PAID_BACK}\n& post {second} flags=BALANCING_CREDIT\nread c"
    told = after_overdraft(lambda _, player: player.play_on(read_lines(history)), seed)
    assert [one.removesuffix(" replayed") for one in told[1:]] == ["POSTED", "POSTED", "posted 8/8, available 40"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("first", [PAID_BACK, "post a c 9 id=t2 flags=BALANCING_CREDIT"])
@pytest.mark.parametrize("second", ["d", "a"])
def test_concurrent_balancing_credits_count_credits_reserved_in_another_bucket(
    first: str, second: str, seed: int
) -> None:
    history = f"split c by=other\nreserve b c 5 id=h\n{first}\n& post {second} c 7 id=t3 flags=BALANCING_CREDIT\nread c"
    told = after_overdraft(lambda _, player: player.play_on(read_lines(history)), seed)
    assert told[2:] == ["POSTED", "POSTED", "posted 8/3, reserved 0/5, available 35"]


@pytest.mark.long
def test_balancing_credit_repays_a_split_account_overdraft_on_the_payers_group() -> None:
    async def story(one: Cluster, player: Player) -> list[str]:
        told = await player.play_on(read_lines(f"{PAID_BACK}\nread c\n{PAID_BACK}\nread b"))
        assert (versions(one, 0), versions(one, 1)) == ({3, NEWEST_VERSION}, {3, NEWEST_VERSION})
        return told

    assert after_overdraft(story) == ["POSTED", "posted 8/8, available 40", "POSTED replayed", "posted 8/0"]


THREE = Layout(3, (("hot", 0), ("a", 0), ("p", 0), ("b", 1), ("c", 2)))


async def said(one: Cluster, text: str) -> list[str]:
    return [answer.removesuffix(LATE) for answer in await Player(one).play_on(read_lines(text))]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("limit", ["limit=debits", ""])
def test_sweep_of_a_split_account_completes_during_continuous_credits(limit: str) -> None:
    async def live(one: Cluster) -> list[str]:
        before = (
            f"account a\naccount b\naccount c\naccount hot {limit}\nsplit hot\npost b hot 500 id=x\npost c hot 500 id=y"
        )
        await Player(one).play(read_lines(before))
        one.be_late(2, 0.05)

        async def pay() -> None:
            for number in range(1000):
                await said(one, f"post b hot 1 id=p{number}")
                await asyncio.sleep(0.02)

        paying = asyncio.create_task(pay())
        await asyncio.sleep(0.1)
        told = await said(one, "post hot a 1000000 id=sweep flags=BALANCING_DEBIT\nread a")
        paying.cancel()
        return told

    with cluster(1, THREE) as one:
        outcome, balance = one.loop.run_until_complete(live(one))
    assert outcome.startswith("POSTED")
    assert 1000 < int(balance.rpartition("/")[2]) < 1100


@pytest.mark.long
def test_rerouted_sweep_runs_before_later_transfers_in_its_batch() -> None:
    history = """
    account hot
    account p limit=debits
    account a
    post a p 10 id=in
    split hot by=other
    post p hot 99 id=sweep flags=BALANCING_DEBIT ; post a p 500 id=salary
    read p
    """
    with cluster(1, THREE) as one:
        assert one.loop.run_until_complete(Player(one).play(read_lines(history)))[-1] == "posted 10/510, available 500"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("after_s", [0.0, 0.008])
def test_funds_reserved_by_a_failing_chain_do_not_cause_a_false_refusal(after_s: float) -> None:
    before = """
    account a
    account b
    account c
    account hot limit=debits
    split hot
    post b hot 100 id=in1 + post a b 1 id=z
    post b hot 80 id=in2
    post hot b 80 id=out
    wait 1
    read hot
    """

    async def live(one: Cluster) -> list[str]:
        await Player(one).play(read_lines(before))
        chain = asyncio.create_task(said(one, "reverse b hot 100 id=x1 of=in1 + reverse b hot 80 id=x2 of=in2"))
        await asyncio.sleep(after_s)
        return await said(one, "post hot c 100 id=y") + await chain

    with cluster(1, THREE) as one:
        payment, chain = one.loop.run_until_complete(live(one))
    assert payment == "POSTED"
    assert "INSUFFICIENT_FUNDS" in chain


@pytest.mark.long
def test_balancing_transfer_does_not_reuse_an_earlier_delayed_balance_read() -> None:
    async def live(one: Cluster) -> list[str]:
        accounts = "account a\naccount b\naccount c\naccount hot"
        await Player(one).play(read_lines(f"{accounts}\nsplit hot\npost b hot 100 id=in"))
        call = one.wire.call

        async def late_once(caller: str, address: str, method: str, *more: Any) -> bytes:
            answer = await call(caller, address, method, *more)
            if address == one.nodes[2].address and method.endswith("/ReadBuckets"):
                one.wire.call = call
                await asyncio.sleep(0.9)
            return answer

        one.wire.call = late_once
        first = asyncio.create_task(said(one, "post hot b 1 id=first flags=BALANCING_DEBIT"))
        told = await said(one, "wait 0.1\npost hot c 100 id=all\npost hot b 50 id=t flags=BALANCING_DEBIT\ntransfer t")
        await first
        return told

    with cluster(1, THREE) as one:
        assert one.loop.run_until_complete(live(one))[-1] == "POSTED, moved 0"


@pytest.mark.long
def test_sweep_includes_a_decided_credit_that_is_still_in_transit() -> None:
    async def live(one: Cluster) -> list[str]:
        accounts = "account a\naccount b\naccount c\naccount hot limit=debits"
        await Player(one).play(read_lines(f"{accounts}\nsplit hot\npost b hot 50 id=x\nwait 6"))
        call, is_decided = one.wire.call, asyncio.Event()

        async def commits_late(caller: str, address: str, method: str, *more: Any) -> bytes:
            if is_decided.is_set() and address == one.nodes[0].address and method.endswith("/Step"):
                one.wire.call = call
                await asyncio.sleep(0.2)
            answer = await call(caller, address, method, *more)
            if address == one.nodes[2].address and method.endswith("/Step"):
                is_decided.set()
            return answer

        one.wire.call = commits_late
        paying = asyncio.create_task(said(one, "post a hot 100 id=in + post a c 1 id=z"))
        await is_decided.wait()
        await asyncio.sleep(0.01)
        told = await said(one, "post hot b 1000 id=sweep flags=BALANCING_DEBIT\ntransfer sweep")
        await paying
        return told

    with cluster(1, THREE) as one:
        assert one.loop.run_until_complete(live(one))[-1] == "POSTED, moved 150"
