"""Builds the chain that pays or reserves an amount from several accounts in order.

A payment has one leg per source, and each leg states the whole amount. Every source except the last pays what it has
available, and the last one pays the rest. That source can go negative, unless its balance limit refuses the whole
payment. The engine determines these parts in one atomic step.

The first leg has the payment's own id, so `chain` finds all legs by that id.
"""

from collections.abc import Sequence
from typing import Final

from postingengine.common.faults import invalid
from postingengine.common.ids import Id, as_id
from postingengine.common.leg_ids import leg_id
from postingengine.common.rows import Flag
from postingengine.common.transfers import Transfer, copy_with

_BALANCING: Final = int(Flag.BALANCING_DEBIT)
_REMAINDER: Final = int(Flag.REMAINDER)


def legs_from_sources(sources: Sequence[Id], payment: Transfer) -> list[Transfer]:
    """Return the legs that pay or reserve `payment` from `sources` in order, for `post_chain`. Nothing is posted yet.

    The legs copy all fields of `payment` except its debit account. Raises `InvalidItem`.
    """
    require_sources(sources)
    source_flags = list_source_flags([as_id(source, "sources") for source in sources])
    return [
        copy_with(payment, debit=source, id=derive_leg_id(payment.id, index), flags=Flag(payment.flags | flags))
        for index, (source, flags) in enumerate(zip(sources, source_flags, strict=True))
    ]


def list_source_flags(sources: Sequence[bytes]) -> list[int]:
    """Return the flags that make each source pay in its turn. Raises `InvalidItem` if an account is repeated."""
    if len(set(sources)) < len(sources):
        raise invalid("sources must not name an account twice", "sources")
    return [_REMAINDER * (index > 0) | _BALANCING * (index < len(sources) - 1) for index in range(len(sources))]


def require_sources(sources: Sequence[Id]) -> None:
    """Raise `InvalidItem` unless the sources are a valid list of accounts."""
    if isinstance(sources, str | bytes) or not isinstance(sources, Sequence) or not sources:
        raise invalid(f"sources must be a list of one or more account ids; got {sources!r}", "sources")


def derive_leg_id(chain_id: Id, index: int) -> Id:
    """Return the id of a leg in a chain with several sources."""
    return leg_id(chain_id, f"source:{index}") if index else chain_id
