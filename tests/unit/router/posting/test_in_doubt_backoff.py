"""Tests that the router backs off on transfers in doubt."""

import numpy as np
import pytest

from engine.core.cross_group.batched_transactions import build_batched_table
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, ReportedState, build_step_responses
from engine.core.formats.records import Kind, as_words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import StepReplies, StepRequestOptions
from router.posting.general_driver import GeneralDriver
from router.posting.vectorized_driver import VectorizedDriver
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import laid_out, row

CHAIN = laid_out(row("t"), row("t.1", kind=Kind.COMMIT, followed="never"), sides=((0, 1), (0, 1)))


@pytest.mark.parametrize("is_batched", [True, False])
def test_groups_are_asked_seldom_for_what_they_cannot_judge_for_long(is_batched: bool) -> None:
    class Doubts:
        group = asked = 0
        accepts_runs = False

        async def send_once(self, record: StepRecord, _: StepRequestOptions, __: float) -> StepReplies:
            self.asked += 1
            return StepReplies(build_step_responses([ReportedState(None, IN_DOUBT)] * len(record.steps)), 0)

        send_with_retries = send_once

    async def work() -> int:
        doubts, sent_as = Doubts(), StepRequestOptions((), 1)
        if is_batched:
            transfers, sides = as_words(row("t") + row("u")), np.array([[0, 1], [0, 1]], np.uint16)
            run = VectorizedDriver(transfers, sides, lambda _: doubts, build_batched_table(), sent_as, 0)
            await run.drive_to_decision(30.0, lambda _: None)
            assert sorted(run.faults) == [0, 1]
        else:
            with pytest.raises(CallFailed):
                await GeneralDriver(CHAIN, lambda _: doubts, sent_as, 0).drive_to_decision(30.0)
        return doubts.asked

    assert 10 < virtually(work()) < 50
