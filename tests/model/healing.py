"""Checks that recovery workers alone, without routers or in-flight messages, resolve every transaction."""

from engine.core.cross_group.plan import PlannedTransaction
from tests.model.driving import recovery_worker, router
from tests.model.group import due
from tests.model.invariants import check_rest, require
from tests.model.world import Event, Groups, State, World

ROUNDS_MAX = 64
"""More rounds than any scenario needs. Only recovery workers in a livelock reach this limit."""


class Healing:
    """Runs recovery from the states of one scenario, skipping states that were already checked."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.events: list[Event] = []
        self._healed: set[tuple[Groups, bool]] = set()

    def check(self, state: State) -> None:
        """Run recovery from a state, both before and after the deadlines, and raise `Violation` if it fails.

        After a violation, `events` holds the steps that the recovery workers took.
        """
        for overdue in (False, True):
            self.events.clear()
            self._heal(state, overdue)
        self.events.clear()

    def _heal(self, state: State, overdue: bool) -> None:
        for _ in range(ROUNDS_MAX):
            if (state.groups, overdue) in self._healed:
                return
            self._healed.add((state.groups, overdue))
            following = self._round(state, overdue)
            if following.groups == state.groups and overdue:
                break
            overdue |= following.groups == state.groups  # Eventually every deadline passes.
            state = following  # The search also visits and checks this state.
        check_rest(self.world.setup, state.groups)
        self._check_retries(state)

    def _round(self, state: State, overdue: bool) -> State:
        """Run one recovery round: finish started splits, expire due reservations and scan each group once."""
        for event in self.world.splits(state):
            if event.epoch <= max(group.epoch for group in state.groups):
                state = self._log(state, event)
        for at in range(len(state.groups)):
            if overdue:
                for request, order in due(self.world.setup, at, state.groups[at]):
                    state = self._log(state, Event(at, request, order))
            state = recovery_worker(self.world, state, at, overdue=overdue, watch=self.events.append)
        return state

    def _log(self, state: State, event: Event) -> State:
        following = self.world.after(state, event)
        if following is not state:
            self.events.append(event)
        return following

    def _check_retries(self, state: State) -> None:
        """Check I3: after recovery, a retry gets a response regardless of the state of the first attempt."""
        for request, one in enumerate(self.world.setup.requests):
            owns = self.world.startable(state, request)
            for body in {own.rows for own in owns}:
                answered = any(self._retry(state, request, own) for own in owns if own.rows == body)
                answered |= one.name in self.world.scenario.may_wait
                require(answered, f"I3 a retry of {one.name} is never answered")

    def _retry(self, state: State, request: int, own: PlannedTransaction) -> bool:
        _, answered = router(self.world, state, request, own, self.events.append)
        return answered
