"""Builds the chain that pays or reserves an amount from several accounts in order.

A payment has one leg per source, and each leg states the whole amount. Every source except the last pays what it has
available, and the last one pays the rest. That source can go negative, unless its balance limit refuses the whole
payment. The engine determines these parts in one atomic step.

The first leg has the payment's own id, so `chain` finds all legs by that id.
"""

from collections.abc import Sequence

from postingengine.common.faults import invalid
from postingengine.common.ids import Id, as_id
from postingengine.common.leg_ids import leg_id
from postingengine.common.rows import Flag
from postingengine.common.transfers import Transfer, copy_with


def legs_from_sources(sources: Sequence[Id], payment: Transfer) -> list[Transfer]:
    """Return the legs that pay or reserve `payment` from `sources` in order, for `post_chain`. Nothing is posted yet.

    The legs copy all fields of `payment` except its debit account. Raises `InvalidItem`.
    """
    require_sources(sources)
    if len({as_id(source, "sources") for source in sources}) < len(sources):
        raise invalid("sources must not name an account twice", "sources")
    legs = []
    for index, source in enumerate(sources):
        flags = payment.flags | Flag.REMAINDER if index else payment.flags
        if index < len(sources) - 1:
            flags |= Flag.BALANCING_DEBIT
        legs.append(copy_with(payment, debit=source, id=derive_leg_id(payment.id, index), flags=flags))
    return legs


def require_sources(sources: Sequence[Id]) -> None:
    """Raise `InvalidItem` unless the sources are a valid list of accounts."""
    if isinstance(sources, str | bytes) or not isinstance(sources, Sequence) or not sources:
        raise invalid(f"sources must be a list of one or more account ids; got {sources!r}", "sources")


def derive_leg_id(chain_id: Id, index: int) -> Id:
    """Return the id of a leg in a chain with several sources."""
    return leg_id(chain_id, f"source:{index}") if index else chain_id
