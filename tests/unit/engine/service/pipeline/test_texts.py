"""Tests that texts are logged once, before the rows that refer to them, and that rows are never logged without them."""

from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import Words
from engine.core.formats.texts import decode_texts, encode_reference_text
from engine.messages.texts import GroupTexts, Texts
from engine.replication.interface import NotProposed
from engine.rpc.faults import CallFailed, Logged, Reason, outcome_unknown, unavailable
from engine.service.applying.applier import RecordResults
from engine.service.pipeline.kinds import TEXTS, TRANSFERS
from engine.service.pipeline.write import Caller
from postingengine.common.texts import reference_of
from tests.support.service.pipeline_harness import PipelineBench
from tests.support.service.scripted_log import TERM

pytestmark = pytest.mark.usefixtures("no_failures")
ME = Caller("me", 1)
AWAY = unavailable(Reason.NOT_LEADER, "another one leads")


def texts(*words: str) -> Texts:
    return {reference_of(one): encode_reference_text(one) for one in words}


def rows(first: int) -> Words:
    words = np.zeros((1, 16), np.uint64)
    words[:, 0] = first
    return words


class Bench(PipelineBench):
    def post(self, first: int, known: Texts) -> None:
        self.tasks = [
            *getattr(self, "tasks", []),
            self.loop.create_task(self.pipeline.post(rows(first), ME, 1e9, known)),
        ]

    def logged(self) -> list[set[str] | int]:
        """What was proposed, in order: texts, or the id of the first row."""
        return [
            {value[1:].decode() for _, value in decode_texts(record.extra)}
            if record.kind is RecordKind.TEXTS
            else int(record.rows[0, 0])
            for record in self.log.records()
        ]


async def test_descriptions_of_concurrent_callers_share_one_log_record_before_their_transfers() -> None:
    bench = Bench()
    bench.post(1, texts("a", "b"))
    bench.post(2, texts("b", "c"))
    await bench.settle()
    assert bench.logged() == [{"a", "b", "c"}, 1]


async def test_transfer_description_is_logged_only_once_unless_it_may_have_been_lost() -> None:
    bench = Bench()
    bench.post(1, texts("a"))
    await bench.settle()
    assert not bench.pipeline.texts.select_new(texts("a"))
    bench.pipeline.fail_queued(AWAY)
    assert bench.pipeline.texts.select_new(texts("a"))


async def test_caller_waits_until_texts_that_are_already_in_flight_have_been_applied():
    bench = Bench()
    bench.post(1, texts("a"))
    await bench.settle()
    waiting = bench.loop.create_task(bench.pipeline.log_texts(texts("a", "b"), 1e9, frees=False))
    await bench.settle()
    assert bench.logged() == [{"a"}, 1, {"b"}]
    while bench.log.proposed:
        assert not waiting.done() and not bench.pipeline.texts.are_applied(texts("a", "b"))
        bench.pipeline.respond([RecordResults(bench.log.commit_next()[0], TERM, np.zeros(1, RESULT_DTYPE))])
        await bench.settle()
    await waiting
    assert bench.pipeline.texts.are_applied(texts("a", "b"))


async def test_texts_of_a_post_that_the_full_queue_rejects_are_not_logged():
    bench = Bench()
    bench.pipeline.queues[TRANSFERS].bytes_max = 128
    bench.post(1, {})
    bench.post(2, texts("a"))
    with pytest.raises(CallFailed, match="queue is full"):
        await bench.tasks[1]
    await bench.settle()
    assert bench.logged() == [1]


async def test_transfers_are_not_logged_if_the_log_rejects_their_descriptions() -> None:
    bench = Bench()
    bench.log.refuse = NotProposed("it leads no more")
    bench.post(1, texts("a"))
    await bench.settle()
    bench.log.refuse = None
    bench.post(2, {})
    await bench.settle()
    assert bench.logged() == [2]
    assert [one.fault.message for one in (await bench.tasks[0]).missing] == ["it leads no more"]


async def test_descriptions_are_still_logged_before_their_transfers_after_the_log_was_briefly_full() -> None:
    bench = Bench()
    bench.post(1, {})
    await bench.settle()
    bench.log.refuse = NotProposed("the log is full", full=True)
    bench.post(2, texts("a"))
    await bench.settle()
    bench.log.refuse = None
    index, record = bench.log.commit_next()
    results = np.zeros(1, RESULT_DTYPE)
    bench.pipeline.respond([RecordResults(index, TERM, results)])
    await bench.settle()
    assert len(record.rows) == 1
    assert bench.logged() == [{"a"}, 2]


async def test_transfer_descriptions_are_split_across_log_records_and_rejected_if_the_queue_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench()
    monkeypatch.setattr("engine.service.pipeline.texts.RECORD_BYTES_TARGET", 40)
    bench.pipeline.queues[TEXTS].bytes_max = 50
    bench.post(1, texts("a", "b", "c", "d", "e"))
    await bench.settle()
    assert [len(one) if isinstance(one, set) else one for one in bench.logged()] == [2, 2, 1, 1]
    bench.post(2, texts("f"))
    bench.post(3, texts(*map(str, range(9))))
    with pytest.raises(CallFailed, match="queue is full"):
        await bench.tasks[-1]


async def test_descriptions_of_cancelled_posts_do_not_keep_the_write_queue_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench(log_records_in_flight_max=1)
    bench.pipeline.queues[TEXTS].bytes_max = 50
    bench.post(1, {})
    await bench.settle()
    bench.post(2, texts("a", "b", "c", "d"))
    await bench.settle()
    bench.tasks[1].cancel()
    await bench.settle()
    index, _ = bench.log.commit_next()
    bench.pipeline.respond([RecordResults(index, TERM, np.zeros(1, RESULT_DTYPE))])
    await bench.settle()
    bench.post(3, texts("e", "f"))
    await bench.settle()
    assert bench.logged() == [{"a", "b", "c", "d"}]  # and then the others, in their turn
    assert not bench.tasks[2].done()


async def test_unknown_outcome_of_storing_descriptions_reports_their_transfers_as_not_applied() -> None:
    silent = Mock(group=1, call=AsyncMock(side_effect=CallFailed(outcome_unknown("no answer"))))
    silent.build_timeout_fault.return_value = unavailable(Reason.GROUP_UNREACHABLE, "no response")
    with pytest.raises(CallFailed) as failed:
        await GroupTexts("cluster", silent).store(texts("a"), 0.0)
    assert (failed.value.fault.reason, failed.value.fault.logged) == (Reason.GROUP_UNREACHABLE, Logged.NO)
