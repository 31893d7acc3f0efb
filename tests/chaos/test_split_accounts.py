"""Tests spending, reading, merging, freezing and closing split accounts on real processes."""

import asyncio
from pathlib import Path

import grpc
import numpy as np
import pytest

from bench.contention.accounts import BANK, DRAINED_ACCOUNT
from engine.core.outcomes import Outcome
from postingengine.v1.admin_service_pb2 import MergeAccountRequest, SplitAccountRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest
from tests.support.processes.split_account_cluster import CALL_S, Stage, on_stage, spend_to_zero

pytestmark = pytest.mark.long

KILL_AFTER_S = 0.7


def test_account_split_over_four_groups_is_spent_to_exactly_zero_by_64_concurrent_callers(tmp_path: Path) -> None:
    on_stage(tmp_path, spend_to_zero, groups=4)


def test_split_account_drains_to_exactly_zero_when_a_leader_is_killed(tmp_path: Path) -> None:
    async def act(stage: Stage) -> None:
        leader = await stage.leader(0)

        async def kill() -> None:
            await asyncio.sleep(KILL_AFTER_S)
            stage.cluster.kill(leader)

        drained, _ = await asyncio.gather(stage.drained(800), kill())
        assert (drained.posted, drained.false_refusals, drained.overdrafts, drained.left) == (800, 0, 0, 0)
        await stage.check()

    on_stage(tmp_path, act, groups=2, replicas=3)


def test_split_account_can_be_read_merged_frozen_and_closed(tmp_path: Path) -> None:
    async def act(stage: Stage) -> None:
        shops = [next(n for n in stage.cast.ordinary if stage.cast.groups[n] == group) for group in range(2)]
        assert [await stage.pay(shop, DRAINED_ACCOUNT, 50 + shop % 7) for shop in shops * 3] == [Outcome.POSTED] * 6
        assert await stage.pay(DRAINED_ACCOUNT, shops[0], 280) == Outcome.POSTED
        await statement_is_whole(stage)
        money = (await stage.read()).state.balances.balance.low
        merged = await stage.admin.MergeAccount(MergeAccountRequest(account=stage.purse), timeout=CALL_S)
        answer = await stage.read()
        assert answer.state.balances.balance.low == money
        assert [one.balances.available.low for one in answer.buckets if one.group != merged.home] == [0]

        assert await stage.pay(DRAINED_ACCOUNT, shops[1], money) == Outcome.POSTED
        assert await stage.update(frozen=True) == "ACCOUNT_UPDATED"
        assert [await stage.pay(shop, DRAINED_ACCOUNT, 1) for shop in shops] == [Outcome.CREDIT_ACCOUNT_FROZEN] * 2
        assert await stage.update(closed=True) == "ACCOUNT_UPDATED"
        assert [await stage.pay(shop, DRAINED_ACCOUNT, 1) for shop in shops] == [Outcome.CREDIT_ACCOUNT_CLOSED] * 2
        await stage.check()

    on_stage(tmp_path, act, groups=2)


async def statement_is_whole(stage: Stage) -> None:
    """Pages of three lines; each line's balance is the sum of all before it."""
    lines, token = [], ""
    while True:
        request = ListEntriesRequest(account=stage.purse, page_size=3, page_token=token)
        page = await stage.stub.ListEntries(request, timeout=CALL_S)
        assert len(page.entries) <= 3
        lines += page.entries
        token = page.next_page_token
        if not token:
            break
    signs = [1 if line.side == 2 else -1 for line in lines]
    sums = np.cumsum([sign * line.amount.low for sign, line in zip(signs, lines, strict=True)]).tolist()
    assert [line.running_balance.low for line in lines] == sums and len(lines) == 7
    assert {line.group for line in lines} == {0, 1}
    assert [line.timestamp for line in lines] == sorted(line.timestamp for line in lines)


@pytest.mark.parametrize("groups", [2])
def test_invalid_split_and_merge_requests_are_rejected_with_the_reason(tmp_path: Path, groups: int) -> None:
    async def act(stage: Stage) -> None:
        other = stage.cast.ids[BANK].tobytes()
        share = b"\xff" * 8 + b"\x02\x00" + bytes(6)
        refused = [
            (other, 0, "buckets must be 2; got 0"),
            (other, 1, "buckets must be 2; got 1"),
            (other, 3, "buckets must be 2; got 3"),
            (bytes(15) + b"x", 2, "the account does not exist"),
            (stage.purse, 2, "split already"),
            (share, 2, "is system-owned"),
            (b"short", 2, "must be 16 bytes"),
        ]
        for account, buckets, words in refused:
            with pytest.raises(grpc.aio.AioRpcError, match=words):
                await stage.admin.SplitAccount(SplitAccountRequest(account=account, buckets=buckets), timeout=CALL_S)
        with pytest.raises(grpc.aio.AioRpcError, match="never split"):
            await stage.admin.MergeAccount(MergeAccountRequest(account=other), timeout=CALL_S)

    on_stage(tmp_path, act, groups=groups)
