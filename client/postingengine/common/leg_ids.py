"""Derives the ids of an order's legs.

`leg_id` must never change, not even for an order with a placement key, because a retry can come from an earlier or a
later release than its first attempt. A program therefore requests keyed leg ids explicitly, with `id_for` or
`key_legs`. `tests/conformance/test_retries_across_releases.py` covers both directions.
"""

import unicodedata
import uuid

from postingengine.common.faults import invalid, wrong_type
from postingengine.common.ids import Id, as_id, copy_placement_key, has_placement_key, hash_name
from postingengine.common.spelling import format_id


def leg_id(order: Id, label: str) -> uuid.UUID:
    """Return the id of the leg of an order that `label` names, such as "fee" or "sale:ann".

    It is the id of the name ORDER/LABEL, where ORDER is the order's id as a lowercase UUID. Every client can therefore
    derive the same id. It never has a placement key; `id_for` keeps the order's key. Raises `InvalidItem` if the label
    is empty or has surrounding whitespace.

    If a chain's legs depend on its amount, as after a split, give the first leg a fixed id such as `order`. Otherwise a
    retry with another amount may share no id with the first attempt, and both would post. Label the other legs by
    position ("1", "2" and so on) or by credit account, so that `reverse` does not mistake the order for its first leg.
    """
    if not isinstance(label, str):
        raise wrong_type(f'a leg\'s label must be a str, such as "fee"; got a {type(label).__name__}', "label")
    if not label or label != label.strip():
        raise invalid(f"a leg's label must not be empty or have surrounding whitespace; got {label!r}", "label")
    return uuid.UUID(bytes=hash_label(as_id(order, "order"), unicodedata.normalize("NFC", label)))


def hash_label(order: bytes, label: str) -> bytes:
    """Return the bytes of `leg_id` for a valid label that is in Unicode's form NFC."""
    return hash_name(f"{format_id(order)}/{label}")


def id_for(parent: Id, label: str) -> uuid.UUID:
    """Return the permanent id that `label` names within `parent`, with the placement key of `parent`.

    Use `id_for(payer, "order-17")` for a payment, and `id_for(payment, "fee")` for its further legs. The payer's group
    can check such ids without another group. One label gives different ids for different parents.

    Raises `InvalidItem` if `parent` has no placement key, or if the label is empty or has surrounding whitespace.
    """
    return uuid.UUID(bytes=copy_placement_key(require_placement_key(parent, "parent"), leg_id(parent, label).bytes))


def require_placement_key(id: Id, field: str) -> bytes:
    """Return the 16 bytes of an id. Raises `InvalidItem`, naming `field`, if the id has no placement key."""
    if not has_placement_key(id_bytes := as_id(id, field)):
        got = uuid.UUID(bytes=id_bytes)
        raise invalid(f"{field} must have a placement key, as key:KEY~NAME has, to pass it on; got {got}", field)
    return id_bytes
