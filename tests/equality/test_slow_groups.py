"""Tests that every write succeeds despite one slow group if the caller's timeout is three times the group's delay."""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from chaos.generator.flows import DELAYS
from engine.rpc.faults import CallFailed, Logged, Reason, fault_from_rpc_error, unavailable
from engine.service.recall.rounds import Rounds
from postingengine.v1.admin_service_pb2 import SplitAccountRequest, SplitAccountResponse
from postingengine.v1.posting_service_pb2 import (
    PostTransfersRequest,
    PostTransfersResponse,
)
from router.split.maintenance import SplitMaintenance
from router.split.splitting import AccountSplitter
from tests.equality import cluster as clusters
from tests.equality import play
from tests.equality.acts import read_lines
from tests.equality.cluster import ROUTER, Cluster, Layout, cluster
from tests.equality.play import LATE, Player, id_of, transfers_of
from tests.support.router.paging import Caller
from tests.support.router.split_cluster import rounds_of

LAYOUT = Layout(3, (("hot", 0), ("h", 0), ("a", 0), ("b", 1), ("c", 2), ("d", 2), ("new", 1)), grows=(0,))
SPREAD = """
account hot limit=debits
account a
account b
account c
account h
split hot
post a hot 20 id=in0
post b hot 500 id=in1
post c hot 500 id=in2
"""
CHANGES = """
account new => ACCOUNT_CREATED
update c id=u version=1 label=C => ACCOUNT_UPDATED
post a b 1 id=t1 + post b c 1 id=t2 => POSTED, POSTED
reserve c a 5 id=hold => POSTED
commit c a 3 id=paid of=hold => POSTED
reverse c a 1 id=back of=paid => POSTED
post hot a 500 id=out1 => POSTED
post hot b 521 id=out2 => INSUFFICIENT_FUNDS
post hot c 520 id=out3 => POSTED
read hot => posted 1020/1020, available 0
split b
grow 0
post h c 7 id=moved => POSTED
read h => posted 7/0
"""
CASES = [
    pytest.param(group, by, marks=() if (group, by) in ((0, "5.5"), (1, "1.4")) else pytest.mark.long)
    for group in range(3)
    for by in DELAYS
]


@pytest.mark.long
@pytest.mark.parametrize(("group", "by"), CASES)
def test_all_writes_succeed_while_one_group_is_slow(group: int, by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "GROWS_S_MAX", 10 + 10 * float(by))
    lines = read_lines(CHANGES)
    with cluster(1, LAYOUT) as one:
        player = Player(one)
        one.loop.run_until_complete(player.play(read_lines(f"{SPREAD}slow {group} by={by}")))
        answers = one.loop.run_until_complete(player.play_on(lines))
    answers = [one.replace(" replayed", "") for one in answers]  # a router's first attempt ends after 5 s
    assert not [(str(line), one) for line, one in zip(lines, answers, strict=True) if one != (line.right or "")]


@pytest.mark.long
def test_split_account_pays_from_other_buckets_if_a_group_hangs_before_funding() -> None:
    for silent in (1, 2):  # one of them is the fullest, whichever is taken for that
        with cluster(1, LAYOUT) as one:
            player = Player(one)

            async def live(player: Player = player, silent: int = silent) -> list[str]:
                await player.play(read_lines(SPREAD))

                async def falls_silent() -> None:
                    player.cluster.nodes[silent].crash()

                before_moves(player.cluster, falls_silent)
                return await player.play_on(read_lines("post hot a 400 id=out"))

            assert one.loop.run_until_complete(live())[0].startswith("POSTED"), silent


def played(before: str, after: str, prepare: Callable[[Cluster], object] = lambda _: None) -> Cluster:
    """Play a history whose answers must be right, however late; prepare: what happens between its two parts."""
    lines = read_lines(after)
    with cluster(1, LAYOUT) as one:
        player = Player(one)
        one.loop.run_until_complete(player.play(read_lines(before)))
        prepare(one)
        answers = one.loop.run_until_complete(player.play_on(lines))
    told = [(str(line), answer.removesuffix(LATE)) for line, answer in zip(lines, answers, strict=True) if line.right]
    assert told == [(str(line), line.right) for line in lines if line.right]
    return one


