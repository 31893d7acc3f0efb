import asyncio

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import (
    CHAIN_LEGS_MAX,
    IDENTITY_BYTES_MAX,
    LOG_RECORD_BYTES_MAX,
    RECALL_ACCOUNTS_MAX,
    SHARED_RECORD_BYTES_MAX,
)
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import StepRecord, build_batched_steps, build_steps, decode_steps
from engine.core.cross_group.step_responses import ReportedState, StepResponses, build_step_responses, read_states
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import RECORD_BYTES, Flag, Kind
from engine.core.split.marks import MARK_BYTES
from engine.replication.interface import NotProposed
from engine.rpc.faults import RESOURCE_EXHAUSTED, CallFailed, Fault, Reason, overloaded, unavailable
from engine.service.applying.applier import RecordResults
from engine.service.pipeline.kinds import wrap_steps
from engine.service.pipeline.steps import Steps, join_responses, slice_steps
from engine.service.pipeline.transfers import Transfers
from engine.service.pipeline.write import Caller
from tests.support.service.pipeline_harness import PipelineBench
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
ROUTER = Caller("router", 1, epoch=1)
LONG = Caller("x" * IDENTITY_BYTES_MAX, 1)


def chain(number: int, legs: int = 1, amount: int = 5) -> PlannedTransaction:
    """A chain from group 0 to group 1, which decides."""
    rows = bytearray()
    for leg in range(legs):
        row = bytearray(RECORD_BYTES)
        row[0:16] = (number * 1000 + leg).to_bytes(16, "little")
        row[16:48] = b"D" * 16 + b"C" * 16
        row[48:64] = amount.to_bytes(16, "little")
        row[112], row[122] = 1, Kind.POST
        row[123] = Flag.LINKED if leg < legs - 1 else 0
        rows += row
    return build_transaction(bytes(rows), TransactionPlan((LegGroups(0, 1),) * legs, 1))


def steps(kind: Step, *numbers: int, amounts: tuple[int, ...] = (), legs: int = 1) -> StepRecord:
    group = 0 if kind in (Step.RESERVE, Step.COMMIT, Step.RELEASE) else 1
    commands = [StepCommand(kind, group, chain(number, legs), amounts) for number in numbers]
    return build_steps(commands, [10 * number for number in numbers])  # Steps with unrelated times are not batched.


class Bench(PipelineBench):
    """Takes steps, and posts."""

    def step(self, record: StepRecord, within_s: float = 60) -> asyncio.Task[Steps]:
        submission = wrap_steps(record, ROUTER, self.loop.time() + within_s)
        return self.loop.create_task(self.pipeline.submit(submission))

    def post(self, count: int) -> asyncio.Task[Transfers]:
        words = np.ones((count, 16), np.uint64)
        words[:, 15] = 0
        return self.loop.create_task(self.pipeline.post(words, ROUTER, self.loop.time() + 60))

    def kinds(self) -> list[RecordKind]:
        return [record.kind for record in self.log.records()]

    def logged(self) -> list[list[int]]:
        """The chains of the steps of each record that waits to be committed."""
        return [numbers_of(decode_steps(record.rows, record.extra)) for record in self.log.records()]

    def answer_next(self) -> None:
        """Commit and answer the oldest record: each state has the chain's number as its position."""
        index, record = self.log.commit_next()
        if record.kind == RecordKind.EVENTS:
            self.pipeline.respond([RecordResults(index, TERM, np.zeros(len(record.rows), RESULT_DTYPE))])
            return
        numbers = numbers_of(decode_steps(record.rows, record.extra))
        states = [TransactionState(chain(number), State.RESERVED, (5,), position=number) for number in numbers]
        self.pipeline.respond(
            [RecordResults(index, TERM, build_step_responses(ReportedState(logged) for logged in states))]
        )


