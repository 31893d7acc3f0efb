"""Computes the amount that a chain moved as a whole."""

from collections import Counter, defaultdict
from collections.abc import Iterable

from postingengine.ids import as_id
from postingengine.statements import StoredTransfer
from postingengine.transfers import Kind, Transfer
from postingengine.v1.outcomes import Outcome

_MOVING_KINDS = frozenset({Kind.POST, Kind.COMMIT, Kind.REVERSE})


def amounts_moved(legs: Iterable[StoredTransfer]) -> dict[int, int]:
    """Return the minor units that the legs from `chain` moved, by ledger number.

    The amount is the total by which the legs lowered balances, so money that an account passes on counts once. A
    payment of 60 from which the shop pays a fee of 2 has moved 60. Reservations, releases and legs that did not take
    effect move nothing, and a ledger with only such legs is omitted.
    """
    return sum_outflows((leg.transfer, leg.moved) for leg in legs if leg.outcome is Outcome.POSTED)


def sum_outflows(legs: Iterable[tuple[Transfer, int]]) -> dict[int, int]:
    """Return the result of `amounts_moved` for successful transfers, each with the minor units that it moved."""
    outflows = defaultdict[int, Counter[bytes]](Counter)
    for transfer, moved in legs:
        if transfer.kind in _MOVING_KINDS:
            amount = -moved if transfer.kind == Kind.REVERSE else moved
            outflows[int(transfer.ledger)][as_id(transfer.debit)] += amount
            outflows[int(transfer.ledger)][as_id(transfer.credit)] -= amount
    return {ledger: (+by_account).total() for ledger, by_account in outflows.items()}
