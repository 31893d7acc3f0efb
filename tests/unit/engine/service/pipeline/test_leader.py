import asyncio
import dataclasses
from collections.abc import AsyncIterator

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import IDENTITY_BYTES_MAX, LOG_RECORD_BYTES_TARGET
from engine.core.formats.log_record import IN_ORDER, NEWEST_VERSION, PREVIOUS_VERSION, TENTATIVE
from engine.core.formats.records import Flag, Kind, Words
from engine.exit_codes import ExitCode
from engine.pacing.turns import INTERVAL_S_MIN, SLOW_COMMITS_MIN
from engine.replication.interface import NotProposed
from engine.rpc.faults import RESOURCE_EXHAUSTED, UNAVAILABLE, CallFailed, Reason, unavailable
from engine.service.applying.applier import RecordResults
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.leader import APPLY_CHECK_RETRY_S, RECORD_WAIT_S_MAX, Pipeline
from engine.service.pipeline.transfers import LIVE_CALL_MEMORY_S, Transfers, view_results, wrap_rows
from engine.service.pipeline.write import Caller, Priority
from engine.storage.apply.state_machine import ALREADY_APPLIED
from tests.simulation.virtual_loop import virtually
from tests.support.fake_time import let_pass, standing_still
from tests.support.reference_cycles import record_cyclic_garbage
from tests.support.service.pipeline_harness import NOW_NS, PipelineBench, expected_failures
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
ME = Caller("me", 1)
LINKED = np.uint64(Flag.LINKED << 24)


@pytest.fixture
async def frozen_clock() -> AsyncIterator[None]:
    """Keep a live call recent, however slowly the test runs."""
    with standing_still():
        yield


def rows(count: int, *, first: int = 1, linked: int = 0) -> Words:
    """Rows with ids from `first`; the first `linked` of them are LINKED."""
    words = np.zeros((count, 16), np.uint64)
    words[:, 0] = np.arange(first, first + count)
    words[:linked, 15] = LINKED
    return words


class Bench(PipelineBench):
    """Posts rows; the position of each is its id."""

    def post(self, words: Words, caller: Caller = ME, within_s: float = 60) -> asyncio.Task[Transfers]:
        return self.loop.create_task(self.pipeline.post(words, caller, self.loop.time() + within_s))

    def answer_next(self) -> None:
        """Commit and answer the oldest record."""
        index, record = self.log.commit_next()
        results = np.zeros(len(record.rows), RESULT_DTYPE)
        results["position"] = record.rows[:, 0]
        results["outcome"] = 1
        self.pipeline.respond([RecordResults(index, TERM, results)])


async def answered(bench: Bench, *tasks: asyncio.Task[Transfers]) -> list[Transfers]:
    while not all(task.done() for task in tasks):
        await bench.settle()
        if bench.log.proposed:
            bench.answer_next()
    return [await task for task in tasks]


async def refused(post: asyncio.Task[Transfers]) -> CallFailed:
    with pytest.raises(CallFailed) as failed:
        await post
    return failed.value


async def test_idle_pipeline_proposes_a_record_immediately() -> None:
    bench = Bench()
    bench.post(rows(1))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [1]


@pytest.mark.long
@pytest.mark.money
async def test_completed_post_request_is_freed_without_the_garbage_collector() -> None:
    bench = Bench()
    with record_cyclic_garbage() as garbage_types:
        for _ in range(3):  # The pipeline keeps the last record's submissions until it proposes the next record.
            await answered(bench, bench.post(rows(2)))
    assert "Write" not in garbage_types


async def test_concurrent_callers_share_a_record_and_get_their_own_results() -> None:
    bench = Bench()
    first, second = bench.post(rows(2, first=10)), bench.post(rows(1, first=20))
    await bench.settle()
    (record,) = bench.log.records()
    assert [(one.first_row, one.rows, one.identity, one.first_seen_ns) for one in record.callers] == [
        (0, 2, "me", NOW_NS),
        (2, 1, "me", NOW_NS),
    ]
    bench.answer_next()
    assert view_results(await first)["position"].tolist() == [10, 11]
    assert view_results(await second)["position"].tolist() == [20]


