"""The transition system of a scenario: its states and their possible next steps."""

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

from engine.core.cross_group.driver import ROUTER_CONTEXT, DriverContext, leg_outcomes
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import LegValidation, Step, StepCommand, TransactionState, is_open, next_state
from engine.core.cross_group.states import State as Logged
from engine.core.outcomes import Outcome
from tests.model.drivers import orders, told
from tests.model.group import apply, due, freeze, split
from tests.model.ledger import FROZEN
from tests.model.messages import Message
from tests.model.setup import Group, Scenario, Setup

Groups = tuple[Group, ...]
Said = frozenset[tuple[int, TransactionState]]
"""Every (group, state) pair that was ever reported for one request."""


class State(NamedTuple):
    """A model state: the groups' states, and every response that was ever sent for each request."""

    groups: Groups
    said: tuple[Said, ...]
    messages: frozenset[Message] = frozenset()
    """Every run and settlement that a router has sent."""
    restore_count: int = 0


class Event(NamedTuple):
    """One step of the model: a command for a request's transaction, an account freeze or an account split."""

    at: int
    request: int
    order: StepCommand | None
    account: str = ""
    epoch: int = 0
    description: str = ""
    """The text for a trace, if the event is a run, a settlement or a restore."""


Answers = frozenset[tuple[int, tuple[Outcome, ...]]]
"""The responses that callers of one request may have received, as (layout, outcomes of its legs)."""


