"""Tests that requests of runs share log records within the limits, and that each request gets its own results."""

import asyncio

import numpy as np
import pytest

from engine.config import LimitsConfig
from engine.core.bounds import BATCH_TRANSFERS_MAX, IDENTITY_BYTES_MAX
from engine.core.cross_group.runs.request import SETTLED_ROWS_MAX, RunRequest, decode_runs, require_valid_runs
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import RUN_RULES, LogRecord, RecordKind
from engine.core.formats.records import RECORD_BYTES
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, overloaded, unavailable
from engine.service.applying.applier import RecordResults
from engine.service.pipeline.kinds import RUNS, wrap_runs
from engine.service.pipeline.steps import REQUEST_BYTES_MAX, Runs
from engine.service.pipeline.write import CONTINUATION_BYTES_FACTOR, Caller
from tests.support.core.protocol_rows import row
from tests.support.core.run_requests import Run, Settlement, build_request, list_runs, list_settlements
from tests.support.fake_time import let_pass
from tests.support.reference_cycles import record_cyclic_garbage
from tests.support.service.pipeline_harness import NOW_NS, PipelineBench
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
ROUTER = Caller("router", 1)
STARTING_ROUTER = Caller("router", 1, epoch=1)
SETTLEMENT = Settlement(5, 50, 60, 4)


def reserve(*names: str) -> Run:
    return Run(Step.RESERVE, 0, 1, [row(name) for name in names])


def decide(*names: str, time_ns: int = 0) -> Run:
    return Run(Step.DECIDE, 1, 0, [row(name) for name in names], time_ns)


def read_request(record: LogRecord) -> RunRequest:
    request = decode_runs(record.rows, record.extra)
    require_valid_runs(request, 0)
    return request


class Bench(PipelineBench):
    """Submits runs and settlements to a pipeline, and applies its log records."""

    def submit(self, *parts: Run | Settlement, caller: Caller = ROUTER, timeout_s: float = 60) -> asyncio.Task[Runs]:
        request = build_request(*parts)
        submission = wrap_runs(request, request.settled_count, caller, self.loop.time() + timeout_s)
        return self.loop.create_task(self.pipeline.submit(submission))

    async def apply_next(self, *skipped: int) -> LogRecord:
        await self.settle()
        log_index, record = self.log.commit_next()
        results = RunResults(100, 900, np.array(skipped, np.int64))
        self.pipeline.respond([RecordResults(log_index, TERM, results)])
        await self.settle()
        return record


async def read_fault(task: asyncio.Task[Runs]) -> Fault:
    with pytest.raises(CallFailed) as failure:
        await task
    return failure.value.fault


async def test_cross_group_batches_share_a_log_record_and_each_gets_its_own_results() -> None:
    bench = Bench()
    tasks = [bench.submit(reserve("a", "b", "c")), bench.submit(SETTLEMENT), bench.submit(decide("d", "e"))]
    record = await bench.apply_next(1, 3)
    assert (record.kind, record.version) == (RecordKind.STEPS, RUN_RULES)
    assert list_runs(read_request(record)) == [reserve("a", "b", "c"), decide("d", "e")]
    assert list_settlements(read_request(record)) == [SETTLEMENT]
    first, _, last = (task.result().results for task in tasks)
    assert (first[:2], first.skipped.tolist(), last[:2], last.skipped.tolist()) == ((100, 900), [1], (102, 902), [0])
    assert [task.result().log_index for task in tasks] == [1, 1, 1]
    assert not bench.pipeline.queues[RUNS].records_in_flight and bench.pipeline.queues[RUNS].waiting_bytes == 0


@pytest.mark.long
@pytest.mark.money
async def test_an_applied_request_is_freed_without_the_garbage_collector() -> None:
    bench = Bench()
    with record_cyclic_garbage() as garbage_types:
        for name in "abc":  # The pipeline keeps the last record's requests until it proposes the next record.
            bench.submit(reserve(name))
            await bench.apply_next()
    assert "Write" not in garbage_types


async def test_log_record_lists_callers_of_range_commits_after_callers_of_full_transfers() -> None:
    bench = Bench()
    bench.submit(decide("a"), SETTLEMENT, caller=Caller("cards", 2))
    bench.submit(reserve("b", "c"), caller=Caller("payroll", 1))
    bench.submit(SETTLEMENT._replace(length=1), caller=Caller("fees", 3))
    callers = (await bench.apply_next()).callers
    assert [(caller.first_row, caller.rows, caller.identity, caller.attempt) for caller in callers] == [
        (0, 1, "cards", 2),
        (1, 2, "payroll", 1),
        (3, 4, "cards", 2),
        (7, 1, "fees", 3),
    ]


@pytest.mark.parametrize(
    ("part", "ahead_ns"),
    [
        (decide("a", time_ns=NOW_NS + 500), 500),
        (SETTLEMENT._replace(decided_ns=NOW_NS + 500), 503),
        (reserve("a")._replace(time_ns=NOW_NS + 500), 0),
    ],
)
async def test_log_record_timestamp_is_not_earlier_than_the_other_groups_prepare_or_commit_time(
    part: Run | Settlement, ahead_ns: int
) -> None:
    bench = Bench()
    bench.submit(part)
    assert (await bench.apply_next()).timestamp_ns == NOW_NS + ahead_ns