async def test_unterminated_chain_is_rejected_and_not_linked_to_the_next_callers_transfer() -> None:
    bench = Bench()
    open_chain, neighbor = bench.post(rows(2, first=10, linked=2)), bench.post(rows(1, first=20))
    await bench.settle()
    assert [record.rows[:, 0].tolist() for record in bench.log.records()] == [[20]]
    assert (await refused(open_chain)).fault.reason == "CHAIN_OPEN"
    await answered(bench, neighbor)


async def test_small_posts_are_batched_while_a_record_is_in_flight() -> None:
    bench = Bench()
    tasks = [bench.post(rows(1))]
    await bench.settle()
    for number in range(5):
        tasks.append(bench.post(rows(1, first=100 + number)))
        await bench.settle()
    assert len(bench.log.proposed) == 1
    bench.answer_next()
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [5]
    await answered(bench, *tasks)


async def test_pipeline_splits_a_large_batch_into_ordered_log_records_of_the_target_size() -> None:
    bench = Bench(log_record_bytes_target=100 * 128)
    task = bench.post(rows(190))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [100, 90]
    (submission,) = await answered(bench, task)
    assert view_results(submission)["position"].tolist() == list(range(1, 191))
    assert submission.log_index == 2


@pytest.mark.parametrize(("pause_s", "expected_sizes"), [(0, [4096, 4094]), (LIVE_CALL_MEMORY_S + 0.1, [8190])])
@pytest.mark.usefixtures("frozen_clock")
async def test_largest_batch_is_split_into_two_log_records_only_shortly_after_a_live_call(pause_s, expected_sizes):
    bench = Bench()
    await answered(bench, bench.post(rows(1)))
    let_pass(pause_s)
    task = bench.post(rows(8190))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == expected_sizes
    await answered(bench, task)


async def test_bulk_batch_that_fits_in_a_record_is_not_split_in_a_group_without_live_calls():
    bench = Bench(log_record_bytes_target=10 * 128, live_batch_transfers_max=4)
    tasks = [bench.post(rows(count)) for count in (30, 30, 70, 100)]
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [60, 80, 80]
    await answered(bench, *tasks)


@pytest.mark.usefixtures("frozen_clock")
async def test_bulk_backlog_quadruples_the_log_record_size_unless_interactive_posts_are_waiting() -> None:
    bench = Bench(log_record_bytes_target=10 * 128, log_records_in_flight_max=1, live_batch_transfers_max=4)
    await answered(bench, bench.post(rows(1)))
    tasks = [bench.post(rows(120))]
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [40]
    tasks.append(bench.post(rows(3, first=200)))
    await bench.settle()
    sizes = []
    for _ in range(4):
        bench.answer_next()
        await bench.settle()
        sizes += [len(record.rows) for record in bench.log.records()]
    assert sizes == [10, 40, 33]  # with the live one; of a backlog; of what is left of it
    await answered(bench, *tasks)


@pytest.mark.parametrize(("live_rows", "expected_size"), [(0, 60), (3, 10)])
async def test_merged_bulk_calls_share_one_log_record_unless_interactive_traffic_is_waiting(
    live_rows: int, expected_size: int
) -> None:
    bench = Bench(log_record_bytes_target=10 * 128, log_records_in_flight_max=1, live_batch_transfers_max=4)
    tasks = [bench.post(rows(20))]
    await bench.settle()
    tasks.append(bench.post(rows(60, first=100), Caller("router", 1, is_merged=True)))
    tasks += [bench.post(rows(live_rows, first=200))] if live_rows else []
    await bench.settle()
    bench.answer_next()
    await bench.settle()
    assert len(bench.log.records()[0].rows) == expected_size
    await answered(bench, *tasks)


@pytest.mark.usefixtures("frozen_clock")
async def test_larger_bulk_log_records_do_not_put_more_transfers_ahead_of_an_interactive_post() -> None:
    bench = Bench(log_record_bytes_target=10 * 128, log_records_in_flight_max=6, live_batch_transfers_max=4)
    await answered(bench, bench.post(rows(1)))
    tasks = [bench.post(rows(200))]
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [40, 40]
    tasks.append(bench.post(rows(3, first=300)))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [40, 40, 10]
    bench.answer_next()
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [40, 10, 40]
    await answered(bench, *tasks)


