"""Recognizes the chain of a payment by the ids of its legs, so that a redaction can cover the whole payment.

The ids are the stored fact, because a payment to one destination and a payment of release 0.5.0 have no terms. The id
of a payment's second leg is a hash of the payment's id and a label, and every label that this leg can have is tried.
Another chain matches only if its caller has derived its ids in the same way, which marks that chain as one payment.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from postingengine.common.amounts import unsigned
from postingengine.common.ids import copy_placement_key
from postingengine.common.leg_ids import hash_label
from postingengine.common.spelling import format_id
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer

DESTINATIONS_MAX: Final = 1000
_LABELS: Final = ("source:{}", "{}", "share:{}", "part:{}", "basket:{}", "extension:{}")
_FIRST_NUMBERS: Final = range(8)
"""The numbers that are tried for every label. A chain from PostTransfers may start at another number than 1."""


def is_payment(id: bytes, legs: Sequence[StoredTransfer]) -> bool:
    """Return whether the ids of a chain's further legs derive from `id`, as `engine.payments.new_legs` says."""
    transfers = [leg.transfer for leg in legs]
    leg_ids = {transfer.id for transfer in transfers} - {id}
    derived_ids = (hash_label(id, label) for label in _list_labels(id, transfers))
    return any(leg_id in leg_ids or copy_placement_key(id, leg_id) in leg_ids for leg_id in derived_ids)


def _list_labels(id: bytes, transfers: Sequence[Transfer]) -> Iterator[str]:
    yield from (label.format(number) for number in _FIRST_NUMBERS for label in _LABELS)
    yield from (format_id(transfer.followed) for transfer in transfers if transfer.followed)
    position = next((index for index, transfer in enumerate(transfers) if transfer.id == id), 0)
    for first in transfers[position : position + 1]:
        # A share that leaves `via` has the position of its destination, and a share that rounds to zero has no leg.
        onward = [transfer for transfer in transfers[position + 1 :] if transfer.debit_account == first.credit_account]
        if sum(unsigned(transfer.amount) for transfer in onward) == unsigned(first.amount):
            yield from (f"share:{number}" for number in range(len(_FIRST_NUMBERS), DESTINATIONS_MAX))