def before_moves(one: Cluster, act: Callable[[], Awaitable[object]]) -> None:
    """Let something happen before each of group 0's moves between buckets."""
    peers = rounds_of(one.nodes[0]).peers
    move = peers._drive_moves

    async def later(*asked):
        await act()
        return await move(*asked)

    peers._drive_moves = later


@pytest.mark.long
def test_split_account_overspend_is_refused_although_two_groups_are_slow_by_different_delays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(play, "CALL_S", 0.5)  # callers wait so long, and three times as long as the slower one takes
    played(f"{SPREAD}wait 1\nslow 1 by=1.4\nslow 2 by=2.3", "post hot a 2000 id=out => INSUFFICIENT_FUNDS")


def test_payment_does_not_wait_for_cross_group_rebalancing_of_another_account(monkeypatch: pytest.MonkeyPatch) -> None:
    """The refusal takes two round trips to the slow group, and the payment three. The caller waits for four."""
    monkeypatch.setattr(play, "CALL_S", 4 * 1.4)

    async def live(one: Cluster) -> list[str]:
        poor_account = "account d limit=debits\nsplit d\npost c d 5 id=in3"
        # The wait lets the leaders finish their first check of the buckets, which would add a round trip.
        await Player(one).play(read_lines(f"{SPREAD}{poor_account}\nwait 1\nslow 2 by=1.4"))
        refusal = asyncio.create_task(Player(one).play_on(read_lines("post d a 6 id=refused")))
        await asyncio.sleep(0.05)
        responses = await Player(one).play_on(read_lines("post hot a 1000 id=paid")) + await refusal
        return [response.removesuffix(LATE) for response in responses]

    with cluster(1, LAYOUT) as one:
        assert one.loop.run_until_complete(live(one)) == ["POSTED", "INSUFFICIENT_FUNDS"]


@pytest.mark.long
def test_funds_moved_to_an_unresponsive_group_do_not_block_other_payments() -> None:
    async def falls_silent(one: Cluster) -> None:
        one.be_late(0, math.inf)

    after = "post hot a 400 id=lost\npost hot b 300 id=out => POSTED"
    played(SPREAD, after, lambda one: before_moves(one, partial(falls_silent, one)))


@pytest.mark.long
def test_sweep_waits_for_funds_in_transit_between_groups_of_an_account() -> None:
    def moves_are_late(one: Cluster) -> None:
        call = one.wire.call

        async def late(caller: str, address: str, method: str, request: bytes, *more):
            if address == one.nodes[0].address and method.endswith("Step") and id_of("out") not in request:
                await asyncio.sleep(1.8)
            return await call(caller, address, method, request, *more)

        one.wire.call = late

    after = "post hot a 2000 id=out flags=BALANCING_DEBIT => POSTED\nread a => posted 20/1020"
    played(SPREAD, after, moves_are_late)


@pytest.mark.long
def test_account_rebalancing_backs_off_when_calls_to_a_group_fail_immediately() -> None:
    rounds = list[Rounds]()

    def fails(one: Cluster) -> None:
        rounds.append(rounds_of(one.nodes[0]))
        peers = rounds[0].peers
        client_of = peers._connections.client_of  # As if the leader's cluster.yml did not name group 2.
        peers._connections = peers._connections._replace(client_of=lambda group: client_of(9 if group == 2 else group))

    played(SPREAD, "post hot a 2000 id=out => no answer: GROUP_UNREACHABLE", fails)
    assert 0 < rounds[0].round_count < 100


def runs_maintenance(one: Cluster) -> None:
    router = one.routers[0]
    directory, buckets = router.posting.directory, router.posting.buckets
    router.process.spawn(
        SplitMaintenance(directory, buckets, AccountSplitter(directory, router.config.limits, buckets)).run()
    )


@pytest.mark.long
def test_overdraft_on_a_slow_group_counts_against_a_split_accounts_available_funds() -> None:
    before = f"{SPREAD}post hot a 1000 id=forced flags=FORCE\nslow 0 by=0.8"
    played(before, "post hot b 400 id=out => INSUFFICIENT_FUNDS")


