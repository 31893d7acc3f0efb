"""Formats the fields of a stored transfer for display."""

from apps.common.connection import name_of
from engine.core.records import AMOUNT_ALL
from postingengine.amounts import unsigned
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, StoredTransfer, Transfer, TransferKind


def outcome_of(one: StoredTransfer) -> str:
    """Return the name of a transfer's outcome, or "" if the outcome is undecided or unknown."""
    return name_of(Outcome, one.outcome)


def is_refused_somewhere(one: StoredTransfer) -> bool:
    """Return whether a transfer was refused for a reason that none of the responding groups knows."""
    return not one.outcome and one.chain_state == ChainState.CHAIN_STATE_REFUSED


def reversed_not_told(one: StoredTransfer) -> str:
    """Explain why a transfer's reversed amount is unknown. Returns "" if it is known or the transfer is undecided."""
    if not one.outcome or one.HasField("reversed"):
        return ""
    return f"not known: group {one.coordinator}, which decides that, does not answer"


def kind_of(one: StoredTransfer) -> str:
    """Return the name of a transfer's kind, such as POST or RESERVE."""
    return name_of(TransferKind, one.transfer.kind)


def asks_for_all(asked: Transfer) -> bool:
    """Return whether a transfer requests the entire remaining amount rather than a fixed amount."""
    return asked.kind == TransferKind.TRANSFER_KIND_RELEASE or unsigned(asked.amount) == AMOUNT_ALL


def units_of(one: StoredTransfer) -> int:
    """Return the amount that a transfer moved, reserved or released, in minor units.

    If the transfer did not take effect, return the requested amount.
    """
    if outcome_of(one) == "POSTED":
        return unsigned(one.moved)
    return AMOUNT_ALL if asks_for_all(one.transfer) else unsigned(one.transfer.amount)


def reservation_of(one: StoredTransfer) -> str:
    """Return the name of a reservation's state, or "" if the transfer is not a reservation."""
    return name_of(ReservationState, one.reservation_state)


def chain_of(one: StoredTransfer) -> str:
    """Return the name of the state of a transfer's chain or cross-group transaction, or "" if it has neither."""
    return name_of(ChainState, one.chain_state)
