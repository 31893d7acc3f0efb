"""Tests cross-group steps by RPC and the recovery of abandoned transactions, on two groups without a router."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import msgspec
import pytest

from engine.commit_driver.steps import ANY_PLACEMENT
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.formats.records import Kind
from engine.core.settings import Settings
from engine.rpc.faults import ABORTED, FAILED_PRECONDITION, INVALID_ARGUMENT, CallFailed, Fault
from engine.rpc.groups.group_client import EPOCH_KEY, GroupClient
from engine.service.reading.audit import legs_in_group, sum_legs
from engine.service.replica import Replica
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.types_pb2 import Consistency
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import WAIT_S_MAX, running_node, transfer
from tests.support.service.peer_groups import GROUPS, NEVER_MS, Groups, log_index, running, two_groups


async def failed(sending: Any) -> Fault:
    with pytest.raises(CallFailed) as raised:
        await sending
    return raised.value.fault


@pytest.mark.long
async def test_reserve_decide_and_commit_rpcs_complete_cross_group_transfers(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        chains = [groups.chain(number) for number in range(50)]
        states = await groups.send(0, *(StepCommand(Step.RESERVE, 0, chain) for chain in chains))
        assert {logged.state for logged in states if logged} == {State.RESERVED}
        assert (await groups.audits())[0].trial_balances[0].debits_reserved.low == 250
        as_it_is = Consistency(stale=Consistency.Stale())
        assert await groups.balance(0, groups.debit, as_it_is) == (0, 0), "nobody holds anything"
        states = await groups.send(1, *(StepCommand(Step.DECIDE, 1, chain, (5,)) for chain in chains))
        assert {logged.state for logged in states if logged} == {State.POSTED}
        assert await groups.balance(1, groups.credit) == (250, 0)
        states = await groups.send(0, *(StepCommand(Step.COMMIT, 0, chain, (5,)) for chain in chains))
        assert {logged.state for logged in states if logged} == {State.COMMITTED}
        assert await groups.balance(0, groups.debit) == (-250, 0)


@pytest.mark.long
async def test_repeated_two_phase_commit_step_returns_its_stored_state_without_a_new_log_record(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        known, new = groups.chain(1), groups.chain(2)
        await groups.reserve(known)
        before = await log_index(groups, 0)
        order = StepCommand(Step.RESERVE, 0, known)
        assert [logged.state for logged in await groups.send(0, order, attempt=2) if logged] == [State.RESERVED]
        assert [logged.state for logged in await groups.send(0, order, epoch=ANY_PLACEMENT, attempt=2) if logged] == [
            State.RESERVED
        ]
        await groups.states(known)
        assert await log_index(groups, 0) - before <= 2, "only the reads' own barriers"
        states = await groups.send(
            0, StepCommand(Step.RESERVE, 0, new), order, StepCommand(Step.ASK, 0, new), attempt=2
        )
        assert [(logged.state, logged.transaction.transaction_id) if logged else None for logged in states] == [
            (State.RESERVED, new.transaction_id),
            (State.RESERVED, known.transaction_id),
            None,
        ]
        assert await groups.states(new) == [State.RESERVED, State.NONE]


async def test_prepare_with_a_wrong_cluster_id_or_transaction_plan_is_rejected_before_logging(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        chain = groups.chain(1)
        order = StepCommand(Step.RESERVE, 0, chain)
        fault = await failed(groups.send(0, order, cluster_id="f" * 32))
        assert (fault.code, fault.reason, fault.logged) == (FAILED_PRECONDITION, "CLUSTER_DIFFERS", "no")
        other = groups.clients[0]
        groups.clients[0] = GroupClient(0, [groups.nodes[1].address])
        fault = await failed(groups.send(0, order))
        assert (fault.code, fault.reason) == (FAILED_PRECONDITION, "CLUSTER_DIFFERS")
        await groups.clients[0].close()
        groups.clients[0] = other
        record = build_steps([order])
        fault = await failed(groups.send(0, order, record=record._replace(steps=record.steps[:0])))
        assert (fault.code, fault.reason) == (INVALID_ARGUMENT, "STEPS_UNREADABLE")
        empty = StepRecord(record.rows[:0], record.steps[:0], record.sides[:0], record.amounts)
        assert (await failed(groups.send(0, record=empty))).reason == "BATCH_EMPTY"
        moved = build_transaction(chain.rows, TransactionPlan((LegGroups(0, 0),), 1))
        assert (await failed(groups.send(1, StepCommand(Step.RESERVE, 1, moved)))).reason == "PLAN_DIFFERS"
        assert await groups.states(chain) == [State.NONE, State.NONE]


@pytest.fixture
def newer_placement(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if every group had logged placement epoch 7."""

    def settings(self: Replica) -> Settings:
        held = self.machine.ledger_state.settings
        assert held is not None
        return msgspec.structs.replace(held, placement_epoch=7)

    monkeypatch.setattr(Replica, "settings", settings)


