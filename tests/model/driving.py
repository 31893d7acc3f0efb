"""Router and recovery worker as processes: each drives one chain from what it knows, and learns from the answers."""

from collections.abc import Callable

from engine.core.cross_group.driver import ROUTER, Facts
from engine.core.cross_group.plan import Chain
from engine.core.cross_group.states import ChainState
from tests.model.drivers import told
from tests.model.world import Event, State, World, is_for_worker

SCANS_MAX = 16
"""More than any chain needs: each scan learns of a state, which nobody forgets."""

Watch = Callable[[Event], None]


def ignore(event: Event) -> None:
    """Watch nothing."""


def recovery_worker(world: World, state: State, at: int, *, overdue: bool, watch: Watch = ignore) -> State:
    """Scan one group's log for what it may not leave to routers, and drive each until there is nothing new."""
    for request in range(len(world.setup.requests)):
        logged = state.groups[at].states[request]
        if logged and is_for_worker(logged, at):
            state, _ = drive(world, state, request, logged.chain, {at: logged}, Facts(at, overdue), watch)
    return state


def router(world: World, state: State, request: int, own: Chain, watch: Watch = ignore) -> tuple[State, bool]:
    """Drive a caller's chain knowing nothing; the second value says whether the caller has an answer now."""
    state, states = drive(world, state, request, own, {}, ROUTER, watch)
    return state, told(world.rules, own, states) is not None


def drive(
    world: World, state: State, request: int, own: Chain, states: dict[int, ChainState], facts: Facts, watch: Watch
) -> tuple[State, dict[int, ChainState]]:
    """Send, learn, and send again, until nothing is learned any more."""
    for _ in range(SCANS_MAX):
        before = dict(states)
        for order in world.orders(own, states, facts):
            event = Event(order.group, request, order)
            following = world.after(state, event)
            if following is not state:
                watch(event)
            state = following
            answered = world.says(state.groups[order.group])[request]
            if answered:
                states[order.group] = answered
        if states == before:
            break
    return state, states