@pytest.mark.parametrize("target", [128, LOG_RECORD_BYTES_TARGET, 1 << 20])
async def test_log_record_built_from_a_bulk_backlog_stays_within_the_size_limit(target: int) -> None:
    bench = Bench(log_record_bytes_target=target, log_records_in_flight_max=1)
    tasks = [bench.post(rows(8190, first=1 + number * 8190)) for number in range(12)]
    await bench.settle()
    bench.answer_next()
    await bench.settle()
    (record,) = bench.log.records()
    assert target // 128 <= len(record.rows) <= max(2 * target, 1 << 20) // 128
    for task in tasks:
        task.cancel()


@pytest.mark.parametrize("before", [2045, 2046, 2049, 2050])
@pytest.mark.usefixtures("frozen_clock")
async def test_long_chain_shares_a_record_only_if_the_combined_size_fits(before: int) -> None:
    bench = Bench()
    await answered(bench, bench.post(rows(1)))
    tasks = [bench.post(rows(before)), bench.post(rows(8190, first=10_000, linked=8189))]
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == ([10_235] if before == 2045 else [before, 8190])
    await answered(bench, *tasks)


@pytest.mark.long
async def test_long_caller_identities_count_toward_the_record_size_limit() -> None:
    bench = Bench(log_record_bytes_target=1 << 20, queue_age_ms_max=60_000)
    caller = Caller("x" * IDENTITY_BYTES_MAX, 1, Priority.BULK)
    tasks = [bench.post(rows(2, first=1 + 2 * number), caller) for number in range(4096)]
    await bench.settle()
    assert len(bench.log.records()[0].rows) > 4096
    await answered(bench, *tasks)


async def test_chain_is_never_split_across_records() -> None:
    bench = Bench(log_record_bytes_target=10 * 128)
    words = rows(40)
    words[5:24, 15] = LINKED  # one chain: rows 5 to 24
    task = bench.post(words)
    await bench.settle()
    lengths = [len(record.rows) for record in bench.log.records()]
    assert lengths == [25, 10, 5]
    await answered(bench, task)


async def test_account_limit_flag_is_not_mistaken_for_the_linked_flag() -> None:
    bench = Bench(log_record_bytes_target=4 * 128)
    accounts = rows(10, linked=10)
    accounts[:, 15] |= np.uint64(Kind.CREATE_ACCOUNT << 16)
    task = bench.post(accounts)
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [4, 4, 2]
    await answered(bench, task)


async def test_pipeline_respects_the_limit_on_in_flight_log_records() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=3)
    task = bench.post(rows(10))
    await bench.settle()
    assert len(bench.log.proposed) == 3
    bench.answer_next()
    await bench.settle()
    assert len(bench.log.proposed) == 3
    await answered(bench, task)


async def test_full_write_queue_rejects_a_post_as_overloaded_without_logging_it() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1, admission_queue_bytes_max=10 * 128)
    bench.post(rows(8))
    await bench.settle()
    fault = (await refused(bench.post(rows(8, first=50)))).fault
    assert (fault.code, fault.reason, fault.logged) == (RESOURCE_EXHAUSTED, "OVERLOADED", "no")
    assert fault.retry_after_ms
    assert len(bench.log.proposed) == 1


async def test_write_queue_rejects_new_posts_if_its_oldest_post_exceeds_the_age_limit() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1, queue_age_ms_max=500)
    bench.post(rows(2))
    await bench.settle()
    let_pass(0.6)
    fault = (await refused(bench.post(rows(1, first=50)))).fault
    assert fault.code == RESOURCE_EXHAUSTED
    assert "the write queue is too slow" in fault.message


async def test_interactive_posts_have_priority_but_do_not_starve_bulk_posts() -> None:
    bench = Bench(log_record_bytes_target=4 * 128, log_records_in_flight_max=1, live_batch_transfers_max=4)
    tasks = [bench.post(rows(100, first=1000))]
    await bench.settle()
    tasks += [bench.post(rows(4, first=10 * number)) for number in range(1, 10)]
    await bench.settle()
    order = []
    for _ in range(9):
        bench.answer_next()
        await bench.settle()
        order.append("bulk" if bench.log.records()[0].rows[0, 0] >= 1000 else "live")
    assert order[:4] == ["live", "live", "live", "bulk"]
    assert order.count("live") > 2 * order.count("bulk")
    await answered(bench, *tasks)


