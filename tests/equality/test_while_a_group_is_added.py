"""Tests requests during which a group is added between two of the router's calls to groups."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any
from unittest.mock import AsyncMock

import pytest

from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots, decode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from engine.rpc.faults import CallFailed
from engine.service.pipeline.cross_group_pause import CrossGroupPause
from engine.service.resharding.cutover_participant import log_cutover
from router.split.maintenance import SplitMaintenance
from router.split.splitting import AccountSplitter
from tests.equality import cluster as clusters
from tests.equality import play
from tests.equality.acts import read_lines
from tests.equality.cluster import ROUTER, Cluster, Layout, cluster
from tests.equality.play import LATE, Player

LAYOUT = Layout(3, (("hot", 1), ("h", 0), ("b", 1), ("c", 2), ("d", 2)), grows=(0,))
"""`h` goes to the new group."""
ACCOUNTS = """
account hot limit=debits
account h limit=debits
account b
account c
"""


def grows_before(one: Cluster, rpc: str, group: int) -> None:
    """Let the new group come while the router's next such call is on its way."""
    call = one.wire.call

    async def held_up(caller: str, address: str, method: str, *more: Any) -> bytes:
        if (caller, address) == (ROUTER, one.nodes[group].address) and method.endswith(rpc):
            one.wire.call = call
            await one.grow()
        return await call(caller, address, method, *more)

    one.wire.call = held_up


def answers(before: str, prepare: Callable[[Cluster], Awaitable[None] | None], after: str) -> list[str]:
    with cluster(1, LAYOUT) as one:
        player = Player(one)

        async def live() -> list[str]:
            await player.play(read_lines(ACCOUNTS + before))
            await (prepare(one) or asyncio.sleep(0))
            return [told.removesuffix(LATE) for told in await player.play_on(read_lines(after))]

        return one.loop.run_until_complete(live())


@pytest.mark.long
def test_split_uses_the_new_home_group_if_the_account_moves_concurrently() -> None:
    after = "split h\npost b h 100 id=in\npost h c 60 id=out + post c b 1 id=on\nread h"
    told = answers("", lambda one: grows_before(one, "MakeBuckets", 0), after)
    assert told == ["", "POSTED", "POSTED, POSTED", "posted 60/100, available 40"]


@pytest.mark.long
def test_freeze_is_acknowledged_only_after_a_newly_added_group_applies_it() -> None:
    after = "update hot id=u version=1 frozen\npost h hot 1 id=in"
    told = answers("split hot", lambda one: grows_before(one, "MakeBuckets", 0), after)
    assert told == ["ACCOUNT_UPDATED", "CREDIT_ACCOUNT_FROZEN"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("forgets", "outcome"), [(False, "POSTED"), (True, "ACCOUNT_IN_ANOTHER_GROUP")])
