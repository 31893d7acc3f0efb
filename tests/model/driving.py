"""Runs a router or a recovery worker sequentially, driving one transaction and learning from the responses."""

from collections.abc import Callable

from engine.core.cross_group.driver import ROUTER_CONTEXT, DriverContext, record_response
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import TransactionState
from tests.model.drivers import told
from tests.model.world import Event, State, World, is_for_worker

SCANS_MAX = 16
"""More rounds than any transaction needs, because each round learns a state or withdraws an attempt."""

Watch = Callable[[Event], None]


def ignore(event: Event) -> None:
    """Discard an event. This is the default observer."""


def recovery_worker(world: World, state: State, at: int, *, overdue: bool, watch: Watch = ignore) -> State:
    """Scan a group's log for transactions that need recovery, and drive each until it makes no more progress."""
    for request in range(len(world.setup.requests)):
        logged = state.groups[at].states[request]
        if logged and is_for_worker(logged, at):
            state, _ = drive(world, state, request, logged.transaction, {at: logged}, DriverContext(at, overdue), watch)
        logged = state.groups[at].states[request]
        if logged and overdue and world.scenario.withdrawals_max:  # The chain is deadlocked or out of date.
            context = DriverContext(at, must_withdraw=True)
            state, _ = drive(world, state, request, logged.transaction, {at: logged}, context, watch)
    return state


def router(
    world: World, state: State, request: int, own: PlannedTransaction, watch: Watch = ignore
) -> tuple[State, bool]:
    """Drive a transaction from scratch, and return the new state and whether the caller gets a response."""
    state, states = drive(world, state, request, own, {}, ROUTER_CONTEXT, watch)
    return state, told(world.rules, own, states) is not None


def drive(
    world: World,
    state: State,
    request: int,
    own: PlannedTransaction,
    states: dict[int, TransactionState],
    facts: DriverContext,
    watch: Watch,
) -> tuple[State, dict[int, TransactionState]]:
    """Send commands and record the responses until no new state is learned."""
    for _ in range(SCANS_MAX):
        before = dict(states)
        for order in world.orders(own, states, facts):
            event = Event(order.group, request, order)
            following = world.after(state, event)
            if following is not state:
                watch(event)
            state = following
            visible = world.setup.hide_other_fences(state.groups[order.group], order.transaction)
            record_response(states, order.group, world.says(visible)[request])
        if states == before:
            break
    return state, states