async def test_bulk_stream_keeps_its_order_regardless_of_batch_size() -> None:
    bench = Bench(log_record_bytes_target=4 * 128, log_records_in_flight_max=1, live_batch_transfers_max=4)
    stream = Caller("stream", 1, Priority.BULK)
    tasks = [bench.post(rows(20, first=1000), stream)]
    await bench.settle()
    tasks.append(bench.post(rows(1, first=10), stream))
    seen = []
    await bench.settle()
    while bench.log.proposed:
        seen += [int(row[0]) for record in bench.log.records() for row in record.rows]
        bench.answer_next()
        await bench.settle()
    assert seen == [*range(1000, 1020), 10]
    await asyncio.gather(*tasks)


async def test_pipeline_drops_a_post_whose_deadline_has_passed_without_logging_it() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1)
    running = bench.post(rows(1))
    await bench.settle()
    late = bench.post(rows(3, first=50), within_s=0)
    await bench.settle()
    bench.answer_next()
    await bench.settle()
    assert not bench.log.proposed
    (missing,) = (await late).missing
    assert (missing.rows, missing.fault.reason, missing.fault.logged) == (3, "DEADLINE_PASSED", "no")
    await running


async def test_queued_submission_fails_at_its_deadline_and_is_never_logged() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1)
    running = bench.post(rows(1))
    await bench.settle()
    late = bench.post(rows(3, first=50), within_s=0.01)
    (missing,) = (await late).missing
    assert (missing.rows, missing.fault.reason, missing.fault.logged) == (3, "DEADLINE_PASSED", "no")
    assert bench.waiting_rows == 0
    bench.answer_next()
    await bench.settle()
    assert not bench.log.proposed
    await running


async def test_request_expired_by_an_early_timer_is_never_put_into_a_log_record() -> None:
    bench = Bench()
    early, queue = wrap_rows(TRANSFERS, rows(2), ME, bench.loop.time() + 60, {}), bench.pipeline.queues[TRANSFERS]
    bench.pipeline.admit(early)
    bench.pipeline._expire(early)
    bench.pipeline.wake(at_once=True)
    assert (bench.log.proposed, queue.peek(), queue.waiting_bytes) == ([], None, 0)
    assert [part.fault.reason for part in early.missing] == ["DEADLINE_PASSED"]
    assert early.has_ended


async def test_record_that_a_snapshot_has_overtaken_gives_its_transfers_an_unknown_outcome():
    bench = Bench()
    task = bench.post(rows(2))
    await bench.settle()
    bench.pipeline.respond([RecordResults(bench.log.commit_next()[0], TERM, ALREADY_APPLIED)])
    assert [(count, fault.logged) for _, count, fault in (await task).missing] == [(2, "unknown")]


@pytest.mark.parametrize(("counts", "sizes_at_once"), [([1], [1]), ([2], []), ([1, 1], [1])])
async def test_only_a_single_transfer_on_an_idle_leader_gets_a_turn_of_one(counts, sizes_at_once):
    bench = Bench()
    for count in counts:
        bench.pipeline.admit(write := wrap_rows(TRANSFERS, rows(count), ME, bench.loop.time() + 60, {}))
        bench.pipeline.wake_for(write)
    assert [len(record.rows) for record in bench.log.records()] == sizes_at_once


async def test_partly_logged_submission_has_an_unknown_outcome_at_its_deadline() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1)
    late = bench.post(rows(3))
    await bench.settle()
    assert [len(record.rows) for record in bench.log.records()] == [1]
    let_pass(61)
    with pytest.raises(CallFailed) as failed:
        await late
    assert (failed.value.fault.reason, failed.value.fault.logged) == ("FATE_UNKNOWN", "unknown")
    bench.answer_next()
    await bench.settle()
    assert not bench.log.proposed
    assert bench.waiting_rows == 0


async def test_pipeline_resumes_logging_after_a_stuck_record_times_out() -> None:
    bench = Bench(log_records_in_flight_max=1)
    first = bench.post(rows(1))
    await bench.settle()
    behind = bench.post(rows(1, first=50))
    await bench.settle()
    let_pass(RECORD_WAIT_S_MAX + 1)
    await refused(first)
    bench.pipeline.fail_overdue()
    await bench.settle()
    bench.post(rows(1, first=60))
    await bench.settle()
    assert [record.rows[0, 0] for record in bench.log.records()] == [1, 60]
    assert [one.fault.logged for one in (await behind).missing] == ["no"]


