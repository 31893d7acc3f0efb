"""Formats the fields of a stored transfer for display."""

from apps.common.connection import name_of
from engine.core.records import AMOUNT_ALL
from postingengine.amounts import unsigned
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, StoredTransfer, Transfer, TransferKind


def outcome_of(one: StoredTransfer) -> str:
    """Return how it ended; empty while that is not decided, or not known."""
    return name_of(Outcome, one.outcome)


def is_refused_somewhere(one: StoredTransfer) -> bool:
    """Whether it was refused for a reason that nobody who answers knows."""
    return not one.outcome and one.chain_state == ChainState.CHAIN_STATE_REFUSED


def reversed_not_told(one: StoredTransfer) -> str:
    """Say why nobody who answers knows how much of it was reversed; empty where that is known, or it is not decided."""
    if not one.outcome or one.HasField("reversed"):
        return ""
    return f"not known: group {one.coordinator}, which decides that, does not answer"


def kind_of(one: StoredTransfer) -> str:
    """Return what it does."""
    return name_of(TransferKind, one.transfer.kind)


def asks_for_all(asked: Transfer) -> bool:
    """Whether it is for all that is left, whatever that is."""
    return asked.kind == TransferKind.TRANSFER_KIND_RELEASE or unsigned(asked.amount) == AMOUNT_ALL


def units_of(one: StoredTransfer) -> int:
    """Return what it moved, held or gave back, minor units; of what did not take effect what was asked for."""
    if outcome_of(one) == "POSTED":
        return unsigned(one.moved)
    return AMOUNT_ALL if asks_for_all(one.transfer) else unsigned(one.transfer.amount)


def reservation_of(one: StoredTransfer) -> str:
    """Return how far a reservation is; empty of all else."""
    return name_of(ReservationState, one.reservation_state)


def chain_of(one: StoredTransfer) -> str:
    """Return how far its chain is; empty of a transfer that stands alone."""
    return name_of(ChainState, one.chain_state)
