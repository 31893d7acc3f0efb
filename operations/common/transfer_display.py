"""Formats the fields of a stored transfer for display."""

from collections import Counter
from collections.abc import Callable, Iterable

import postingengine
from engine.core.conditions import AT_MOST, AVAILABLE, CONDITION_FLAGS, NEGATIVE
from engine.core.formats.records import AMOUNT_ALL, Flag
from engine.formatting import NS_PER_S
from operations.common.connection import enum_value_name
from postingengine.common.amounts import unsigned
from postingengine.messages import stored_transfer
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, StoredTransfer, Transfer, TransferKind


def outcome_name(stored: StoredTransfer) -> str:
    """Return the name of a transfer's outcome, or "" if the outcome is undecided or unknown."""
    return enum_value_name(Outcome, stored.outcome)


def is_refused_for_unknown_reason(stored: StoredTransfer) -> bool:
    """Return whether a transfer was refused for a reason that none of the responding groups knows."""
    return not stored.outcome and stored.chain_state == ChainState.CHAIN_STATE_REFUSED


def explain_unknown_reversed_amount(stored: StoredTransfer) -> str:
    """Explain why a transfer's reversed amount is unknown. Returns "" if it is known or the transfer is undecided."""
    if not stored.outcome or stored.HasField("reversed"):
        return ""
    return f"not known: group {stored.coordinator}, which coordinates the transfer, does not answer"


def expiry_time_ns(stored: StoredTransfer) -> int:
    """Return when a reservation expires after its adjustments, or 0 if it never does."""
    timeout_ns = stored.transfer.timeout_s * NS_PER_S
    return stored.adjusted_deadline or (stored.timestamp + timeout_ns if timeout_ns else 0)


def kind_name(stored: StoredTransfer) -> str:
    """Return the name of a transfer's kind, such as POST or RESERVE."""
    return enum_value_name(TransferKind, stored.transfer.kind)


def describe_condition(stored: StoredTransfer, format_amount: Callable[[int], str]) -> str:
    """Return a phrase such as "balance >= 5.00" for a condition, or "" for a transfer."""
    request = stored.transfer
    if sum(request.flags) & CONDITION_FLAGS != CONDITION_FLAGS:
        return ""
    balance = "available" if request.code & AVAILABLE else "balance"
    bound = -unsigned(request.amount) if request.code & NEGATIVE else unsigned(request.amount)
    return f"{balance} {'<=' if request.code & AT_MOST else '>='} {format_amount(bound)}"


def list_overrides(flags: int) -> list[str]:
    """Return the names of the flags that bypass limits, FORCE and LIMIT_EXEMPT, among a transfer's flag bits."""
    return [str(flag.name) for flag in (Flag.FORCE, Flag.LIMIT_EXEMPT) if flags & flag]


def requests_remaining_amount(transfer: Transfer) -> bool:
    """Return whether a transfer requests the entire remaining amount of a reservation or original transfer, rather than
    a fixed amount.
    """
    return transfer.kind == TransferKind.TRANSFER_KIND_RELEASE or unsigned(transfer.amount) == AMOUNT_ALL


def display_amount(stored: StoredTransfer) -> int:
    """Return the amount that a transfer moved, reserved or released, in minor units.

    For an adjusted reservation, that is its current total. If the transfer did not take effect, return the requested
    amount.
    """
    if stored.HasField("adjusted_amount"):
        return unsigned(stored.adjusted_amount)
    if outcome_name(stored) == "POSTED":
        return unsigned(stored.moved)
    return AMOUNT_ALL if requests_remaining_amount(stored.transfer) else unsigned(stored.transfer.amount)


def reservation_state_name(stored: StoredTransfer) -> str:
    """Return the name of a reservation's state, or "" if the transfer is not a reservation."""
    return enum_value_name(ReservationState, stored.reservation_state)


def chain_state_name(stored: StoredTransfer) -> str:
    """Return the state name of the chain of linked transfers or cross-group transaction that contains a transfer, or ""
    if there is none.
    """
    return enum_value_name(ChainState, stored.chain_state)


def is_empty_leg(stored: StoredTransfer) -> bool:
    """Return whether a transfer took effect without moving, reserving or releasing anything."""
    return outcome_name(stored) == "POSTED" and not display_amount(stored)


def describe_chain(legs: Iterable[StoredTransfer], format_amount: Callable[[int, int], str]) -> str:
    """Return a phrase such as "moved 40.00 EUR" for a chain. `format_amount` takes minor units and a ledger number."""
    decoded_legs, reserved = list[postingengine.StoredTransfer](), Counter[int]()
    for leg in legs:
        if not leg.outcome and not is_refused_for_unknown_reason(leg):
            return "has no outcome yet"
        decoded_legs.append(stored_transfer(leg))
        if kind_name(leg) == "RESERVE" and outcome_name(leg) == "POSTED":
            reserved[leg.transfer.ledger] += display_amount(leg)
    phrases = [
        f"{verb} " + " and ".join(format_amount(amount, ledger) for ledger, amount in amounts.items())
        for verb, amounts in (("moved", postingengine.amounts_moved(decoded_legs)), ("reserved", reserved))
        if amounts
    ]
    return ", and ".join(phrases) or "moved no money"