async def test_cancelled_submission_is_not_logged() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1)
    running = bench.post(rows(1))
    await bench.settle()
    gone = bench.post(rows(3, first=50))
    await bench.settle()
    gone.cancel()
    await bench.settle()
    bench.answer_next()
    await bench.settle()
    assert not bench.log.proposed
    assert await bench.pipeline.wait_until_drained(0.1)
    await running


async def test_pipeline_matches_results_to_proposals_by_index_and_term_before_the_commit_callback() -> None:
    bench = Bench()
    task = bench.post(rows(1))
    await bench.settle()
    (index, _, _), results = bench.log.proposed[0], np.ones(1, RESULT_DTYPE)
    bench.pipeline.respond(
        [RecordResults(index, TERM + 1, np.zeros(1, RESULT_DTYPE))]
    )  # another leader's record took the place
    assert bench.pipeline.in_flight == 1
    bench.pipeline.respond([RecordResults(index, TERM, results)])
    assert view_results(await task)["outcome"].tolist() == [1]
    bench.log.commit_next()
    assert bench.pipeline.in_flight == 0


async def test_lost_log_proposal_gives_an_unknown_outcome_only_to_the_transfers_in_it() -> None:
    bench = Bench(log_record_bytes_target=2 * 128)
    task = bench.post(rows(4))
    await bench.settle()
    bench.log.lose_next()
    await bench.settle()
    (submission,) = await answered(bench, task)
    (missing,) = submission.missing
    assert (missing.first, missing.rows, missing.fault.logged) == (0, 2, "unknown")
    assert view_results(submission)["position"].tolist() == [0, 0, 3, 4]


async def test_posts_are_rejected_until_a_placement_change_is_applied() -> None:
    bench = Bench()
    replacing = bench.loop.create_task(bench.pipeline.replace_placement(b"", "me"))
    for _ in range(2):
        await bench.settle()
        let_pass(RECORD_WAIT_S_MAX + 1)
        bench.pipeline.fail_overdue()
        await bench.settle()
        assert (await refused(bench.post(rows(1)))).fault.reason == "PLACEMENT_STALE"
        let_pass(APPLY_CHECK_RETRY_S)
    await bench.settle()
    while bench.log.proposed:
        bench.answer_next()
    await replacing
    (submission,) = await answered(bench, bench.post(rows(1)))
    assert not submission.missing


async def test_placement_change_fails_if_leadership_is_lost() -> None:
    bench = Bench()
    replacing = bench.loop.create_task(bench.pipeline.replace_placement(b"", "me"))
    await bench.settle()
    bench.log.refuse = NotProposed("not the leader", leader="b")
    bench.log.lose_next()
    with pytest.raises(CallFailed, match="not the leader"):
        await replacing


async def test_not_leader_fault_includes_the_leader_address() -> None:
    bench = Bench()
    bench.log.refuse = NotProposed("not the leader", leader="b")
    submission = await bench.post(rows(2))
    (missing,) = submission.missing
    assert (missing.fault.code, missing.fault.reason) == (UNAVAILABLE, "NOT_LEADER")
    assert (missing.fault.leader, missing.fault.logged) == ("b:1", "no")


async def test_proposal_rejected_by_a_full_log_is_retried_after_a_record_completes() -> None:
    bench = Bench(log_record_bytes_target=128)
    first = bench.post(rows(1))
    await bench.settle()
    bench.log.refuse = NotProposed("full", full=True)
    second = bench.post(rows(1, first=50))
    await bench.settle()
    bench.log.refuse = None
    bench.answer_next()
    await bench.settle()
    assert bench.log.records()[0].rows[0, 0] == 50
    await answered(bench, first, second)


async def test_stop_fails_queued_posts_and_lets_logged_ones_finish() -> None:
    bench = Bench(log_record_bytes_target=128, log_records_in_flight_max=1)
    logged, waiting = bench.post(rows(1)), bench.post(rows(1, first=50))
    await bench.settle()
    bench.pipeline.fail_queued(unavailable(Reason.STOPPING, "stopping"))
    assert (await waiting).missing[0].fault.reason == "STOPPING"
    assert not logged.done()
    bench.answer_next()
    assert not (await logged).missing


