"""Tests that a participant's refusal to reserve reaches the coordinator even if no router delivers it."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import numpy as np
import pytest

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.formats.records import LAST_WORD, TIMESTAMP, Kind, Words
from engine.core.outcomes import Outcome
from engine.service.cross_group.recovery import refusals
from engine.service.cross_group.reused_ids.worker import RpcGroupLookup
from engine.storage.cross_group import unreported_refusals
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from tests.simulation.virtual_loop import virtually
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import WAIT_S_MAX, running_node, transfer
from tests.support.core.protocol_rows import linked
from tests.support.service.peer_groups import Groups, running, two_groups


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "CHECK_INTERVAL_S", 0.02)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> Counter[bytes]:
    """How often a coordinator was asked for each id."""
    found, find_ids = Counter[bytes](), RpcGroupLookup.find_ids

    async def watched(self: RpcGroupLookup, other: int, ids: Words) -> Sequence[int]:
        found.update(one.tobytes() for one in ids)
        return await find_ids(self, other, ids)

    monkeypatch.setattr(RpcGroupLookup, "find_ids", watched)
    return found


async def be_poor(groups: Groups) -> None:
    """Let the account that pays have nothing to pay with."""
    groups.debit = accounts_of(groups.config, 0, 2)[1]
    await groups.nodes[0].make_accounts(groups.debit, flags=[AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS])


async def refuse(groups: Groups, *chains: PlannedTransaction) -> list[TransactionState]:
    """Have group 0 refuse chains, as routers do that die then."""
    states = [
        logged for logged in await groups.send(0, *(StepCommand(Step.RESERVE, 0, one) for one in chains)) if logged
    ]
    assert [logged.state for logged in states] == [State.REFUSED] * len(chains)
    return states


async def test_participant_refusal_reaches_the_coordinator_without_a_router(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=1) as groups:
        await be_poor(groups)
        alone, legs = groups.chain(1), linked(*(groups.chain(number).rows for number in (2, 3)))
        several = build_transaction(legs, TransactionPlan((LegGroups(0, 1),) * 2, 1))
        await refuse(groups, alone, several)
        await groups.until(lambda: groups.are(alone, State.REFUSED, State.TOMBSTONE), "both know the transfer")
        await groups.until(lambda: groups.are(several, State.REFUSED, State.TOMBSTONE), "both know the chain")
        found = await groups.nodes[1].posting.GetTransfers(
            GetTransfersRequest(ids=[alone.transaction_id]), timeout=WAIT_S_MAX
        )
        assert found.transfers[0].stored.outcome == Outcome.INSUFFICIENT_FUNDS


@pytest.mark.long
async def test_refusal_reaches_a_recovered_coordinator_after_all_replicas_restart(
    tmp_path: Path, asked: Counter[bytes]
) -> None:
    config = two_groups(tmp_path, courier_grace_ms=1)
    async with AsyncExitStack() as stack:
        async with running_node(config) as node:
            async with running_node(config, group=1) as other:
                groups = Groups(config, [node, other])
                await groups.open_accounts()
            await be_poor(groups)
            chain = groups.chain(1)
            await refuse(groups, chain)
        asked.clear()
        await stack.enter_async_context(running_node(config))
        await groups.until(lambda: _is(bool(asked)), "the coordinator was asked in vain")
        await stack.enter_async_context(running_node(config, group=1))
        await groups.until(lambda: groups.are(chain, State.REFUSED, State.TOMBSTONE), "both know it")
        for client in groups.clients:
            await client.close()


@pytest.mark.long
async def test_refusal_known_to_the_coordinator_is_checked_once_and_not_resent(
    tmp_path: Path, asked: Counter[bytes]
) -> None:
    async with running(tmp_path, courier_grace_ms=1) as groups:
        await be_poor(groups)
        known, unknown = [groups.chain(number) for number in range(100)], groups.chain(100)
        reason = int(Outcome.INSUFFICIENT_FUNDS)
        await groups.send(1, *(StepCommand(Step.ABORT, 1, one, reason=reason) for one in known))
        await refuse(groups, *known)
        await groups.until(lambda: _is(len(asked) == len(known)), "all were asked for")
        await refuse(groups, unknown)
        await groups.until(lambda: groups.are(unknown, State.REFUSED, State.TOMBSTONE), "both know it")
        assert {asked[one.transaction_id] for one in known} == {1}


async def test_participant_refusal_is_not_forwarded_if_only_the_coordinator_has_the_referenced_id(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, courier_grace_ms=1) as groups:
        await be_poor(groups)
        payer, payee = accounts_of(groups.config, 1, 2)
        await groups.nodes[1].make_accounts(payer, payee)
        original = transfer(1, payer, payee)
        await groups.nodes[1].post(original)
        follower = groups.chain(2, Kind.REVERSE, followed=original.id)
        missing = groups.chain(3, Kind.REVERSE, followed=b"nobody's".ljust(16))
        states = await refuse(groups, follower, missing)
        assert [logged.reason for logged in states] == [Outcome.FOLLOWED_MISSING] * 2
        await groups.until(lambda: groups.are(missing, State.REFUSED, State.TOMBSTONE), "both know it")
        assert await groups.are(follower, State.REFUSED, State.NONE)


def test_full_buffer_of_undelivered_refusals_keeps_the_newest_and_ignores_stale_removals() -> None:
    kept, rows = unreported_refusals.UnreportedRefusals(), np.zeros((unreported_refusals.REFUSALS_MAX, 16), np.uint64)
    rows[:, TIMESTAMP], rows[:, LAST_WORD] = 1, Step.RESERVE << 61 | Outcome.INSUFFICIENT_FUNDS << 32
    kept.record_rows(rows, 0)
    places, entries = kept.list_refusals(0, 1)
    kept.record_rows(rows[:5], unreported_refusals.REFUSALS_MAX)
    kept.remove(places[:6], entries[:6])
    assert sorted(kept.list_refusals(0, 1)[1][:, unreported_refusals.POSITION_WORD]) == list(
        range(6, unreported_refusals.REFUSALS_MAX + 5)
    )


def test_unresponsive_coordinator_does_not_block_retries_to_other_coordinators() -> None:
    async def story() -> None:
        replica, groups, asked = MagicMock(), MagicMock(), list[int]()
        replica.machine.head.next_position = replica.machine.store.journal.hot_start.position = 0
        due = np.arange(2), np.zeros((2, unreported_refusals.ENTRY_WORDS), np.uint64), np.array([1, 2])
        replica.applier.run = AsyncMock(return_value=due)

        async def find_ids(other: int, _: Any) -> list[int]:
            asked.append(other)
            await asyncio.sleep(60 if other == 1 else 0)
            return [0]

        groups.find_ids = find_ids
        one = refusals.RefusalReporter(replica, groups, lambda _: None)
        one.start()
        await asyncio.sleep(5)
        await one.stop()
        assert asked.count(1) == 1 < asked.count(2)

    virtually(story())


async def _is(said: bool) -> bool:
    return said
