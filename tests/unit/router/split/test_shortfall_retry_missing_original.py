"""Tests that the router backs off on transfers in doubt, and still refuses a chain whose original transfer is
unknown.
"""

import pytest

from engine.core.cross_group.batched_transactions import batched_table
from engine.core.cross_group.states import ChainState, State, Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, AnsweredState, answers_of
from engine.core.outcomes import Outcome
from engine.core.records import Kind, as_words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import Replies, SentAs
from router.cross_group.general_driver import IndividualChain
from router.cross_group.vectorized_driver import BatchedRun, Ways
from tests.simulation.virtual_loop import virtually
from tests.support.protocol_rows import laid_out, row

CHAIN = laid_out(row("t"), row("t.1", kind=Kind.COMMIT, followed="never"), sides=((0, 1), (0, 1)))


class Groups:
    """Group 0 cannot tell yet whether it can reserve; group 1 refuses what it is told to."""

    def __init__(self) -> None:
        self.asked: list[Step] = []

    async def ask(self, record: StepRecord, _: SentAs, __: float) -> Replies:
        (step,) = (Step(int(one)) for one in record.steps["step"])
        self.asked.append(step)
        assert len(self.asked) < 9, "it is asked again and again"
        if step is Step.RESERVE:
            return Replies(answers_of([AnsweredState(None, IN_DOUBT, reason=Outcome.INSUFFICIENT_FUNDS)]), 0)
        logged = ChainState(
            CHAIN, State.TOMBSTONE, reason=int(record.steps["reason"][0]), leg=int(record.steps["leg"][0])
        )
        return Replies(answers_of([AnsweredState(logged, 0)]), 1)

    insist = ask


def test_it_is_not_asked_again_and_again_what_is_in_doubt() -> None:
    async def work() -> None:
        groups = Groups()
        driven = IndividualChain(CHAIN, lambda _: groups, SentAs((), 1), 0)  # type: ignore[arg-type, return-value]
        await driven.refuse_missing(1, 30.0)
        assert groups.asked == [Step.RESERVE, Step.ABORT]
        assert (driven.states[1].reason, driven.states[1].leg) == (Outcome.FOLLOWED_MISSING, 1)

    virtually(work())


@pytest.mark.parametrize("is_batched", [True, False])
def test_groups_are_asked_seldom_for_what_they_cannot_judge_for_long(is_batched: bool) -> None:
    class Doubts:
        group = asked = 0

        async def ask(self, record: StepRecord, _: SentAs, __: float) -> Replies:
            self.asked += 1
            return Replies(answers_of([AnsweredState(None, IN_DOUBT)] * len(record.steps)), 0)

        insist = ask

    async def work() -> int:
        doubts, sent_as = Doubts(), SentAs((), 1)
        if is_batched:
            run = BatchedRun(as_words(row("t") + row("u")), Ways(doubts, doubts), batched_table(), sent_as, 0)
            await run.until_answered(30.0)
            assert sorted(run.faults) == [0, 1]
        else:
            with pytest.raises(CallFailed):
                await IndividualChain(CHAIN, lambda _: doubts, sent_as, 0).until_answered(30.0)
        return doubts.asked

    assert 10 < virtually(work()) < 50