async def test_one_log_record_commits_no_more_prepared_transfers_than_the_replica_limit() -> None:
    bench = Bench(log_record_bytes_target=1 << 20)
    tasks = [bench.submit(SETTLEMENT._replace(length=length)) for length in (SETTLED_ROWS_MAX - 1, 1, 1)]
    counts = [read_request(await bench.apply_next()).settled_count for _ in range(2)]
    assert counts == [SETTLED_ROWS_MAX, 1] and all(task.done() for task in tasks)


async def test_largest_cross_group_batch_fits_in_one_log_record_and_is_not_split() -> None:
    bench, caller = Bench(log_record_bytes_target=1 << 20), Caller("x" * IDENTITY_BYTES_MAX, 1)
    row_count = min(BATCH_TRANSFERS_MAX, (REQUEST_BYTES_MAX - 24 - 32) // RECORD_BYTES)
    settlements = [SETTLEMENT._replace(length=1)] * ((REQUEST_BYTES_MAX - 24 - row_count * RECORD_BYTES) // 32)
    bench.submit(reserve("small"))
    bench.submit(Run(Step.DECIDE, 1, 0, [row()] * row_count), *settlements, caller=caller)
    assert [len((await bench.apply_next()).rows) for _ in range(2)] == [1, row_count]


async def test_a_request_whose_deadline_passes_in_the_queue_is_not_logged() -> None:
    bench = Bench(queue_age_ms_max=60_000)
    bench.submit(reserve("in flight"))
    await bench.settle()
    late, patient = bench.submit(reserve("late"), timeout_s=1), bench.submit(reserve("patient"))
    await bench.settle()
    let_pass(2)
    await bench.apply_next()
    assert list_runs(read_request(await bench.apply_next())) == [reserve("patient")]
    assert (await read_fault(late)).logged is Logged.NO and (await patient).results.first_position == 100


async def test_lost_log_proposal_gives_its_cross_group_batches_an_unknown_outcome_and_frees_the_queue() -> None:
    bench = Bench()
    tasks = [bench.submit(reserve("a")), bench.submit(SETTLEMENT)]
    await bench.settle()
    assert bench.pipeline.queues[RUNS].records_in_flight
    bench.log.lose_next()
    assert [(await read_fault(task)).logged for task in tasks] == [Logged.UNKNOWN] * 2
    assert not bench.pipeline.queues[RUNS].records_in_flight


async def test_cross_group_queue_limit_counts_the_journal_rows_that_queued_requests_will_write() -> None:
    bench = Bench()
    limit_rows = CONTINUATION_BYTES_FACTOR * LimitsConfig().step_queue_bytes_max // RECORD_BYTES
    for _ in range(limit_rows // 1024):
        bench.submit(SETTLEMENT._replace(length=1024))
    fault = await read_fault(bench.submit(SETTLEMENT._replace(length=1024)))
    assert (fault.reason, fault.logged) == (Reason.OVERLOADED, Logged.NO)
    while bench.log.proposed:
        await bench.apply_next()
    assert bench.pipeline.queues[RUNS].waiting_bytes == 0


async def test_overloaded_queue_rejects_new_prepares_but_admits_already_prepared_transactions() -> None:
    bench = Bench(queue_age_ms_max=500)
    for name in ("in flight", "queued"):
        bench.submit(reserve(name), caller=STARTING_ROUTER)
        await bench.settle()
    let_pass(1)
    assert (await read_fault(bench.submit(reserve("new"), caller=STARTING_ROUTER))).reason == Reason.OVERLOADED
    bench.submit(decide("open"))
    await bench.apply_next()
    assert list_runs(read_request(await bench.apply_next())) == [decide("open"), reserve("queued")]


async def test_nearly_full_disk_rejects_batched_prepares_but_accepts_decisions_and_commits() -> None:
    bench = Bench()
    bench.pipeline.refusal = overloaded("the disk is nearly full", reason=Reason.DISK_NEARLY_FULL)
    assert (await read_fault(bench.submit(decide("a"), reserve("b")))).reason == Reason.DISK_NEARLY_FULL
    finishing = bench.submit(decide("a"), SETTLEMENT)
    await bench.apply_next()
    assert (await finishing).log_index == 1


async def test_clearing_the_cross_group_queue_fails_its_requests_without_logging_them() -> None:
    bench, fault = Bench(), unavailable(Reason.NOT_LEADER, "another replica leads")
    bench.submit(reserve("in flight"))
    await bench.settle()
    queued = bench.submit(reserve("queued"))
    await bench.settle()
    bench.pipeline.queues[RUNS].fail_all(fault)
    assert await read_fault(queued) == fault
    await bench.apply_next()
    assert not bench.log.proposed and bench.pipeline.queues[RUNS].waiting_bytes == 0
