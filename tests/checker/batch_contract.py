"""Decides which chains of one batch must take effect in their order.

A batch promises the outcomes of its order. Chains that cannot affect each other's outcomes may run concurrently,
because an unavailable group would otherwise stop all later transfers. This module shares no code with the router's
analysis.
"""

from collections import Counter
from collections.abc import Iterable

from engine.core.formats.records import Kind
from postingengine import Flag
from tests.equality.acts import Chain, Opening, Update

Resource = tuple[str, str]
"""An account, and the side on which a transfer uses it up: "debits" or "credits"."""


def list_limited_resources(commands: Iterable[object]) -> set[Resource]:
    """Return the resources that a balance limit or a maximum balance bounds throughout a scenario."""
    limited = set[Resource]()
    for command in commands:
        if isinstance(command, Opening):
            limited.add((command.name, command.limit))
            if command.balance_max != "":
                limited.add((command.name, "credits"))
        elif isinstance(command, Update) and command.balance_max == "none":
            limited.discard((command.name, "credits"))
    return limited


def are_ordered(limited: set[Resource], earlier: Chain, later: Chain, *, is_later_posted: bool) -> bool:
    """Return whether either chain can affect the outcome of the other.

    A chain that was posted in full does not depend on money that an earlier chain brings, because it had enough.
    """
    ids = [{name for leg in chain for name in (leg.id, leg.of) if name} for chain in (earlier, later)]
    (earlier_needs, earlier_changes), (later_needs, later_changes) = (
        _list_resources(limited, chain) for chain in (earlier, later)
    )
    return bool(
        ids[0] & ids[1] or earlier_needs & later_changes or (later_needs & earlier_changes and not is_later_posted)
    )


def _list_resources(limited: set[Resource], chain: Chain) -> tuple[set[Resource], set[Resource]]:
    """Return the resources on which a chain's outcome depends, and those that it can change."""
    needs, changes, brought = set[Resource](), set[Resource](), Counter[Resource]()
    for leg in chain:
        payer, payee = (leg.credit, leg.debit) if leg.kind == Kind.REVERSE else (leg.debit, leg.credit)
        used, gained = [(payer, "debits"), (payee, "credits")], [(payee, "debits"), (payer, "credits")]
        if leg.kind in (Kind.COMMIT, Kind.RELEASE):
            changes.update(used)
        else:
            for resource, flag in zip(used, (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT), strict=True):
                brought[resource] -= leg.amount
                if brought[resource] < 0:
                    changes.add(resource)
                    if leg.flags & (flag | Flag.UP_TO_AVAILABLE) or resource in limited:
                        needs.add(resource)
        if leg.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
            changes.update(gained)
            brought.update(dict.fromkeys(gained, leg.amount if leg.kind == Kind.POST else 0))
    return needs, changes
