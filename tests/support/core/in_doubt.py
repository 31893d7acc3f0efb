"""Builds ledgers whose balances depend on open cross-group transactions."""

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.formats.record_objects import Event
from engine.core.outcomes import Outcome, ResultFlag
from tests.support.core.scenario import ALICE, BOB
from tests.support.core.steps import OURS, FarStory

NOTHING = Outcome.UNSPECIFIED


class Doubts(FarStory):
    """Scenario in which Alice has a balance of 10 and cannot overdraw."""

    def reserve(self, chain: PlannedTransaction) -> None:
        assert self.states(StepCommand(Step.RESERVE, OURS, chain)) == [State.RESERVED]

    def post_of(self, amount: int) -> Outcome:
        return self.post(ALICE, BOB, amount)

    def in_doubt(self, event: Event) -> tuple[int, int, int]:
        """Post an event, assert that it is in doubt, and return (leg, reason, number of rows stored)."""
        before = self.model.next_position
        (result,) = self.twins.apply([event], self.now).results
        assert (result.flags, result.outcome) == (ResultFlag.IN_DOUBT, NOTHING)
        return result.position, result.timestamp, self.model.next_position - before
