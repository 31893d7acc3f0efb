"""Builds the chains that pay or reserve an amount from several accounts in order, and that end such a hold.

A payment has one leg per source, and each leg states the whole amount. Every source except the last pays what it has
available, and the last one pays the rest or refuses the chain. The engine determines these parts in one atomic step.

The first leg has the payment's own id, so `chain` finds all legs by that id.
"""

from collections.abc import Sequence
from dataclasses import replace

from postingengine.amounts import AMOUNT_ALL
from postingengine.faults import invalid
from postingengine.ids import Id, as_id, new_returned_id
from postingengine.shares import leg_id
from postingengine.statements import StoredTransfer
from postingengine.transfers import Flag, Kind, Transfer


def legs_from_sources(sources: Sequence[Id], payment: Transfer) -> list[Transfer]:
    """Return the legs that pay or reserve `payment` from `sources` in order, for `post_chain`. Nothing is posted yet.

    The legs copy all fields of `payment` except its debit account. Raises `InvalidItem`.
    """
    if isinstance(sources, str | bytes) or not isinstance(sources, Sequence) or not sources:
        raise invalid(f"sources must be a list of one or more account ids; got {sources!r}", "sources")
    if len({as_id(source, "sources") for source in sources}) < len(sources):
        raise invalid("sources must not name an account twice", "sources")
    legs = []
    for index, source in enumerate(sources):
        flags = payment.flags | (Flag.REMAINDER if index else Flag.NONE)
        flags |= Flag.BALANCING_DEBIT if index < len(sources) - 1 else Flag.NONE
        legs.append(replace(payment, debit=source, id=_derive_id(payment.id, index), flags=flags))
    return legs


def commit_legs(hold: Sequence[StoredTransfer], amount: int = AMOUNT_ALL, *, id: Id | None = None) -> list[Transfer]:
    """Return the legs that commit `amount` minor units of a hold from several sources, and release the rest.

    `hold` is the result of `chain`. The sources pay in their original order. The legs depend only on the
    reservations' totals, which a commit does not change, so a retry with the same `id` commits once. Raises
    `InvalidItem`.
    """
    if amount <= 0:
        raise invalid(f"amount must be above zero; got {amount}. To commit nothing, release the hold", "amount")
    reservations, chain_id = _read_reservations(hold), new_returned_id() if id is None else id
    legs, unpaid = [], amount
    for index, (reservation, stored) in enumerate(zip(reservations, hold, strict=True)):
        total = stored.moved if stored.adjusted_amount is None else stored.adjusted_amount
        if amount == AMOUNT_ALL:
            part = AMOUNT_ALL if total else 0
        else:
            part = unpaid if index == len(hold) - 1 else min(unpaid, total)
            unpaid -= part
        own_id = _derive_id(chain_id, index)
        legs.append(reservation.commit(part, id=own_id) if part else reservation.release(id=own_id))
    return legs


def release_legs(hold: Sequence[StoredTransfer], *, id: Id | None = None) -> list[Transfer]:
    """Return the legs that release a hold from several sources. `hold` is the result of `chain`.

    Raises `InvalidItem`.
    """
    chain_id = new_returned_id() if id is None else id
    return [
        reservation.release(id=_derive_id(chain_id, index))
        for index, reservation in enumerate(_read_reservations(hold))
    ]


def _read_reservations(hold: Sequence[StoredTransfer]) -> list[Transfer]:
    reservations = [stored.transfer for stored in hold if isinstance(stored.transfer, Transfer)]
    if not hold or len(reservations) < len(hold) or any(leg.kind != Kind.RESERVE for leg in reservations):
        raise invalid("the hold is unknown, or has a leg that is not a reservation; check its id", "hold")
    if not all(leg.flags & Flag.REMAINDER for leg in reservations[1:]):
        raise invalid("the chain has unrelated reservations; commit or release each one by its own id", "hold")
    return reservations


def _derive_id(chain_id: Id, index: int) -> Id:
    return leg_id(chain_id, f"source:{index}") if index else chain_id