def numbers_of(record: StepRecord) -> list[int]:
    return [int.from_bytes(one.tobytes(), "little") // 1000 for one in record.steps["chain_id"]]


def positions(submission: Steps) -> list[int]:
    answers: StepResponses = join_responses(submission)
    return answers.entries["position"].tolist()


async def refused(task: asyncio.Task[Steps]) -> Fault:
    with pytest.raises(CallFailed) as failed:
        await task
    return failed.value.fault


async def test_concurrent_two_phase_commit_requests_share_a_log_record_and_get_their_own_responses() -> None:
    bench = Bench()
    first, second = bench.step(steps(Step.RESERVE, 1, 2)), bench.step(steps(Step.COMMIT, 3, amounts=(4,)))
    await bench.settle()
    assert bench.logged() == [[3, 1, 2]]
    (record,) = bench.log.records()
    assert [(one.first_row, one.rows, one.identity) for one in record.callers] == [(0, 1, "router"), (1, 2, "router")]
    assert decode_steps(record.rows, record.extra).amounts["amount_low"].tolist() == [4]
    bench.answer_next()
    assert positions(await first) == [1, 2]
    assert positions(await second) == [3]
    assert (await second).log_index == 1


async def test_large_prepare_batch_is_split_into_several_log_records_with_one_combined_response() -> None:
    bench = Bench(log_record_bytes_target=60 * RECORD_BYTES)
    task = bench.step(steps(Step.RESERVE, *range(1, 751)))
    await bench.settle()
    assert [len(one) for one in bench.logged()] == [300, 300, 150]
    for _ in range(3):
        bench.answer_next()
    done = await task
    assert positions(done) == list(range(1, 751))
    assert done.log_index == 3
    states = read_states(join_responses(done), [chain(number) for number in range(1, 751)], 0)
    assert all(logged is not None and logged.amounts == (5,) for logged in states)


def batched(count: int, first: int = 1) -> StepRecord:
    """RESERVEs as a router sends them for a batch, all of single transfers."""
    rows = np.zeros((count, 16), np.uint64)
    rows[:, 0] = np.arange(first, first + count)
    sides = np.full((count, 2), (0, 1), np.uint16)
    return build_batched_steps(rows, sides, np.zeros((count, 16), np.uint8), Step.RESERVE, time_ns=7)


async def test_compactly_encoded_prepare_batches_share_a_log_record_of_twice_the_usual_transfers() -> None:
    bench = Bench(log_record_bytes_target=60 * RECORD_BYTES)
    bench.step(batched(290))
    bench.step(batched(290, 291))
    bench.step(steps(Step.RESERVE, 1, 2))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [580]


async def test_log_record_mixing_compact_and_plain_prepares_keeps_the_normal_size_limit() -> None:
    bench = Bench(log_record_bytes_target=60 * RECORD_BYTES)
    bench.step(batched(100))
    bench.step(steps(Step.RESERVE, *range(201, 451)))
    await bench.settle()
    (mixed,) = bench.log.records()
    assert 290 < len(mixed.rows) < 300


async def test_batched_two_phase_commit_messages_never_exceed_the_log_record_size_limit() -> None:
    bench = Bench()
    for first in range(1, 5 * 2100, 2100):
        record = batched(2100, first)
        bench.loop.create_task(bench.pipeline.submit(wrap_steps(record, LONG, bench.loop.time() + 60)))
    await bench.settle()
    lengths = [len(record) for _, record, _ in bench.log.proposed]
    assert 8000 * (RECORD_BYTES + 16) < max(lengths) <= SHARED_RECORD_BYTES_MAX


async def test_request_with_many_long_caller_identities_does_not_overfill_a_log_record() -> None:
    identities = tuple(f"{number:0{IDENTITY_BYTES_MAX}}" for number in range(1000))
    bench, many_callers = Bench(), Caller("", 1, row_identities=identities)
    for record, caller in ((batched(7300, 1), LONG), (batched(1000, 8001), many_callers)):
        bench.loop.create_task(bench.pipeline.submit(wrap_steps(record, caller, bench.loop.time() + 60)))
    await bench.settle()
    assert 7300 * RECORD_BYTES < max(len(record) for _, record, _ in bench.log.proposed) <= SHARED_RECORD_BYTES_MAX


async def test_two_phase_commit_messages_are_logged_before_older_queued_local_transfers() -> None:
    bench = Bench(log_records_in_flight_max=1, log_record_bytes_target=4 * 128)
    posts = [bench.post(4), bench.post(4), bench.post(4)]
    await bench.settle()
    task = bench.step(steps(Step.COMMIT, 7, amounts=(5,)))
    await bench.settle()
    assert bench.kinds() == [RecordKind.EVENTS]
    bench.answer_next()
    assert bench.kinds() == [RecordKind.STEPS]
    bench.answer_next()
    await task
    bench.answer_next()
    bench.answer_next()
    await asyncio.gather(*posts)


async def test_prepare_is_proposed_without_waiting_for_in_flight_local_transfers() -> None:
    bench = Bench()
    bench.post(1)
    await bench.settle()
    bench.step(steps(Step.RESERVE, 1))
    await bench.settle()
    assert bench.kinds() == [RecordKind.EVENTS, RecordKind.STEPS]


async def test_small_prepares_are_batched_while_an_earlier_prepare_record_is_in_flight() -> None:
    bench = Bench()
    for number in range(1, 5):
        bench.step(steps(Step.RESERVE, number))
        await bench.settle()
    assert bench.logged() == [[1]]
    bench.answer_next()
    assert bench.logged() == [[2, 3, 4]]


async def test_full_two_phase_commit_queue_rejects_prepares_unlogged_and_accepts_them_after_draining() -> None:
    bench = Bench(log_records_in_flight_max=1, step_queue_bytes_max=1000)
    first, second = bench.step(steps(Step.RESERVE, 1)), None
    await bench.settle()
    second = bench.step(steps(Step.RESERVE, 2, 3, 4))
    await bench.settle()
    fault = await refused(bench.step(steps(Step.RESERVE, 5, 6, 7)))
    assert (fault.code, fault.reason, fault.logged) == (RESOURCE_EXHAUSTED, "OVERLOADED", "no")
    bench.answer_next()
    bench.answer_next()
    await asyncio.gather(first, second)
    third = bench.step(steps(Step.RESERVE, 5, 6, 7))
    await bench.settle()
    bench.answer_next()
    assert positions(await third) == [5, 6, 7]


async def test_chain_larger_than_the_target_record_size_is_still_logged_as_one_record() -> None:
    bench = Bench(log_record_bytes_target=512)
    bench.step(steps(Step.RESERVE, 1, 2, legs=20))
    await bench.settle()
    assert bench.logged() == [[1], [2]]


async def test_two_phase_commit_messages_that_expire_in_the_queue_are_not_logged() -> None:
    bench = Bench(log_records_in_flight_max=1)
    bench.step(steps(Step.RESERVE, 1))
    await bench.settle()
    late = bench.step(steps(Step.RESERVE, 2), within_s=-1)
    await bench.settle()
    bench.answer_next()
    fault = await refused(late)
    assert (fault.reason, fault.logged) == (Reason.DEADLINE_PASSED, "no")
    assert bench.logged() == []


async def test_one_lost_log_proposal_makes_the_outcome_of_the_whole_prepare_batch_unknown() -> None:
    bench = Bench(log_record_bytes_target=RECORD_BYTES)
    task = bench.step(steps(Step.RESERVE, 1, 2, 4, 5, 6, 7))
    await bench.settle()
    bench.answer_next()
    bench.log.lose_next()
    assert (await refused(task)).logged == "unknown"
    bench.step(steps(Step.RESERVE, 3))
    await bench.settle()
    assert bench.logged() == [[3]]


async def test_queued_prepares_fail_as_definitely_not_applied_when_leadership_is_lost() -> None:
    bench = Bench(log_records_in_flight_max=1)
    bench.step(steps(Step.RESERVE, 1))
    await bench.settle()
    waiting = bench.step(steps(Step.RESERVE, 2))
    await bench.settle()
    bench.log.refuse = NotProposed("not the leader", leader="b", full=False)
    bench.answer_next()
    fault = await refused(waiting)
    assert (fault.reason, fault.leader, fault.logged) == (Reason.NOT_LEADER, "b:1", "no")
    assert bench.pipeline.in_flight == 0


async def test_nearly_full_disk_rejects_prepares_but_accepts_commits() -> None:
    bench = Bench()
    bench.pipeline.refusal = overloaded("full", reason=Reason.DISK_NEARLY_FULL)
    assert (await refused(bench.step(steps(Step.RESERVE, 1)))).reason == Reason.DISK_NEARLY_FULL
    bench.step(steps(Step.COMMIT, 2, amounts=(5,)))
    await bench.settle()
    assert bench.logged() == [[2]]
    bench.pipeline.refusal = unavailable(Reason.STOPPING, "stopping")
    assert (await refused(bench.step(steps(Step.COMMIT, 3, amounts=(5,))))).reason == Reason.STOPPING


async def test_draining_the_write_queue_waits_for_in_flight_prepares() -> None:
    bench = Bench()
    task = bench.step(steps(Step.RESERVE, 1))
    await bench.settle()
    assert not await bench.pipeline.wait_until_drained(0.01)
    bench.answer_next()
    await task
    assert await bench.pipeline.wait_until_drained(0.01)


def test_slice_of_a_two_phase_commit_batch_keeps_only_its_own_transfers_groups_and_amounts() -> None:
    whole = build_steps([StepCommand(Step.DECIDE, 1, chain(number, 2), (number, 5)) for number in range(1, 6)])
    part = slice_steps(whole, 1, 4)
    assert numbers_of(part) == [2, 3, 4]
    assert part.steps["first_row"].tolist() == [0, 2, 4]
    assert part.amounts["row"].tolist() == [0, 2, 4]
    assert part.amounts["amount_low"].tolist() == [2, 3, 4]
    assert len(part.rows) == len(part.sides) == 6


async def test_longest_chain_fits_one_log_record_with_all_amounts_and_split_balance_snapshots():
    bench = Bench(step_queue_bytes_max=SHARED_RECORD_BYTES_MAX)
    record = steps(Step.DECIDE, 1, amounts=(4,) * CHAIN_LEGS_MAX, legs=CHAIN_LEGS_MAX)
    submission = wrap_steps(record, LONG, bench.loop.time() + 60)
    submission.marks = bytes(RECALL_ACCOUNTS_MAX * MARK_BYTES)
    request = bench.loop.create_task(bench.pipeline.submit(submission))
    await bench.settle()
    assert bench.logged() == [[1]]
    bench.answer_next()
    await request


async def test_an_oversized_record_fails_only_its_own_request():
    bench = Bench()
    submission = wrap_steps(steps(Step.DECIDE, 1), ROUTER, bench.loop.time() + 60)
    submission.marks = bytes(LOG_RECORD_BYTES_MAX)
    oversized, following = bench.loop.create_task(bench.pipeline.submit(submission)), bench.step(steps(Step.DECIDE, 2))
    await bench.settle()
    assert bench.logged() == [[2]]
    bench.answer_next()
    await following
    for request in (oversized, bench.pipeline.log_change(bytes(LOG_RECORD_BYTES_MAX), "operator")):
        with pytest.raises(CallFailed) as failure:
            await request
        assert failure.value.fault.reason == Reason.BATCH_TOO_LARGE


async def test_overloaded_queue_refuses_prepares_and_logs_transaction_completions_first():
    bench, admitted = Bench(log_records_in_flight_max=1, step_queue_bytes_max=1000), []
    for record in (steps(Step.RESERVE, 1), steps(Step.RESERVE, 2, 3, 4, 5, 6), steps(Step.COMMIT, 7, 8)):
        admitted.append(bench.step(record))
        await bench.settle()
    assert (await refused(bench.step(steps(Step.RESERVE, 9)))).reason == Reason.OVERLOADED
    bench.answer_next()
    assert bench.logged() == [[7, 8, 2, 3, 4, 5, 6]]
    bench.answer_next()
    await asyncio.gather(*admitted)


async def test_transfers_stay_attributed_to_their_callers_if_a_request_spans_several_log_records():
    bench, caller = Bench(log_record_bytes_target=RECORD_BYTES), Caller("", 1, row_identities=tuple("aabbbbbbcccc"))
    submission = wrap_steps(steps(Step.RESERVE, *range(1, 7), legs=2), caller, bench.loop.time() + 60)
    request = bench.loop.create_task(bench.pipeline.submit(submission))
    await bench.settle()
    tables = [[entry[:3] for entry in record.callers] for record in bench.log.records()]
    assert tables == [[(0, 2, "a"), (2, 2, "b")], [(0, 4, "b")], [(0, 4, "c")]]
    request.cancel()
