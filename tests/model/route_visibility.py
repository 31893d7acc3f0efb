"""An explicit-state model of the reads of a chain whose attempts take both routes.

A sale credits a shop, and the payer's group coordinates it. The shop is split at any moment. A router with the old map
prepares the sale in the shop's home, and a router with the new map posts it on the payer's bucket. Any step may be
repeated or never happen, which covers retries and crashes.

The invariants are that the shop has its credit after a caller has received POSTED, and that the shop's home logs no
refusal while the other route can post the sale, because reads would show that refusal.
"""

from collections.abc import Iterator
from typing import NamedTuple

from engine.core.cross_group.states import State


class VisibilityRules(NamedTuple):
    """The leaders' rules. Turning one off injects a bug."""

    defers_retries: bool = True
    """See `engine.service.split.buckets.defer_cross_group_retries`."""
    rejects_outdated_chains: bool = True
    """See `engine.service.cross_group.outdated_chains.mask_outdated_chains`."""


class World(NamedTuple):
    """The logs of both groups, and the caller's knowledge."""

    is_split: bool = False
    home: State = State.NONE
    was_refused_after_split: bool = False
    payer: State = State.NONE
    ran_on_bucket: bool = False
    is_acknowledged: bool = False


def _take_old_route(world: World, rules: VisibilityRules) -> Iterator[World]:
    if world.home is State.NONE:
        if not (world.is_split and rules.rejects_outdated_chains):
            yield world._replace(home=State.RESERVED)
            yield world._replace(home=State.REFUSED, was_refused_after_split=world.is_split)
    elif world.payer is State.NONE:
        yield world._replace(payer=State.REFUSED)
        if world.home is State.RESERVED:
            yield world._replace(payer=State.POSTED)
    elif world.home is State.RESERVED:
        has_won = world.payer is State.POSTED and not world.ran_on_bucket
        yield world._replace(home=State.COMMITTED if has_won else State.RELEASED)
    elif world.home is State.COMMITTED:
        yield world._replace(is_acknowledged=True)


def _take_new_route(world: World, rules: VisibilityRules) -> Iterator[World]:
    if not world.is_split:
        yield world._replace(is_split=True)
    elif world.payer is State.NONE:
        yield from (world._replace(payer=state, ran_on_bucket=True) for state in (State.POSTED, State.REFUSED))
    elif world.payer is State.POSTED and (world.ran_on_bucket or not rules.defers_retries):
        yield world._replace(is_acknowledged=True)


def list_violations(rules: VisibilityRules) -> set[str]:
    """Visit every state, and name the violated invariants."""
    pending, seen, violations = [World()], {World()}, set[str]()
    while pending:
        world = pending.pop()
        if world.is_acknowledged and not world.ran_on_bucket and world.home is not State.COMMITTED:
            violations.add("missing credit")
        if world.was_refused_after_split and world.payer is State.POSTED:
            violations.add("false refusal")
        successors = {*_take_old_route(world, rules), *_take_new_route(world, rules)} - seen
        seen |= successors
        pending += successors
    return violations
