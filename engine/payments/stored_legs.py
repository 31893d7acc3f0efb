"""The fields of a stored transfer that the rules of payments need."""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from engine.core.conditions import CONDITION_FLAGS
from engine.core.cross_group.move_legs import is_move_leg
from postingengine.common.amounts import unsigned
from postingengine.common.ids import NO_ID
from postingengine.common.rows import Kind
from postingengine.v1.outcomes import Outcome
from postingengine.v1.transfer_pb2 import (
    CHAIN_STATE_OPEN,
    RESERVATION_STATE_COMMITTED,
    RESERVATION_STATE_EXPIRED,
    RESERVATION_STATE_RELEASED,
    StoredTransfer,
)

_CONDITION_FLAGS: Final = int(CONDITION_FLAGS)
_ENDED_STATES: Final = frozenset({RESERVATION_STATE_COMMITTED, RESERVATION_STATE_RELEASED, RESERVATION_STATE_EXPIRED})


class Leg(msgspec.Struct, array_like=True, gc=False):
    """A stored transfer with its current state. All amounts are in minor units."""

    id: bytes
    debit: bytes
    credit: bytes
    followed: bytes
    kind: int
    flags: int
    ledger: int
    amount: int
    """The requested amount."""
    reference: bytes
    reference_text: str
    outcome: int
    """The outcome, or 0 while a cross-group transaction is undecided."""
    moved: int
    timestamp: int
    coordinator: int
    is_in_chain: bool
    reversed: int | None = 0
    """For a post or commit, the amount that was reversed, or None if its coordinator did not respond."""
    expected_total: int | None = None
    state: int = 0
    """The `ReservationState`. This field and the following fields describe a successful reservation."""
    total: int = 0
    """The amount after all adjustments, including any committed part."""
    remaining: int = 0
    committed: int = 0
    given_back: int = 0
    is_adjusted: bool = False
    is_extended: bool = False
    """Whether an adjustment has replaced the deadline."""

    @property
    def is_posted(self) -> bool:
        """Whether the transfer has taken effect."""
        return self.outcome == Outcome.POSTED

    @property
    def is_condition(self) -> bool:
        """Whether the transfer only tests a balance."""
        return self.kind == Kind.POST and self.flags & _CONDITION_FLAGS == _CONDITION_FLAGS

    @property
    def has_ended(self) -> bool:
        """Whether the reservation was committed, was released or has expired."""
        return self.state in _ENDED_STATES

    @property
    def uncommitted(self) -> int:
        """The part of the reservation that no commit has taken, even if that part is no longer reserved."""
        return max(0, self.total - self.committed) if self.has_ended else self.remaining

    @property
    def has_changed(self) -> bool:
        """Whether a dependent transfer or an expiry may have changed the transfer."""
        if self.kind == Kind.RESERVE:
            return self.has_ended or self.is_adjusted or self.remaining != self.moved or self.committed > 0
        return self.reversed != 0


def convert_leg(stored: StoredTransfer) -> Leg:
    """Return the message of a stored transfer as a `Leg`."""
    transfer, chain_state = stored.transfer, stored.chain_state
    leg = Leg(
        transfer.id,
        transfer.debit_account,
        transfer.credit_account,
        transfer.followed or NO_ID,
        transfer.kind,
        sum(transfer.flags[:]),
        transfer.ledger,
        unsigned(transfer.amount),
        transfer.reference,
        transfer.reference_text,
        0 if chain_state == CHAIN_STATE_OPEN else stored.outcome,
        unsigned(stored.moved),
        stored.timestamp,
        stored.coordinator if stored.HasField("coordinator") else stored.group,
        bool(chain_state),
    )
    if leg.kind in (Kind.POST, Kind.COMMIT):
        leg.reversed = unsigned(stored.reversed) if stored.HasField("reversed") else None
    elif transfer.HasField("expected_total"):
        leg.expected_total = unsigned(transfer.expected_total)
    elif state := stored.reservation_state:
        leg.state, leg.is_adjusted = state, stored.HasField("adjusted_amount")
        leg.total = unsigned(stored.adjusted_amount) if leg.is_adjusted else leg.moved
        leg.remaining, leg.committed = unsigned(stored.remaining), unsigned(stored.committed)
        leg.given_back, leg.is_extended = unsigned(stored.given_back), bool(stored.adjusted_deadline)
    return leg


def convert_chain(chain: Iterable[StoredTransfer]) -> list[Leg]:
    """Return the legs of a stored chain, without its conditions and without the moves between buckets."""
    return [leg for leg in map(convert_leg, chain) if not (leg.is_condition or is_move_leg(leg.debit, leg.credit))]


def has_several_payees(legs: Sequence[Leg]) -> bool:
    """Return whether the legs credit more than one account."""
    return any(leg.credit != legs[0].credit for leg in legs)
