"""Recognizes the chain of a payment by the ids of its legs, so that a redaction can cover the whole payment."""

from collections.abc import Sequence
from typing import Final

from postingengine.common.ids import copy_placement_key, id_of_name
from postingengine.common.spelling import format_id
from postingengine.v1.transfer_pb2 import StoredTransfer

_LABELS: Final = ("source:{}", "{}", "share:{}", "part:{}", "basket:{}", "extension:{}")
_FIRST_NUMBERS: Final = range(8)
"""The numbers of which one is in the label of a payment's early legs. A share that rounds to zero has no leg."""


def is_payment(id: bytes, legs: Sequence[StoredTransfer]) -> bool:
    """Return whether the ids of a chain's further legs derive from `id`, as `engine.payments.new_legs` says."""
    leg_ids = {leg.transfer.id for leg in legs} - {id}
    labels = [label.format(number) for label in _LABELS for number in _FIRST_NUMBERS]
    labels += [format_id(leg.transfer.followed) for leg in legs[: len(_FIRST_NUMBERS)] if leg.transfer.followed]
    derived_ids = (id_of_name(f"{format_id(id)}/{label}").bytes for label in labels)
    return any(leg_id in leg_ids or copy_placement_key(id, leg_id) in leg_ids for leg_id in derived_ids)