@pytest.mark.long
def test_retry_gets_the_outcome_from_a_group_too_slow_for_the_first_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(play, "CALL_S", 8.0)
    after = "post a h 1 id=t => no answer: FATE_UNKNOWN\npost a h 1 id=t => POSTED replayed"
    played("account a\naccount h", after, lambda one: one.be_late(0, 5.5))


IN_DOUBT = """
account hot limit=debits
account a
account b
post a hot 10 id=in
away 1
"""
"""What `hot` then pays to `b` stays reserved."""


@pytest.mark.long
def test_in_doubt_payment_posts_when_new_funds_arrive() -> None:
    def pays_in(one: Cluster) -> None:
        one.loop.call_later(12, lambda: asyncio.ensure_future(Player(one).play_on(read_lines("post a hot 10 id=more"))))

    played(IN_DOUBT, "post hot b 10 id=open\npost hot a 10 id=out => POSTED", pays_in)


@pytest.mark.parametrize(
    ("beside", "its"),
    [("", ""), (" ; post a h 1 id=beside", ", POSTED"), (" ; post a hot 1 id=behind", ", POSTED")],
)
@pytest.mark.long
def test_in_doubt_payment_waits_for_its_outcome_within_the_callers_deadline(beside: str, its: str) -> None:
    """An unrelated transfer of the batch is posted at once, and a deposit that the payment could spend waits for it."""
    reads = []
    after = f"post hot b 10 id=open\npost hot a 10 id=out{beside} => INSUFFICIENT_FUNDS{its}"

    def is_cut_off(one: Cluster) -> None:
        one.be_late(1, 0)
        one.nodes[1].crash()
        one.loop.call_later(17, lambda: asyncio.ensure_future(one.nodes[1].start()))
        one.loop.call_later(15, lambda: reads.append(asyncio.ensure_future(Player(one).play_on(read_lines("read h")))))

    played("account h" + IN_DOUBT, after, is_cut_off)
    assert reads[0].result()[0].startswith("posted 0/1" if "id=beside" in beside else "posted 0/0")


@pytest.mark.long
def test_funds_check_waits_for_slow_groups_if_the_fast_group_missed_the_account_split() -> None:
    def lacks_it(one: Cluster) -> None:
        one.nodes[2].crash()
        one.loop.run_until_complete(Player(one).play_on(read_lines("split hot\nslow 0 by=0.8\nslow 1 by=0.8")))
        one.loop.run_until_complete(one.nodes[2].start())

    played("account hot limit=debits\naccount a", "post hot a 1 id=out => INSUFFICIENT_FUNDS", lacks_it)


@pytest.mark.long
def test_freeze_reaches_a_recovered_group_without_a_client_retry() -> None:
    def misses_it(one: Cluster) -> None:
        deliver = one.wire.call

        async def crash_before_the_copy(caller: str, address: str, method: str, *rest: Any) -> bytes:
            if caller == ROUTER and method.endswith("MakeBuckets"):
                one.nodes[2].crash()
            return await deliver(caller, address, method, *rest)

        with patch.object(one.wire, "call", crash_before_the_copy):
            one.loop.run_until_complete(Player(one).play_on(read_lines("update hot id=u version=1 frozen")))
        assert not one.nodes[2].alive
        one.loop.run_until_complete(one.nodes[2].start())
        runs_maintenance(one)

    played(SPREAD, "wait 16\npost c hot 1 id=in => CREDIT_ACCOUNT_FROZEN", misses_it)


@pytest.mark.long
def test_closing_a_split_account_waits_for_a_delayed_reservation_expiry() -> None:
    def hears_late(one: Cluster) -> None:
        one.wire.cut.add((one.nodes[0].address, one.nodes[1].address))
        one.loop.call_later(3, one.wire.heal)

    before = "account a\naccount b\nreserve a b 5 id=hold timeout=1\nsplit a\nupdate a id=u version=1 frozen"
    played(before, "wait 2\nupdate a id=v version=2 frozen closed => ACCOUNT_UPDATED", hears_late)