def test_new_group_prepares_no_transfer_during_resharding_that_the_old_owner_would_refuse(
    forgets: bool, outcome: str
) -> None:
    """A payment comes just before the cut, and its decision behind it. That its group forgets is a planted fault."""
    paying = list[asyncio.Future[list[str]]]()

    async def pays_before_the_cut(one: Cluster) -> None:
        call, payer, is_cut = one.wire.call, one.nodes[1].replica, asyncio.Event()

        async def ordered(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
            change = method.endswith("ChangeLedgers") and ChangeLedgersRequest.FromString(request).change
            if change and isinstance(decode_change(change), MoveSlots) and not paying:
                if forgets:
                    payer.machine.ledger_state.pending_cutover = None
                    payer.cross_group_pause.resume()
                paying.append(outside.run(asyncio.ensure_future, Player(one).play_on(read_lines("post b h 5 id=t"))))
                await asyncio.sleep(0.05)
                answer = await call(caller, address, method, request, *more)
                is_cut.set()
                return answer
            if method.endswith("Step") and address == one.nodes[0].address:
                await is_cut.wait()
            return await call(caller, address, method, request, *more)

        one.wire.call, outside = ordered, copy_context()
        await one.grow()
        await paying[0]

    answers("", pays_before_the_cut, "")
    assert paying[0].result()[0].removesuffix(LATE) == outcome


@pytest.mark.long
def test_transfer_rerouted_after_a_cutover_posts_without_the_earlier_fault() -> None:
    async def lacks_a_bucket(one: Cluster) -> None:
        one.nodes[2].crash()
        await Player(one).play_on(read_lines("split hot"))
        await one.nodes[2].start()
        grows_before(one, "ReadBuckets", 1)

    assert answers("", lacks_a_bucket, "post c hot 5 id=in") == ["POSTED"]


@pytest.mark.long
def test_earlier_group_outage_does_not_lengthen_the_cutover_pause() -> None:
    async def comes_and_dies(one: Cluster) -> None:
        one.nodes[1].crash()
        growing = asyncio.ensure_future(one.grow())
        await asyncio.sleep(8)
        await one.nodes[1].start()
        while not one.nodes[2].replica.machine.ledger_state.pending_cutover:
            await asyncio.sleep(0.001)
        one.nodes[3].crash()
        growing.cancel()

    assert answers("", comes_and_dies, "post b c 1 id=t") == ["POSTED"]


@pytest.mark.long
def test_account_split_left_incomplete_by_an_earlier_release_is_repaired_on_its_home_group() -> None:
    async def is_split_in_vain(one: Cluster) -> None:
        router = one.routers[0]
        directory, buckets = router.posting.directory, router.posting.buckets
        send_rows = buckets.send_rows
        buckets.send_rows = lambda *asked: send_rows(*asked[:3])  # by no placement
        grows_before(one, "MakeBuckets", 0)
        await Player(one).play_on(read_lines("split h\npost b h 100 id=in\nwait 6"))
        splitting = AccountSplitter(directory, router.config.limits, buckets)
        await router.process.spawn(SplitMaintenance(directory, buckets, splitting).finish_splits())

    told = answers("", is_split_in_vain, "post h c 60 id=out + post c b 1 id=on\nread h")
    assert told == ["POSTED, POSTED", "posted 60/100, available 40"]


@pytest.mark.long
def test_split_account_closes_if_a_group_is_added_while_its_buckets_are_read() -> None:
    before = "split hot\nupdate hot id=u version=1 frozen"
    told = answers(before, lambda one: grows_before(one, "ReadBuckets", 2), "update hot id=v version=2 frozen closed")
    assert told == ["ACCOUNT_UPDATED"]


@pytest.mark.long
def test_group_that_learns_late_of_a_cutover_withdraws_the_chain_blocking_it() -> None:
    """It logs no cut while `first` is open, and decides nothing with the new group before: so not `second`, which has
    reserved the money that `first` needs."""

    async def wait_for_each_other(one: Cluster) -> None:
        call, is_cut, goes_on = one.wire.call, asyncio.Event(), asyncio.Event()
        late, other = (node.address for node in one.nodes[1:3])

        async def held_up(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
            change = method.endswith("ChangeLedgers") and ChangeLedgersRequest.FromString(request).change
            if change and isinstance(decode_change(change), MoveSlots) and address == late:
                is_cut.set()
                await goes_on.wait()
            return await call(caller, address, method, request, *more)

        one.wire.call, growing = held_up, asyncio.ensure_future(one.grow())
        await is_cut.wait()
        growing.cancel()
        await asyncio.sleep(3.5)
        one.wire.cut |= {(ROUTER, other), (late, other)}
        await Player(one).play_on(read_lines(first))
        one.wire.cut.remove((ROUTER, other))
        await asyncio.sleep(1)  # The router needs a probe to notice that the group is back.
        await Player(one).play_on(read_lines(second))
        assert [node.replica.machine.ledger_state.open_transaction_count for node in one.nodes] == [0, 1, 1, 1]
        one.wire.heal()
        goes_on.set()

    first, second = "post b c 1 id=x1 + post d c 10 id=x2", "post d h 10 id=y1 + post c b 1 id=y2"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(play, "CALL_S", 2.0)
        told = answers("account d limit=debits\npost c d 10 id=in", wait_for_each_other, f"wait 30\n{first}\n{second}")
    assert told[1:] == ["CHAIN_FAILED, INSUFFICIENT_FUNDS", "POSTED replayed, POSTED replayed"]


def before_cuts(one: Cluster, act: Callable[[str, MoveSlots], Awaitable[object]]) -> None:
    """Let something happen whenever a cut is on its way to a replica's address."""
    call = one.wire.call

    async def held_up(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
        change = method.endswith("ChangeLedgers") and ChangeLedgersRequest.FromString(request).change
        if change and isinstance(cut := decode_change(change), MoveSlots):
            await act(address, cut)
        return await call(caller, address, method, request, *more)

    one.wire.call = held_up


@pytest.mark.long
def test_id_is_not_posted_twice_while_its_first_transfer_is_being_rerouted() -> None:
    async def live(one: Cluster) -> list[str]:
        await Player(one).play(read_lines("account h\naccount a\naccount b\naccount c\naccount d"))
        is_near = asyncio.Event()

        async def slowly(*_: object) -> None:
            if not is_near.is_set():
                is_near.set()
                await asyncio.sleep(0.5)

        before_cuts(one, slowly)
        growing = asyncio.create_task(one.grow())
        await is_near.wait()
        first = asyncio.create_task(Player(one).play_on(read_lines("post b a 5 id=x + post b a 1 id=y")))
        await asyncio.sleep(0.1)
        await Player(one).play_on(read_lines("post c d 7 id=x"))
        await asyncio.gather(first, growing)
        return await Player(one).play_on(read_lines("read b\nread d"))

    with cluster(1, Layout(3, (("h", 0), ("a", 0), ("b", 1), ("c", 2), ("d", 2)), grows=(0,))) as one:
        assert one.loop.run_until_complete(live(one)) == ["posted 0/0", "posted 0/7"]


@pytest.mark.long
def test_new_leader_adapts_the_cutover_drain_timeout_to_a_slow_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "GROWS_S_MAX", 1000)
    monkeypatch.setattr(play, "CALL_S", 60.0)

    async def live(one: Cluster) -> list[str]:
        await Player(one).play(read_lines("account h\naccount b\naccount c\nslow 2 by=1.4"))
        is_cut, goes_on = asyncio.Event(), asyncio.Event()

        async def pay() -> None:
            async with asyncio.TaskGroup() as payments:
                for number in range(1000):
                    payments.create_task(Player(one).play_on(read_lines(f"post b c 1 id=t{number}")))
                    await asyncio.sleep(0.5)

        async def not_yet(address: str, _: MoveSlots) -> None:
            if address == one.nodes[1].address:
                is_cut.set()
                await goes_on.wait()

        before_cuts(one, not_yet)
        paying, growing = asyncio.create_task(pay()), asyncio.create_task(one.grow())
        await is_cut.wait()
        growing.cancel()
        one.nodes[1].crash()
        await one.nodes[1].start()
        await asyncio.sleep(1)
        goes_on.set()
        told = await Player(one).play_on(read_lines("post b h 1 id=moved"))
        paying.cancel()
        return told

    with cluster(1, LAYOUT) as one:
        assert one.loop.run_until_complete(live(one))[0].startswith("POSTED")


def test_cutover_retry_with_different_slots_is_rejected() -> None:
    with cluster(1, LAYOUT) as one:
        one.loop.run_until_complete(Player(one).play(read_lines("account h\ngrow 0")))
        source = one.nodes[0].replica
        (cut,) = source.settings().cuts
        one.loop.run_until_complete(log_cutover(source, MoveSlots(cut), "its leader"))
        other = MoveSlots(SlotCutover(cut.source, cut.group, ((cut.slots[0][0], cut.slots[0][0]),)))
        with pytest.raises(CallFailed, match="other accounts than this request names"):
            one.loop.run_until_complete(log_cutover(source, other, "an earlier leader"))


def test_account_rebalancing_continues_for_a_chain_that_resharding_is_waiting_to_drain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    in_vain = AsyncMock()
    monkeypatch.setattr(CrossGroupPause, "_adapt_drain_timeout", in_vain)

    async def live(one: Cluster) -> list[str]:
        await Player(one).play(read_lines(f"{ACCOUNTS}account d\nsplit hot\npost c hot 30 id=in"))
        call, is_short, pause = one.wire.call, asyncio.Event(), one.nodes[2].replica.cross_group_pause

        async def once_paused(caller: str, address: str, method: str, *more: Any) -> bytes:
            if method.endswith("/ReadBuckets") and one.nodes[2].replica.machine.ledger_state.open_transaction_count:
                is_short.set()
                while not pause.is_active:
                    await asyncio.sleep(0.01)
            return await call(caller, address, method, *more)

        one.wire.call = once_paused
        paying = asyncio.create_task(Player(one).play_on(read_lines("post hot c 1 id=t1 + post hot b 29 id=t2")))
        await is_short.wait()
        await one.grow()
        return await paying

    with cluster(1, LAYOUT) as one:
        assert one.loop.run_until_complete(live(one))[0].startswith("POSTED, POSTED")
    in_vain.assert_not_called()
