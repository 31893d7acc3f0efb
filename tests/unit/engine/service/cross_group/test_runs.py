"""Tests how a replica admits runs and settlements: validation, the upgrade guard, resharding and deadlocks."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from engine.commit_driver.steps import ANY_PLACEMENT, StepRequestOptions, send_steps
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.runs.request import SETTLED_ROWS_MAX, RunRequest
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.formats.records import Flag
from engine.core.outcomes import Outcome
from engine.rpc.faults import CallFailed, Fault, Logged, Reason
from engine.service.pipeline.steps import read_valid_runs
from engine.service.replica import Replica
from tests.support.clusters.placement import accounts_of
from tests.support.core.protocol_rows import row
from tests.support.core.run_requests import Run, Settlement, build_request, encode_payload
from tests.support.service.peer_groups import EPOCH, NEVER_MS, Groups, running, send_runs

RESERVE = Run(Step.RESERVE, 0, 1, [row("t1"), row("t2")])
SETTLEMENT = Settlement(5, 50, 60, 4)


def reject(rows: bytes, payload: bytes) -> Fault:
    with pytest.raises(CallFailed) as failure:
        read_valid_runs(rows, payload, 0)
    assert failure.value.fault.logged is Logged.NO
    return failure.value.fault


def encode(*parts: Run | Settlement) -> tuple[bytes, bytes]:
    request = build_request(*parts)
    return request.rows.tobytes(), encode_payload(request)


ROWS, PAYLOAD = encode(RESERVE, SETTLEMENT)
BAD_REQUESTS = {
    "part of a row": (ROWS[:-1], PAYLOAD, Reason.STEPS_UNREADABLE),
    "a missing row": (ROWS[:128], PAYLOAD, Reason.STEPS_UNREADABLE),
    "a cut payload": (ROWS, PAYLOAD[:-8], Reason.STEPS_UNREADABLE),
    "only a version": (ROWS, PAYLOAD[:2], Reason.STEPS_UNREADABLE),
    "another group's run": (*encode(RESERVE._replace(debit_group=2)), Reason.STEPS_UNREADABLE),
    "a linked transfer": (*encode(RESERVE._replace(rows=[row(flags=Flag.LINKED), row()])), Reason.STEPS_UNREADABLE),
    "too many settled": (*encode(SETTLEMENT._replace(length=SETTLED_ROWS_MAX + 1)), Reason.STEPS_UNREADABLE),
    "nothing": (*encode(), Reason.BATCH_EMPTY),
    "too many rows": (*encode(RESERVE._replace(rows=[row()] * (BATCH_TRANSFERS_MAX + 1))), Reason.BATCH_TOO_LARGE),
    "too many bytes": (
        *encode(RESERVE._replace(rows=[row()] * BATCH_TRANSFERS_MAX), *[SETTLEMENT._replace(length=1)] * 8192),
        Reason.BATCH_TOO_LARGE,
    ),
}


@pytest.mark.parametrize(("rows", "payload", "reason"), BAD_REQUESTS.values(), ids=BAD_REQUESTS)
def test_replica_rejects_a_malformed_or_oversized_cross_group_batch(rows: bytes, payload: bytes, reason: str) -> None:
    assert reject(rows, payload).reason == reason


@pytest.mark.parametrize(
    "invalid_row",
    [row(""), row(amount=0), row(credit="alice"), row(followed="t0"), row()[:104] + b"\1" + row()[105:]],
    ids=["no id", "no amount", "one account", "an original", "a timestamp"],
)
def test_replica_reports_the_index_of_the_invalid_transfer_in_a_cross_group_batch(invalid_row: bytes) -> None:
    fault = reject(*encode(RESERVE, RESERVE._replace(rows=[invalid_row])))
    assert fault.item == 2


def test_replica_reads_a_cross_group_batch_from_an_unaligned_message_offset() -> None:
    request, settled_count = read_valid_runs(memoryview(b"---" + ROWS)[3:], PAYLOAD, 0)
    assert (request.rows.tobytes(), settled_count) == (ROWS, 4)


# ---- Two real groups ----


class RunningGroups:
    """Two running groups whose recovery workers stay idle, with access to the replica of group 0."""

    def __init__(self, groups: Groups, replica: Replica) -> None:
        self.groups, self.replica = groups, replica

    async def send(self, group: int, request: RunRequest, epoch: int = ANY_PLACEMENT) -> RunResults:
        destination = self.groups.clients[group], self.groups.config.cluster_id
        return await send_runs(*destination, request, epoch)

    async def reserve(self, *posts: PlannedTransaction) -> RunResults:
        return await self.send(0, build_request(Run(Step.RESERVE, 0, 1, [post.rows for post in posts])), EPOCH)

    async def decide_and_settle(self, transaction: PlannedTransaction, reserved: RunResults) -> None:
        decided = await self.send(1, build_request(Run(Step.DECIDE, 0, 1, [transaction.rows], reserved[1])))
        await self.send(0, build_request(Settlement(*reserved[:2], max(reserved[1], decided[1]))))
        assert await self.groups.states(transaction) == [State.COMMITTED, State.POSTED]


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningGroups]:
    """Start two groups, and post one transfer with ordinary steps so that both have their transit account."""
    replicas, start = list[Replica](), Replica.start

    async def note_and_start(replica: Replica) -> None:
        replicas.append(replica)
        await start(replica)

    monkeypatch.setattr(Replica, "start", note_and_start)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        cluster, first = RunningGroups(groups, replicas[0]), groups.chain(0)
        assert (await cluster.reserve(first)).skipped.tolist() == [0]
        await groups.reserve(first)
        await groups.send(1, StepCommand(Step.DECIDE, 1, first, (5,)))
        await groups.send(0, StepCommand(Step.COMMIT, 0, first, (5,)))
        yield cluster


@pytest.mark.long
async def test_resharding_cutover_drains_prepared_transfer_batches_and_holds_back_new_ones(
    cluster: RunningGroups,
) -> None:
    pause, (open_post, new_post) = cluster.replica.cross_group_pause, map(cluster.groups.chain, (1, 2))
    pause.restart_overdue_timer(driver_timeout_s=100)
    reserved = await cluster.reserve(open_post)
    draining = asyncio.create_task(pause.pause_and_drain(2))
    held_back = asyncio.create_task(cluster.reserve(new_post))
    assert await cluster.groups.states(open_post) == [State.RESERVED, State.NONE] and not draining.done()
    await cluster.decide_and_settle(open_post, reserved)
    await draining
    assert await cluster.groups.states(new_post) == [State.NONE, State.NONE] and not held_back.done()
    pause.resume()
    await cluster.decide_and_settle(new_post, await held_back)
    assert await cluster.groups.balance(0, cluster.groups.debit) == (-15, 0)


@pytest.mark.long
async def test_cross_group_batch_sent_with_a_stale_group_map_is_rejected_without_a_log_write(
    cluster: RunningGroups, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = cluster.replica.machine.ledger_state
    monkeypatch.setattr(state, "settings", msgspec.structs.replace(state.settings, placement_epoch=EPOCH + 1))
    with pytest.raises(CallFailed) as failure:
        await cluster.reserve(cluster.groups.chain(1))
    assert failure.value.fault.reason == Reason.PLACEMENT_STALE
    monkeypatch.undo()
    assert await cluster.groups.states(cluster.groups.chain(1)) == [State.NONE, State.NONE]


async def test_run_skips_only_the_transfers_on_an_account_whose_waiting_steps_go_first(cluster: RunningGroups) -> None:
    groups, gate = cluster.groups, cluster.replica.prepare_gate
    free_post = groups.chain(1)
    groups.debit = accounts_of(groups.config, 0, 2)[1]
    await groups.nodes[0].make_accounts(groups.debit)
    held_posts = groups.chain(2), groups.chain(3)
    gate.add_waiter(bytes(16), {groups.debit}, meets_lock=False, is_prepared=True)
    assert gate.favor_waiters(held_posts[0], 60 * 10**9)
    assert (await cluster.reserve(held_posts[0], free_post, held_posts[1], free_post)).skipped.tolist() == [0, 2, 3]
    assert (await cluster.reserve(*held_posts)).skipped.tolist() == [0, 1]
    gate.remove_waiter(bytes(16))
    assert (await cluster.reserve(*held_posts)).skipped.tolist() == []


async def test_late_messages_of_a_withdrawn_post_change_nothing_and_its_next_attempt_posts(
    cluster: RunningGroups,
) -> None:
    groups, post = cluster.groups, cluster.groups.chain(1)

    async def send(step: Step, group: int, attempt_ns: int = 0) -> int:
        reason = Outcome.CHAIN_ABORTED if step is Step.ABORT else 0
        steps = build_steps([StepCommand(step, group, post, reason=reason, attempt_ns=attempt_ns)])
        options, deadline_s = StepRequestOptions((), ANY_PLACEMENT), time.monotonic() + 30
        replies = await send_steps(groups.clients[group], groups.config.cluster_id, steps, options, deadline_s)
        return int(replies.answers.entries["timestamp"][0])

    position, first_ns, _ = await cluster.reserve(post)
    await send(Step.ABORT, 1, first_ns)
    await send(Step.RELEASE, 0, first_ns)
    assert (await cluster.reserve(post)).skipped.tolist() == [0]
    assert await groups.states(post) == [State.NONE, State.NONE]

    second_ns = await send(Step.RESERVE, 0)
    await cluster.send(1, build_request(Run(Step.DECIDE, 0, 1, [post.rows], second_ns)))
    await cluster.send(0, build_request(Settlement(position, first_ns, second_ns)))
    await send(Step.DECIDE, 1)
    await send(Step.DECIDE, 1, first_ns)
    await send(Step.RELEASE, 0, first_ns)
    assert await groups.states(post) == [State.RESERVED, State.NONE]

    await send(Step.DECIDE, 1, second_ns)
    await send(Step.COMMIT, 0)
    assert await groups.states(post) == [State.COMMITTED, State.POSTED]