def test_reservation_with_description_expires_on_a_nearly_full_coordinator() -> None:
    def holds_and_fills(one: Cluster) -> None:
        (hold,) = transfers_of(read_lines("reserve a b 5 id=hold timeout=1")[0].act.chains[0])
        hold.description = "hotel"
        request = PostTransfersRequest(transfers=[hold])
        answer = one.loop.run_until_complete(one.call("PostTransfers", request, PostTransfersResponse, 5))
        assert answer.results[0].outcome == 1
        one.nodes[1].replica.space_warning = "the disk is nearly full"
        one.nodes[1].replica.update_write_refusal()

    played("account a\naccount b", "wait 3\nread a => posted 0/0", holds_and_fills)


@pytest.mark.long
def test_group_with_a_slow_applier_still_finishes_its_open_transactions() -> None:
    def is_slow(one: Cluster) -> None:
        one.nodes[1].crash()
        one.loop.run_until_complete(Player(one).play_on(read_lines("post a b 1 id=t")))
        applier = one.nodes[0].replica.applier
        run = applier.run

        async def late(*job, **how):
            await asyncio.sleep(2.1)
            return await run(*job, **how)

        applier.run = late
        one.loop.run_until_complete(one.nodes[1].start())

    played("account a\naccount b", "wait 30\nread a => posted 1/0", is_slow)


def beside_a_doubt(call: str) -> list[str]:
    """Return the outcomes of a call that comes while all that `hot` has is on its way to a group which refuses it."""
    before = "account hot limit=debits\naccount h limit=debits\naccount a\naccount b frozen\npost a hot 10 id=in"
    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(Player(one).play(read_lines(f"{before}\nslow 1 by=0.2")))
        paying = one.loop.create_task(Player(one).play_on(read_lines("post hot b 10 id=out")))
        one.loop.run_until_complete(asyncio.sleep(0.1))
        (answer,) = one.loop.run_until_complete(Player(one).play_on(read_lines(call)))
        one.loop.run_until_complete(paying)
        one.judge_again()
    return re.findall("[A-Z_]+", answer)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("between", [0, 200])
def test_batch_order_is_preserved_when_one_transfer_is_in_doubt(between: int) -> None:
    """The cluster's records are full with 64 rows."""
    rows = [
        "post hot h 10 id=first",
        *(f"post a h 1 id=t{at}" for at in range(between)),
        f"post h a {between + 10} id=last",
    ]
    assert beside_a_doubt(" ; ".join(rows)) == ["POSTED"] * len(rows)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("line", "outcome", "records"), [("post b a 1 id=t", 0, 0), ("post a b 1 id=t", 1, 1)])
def test_nearly_full_group_does_not_log_descriptions_of_rejected_transfers(
    line: str, outcome: int, records: int
) -> None:
    async def pays(one: Cluster) -> None:
        await Player(one).play(read_lines("account a\naccount b"))
        full, (payment,) = one.nodes[1].replica, transfers_of(read_lines(line)[0].act.chains[0])
        full.space_warning = "the disk is nearly full"
        full.update_write_refusal()
        before, payment.description = full.machine.applied_index, "hotel"
        request = PostTransfersRequest(transfers=[payment], shared=True)
        answer = await one.call("PostTransfers", request, PostTransfersResponse, 5)
        assert (answer.results[0].outcome, full.machine.applied_index - before) == (outcome, records)

    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(pays(one))


def misses_the_split(one: Cluster) -> None:
    """Let group 2 be down while `hot` is split."""
    one.nodes[2].crash()
    one.loop.run_until_complete(Player(one).play_on(read_lines("split hot")))
    one.loop.run_until_complete(one.nodes[2].start())
    one.loop.run_until_complete(asyncio.sleep(0.5))


@pytest.mark.long
def test_batch_order_is_preserved_when_a_transfer_waits_for_a_group_that_missed_a_split() -> None:
    played(
        "account hot\naccount c limit=debits\naccount d",
        "post hot c 10 id=salary ; post c d 10 id=rent => POSTED, POSTED",
        misses_the_split,
    )


