"""Tests combined requests on a running node: shared records, faults per part, retries and lookups."""

import asyncio
import time
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
from google.rpc.status_pb2 import Status

from engine import short_path
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.runs.results import decode_results
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.cross_group.step_responses import decode_step_responses
from engine.core.formats.log_record import RecordKind, decode_log_record
from engine.core.formats.records import AccountFlag
from engine.core.formats.texts import encode_reference_text, encode_texts
from engine.core.outcomes import Outcome, ResultFlag
from engine.peer.v1 import peer_service_pb2 as peer
from engine.replication.interface import NotProposed
from engine.rpc.faults import CALLER_CANCELLED, CallFailed, Logged, Reason, fault_from_status
from engine.rpc.tcp_transport.frames import STEP
from engine.service.api import step_requests as request_parts
from engine.service.api.step_requests import StepRequestHandler
from engine.service.lookups import UNKNOWN_FLAGS
from engine.service.replica import Replica
from engine.storage.cross_group.original_lookup import FOUND, ORIGINAL
from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL
from postingengine.common.texts import reference_of
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from tests.support.clusters.placement import accounts_of
from tests.support.core.protocol_rows import linked
from tests.support.core.run_requests import Run, build_request, encode_payload
from tests.support.reference_cycles import record_cyclic_garbage
from tests.support.service.peer_groups import EPOCH, NEVER_MS, running

LIMITED = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)


