"""Model of the cutover handshake, which checks that no transaction uses the old placement after accounts move.

The source group gives accounts to a new group, while another group sends payments involving those accounts. Logged
state is durable, but a leader's memory may be lost at any moment. Any message that was ever sent may arrive at any
time, repeatedly. A command without effect is not a step.

1. The new group asks the source group to await a cutover. The source group logs this and numbers the attempt.
2. The new group asks the other group to await it too. That group logs the request, starts no more transactions with the
   source group, and confirms after none is open.
3. Only then does the new group ask the source group to cut over, naming the attempt.
4. A group that has waited too long asks the source group whether the attempt is over. The source group logs the end of
   the attempt before it responds.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

ATTEMPTS = 2
"""The maximum number of cutover attempts in the model."""


class Rules(NamedTuple):
    """The rules of the cutover handshake. Turning one off injects a bug."""

    awaiting_is_logged: bool = True
    """A group logs that it awaits a cutover, so that its next leader also knows."""
    source_is_asked_first: bool = True
    """The source group is asked first, so that the other group awaits a specific numbered attempt."""
    attempts_are_told_apart: bool = True
    """A cutover request applies only to the attempt that it names."""
    only_what_was_asked_about_is_over: bool = True
    """An "attempt is over" response does not end a wait that was logged after the question was sent."""


class World(NamedTuple):
    """A model state: the contents of both groups' logs, and every message that was ever sent."""

    source_awaits: int = 0
    """The attempt that the source group awaits, or 0 for none."""
    attempts: int = 0
    is_cut: bool = False
    other_awaits: int = 0
    """The number of the other group's current wait record, or 0 for none."""
    awaited: int = 0
    """The number of wait records that the other group has logged."""
    awaited_for: int = 0
    """The attempt that the other group's latest wait record is for."""
    is_open: bool = False
    """Whether the other group has prepared a transaction under the old placement that the source group must decide."""
    obeys: bool = False
    """Whether the other group has applied the cutover."""
    sent: frozenset[tuple[str, int]] = frozenset()


def successors(world: World, rules: Rules) -> Iterator[tuple[str, World]]:
    """Yield every possible next step and its resulting state."""
    yield from _payments(world)
    yield from _new_group(world, rules)
    yield from _other_group(world, rules)
    yield from _source(world, rules)


def _payments(world: World) -> Iterator[tuple[str, World]]:
    if not world.other_awaits and not world.obeys and not world.is_open:
        yield "the other group reserves by the old placement", world._replace(is_open=True)
    if world.is_open and not world.is_cut:
        yield "the source decides, the other group commits", world._replace(is_open=False)


def _new_group(world: World, rules: Rules) -> Iterator[tuple[str, World]]:
    yield "ask the source to await a cut", _said(world, "await, source", 0)
    for attempt in range(1, world.attempts + 1) if rules.source_is_asked_first else (0,):
        if not attempt or ("source awaits", attempt) in world.sent:
            yield f"ask the other group to await attempt {attempt}", _said(world, "await, other", attempt)
    for attempt in range(1, world.attempts + 1):
        agreed = ("other awaits", attempt if rules.source_is_asked_first else 0) in world.sent
        if agreed and ("source awaits", attempt) in world.sent:
            yield f"ask the source for the cut of attempt {attempt}", _said(world, "cut", attempt)


def _other_group(world: World, rules: Rules) -> Iterator[tuple[str, World]]:
    for kind, number in sorted(world.sent):
        if kind == "await, other" and world.awaited < ATTEMPTS and not world.obeys:
            again = world.awaited + 1
            awaits = world._replace(other_awaits=again, awaited=again, awaited_for=number)
            yield f"the other group awaits attempt {number}", awaits
        is_asked = number == world.other_awaits or not rules.only_what_was_asked_about_is_over
        if kind == "over" and world.other_awaits and is_asked:
            yield f"the other group goes on: await {number} is over", world._replace(other_awaits=0)
    if world.other_awaits and not world.is_open:
        yield "the other group says that nothing is open", _said(world, "other awaits", world.awaited_for)
    if world.other_awaits:
        yield f"ask the source whether await {world.other_awaits} is over", _said(world, "over?", world.other_awaits)
        if not rules.awaiting_is_logged:
            yield "the other group elects a leader that knows nothing", world._replace(other_awaits=0)
    if world.is_cut and not world.is_open:
        yield "the other group obeys", world._replace(obeys=True, other_awaits=0)


def _source(world: World, rules: Rules) -> Iterator[tuple[str, World]]:
    for kind, number in sorted(world.sent) if not world.is_cut else ():
        if kind == "await, source" and world.attempts < ATTEMPTS:
            attempt = world.attempts + 1
            awaits = world._replace(source_awaits=attempt, attempts=attempt)
            yield f"the source awaits attempt {attempt}", _said(awaits, "source awaits", attempt)
        is_named = number == world.source_awaits or not rules.attempts_are_told_apart
        if kind == "cut" and world.source_awaits and is_named:
            yield f"the source cuts for attempt {number}", world._replace(is_cut=True)
        if kind == "over?":
            yield (
                f"the source ends its attempt, for await {number}",
                _said(world._replace(source_awaits=0), "over", number),
            )


def _said(world: World, kind: str, number: int) -> World:
    return world._replace(sent=world.sent | {(kind, number)})


class Found(NamedTuple):
    """The result of exploring the cutover model."""

    states: int
    cuts: int
    """The number of states in which all groups have applied the cutover."""
    trace: tuple[str, ...]
    """The shortest trace to a payment that the source group would refuse permanently. Empty if there is none."""


def explore_cuts(rules: Rules) -> Found:
    """Explore all states, stopping at the first that has an open transaction under an outdated placement."""
    came: dict[World, tuple[World, str] | None] = {World(): None}
    waiting = deque(came)
    while waiting:
        world = waiting.popleft()
        if world.is_cut and world.is_open:
            return Found(len(came), 0, _trace(came, world))
        for step, following in successors(world, rules):
            if following not in came:
                came[following] = (world, step)
                waiting.append(following)
    return Found(len(came), sum(one.obeys for one in came), ())


def _trace(came: dict[World, tuple[World, str] | None], world: World) -> tuple[str, ...]:
    steps, at = [], came[world]
    while at is not None:
        before, step = at
        steps.append(step)
        at = came[before]
    return tuple(reversed(steps))