@pytest.mark.long
def test_id_of_a_prepared_transfer_is_not_reusable_while_its_coordinator_is_down() -> None:
    async def live(one: Cluster) -> list[str]:
        player = Player(one)
        await player.play(read_lines("account a\naccount b\naccount c\naccount d"))
        one.nodes[1].crash()
        await Player(one).play_on(read_lines("post a b 5 id=x"))
        await asyncio.sleep(6)
        other = asyncio.create_task(Player(one).play_on(read_lines("post c d 7 id=x")))
        await asyncio.sleep(4.03)
        one.wire.cut.add((one.nodes[0].address, one.nodes[1].address))  # the router reaches it first
        one.loop.call_later(1, one.wire.heal)
        await one.nodes[1].start()
        await other
        return await player.play_on(read_lines("wait 8\nread b\nread d"))

    with cluster(1, LAYOUT) as one:
        assert one.loop.run_until_complete(live(one))[1:] == ["posted 0/5", "posted 0/0"]


def test_partly_completed_account_split_reports_an_unknown_outcome() -> None:
    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(Player(one).play(read_lines("account b")))
        made = AccountSplitter._create_bucket

        async def at_home_only(splitting: AccountSplitter, group: int, *more: Any) -> int:
            if group != 1:
                raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "it is down", logged=Logged.NO))
            return await made(splitting, group, *more)

        request = SplitAccountRequest(account=id_of("b"), buckets=3)
        with (
            patch.object(AccountSplitter, "_create_bucket", at_home_only),
            pytest.raises(grpc.aio.AioRpcError) as raised,
        ):
            one.loop.run_until_complete(Caller(one).ask(request, SplitAccountResponse))
    assert fault_from_rpc_error(raised.value).logged is Logged.UNKNOWN


@pytest.mark.long
def test_closing_a_split_account_that_force_overdrew_is_refused_like_an_unsplit_one() -> None:
    before = "account b\naccount hot limit=debits\nsplit hot\npost hot b 50 id=f flags=FORCE"
    played(
        f"{before}\nupdate hot version=1 id=u frozen", "update hot version=2 id=v frozen closed => ACCOUNT_NOT_EMPTY"
    )


def test_refused_close_of_a_split_account_replays_its_outcome_after_unfreeze() -> None:
    closing = "update hot version=2 id=v frozen closed => ACCOUNT_NOT_EMPTY"
    played(
        "account b\naccount hot\nsplit hot\npost b hot 5 id=f\nupdate hot version=1 id=u frozen",
        f"{closing}\nupdate hot version=2 id=w => ACCOUNT_UPDATED\n{closing}",
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "first", "then"),
    [
        ("wait 0", "reserve hot b 10 id=hold", "commit hot b 10 id=paid of=hold"),
        ("reserve hot b 10 id=hold", "release hot b id=freed of=hold", "post hot c 10 id=spent"),
    ],
)
def test_retry_after_a_split_waits_until_both_groups_apply_the_decision(before: str, first: str, then: str) -> None:
    async def live(one: Cluster) -> list[str]:
        accounts = "account hot limit=debits\naccount a\naccount b\naccount c\npost a hot 10 id=in"
        await Player(one).play(read_lines(f"{accounts}\n{before}"))
        call, is_decided = one.wire.call, asyncio.Event()

        async def lost_behind_the_decision(caller: str, address: str, method: str, *more: Any) -> bytes:
            answer = await call(caller, address, method, *more)
            if address == one.nodes[1].address and method.endswith("/Step"):
                one.wire.call = call
                is_decided.set()
                await asyncio.sleep(5)
            return answer

        one.wire.call = lost_behind_the_decision
        lost = asyncio.create_task(Player(one).play_on(read_lines(first)))
        await is_decided.wait()
        told = await Player(one).play_on(read_lines(f"split hot\n{first}\n{then}"))
        await lost
        return [answer.removesuffix(LATE) for answer in told[1:]]

    with cluster(1, LAYOUT) as one:
        assert one.loop.run_until_complete(live(one)) == ["POSTED replayed", "POSTED"]


def test_group_catches_up_on_an_account_split_while_another_accounts_home_group_is_down() -> None:
    played(
        "account hot\naccount b\naccount c\nsplit b",
        "away 1\npost c hot 5 id=x ; post c b 5 id=y => POSTED, POSTED\nback 1",
        misses_the_split,
    )