def build_part(kind, rows=b"", **fields):
    return rows, peer.RequestPart(kind=kind, row_count=len(rows) // 128, **{"placement_epoch": EPOCH, **fields})


def steps_part(step, *transactions, **fields):
    record = build_steps([StepCommand(step, 0, transaction) for transaction in transactions])
    return build_part(peer.PART_KIND_STEPS, record.rows.tobytes(), payload=encode_steps(record), **fields)


def transfers_part(*rows, **fields):
    return build_part(peer.PART_KIND_TRANSFERS, b"".join(rows), **fields)


def read_step_states(response):
    return decode_step_responses(response.answers).entries["state"].tolist()


def read_results(response):
    return np.frombuffer(PostTransfersResponse.FromString(response.answers).packed_results, RESULT_DTYPE)


class Leader:
    """The leader of group 0, with the records and barriers that its last request needed."""

    def __init__(self, groups, replica, monkeypatch):
        self.groups, self.replica, self._numbers = groups, replica, count(1)
        self.payee, self.records, self.barriers = accounts_of(groups.config, 0, 2)[1], [], []
        self._handler = StepRequestHandler(replica)
        propose, barrier = replica.log.propose, replica.log.barrier

        def note_record(record, callback, *, at_once=False):
            self.records.append((decode_log_record(record), replica.log.status().durable_index))
            return propose(record, callback, at_once=at_once)

        monkeypatch.setattr(replica.log, "propose", note_record)
        monkeypatch.setattr(replica.log, "barrier", lambda callback: self.barriers.append(barrier(callback)))

    def build_crossing(self):
        return self.groups.chain(next(self._numbers))

    def build_local(self):
        return self.groups.chain(next(self._numbers), credit=self.payee).rows

    def encode(self, parts):
        rows, messages = zip(*parts, strict=True)
        request = peer.StepRequest(cluster_id=self.groups.config.cluster_id, rows=b"".join(rows), parts=messages)
        return request.SerializeToString()

    def start(self, *parts, timeout_s=30, router="router"):
        """Start a call as the binary transport does, and return it with the future of its response."""
        context, loop = SimpleNamespace(invocation_metadata=tuple, peer=lambda: router), asyncio.get_running_loop()
        call, response = self._handler.accept(self.encode(parts), context), loop.create_future()
        with short_path.using(short_path.ALWAYS):
            call.start(loop.time() + timeout_s, response.set_result)
        return call, response

    def build_all_kinds(self):
        runs = build_request(Run(Step.RESERVE, 0, 1, [self.build_crossing().rows]))
        return (
            steps_part(Step.RESERVE, self.build_crossing(), self.build_crossing()),
            build_part(peer.PART_KIND_RUNS, runs.rows.tobytes(), payload=encode_payload(runs)),
            transfers_part(self.build_local(), self.build_local()),
        )

    def require_nothing_in_flight(self):
        assert not self.replica.pipeline.admitted and not self.replica.pipeline._deadlines._watched

    async def send(self, *parts, timeout_s=30, format_level=FORMAT_LEVEL):
        self.records, self.barriers = [], []
        data = await self.groups.clients[0].call(STEP, self.encode(parts), time.monotonic() + timeout_s)
        response = peer.StepResponse.FromString(data)
        assert response.format_level == format_level
        return response.parts


@pytest.fixture
def level():
    """The format level of the backup process that copies the groups."""
    return FORMAT_LEVEL


@pytest.fixture
async def leader(tmp_path, monkeypatch, level):
    replicas, start = [], Replica.start

    def start_with_backup(replica):
        # The report precedes the first record, because a saved record of the newest version makes the upgrade final.
        replica.gate.note_backup(level)
        replicas.append(replica)
        return start(replica)

    monkeypatch.setattr(Replica, "start", start_with_backup)
    async with running(tmp_path, courier_grace_ms=NEVER_MS) as groups:
        leader = Leader(groups, replicas[0], monkeypatch)
        await groups.nodes[0].make_accounts(leader.payee, flags=[LIMITED])
        yield leader


async def test_multiplexed_requests_share_log_records_and_one_fsync_but_keep_their_caller_names(leader):
    leader.replica.machine.store.uses_packs = True
    open_post, *new_posts = (leader.build_crossing() for _ in range(4))
    await leader.groups.reserve(open_post)
    texts = encode_texts([(reference_of("order 1"), encode_reference_text("order 1"))])
    local_rows = bytes(128), leader.build_local(), leader.build_local()
    committed, reserved, posted = await leader.send(
        steps_part(Step.COMMIT, open_post, placement_epoch=0, callers=["ann"], caller_rows=[1]),
        steps_part(Step.RESERVE, *new_posts, callers=["bob", "cy"], caller_rows=[2, 1], texts=texts),
        transfers_part(*local_rows, callers=["invalid", "dan", "eve"], caller_rows=[1, 1, 1]),
    )
    assert read_step_states(committed) + read_step_states(reserved) == [State.COMMITTED] + [State.RESERVED] * 3
    assert read_results(posted)["outcome"].tolist() == [0, Outcome.POSTED, Outcome.POSTED]
    assert [(record.kind, [caller[:3] for caller in record.callers]) for record, _ in leader.records] == [
        (RecordKind.STEPS, [(0, 1, "ann"), (1, 2, "bob"), (3, 1, "cy")]),
        (RecordKind.EVENTS, [(0, 1, "dan"), (1, 1, "eve")]),
    ]
    assert len({durable_index for _, durable_index in leader.records}) == 1


@pytest.mark.parametrize(("uses_packs", "level"), [(True, PREVIOUS_LEVEL), (False, FORMAT_LEVEL)])
async def test_texts_transfers_and_runs_share_one_record_if_the_group_uses_packs(
    leader, uses_packs, level, monkeypatch
):
    monkeypatch.setattr("engine.storage.store.enables_packs", lambda _: False)  # A save could otherwise enable them.
    leader.replica.machine.store.uses_packs = uses_packs
    await leader.groups.reserve(leader.build_crossing())  # This creates the transit account.
    runs = build_request(Run(Step.RESERVE, 0, 1, [leader.build_crossing().rows]))
    texts = {reference_of("order 1"): encode_reference_text("order 1")}
    reserved, posted = await leader.send(
        build_part(peer.PART_KIND_RUNS, runs.rows.tobytes(), payload=encode_payload(runs)),
        transfers_part(leader.build_local(), texts=encode_texts(texts.items())),
        format_level=level,
    )
    assert read_results(posted)["outcome"].tolist() == [Outcome.POSTED]
    assert not len(decode_results(reserved.answers, 1).skipped)
    assert len(leader.records) == (1 if uses_packs else 3)
    assert (
        await leader.replica.applier.run(lambda: leader.replica.machine.store.texts.read_stored_values(texts)) == texts
    )


async def test_invalid_or_paused_sub_request_does_not_affect_the_rest_of_a_multiplexed_request(leader):
    chain, pause = linked(leader.build_local(), leader.build_local()), leader.replica.cross_group_pause
    invalid_parts = [
        (Reason.PLAN_DIFFERS, steps_part(Step.DECIDE, leader.build_crossing())),
        (Reason.PLACEMENT_STALE, transfers_part(chain, placement_epoch=0)),
        (Reason.REQUEST_INVALID, transfers_part(chain, callers=["ann", "bob"], caller_rows=[1, 1])),
        (Reason.REQUEST_INVALID, transfers_part(chain, callers=["ann"], caller_rows=[3])),
        (Reason.TEXT_INVALID, transfers_part(chain, texts=b"?")),
        (Reason.BATCH_EMPTY, transfers_part()),
        (Reason.REQUEST_INVALID, build_part(99)),
        (Reason.ID_LENGTH_INVALID, build_part(peer.PART_KIND_ORIGINALS, payload=b"short")),
    ]
    pause.restart_overdue_timer(driver_timeout_s=100)
    await pause.pause_and_drain(2)
    reasons, parts = zip(*invalid_parts, strict=True)
    *failed, paused, posted = await leader.send(
        *parts, steps_part(Step.RESERVE, leader.build_crossing()), transfers_part(chain)
    )
    assert tuple(fault_from_status(Status.FromString(part.fault)).reason for part in failed) == reasons
    assert paused.must_wait and read_results(posted)["outcome"].tolist() == [Outcome.POSTED] * 2
    assert [record.kind for record, _ in leader.records] == [RecordKind.EVENTS]
    with pytest.raises(CallFailed, match="cover its 128 bytes"):
        await leader.send((chain[:128], transfers_part(chain)[1]))


async def test_multiplexed_request_is_retried_in_full_after_its_log_append_is_refused(leader, monkeypatch):
    propose = leader.replica.log.propose

    def refuse_once(*_, **__):
        monkeypatch.setattr(leader.replica.log, "propose", propose)
        raise NotProposed("this replica is handing its leadership over")

    monkeypatch.setattr(leader.replica.log, "propose", refuse_once)
    (posted,) = await leader.send(transfers_part(leader.build_local(), leader.build_local(), is_shared=True))
    assert read_results(posted)["outcome"].tolist() == [Outcome.POSTED] * 2


async def test_leader_replays_only_exact_retries_without_writing_a_log_record(leader, monkeypatch):
    # A background save would otherwise make the leader log the retries.
    monkeypatch.setattr(leader.replica.applier, "check_at_once", lambda _: True)
    posts, (a, b, c, d) = [leader.build_crossing() for _ in range(2)], (leader.build_local() for _ in range(4))
    parts = steps_part(Step.RESERVE, *posts), transfers_part(linked(a, b), linked(c, d))
    expected = read_results((await leader.send(*parts))[1]).copy()
    await leader.send(steps_part(Step.ASK, *posts))
    assert leader.barriers
    await leader.send(steps_part(Step.COMMIT, *posts))
    reserved, posted, queried = await leader.send(*parts, steps_part(Step.ASK, *posts))
    expected["flags"] = ResultFlag.REPLAYED
    assert read_step_states(reserved) == read_step_states(queried) == [State.COMMITTED] * 2
    assert read_results(posted).tolist() == expected.tolist() and not leader.records
    for conflict in (linked(a, d), b, a, linked(a, b[:48] + b"\7" + b[49:])):
        (response,) = await leader.send(transfers_part(conflict))
        assert leader.records and Outcome.POSTED not in read_results(response)["outcome"]


async def test_group_lookup_returns_details_of_referenced_transfers_and_flags_of_its_accounts(leader):
    groups, local, (prepared, released) = leader.groups, leader.build_local(), (leader.build_crossing() for _ in "ab")
    refused = groups.chain(99, credit=accounts_of(groups.config, 0, 3)[2]).rows
    await leader.send(steps_part(Step.RESERVE, prepared, released), transfers_part(local, refused))
    await leader.send(steps_part(Step.RELEASE, released))
    ids = b"".join(rows[:16] for rows in (local, prepared.rows, local, released.rows, refused, leader.build_local()))
    found, flags = await leader.send(
        build_part(peer.PART_KIND_ORIGINALS, payload=ids),
        build_part(peer.PART_KIND_ACCOUNT_FLAGS, payload=groups.debit + leader.payee + groups.credit),
    )
    originals = np.frombuffer(found.answers, ORIGINAL)
    assert originals["status"].tolist() == [FOUND] * 3 + [0] * 3
    assert (originals["sides"][:2].tolist(), originals["coordinator"][:2].tolist()) == ([[0, 0], [0, 1]], [0, 1])
    assert originals["accounts"][:2].tobytes() == local[16:48] + prepared.rows[16:48]
    assert np.frombuffer(flags.answers, "<u4").tolist() == [0, LIMITED, UNKNOWN_FLAGS]


async def test_oversized_response_fails_only_its_own_sub_request_of_a_multiplexed_request(leader, monkeypatch):
    monkeypatch.setattr("engine.service.api.step_requests.ANSWERS_BYTES_MAX", 100)
    oversized, posted = await leader.send(
        build_part(peer.PART_KIND_ORIGINALS, payload=bytes(48)), transfers_part(leader.build_local())
    )
    assert fault_from_status(Status.FromString(oversized.fault)).reason == Reason.BATCH_TOO_LARGE
    assert read_results(posted)["outcome"].tolist() == [Outcome.POSTED]


async def test_steps_runs_and_transfers_are_served_without_a_task_or_cyclic_garbage(leader, monkeypatch):
    await leader.groups.reserve(leader.build_crossing())  # This creates the transit account.
    monkeypatch.delattr(request_parts, "CallContinuation")
    with record_cyclic_garbage() as garbage_types:
        response = await leader.start(*leader.build_all_kinds())[1]
    steps, runs, transfers = peer.StepResponse.FromString(response).parts
    assert read_step_states(steps) == [State.RESERVED] * 2 and not len(decode_results(runs.answers, 1).skipped)
    assert read_results(transfers)["outcome"].tolist() == [Outcome.POSTED] * 2
    assert not {"StepCall", "StepsPart", "TransfersPart", "Completion"}.intersection(garbage_types)
    leader.require_nothing_in_flight()


async def test_routers_share_a_record_and_a_request_that_is_cancelled_before_its_turn_is_not_logged(leader):
    await leader.start(steps_part(Step.RESERVE, leader.build_crossing()), router="earlier")[1]
    leader.records = []
    calls = [leader.start(steps_part(Step.RESERVE, leader.build_crossing()), router=name) for name in "abc"]
    calls[1][0].cancel()
    first, cancelled, last = [await response for _, response in calls]
    assert cancelled == CALLER_CANCELLED
    assert [read_step_states(*peer.StepResponse.FromString(data).parts) for data in (first, last)] == [
        [State.RESERVED]
    ] * 2
    assert [len(record.rows) for record, _ in leader.records if len(record.rows)] == [2]
    leader.require_nothing_in_flight()


@pytest.mark.parametrize("obstacle", ["cancelled", "expired", "overloaded", "full"])
async def test_parts_that_are_cancelled_late_or_over_a_limit_are_not_logged(leader, monkeypatch, obstacle):
    pipeline, leader.records = leader.replica.pipeline, []
    for queue in pipeline.queues.values() if obstacle == "overloaded" else ():
        monkeypatch.setattr(queue, "waiting_bytes", 1 << 40)
    if obstacle == "full":
        monkeypatch.setattr(pipeline.table_budget, "limits", pipeline.table_budget.limits._make((1000, 0, 0)))
    parts = leader.build_all_kinds()[: 2 if obstacle == "full" else 3]
    pipeline.wake(at_once=False)  # The parts stay queued until the next iteration.
    call, response = leader.start(*parts, timeout_s=0 if obstacle == "expired" else 30)
    if obstacle == "cancelled":
        call.cancel()
    responses = peer.StepResponse.FromString(await response).parts
    faults = [fault_from_status(Status.FromString(part.fault)) for part in responses]
    reasons = {"expired": Reason.DEADLINE_PASSED, "overloaded": Reason.OVERLOADED, "full": Reason.GROUP_FULL}
    expected = reasons.get(obstacle, CALLER_CANCELLED.reason), Logged.NO
    assert [(fault.reason, fault.logged) for fault in faults] == [expected] * len(parts)
    await asyncio.sleep(0)
    assert not any(len(record.rows) for record, _ in leader.records)
    leader.require_nothing_in_flight()


async def test_replica_that_does_not_lead_rejects_the_whole_request(leader, monkeypatch):
    monkeypatch.setattr(Replica, "is_leader", False)
    assert leader.start(*leader.build_all_kinds())[1].result().reason == Reason.NOT_LEADER