async def test_unexpected_pipeline_error_stops_the_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench()
    monkeypatch.setattr(Pipeline, "_pack", lambda *_: 1 // 0)
    bench.post(rows(1))
    await bench.settle()
    assert [stopped.code for stopped in expected_failures()] == [ExitCode.FAILED]


async def test_result_delivery_error_stops_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    monkeypatch.setattr(Pipeline, "_respond", lambda *_: 1 // 0)
    bench.pipeline.respond([RecordResults(1, TERM, ALREADY_APPLIED)])
    assert [stopped.code for stopped in expected_failures()] == [ExitCode.FAILED]


async def test_log_record_flags_only_callers_that_asked_for_their_refusals_not_to_be_stored() -> None:
    bench = Bench()
    tasks = [bench.post(rows(2), ME), bench.post(rows(1, first=3), Caller("router", 1, is_tentative=True))]
    await bench.settle()
    record = bench.log.commit_next()[1]
    assert (record.version, record.ordered_ranges.tolist()) == (PREVIOUS_VERSION, [[2, 1, IN_ORDER | TENTATIVE]])
    assert [caller.is_tentative for caller in record.callers] == [False, True]
    for task in tasks:
        task.cancel()


async def test_write_that_needs_the_newest_version_waits_for_the_gate_and_then_keeps_that_version() -> None:
    bench = Bench()
    kind = dataclasses.replace(TRANSFERS, needs_newest_version=lambda _: True)
    find_fault = bench.pipeline._find_gate_fault
    bench.pipeline.queues[kind] = bench.pipeline.queues[TRANSFERS]
    admit = bench.pipeline.admit

    def admit_as_new_kind(write) -> None:
        write.kind = kind
        admit(write)

    bench.pipeline.admit = admit_as_new_kind
    with pytest.raises(CallFailed, match="these transfers"):
        await bench.post(rows(1), ME)
    faults = iter([None])  # The gate closes again after the admission.
    bench.pipeline._find_gate_fault = lambda feature: next(faults, find_fault(feature))
    task = bench.post(rows(1), ME)
    await bench.settle()
    assert bench.log.commit_next()[1].version == NEWEST_VERSION
    task.cancel()


async def test_batch_that_must_apply_in_order_gets_one_unsplit_log_record_of_its_own() -> None:
    bench = Bench()
    bench.has_buckets = True
    calls = (rows(1), ME), (rows(2, first=2), Caller("many", 1, is_shared=True)), (rows(8190, first=4), ME)
    tasks = [bench.post(*one) for one in calls]
    await bench.settle()
    records = [bench.log.commit_next()[1] for _ in range(2)]
    logged = [(record.version, len(record.rows), record.ordered_ranges[:, :2].tolist()) for record in records]
    assert logged == [(PREVIOUS_VERSION, 3, []), (PREVIOUS_VERSION, 8190, [[0, 8190]])]
    for task in tasks:
        task.cancel()


async def test_overload_rejections_are_counted_and_a_slow_interactive_queue_still_admits_bulk():
    bench = Bench(admission_queue_bytes_max=10 * 128, queue_age_ms_max=10_000, live_batch_transfers_max=4)
    admitted = []
    for count in (1, 4):
        admitted.append(bench.post(rows(count)))
        await bench.settle()
    await refused(bench.post(rows(7)))
    let_pass(11)
    await refused(bench.post(rows(2)))
    admitted.append(bench.post(rows(6)))
    await bench.settle()
    assert (bench.pipeline.queues[TRANSFERS].refused_bytes // 128, bench.waiting_rows) == (9, 10)
    await answered(bench, *admitted)


@pytest.mark.parametrize(
    ("last_commit_s", "last_rows", "record_sizes"),
    [(0.07, 1, [1, 2, 1]), (0.001, 1, [1]), (0.07, 1000, [1])],
    ids=["distant replicas", "busy CPU", "bulk traffic"],
)
def test_leader_pipelines_small_log_records_only_if_their_commits_are_consistently_slow(
    last_commit_s, last_rows, record_sizes
):
    async def run():
        bench = Bench()
        for commit_s, count in [(0.07, 1)] * SLOW_COMMITS_MIN + [(last_commit_s, last_rows)]:
            post = bench.post(rows(count))
            await asyncio.sleep(commit_s)
            await answered(bench, post)
            await asyncio.sleep(1)
        posts = []
        for intervals in (0.2, 0.2, 3, 3):
            posts.append(bench.post(rows(1)))
            await asyncio.sleep(intervals * INTERVAL_S_MIN)
        assert [len(record.rows) for record in bench.log.records()] == record_sizes
        await answered(bench, *posts)

    virtually(run())
