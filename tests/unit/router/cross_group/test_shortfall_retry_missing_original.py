"""Tests that the router backs off on transfers in doubt, and still refuses a chain whose original transfer is
unknown.
"""

import numpy as np
import pytest

from engine.core.cross_group.batched_transactions import build_batched_table
from engine.core.cross_group.states import State, Step, TransactionState
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, ReportedState, build_step_responses
from engine.core.outcomes import Outcome
from engine.core.records import Kind, as_words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import StepReplies, StepRequestOptions
from router.cross_group.general_driver import GeneralDriver
from router.cross_group.vectorized_driver import VectorizedDriver
from tests.simulation.virtual_loop import virtually
from tests.support.protocol_rows import laid_out, row

CHAIN = laid_out(row("t"), row("t.1", kind=Kind.COMMIT, followed="never"), sides=((0, 1), (0, 1)))


class Groups:
    """Group 0 cannot tell yet whether it can reserve; group 1 refuses what it is told to."""

    def __init__(self) -> None:
        self.asked: list[Step] = []

    async def send_once(self, record: StepRecord, _: StepRequestOptions, __: float) -> StepReplies:
        (step,) = (Step(int(one)) for one in record.steps["step"])
        self.asked.append(step)
        assert len(self.asked) < 9, "it is asked again and again"
        if step is Step.RESERVE:
            return StepReplies(
                build_step_responses([ReportedState(None, IN_DOUBT, reason=Outcome.INSUFFICIENT_FUNDS)]), 0
            )
        logged = TransactionState(
            CHAIN, State.TOMBSTONE, reason=int(record.steps["reason"][0]), leg=int(record.steps["leg"][0])
        )
        return StepReplies(build_step_responses([ReportedState(logged, 0)]), 1)

    send_with_retries = send_once


def test_it_is_not_asked_again_and_again_what_is_in_doubt() -> None:
    async def work() -> None:
        groups = Groups()
        driven = GeneralDriver(CHAIN, lambda _: groups, StepRequestOptions((), 1), 0)  # type: ignore[arg-type, return-value]
        await driven.refuse_missing_original(1, 30.0)
        assert groups.asked == [Step.RESERVE, Step.ABORT]
        assert (driven.states[1].reason, driven.states[1].leg) == (Outcome.FOLLOWED_MISSING, 1)

    virtually(work())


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
