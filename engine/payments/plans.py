"""The stored plan of a later request: the request's own fields, and the transfers that were computed for it.

These structs are stored, so append fields with defaults and never change one. They hold no description and no metadata,
because those must be erasable. Amounts are decimal strings, because msgpack has no integers of 128 bits.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

import msgspec

from engine.core.replanning import PlanFlag
from engine.messages.row_results import Rows, join_rows
from engine.payments.baskets import parse_named_amounts
from engine.payments.request_fields import Row, add_texts, convert_amount, convert_conditions
from engine.payments.terms import convert_field
from postingengine.common.ids import as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.leg_ids import hash_label
from postingengine.common.payments import Adjust, Commit, Pay, Payment, Refund, Release
from postingengine.common.rows import Kind
from postingengine.common.texts import reference_fields
from postingengine.common.transfers import time_ns
from postingengine.v1.outcomes import Outcome

_FROM_ORIGINALS, _REPLANNED = int(PlanFlag.FROM_ORIGINALS), int(PlanFlag.REPLANNED)
_KINDS: Final = {Commit: Kind.COMMIT, Release: Kind.RELEASE, Adjust: Kind.ADJUST, Refund: Kind.REVERSE}


class Change(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a later request. A request with the same id is a retry if its `Change` is equal."""

    kind: int
    amounts: tuple[str, str]
    """The amount or the sum of the destinations' amounts, and the total that an adjustment expects."""
    payments: tuple[bytes, ...]
    flags: tuple[int, bool, bool, bool]
    """The transfer flags, `keep_rest`, `backwards` and `up_to_available`."""
    expires_after_s: int
    code: int
    reference: tuple[bytes, str]
    effective_at: int
    chain: tuple[bytes, bool]
    """A digest of the conditions and of any named destinations, and `keyed_legs`."""


_CONFLICTS: Final = (
    Outcome.ID_REUSED_WITH_DIFFERENT_KIND,
    Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT,
    Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID,
    Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS,
    Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT,
    Outcome.ID_REUSED_WITH_DIFFERENT_CODE,
    Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE,
    Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT,
    Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN,
)
"""The conflict for each field of `Change`."""


class Base(msgspec.Struct, frozen=True, array_like=True):
    """A payment that a plan was computed from, with its coordinator and its version at that time."""

    payment: bytes
    group: int
    version: int


class Plan(msgspec.Struct, frozen=True, array_like=True):
    """Everything that another server needs to post a later request."""

    request: bytes
    """The request's id for its first plan, and otherwise the `successor` of its previous plan."""
    change: Change
    bases: tuple[Base, ...]
    """The payments in ascending order of their ids. The plan counts only after it is appended to all of them."""
    chain: tuple[Row, ...]
    condition_count: int
    extensions: tuple[Row, ...]
    extends_first: bool
    other_total: str
    caller: str
    text_key: bytes = b""
    """The key of the request's description and metadata, or empty."""
    text_group: int = 0
    """The group that stores those texts. It also stores the chain, so that a redaction reaches it."""
    has_alternatives: bool = False
    """Whether another state of the payment could give the request other legs (`engine.core.replanning`)."""
    is_replanned: bool = False
    """Whether an earlier plan of the request had other legs, which have claimed the request's id."""

    @property
    def successor(self) -> bytes:
        """The name under which the log stores the request's next plan, if this plan is withdrawn."""
        return hash_label(self.request, "next plan")

    def list_first_rows(self, description: str, metadata: Mapping[str, str]) -> Rows:
        """Return the rows that are posted first, with their texts: the chain, and any extensions that go ahead."""
        chain = add_texts(self.chain, self.condition_count, description, metadata)
        rows = join_rows([add_texts(self.extensions, 0, description, metadata), chain]) if self.extends_first else chain
        return Rows(rows.packed, rows.texts, _FROM_ORIGINALS * self.has_alternatives | _REPLANNED * self.is_replanned)


encode_plan: Final = msgspec.msgpack.Encoder().encode
decode_plan: Final = msgspec.msgpack.Decoder(Plan).decode


def list_followed_ids(payment: Payment) -> list[bytes]:
    """Return the ids of the earlier payments on whose state a request depends."""
    action = payment.action
    if isinstance(action, Pay):
        return []
    return [as_id(id, "payment") for id in (action.payment, *(action.others if isinstance(action, Refund) else ()))]


def describe_change(payment: Payment, ledger: Ledger) -> Change:
    """Return the identity of a later request. Raises `InvalidItem`."""
    action, expected, timeout_s = payment.action, "", 0
    if isinstance(action, Adjust):
        expected = (
            ""
            if action.expected_total is None
            else str(convert_field(action.expected_total, ledger.scale, "expected_total"))
        )
        timeout_s = action.expires_after_s
    refund_options = (action.backwards, action.up_to_available) if isinstance(action, Refund) else (False, False)
    details: list[object] = [
        (as_id(item.account), str(item.at_least), str(item.at_most), item.available)
        for item in convert_conditions(payment, ledger)
    ]
    if destinations := getattr(action, "destinations", ()):
        named = parse_named_amounts(payment, destinations, ledger.scale)
        amount = sum(item.amount for item in named)
        details += ((item.account, str(item.amount), item.keeps_fees) for item in named)
    else:
        amount = convert_amount(payment, ledger)
    return Change(
        int(_KINDS[type(action)]),
        (str(amount), expected),
        tuple(list_followed_ids(payment)),
        (int(payment.flags), isinstance(action, Commit) and action.keep_rest, *refund_options),
        timeout_s,
        payment.code,
        (b"", "") if payment.reference is None else reference_fields(payment.reference),
        time_ns(payment.effective_at, "effective_at"),
        (blake2b(encode_plan(details), digest_size=16).digest() if details else b"", payment.keyed_legs),
    )


def find_conflict(change: Change, stored: Change) -> Outcome | None:
    """Return the conflict for the first field in which two requests differ, or None if one is a retry of the other."""
    fields = zip(_CONFLICTS, msgspec.structs.astuple(change), msgspec.structs.astuple(stored), strict=True)
    return next((conflict for conflict, own_value, stored_value in fields if own_value != stored_value), None)
