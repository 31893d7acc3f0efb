"""Applies cross-group steps to the model and the kernel of one group."""

from engine.core.cross_group.plan import Chain, Plan, Side, chain_of
from engine.core.cross_group.states import Order, State
from engine.core.cross_group.step_record import steps_of
from engine.core.model.legs import transit_id
from engine.core.model.steps import StepAnswer
from engine.core.record_objects import Event, pack
from engine.core.records import AccountFlag, Kind
from tests.support.core_scenario import ALICE, BOB, Story
from tests.support.core_scenario import chain as linked

OURS, FAR = 0, 1
LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
STRANGER = b"an account far a"


class FarStory(Story):
    """A scenario in which group 0 takes part in cross-group transactions."""

    def __init__(self) -> None:
        super().__init__()
        self.create(ALICE, BOB, flags=LIMITED)
        self.give(ALICE, 10)

    def chain(self, *events: Event, sides: tuple[tuple[int, int], ...], decider: int | None = None) -> Chain:
        rows = b"".join(map(pack, linked(*events)))
        return chain_of(rows, Plan(tuple(Side(*side) for side in sides), sides[-1][1] if decider is None else decider))

    def out(self, amount: int, kind: Kind = Kind.POST, **fields: object) -> Chain:
        """Build a cross-group transaction from Alice to an account in another group, which coordinates it."""
        return self.chain(self.event(kind, ALICE, STRANGER, amount, **fields), sides=((OURS, FAR),))

    def incoming(self, amount: int, kind: Kind = Kind.POST, **fields: object) -> Chain:
        """Build a cross-group transaction from another group to Bob, which this group coordinates."""
        return self.chain(self.event(kind, STRANGER, BOB, amount, **fields), sides=((FAR, OURS),))

    def run(self, *orders: Order, time_ns: int = 0) -> StepAnswer:
        return self.twins.apply_steps(steps_of(orders, [time_ns] * len(orders)), self.now)

    def states(self, *orders: Order) -> list[State | None]:
        return [one.logged and one.logged.state for one in self.run(*orders).answers]

    def transit(self) -> tuple[int, int, int, int]:
        return self.balances(transit_id(FAR, 1))