@pytest.mark.long
@pytest.mark.usefixtures("newer_placement")
async def test_prepare_is_rejected_with_a_stale_group_map_epoch_but_not_a_current_or_wildcard_one(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        chain = groups.chain(1)
        fault = await failed(groups.send(0, StepCommand(Step.RESERVE, 0, chain), epoch=6))
        assert (fault.code, fault.reason, fault.logged) == (ABORTED, "PLACEMENT_STALE", "no")
        assert await groups.send(0, StepCommand(Step.ASK, 0, chain), epoch=7) == [None]
        for epoch in (7, ANY_PLACEMENT):
            (logged,) = await groups.send(0, StepCommand(Step.RESERVE, 0, chain), epoch=epoch)
            assert logged is not None
            assert logged.state is State.RESERVED


@pytest.mark.long
@pytest.mark.usefixtures("newer_placement")
async def test_post_with_a_stale_placement_epoch_is_rejected_before_logging(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        other = accounts_of(groups.config, 0, 2)[1]
        await groups.nodes[0].make_accounts(other)
        request = PostTransfersRequest(transfers=[transfer(1, groups.debit, other)])
        post = groups.nodes[0].posting.PostTransfers
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await post(request, metadata=((EPOCH_KEY, "6"),), timeout=WAIT_S_MAX)
        assert refused.value.code() is grpc.StatusCode.ABORTED
        answer = await post(request, metadata=((EPOCH_KEY, "7"),), timeout=WAIT_S_MAX)
        assert (answer.results[0].outcome, answer.results[0].replayed) == (1, False)


@pytest.mark.long
async def test_recovery_worker_finishes_abandoned_transactions_in_each_state(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=1) as groups:
        reserved, decided = groups.chain(1), groups.chain(2)
        poor = groups.chain(3, credit=accounts_of(groups.config, 1, 2)[1])
        for chain in (reserved, decided, poor):
            await groups.reserve(chain)
        await groups.send(1, StepCommand(Step.DECIDE, 1, decided, (5,)))
        await groups.until(groups.at_rest, "nothing is open")
        assert await groups.states(reserved) == [State.COMMITTED, State.POSTED]
        assert await groups.states(decided) == [State.COMMITTED, State.POSTED]
        assert await groups.states(poor) == [State.RELEASED, State.REFUSED]
        assert await groups.balance(0, groups.debit) == (-10, 0)
        assert await groups.transits() == [{(1, 1): (10, 0)}, {(0, 1): (-10, 0)}]


async def test_cross_group_reservation_expires_in_both_groups_without_traffic(tmp_path: Path) -> None:
    later_ns = [0]
    async with running(tmp_path, lambda: time.time_ns() + later_ns[0], courier_grace_ms=1) as groups:
        hold = groups.chain(1, kind=Kind.RESERVE, timeout_s=1000)
        await groups.send(0, StepCommand(Step.RESERVE, 0, hold))
        await groups.until(lambda: groups.are(hold, State.HELD, State.HELD), "both hold it")
        assert await groups.balance(0, groups.debit) == (0, 5)
        later_ns[0] = 1000 * 10**9
        await groups.until(groups.at_rest, "it has expired in both")
        assert await groups.balance(0, groups.debit) == (0, 0)
        states = [(await groups.send(group, StepCommand(Step.ASK, group, hold)))[0] for group in range(GROUPS)]
        assert [logged.reservations[0].state for logged in states if logged] == [State.EXPIRED, State.EXPIRED]
        assert all(audit.balanced for audit in await groups.audits())


@pytest.mark.long
async def test_open_transactions_list_the_awaited_group_and_audit_as_pending(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        chains = [groups.chain(number) for number in range(3)]
        for chain in chains:
            await groups.reserve(chain)
        hold = groups.chain(9, kind=Kind.RESERVE)
        await groups.send(0, StepCommand(Step.RESERVE, 0, hold))
        (decided,) = await groups.send(1, StepCommand(Step.DECIDE, 1, hold, (5,)))
        assert decided is not None
        await groups.send(0, StepCommand(Step.HOLD, 0, hold, (5,)))
        pages = [page async for page in groups.open_pages(0, size=2)]
        assert [[one.id for one in page.chains] for page in pages] == [
            [chains[0].transaction_id, chains[1].transaction_id],
            [chains[2].transaction_id],
        ]
        assert [[one.id for one in page.reservations] for page in pages] == [[], [hold.transaction_id]]
        assert pages[1].reservations[0].decider == 1
        first = pages[0].chains[0]
        assert (first.group, first.decider, list(first.groups), list(first.waits_for)) == (0, 1, [0, 1], [1])
        assert first.timestamp > 0
        (leg,) = first.legs
        assert (leg.id, leg.amount.low, leg.debit_group, leg.credit_group) == (chains[0].transaction_id, 5, 0, 1)
        audits = await groups.audits()
        assert [(audit.balanced, audit.open_chains) for audit in audits] == [(True, 3), (True, 0)]
        assert await groups.transits() == [{(1, 1): (0, 15)}, {(0, 1): (0, 0)}]


@pytest.mark.long
async def test_batched_audit_of_open_transactions_matches_the_one_by_one_result(tmp_path: Path) -> None:
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        kinds = [Kind.POST] * 5 + [Kind.RESERVE] * 3
        chains = [groups.chain(number, kind=kind) for number, kind in enumerate(kinds)]
        await groups.send(0, *(StepCommand(Step.RESERVE, 0, chain) for chain in chains))
        hold = groups.chain(20, kind=Kind.RESERVE)
        await groups.reserve(hold)
        await groups.send(1, StepCommand(Step.DECIDE, 1, hold, (5,)))
        await groups.send(0, StepCommand(Step.HOLD, 0, hold, (5,)))
        ends = groups.chain(21, kind=Kind.COMMIT, followed=hold.transaction_id)
        states = await groups.send(0, StepCommand(Step.RESERVE, 0, ends))
        assert [logged.state for logged in states if logged] == [State.RESERVED]
        by_one = sum_legs(9, [list(legs_in_group(chain, (5,), 0)) for chain in (*chains, ends)])
        audit = (await groups.audits())[0]
        (balance,) = audit.trial_balances
        assert (audit.open_chains, by_one.pending) == (9, {(1, 1): 30})
        assert (await groups.transits())[0] == {(1, 1): (0, 30)}
        assert balance.debits_reserved.low == by_one.prepared[1] + 5 == 45
        assert audit.balanced


@pytest.mark.long
async def test_open_transaction_names_the_down_group_that_it_waits_for(tmp_path: Path) -> None:
    config = two_groups(tmp_path, courier_grace_ms=1)
    async with AsyncExitStack() as alive:
        nodes = [await alive.enter_async_context(running_node(config))]
        async with running_node(config, group=1) as other:
            groups = Groups(config, [*nodes, other])
            await groups.open_accounts()
        chain = groups.chain(1)
        await groups.reserve(chain)

        async def names_it() -> bool:
            pages = [page async for page in groups.open_pages(0, size=2)]
            return [list(one.waits_for) for one in pages[0].chains] == [[1]]

        await groups.until(names_it, "group 1 is waited for")
        async with running_node(config, group=1):
            await groups.until(lambda: groups.are(chain, State.COMMITTED, State.POSTED), "it has ended")
        await asyncio.gather(*(client.close() for client in groups.clients))