class World:
    """The transition system of one scenario, with caches for its computations."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.setup = Setup(scenario)
        self.rules = scenario.rules
        self.start = State(self.setup.start, tuple(frozenset() for _ in scenario.requests))
        self.checked: set[tuple[int, Group]] = set()
        """Group states that have already passed the single-group invariants."""
        self._ordered: dict[
            tuple[PlannedTransaction, frozenset[tuple[int, TransactionState]], DriverContext], tuple[StepCommand, ...]
        ] = {}
        self._sent: dict[tuple[int, Said, tuple[PlannedTransaction, ...]], tuple[StepCommand, ...]] = {}
        self._told: dict[tuple[int, Said], Answers] = {}
        self._says: dict[Group, tuple[TransactionState | None, ...]] = {}
        self._applied: dict[tuple[int, Group, int, StepCommand], Group] = {}

    # ---- commands that may be sent, given all responses so far ----

    def events(self, state: State) -> Iterator[Event]:
        for request in range(len(self.setup.requests)):
            for order in self.sendable(state, request):
                if order.step is not Step.ABORT or order.attempt_ns <= self.scenario.withdrawals_max:
                    yield Event(order.group, request, order)
        for at, group in enumerate(state.groups):
            for request, order in due(self.setup, at, group):
                yield Event(at, request, order)
        for at, account in self.scenario.freezes:
            yield Event(at, 0, None, account)
        yield from self.splits(state)

    def splits(self, state: State) -> Iterator[Event]:
        """Yield the possible split events. An account's home group logs a split before the other groups do."""
        for epoch, home in enumerate(self.scenario.splits, 1):
            for at in range(len(state.groups)):
                begun = state.groups[home].epoch >= epoch or not self.rules.home_splits_first
                if at == home or begun:
                    yield Event(at, 0, None, epoch=epoch)

    def sendable(self, state: State, request: int) -> tuple[StepCommand, ...]:
        """Return every command that a router or recovery worker may send for a request, given any knowledge."""
        said, owns = state.said[request], self.startable(state, request)
        key = (request, said, owns)
        if key not in self._sent:
            sent = {order for states in knowable(said) for order in self._drive(request, owns, states)}
            self._sent[key] = tuple(sorted(sent, key=self._place))
        return self._sent[key]

    def startable(self, state: State, request: int) -> tuple[PlannedTransaction, ...]:
        """Return the layouts of a request that a router may start in this state."""
        one, newest = self.setup.requests[request], max(group.epoch for group in state.groups)
        if not all(self._was_told(state, name, outcome) for name, outcome in one.after):
            return ()
        return tuple(
            chain
            for layout, chain in zip(one.layouts, self.setup.chains[request], strict=True)
            if layout.epoch <= newest and (not layout.after or state.said[self.setup.index[layout.after]])
        )

    def _was_told(self, state: State, name: str, outcome: str) -> bool:
        if name == "frozen":
            slots = ((at, self.setup.slots[at][account]) for at, account in self.scenario.freezes if account == outcome)
            return all(state.groups[at].accounts[slot].flags & FROZEN for at, slot in slots)
        answers = self.answers(state, self.setup.index[name])
        return any(each[0].name == outcome for _, each in answers)

    def _drive(
        self, request: int, owns: tuple[PlannedTransaction, ...], states: dict[int, TransactionState]
    ) -> Iterator[StepCommand]:
        for own in owns:
            yield from self.orders(own, states, ROUTER_CONTEXT)
            if self.scenario.withdrawals_max:  # Any driver may withdraw a chain at any time.
                yield from self.orders(own, states, DriverContext(must_withdraw=True))
        for holder, logged in states.items():
            if is_for_worker(logged, holder) and self.setup.request_of[logged.transaction] == request:
                for overdue in (False, True):
                    yield from self.orders(logged.transaction, states, DriverContext(holder, overdue))

    def orders(
        self, own: PlannedTransaction, states: dict[int, TransactionState], facts: DriverContext
    ) -> tuple[StepCommand, ...]:
        """Return the commands that a driver sends if it knows the given states."""
        facts = facts._replace(may_be_replanned=True) if self.scenario.may_be_replanned else facts
        key = (own, frozenset(states.items()), facts)
        if key not in self._ordered:
            self._ordered[key] = orders(self.rules, own, states, facts)
        return self._ordered[key]

    def _place(self, order: StepCommand) -> tuple[object, ...]:
        request = self.setup.request_of[order.transaction]
        return (order[:2], request, self.setup.chains[request].index(order.transaction), order[3:])

    def answers(self, state: State, request: int) -> Answers:
        """Return every response that a router may have sent to a caller of this request."""
        said = state.said[request]
        key = (request, said)
        if key not in self._told:
            found: set[tuple[int, tuple[Outcome, ...]]] = set()
            for layout, own in enumerate(self.setup.chains[request]):
                answers = (told(self.rules, own, states) for states in knowable(said))
                found.update((layout, leg_outcomes(own, answer)) for answer in answers if answer)
            self._told[key] = frozenset(found)
        return self._told[key]

    # ---- one step ----

    def after(self, state: State, event: Event) -> State:
        """Return the state after an event, or the same state object if the event has no effect."""
        before = state.groups[event.at]
        if event.epoch:
            group = split(before, event.epoch)
        elif event.order is None:
            group = freeze(before, self.setup.slots[event.at][event.account])
        else:
            group = self.applied(event.at, before, event.request, event.order)
        return self.replace_group(state, event.at, group)

    def replace_group(self, state: State, at: int, group: Group) -> State:
        """Return the state after group `at` has changed, or the same state object if it has not."""
        if group == state.groups[at]:
            return state
        groups = (*state.groups[:at], group, *state.groups[at + 1 :])
        return State(groups, self._heard(state, at, group), state.messages, state.restore_count)

    def applied(self, at: int, group: Group, request: int, order: StepCommand) -> Group:
        key = (at, group, request, order)
        if key not in self._applied:
            self._applied[key] = apply(self.setup, at, group, request, order)
        return self._applied[key]

    def _heard(self, state: State, at: int, group: Group) -> tuple[Said, ...]:
        """Add a group's current states to the reported ones, because any driver may query them."""
        heard = state.said
        for visible in {group, *(self.setup.hide_other_fences(group, fenced) for fenced, _ in group.fences)}:
            heard = tuple(
                said if logged is None or (at, logged) in said else said | {(at, logged)}
                for said, logged in zip(heard, self.says(visible), strict=True)
            )
        return heard

    def says(self, group: Group) -> tuple[TransactionState | None, ...]:
        """Return the state that a group reports for each request's id."""
        if group not in self._says:
            self._says[group] = tuple(self.setup.says(group, request) for request in range(len(self.setup.requests)))
        return self._says[group]

    def _forgets(self, order: StepCommand) -> bool:
        """Return whether an injected bug makes the group respond to this command without logging it."""
        if order.step is Step.DECIDE:
            return not self.rules.decision_logged
        return order.step is Step.ABORT and not self.rules.tombstone_logged

    def _answered_only(self, state: State, event: Event, order: StepCommand) -> State:
        logged = next_state(None, order, LegValidation(amounts=order.amounts))
        said = state.said[event.request] | {(order.group, logged)}
        return state._replace(said=(*state.said[: event.request], said, *state.said[event.request + 1 :]))

    def successors(self, state: State) -> Iterator[tuple[Event, State]]:
        for event in self.events(state):
            following = self.after(state, event)
            if following is not state:
                yield event, following
                if event.order and self._forgets(event.order):
                    yield event, self._answered_only(state, event, event.order)

    def say(self, event: Event) -> str:
        """Format one step of a trace."""
        place = "ABCDEFGH"[event.at]
        if event.description:
            return event.description
        if event.epoch:
            return f"split {event.epoch}@{place}"
        if event.order is None:
            return f"freeze {event.account}@{place}"
        order, name = event.order, self.setup.requests[event.request].name
        layout = self.setup.chains[event.request].index(order.transaction)
        which = f"/layout {layout}" if layout else ""
        why = f" ({Outcome(order.reason).name})" if order.step is Step.ABORT else ""
        why += f" (attempt {order.attempt_ns})" if order.attempt_ns else ""
        return f"{order.step.name} {name}{which}@{place}{why}"


def is_for_worker(logged: TransactionState, at: int) -> bool:
    """Return whether a group's recovery worker must drive a transaction.

    It must if the transaction is open in the group, or if the group refused it and the coordinator may not know.
    """
    return is_open(logged) or (logged.state is Logged.REFUSED and logged.transaction.coordinator != at)


def knowable(said: Said) -> Iterator[dict[int, TransactionState]]:
    """Yield every view that a driver may have: for each group, one state that it ever reported, or none."""
    by_group: dict[int, list[TransactionState]] = {}
    for at, logged in said:
        by_group.setdefault(at, []).append(logged)
    places = sorted(by_group)
    for choice in product(*([None, *by_group[at]] for at in places)):
        yield {at: logged for at, logged in zip(places, choice, strict=True) if logged is not None}
