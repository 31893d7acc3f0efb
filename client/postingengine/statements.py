"""Types for reading history: statement entries, past balances and stored transfers."""

from collections.abc import Iterable
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from typing import NamedTuple

from postingengine.accounts import ReadPoint
from postingengine.common.amounts import whole_units
from postingengine.common.id_bytes import IdBytes
from postingengine.common.metadata import NO_METADATA, Metadata
from postingengine.common.rows import Kind
from postingengine.common.transfers import Transfer
from postingengine.shared import Extended
from postingengine.v1.outcomes import Outcome


class Basis(IntEnum):
    """Whether a statement or a past balance is based on booking time or on value date."""

    BOOKED = 1
    """Use the booking time, `timestamp`."""
    VALUE = 2
    """Use the value date, `effective_at`."""


class Side(IntEnum):
    """Whether an entry debits or credits the account."""

    DEBIT = 1
    """The entry debits the account, which lowers its posted balance."""
    CREDIT = 2
    """The entry credits the account, which raises its posted balance."""


class ChainState(IntEnum):
    """The state of a chain, which is a set of linked transfers that all take effect or all fail."""

    NONE = 0
    """The transfer is not part of a chain."""
    OPEN = 1
    """Some groups have prepared the chain, and the coordinator has not decided yet."""
    POSTED = 2
    """All legs took effect."""
    REFUSED = 3
    """No leg took effect."""


class ReservationState(IntEnum):
    """Whether a reservation is still open, or how it ended."""

    NONE = 0
    """The transfer is not a successful reservation."""
    OPEN = 1
    """An amount is still reserved."""
    COMMITTED = 2
    """The reservation was committed in full or in part, and nothing remains reserved."""
    RELEASED = 3
    """A release ended the reservation."""
    EXPIRED = 4
    """The reservation expired, and its remaining amount was released."""


class _Entry(NamedTuple):
    """The tuple fields of `Entry`."""

    transfer_id: IdBytes
    """Id of the transfer that caused the entry."""
    kind: Kind
    """The operation that the transfer performed."""
    side: Side
    """Whether the entry debits or credits the statement's account."""
    amount: int
    """The amount in minor units, never negative."""
    running_balance: int
    """The account's posted credits minus debits after this entry, in minor units.

    Entries count in the statement's order, by booking time or by value date.
    """
    counter_account: IdBytes
    """Id of the transfer's other account."""
    ledger: int
    """Number of the ledger."""
    code: int
    """The caller's category or reason for the transfer, 0 to 65535."""
    reference: IdBytes
    """The business key as 16 bytes, all zeros if there is none. A text reference is in `reference.text`."""
    followed: IdBytes
    """Id of the original transfer that this entry commits or reverses, or all zeros if there is none."""
    timestamp: int
    """Booking time in nanoseconds since the Unix epoch."""
    effective_at: int
    """Value date in nanoseconds since the Unix epoch."""
    group: int
    """The group that recorded the entry."""
    position: int
    """Position of the entry's record in the journal of `group`."""
    scale: int
    """Number of decimal places of the ledger, such as 2 for EUR."""


class Entry(Extended, _Entry):
    """One entry of an account statement."""

    description: str = ""
    """The transfer's description. Not a tuple field, because programs unpack the tuple."""
    reference_inherited: bool = False
    """Whether `reference` comes from the original transfer, because this commit or reversal has none of its own."""
    metadata: Metadata = NO_METADATA
    """The transfer's metadata."""
    request_id: IdBytes | None = None
    """With `payments`: the id of the payment, commit, release, adjustment or refund that the transfer is a leg of."""
    payment_id: IdBytes | None = None
    """With `payments`: the id of the payment that the transfer belongs to or changes, or None if it is unknown."""

    @property
    def booked_at(self) -> datetime:
        """The booking time as a UTC `datetime`, truncated to microseconds."""
        return datetime.fromtimestamp(self.timestamp // 1_000_000_000, UTC).replace(
            microsecond=self.timestamp // 1000 % 1_000_000
        )

    def whole(self, minor: int) -> Decimal:
        """Convert minor units to an exact `Decimal` of major units, as in `entry.whole(entry.amount)`."""
        return whole_units(minor, self.scale)


class _PostedBalance(NamedTuple):
    """The tuple fields of `PostedBalance`."""

    debits_posted: int
    """Total of all posted debits, in minor units."""
    credits_posted: int
    """Total of all posted credits, in minor units."""
    posted: int
    """Posted credits minus posted debits. May be negative."""
    read_at: ReadPoint
    """The point in the group's log that this read reflects."""


class PostedBalance(Extended, _PostedBalance):
    """An account's posted totals at a point in time, in minor units."""

    scale: int = 0
    """Number of decimal places of the ledger, such as 2 for EUR."""

    def __new__(
        cls, debits_posted: int, credits_posted: int, posted: int, read_at: ReadPoint, scale: int = 0
    ) -> PostedBalance:
        """Create the balance. `scale` is not a tuple field, because programs unpack the tuple."""
        balance = super().__new__(cls, debits_posted, credits_posted, posted, read_at)
        balance.scale = scale
        return balance

    def whole(self, minor: int) -> Decimal:
        """Convert minor units to an exact `Decimal` of major units, as in `balance.whole(balance.posted)`."""
        return whole_units(minor, self.scale)


class _StoredTransfer(NamedTuple):
    """The tuple fields of `StoredTransfer`."""

    transfer: Transfer
    """The transfer as requested, with its amount in minor units."""
    moved: int
    """Minor units moved; 0 if the transfer was refused or is undecided.

    For a reservation, the amount originally reserved, however it ended. For an adjustment, the new total.
    """
    outcome: Outcome
    """Whether the transfer took effect, or why it was refused."""
    timestamp: int
    """Booking time in nanoseconds since the Unix epoch."""
    group: int
    """The group from whose journal the transfer was read."""
    position: int
    """Position of the transfer's record in the journal of `group`."""
    leg: int
    """Zero-based index of the transfer within its chain, or 0 for an unlinked transfer."""
    chain_state: ChainState
    """The state of the chain that the transfer belongs to, if any."""
    reservation_state: ReservationState
    """For a reservation, whether it is still open or how it ended."""
    reversed: int | None
    """Minor units reversed so far, or None if the coordinator group did not respond."""


class Listed[T](list[T]):
    """A list of read results, with `read_at` saying how far each group's log had been applied when it was read."""

    def __init__(self, found: Iterable[T], read_at: tuple[ReadPoint, ...]) -> None:
        super().__init__(found)
        self.read_at = read_at
        """For each group that responded, the point in its log that the read reflects.

        A group that is missing here did not respond.
        """


class Page[T](list[T]):
    """One page of a search or statement: a list that also says where the next page begins."""

    next_cursor: str = ""
    """The `cursor` that resumes the same search after this page, in any client. It is empty on the last page."""
    is_unordered: bool = False
    """Whether the groups' times were too far apart for the page to show one point in time."""

    def __init__(self, items: Iterable[T] = (), next_cursor: str = "", *, is_unordered: bool = False) -> None:
        super().__init__(items)
        self.next_cursor, self.is_unordered = next_cursor, is_unordered


class StoredTransfer(Extended, _StoredTransfer):
    """A transfer as recorded in the journal, with its outcome and current state."""

    remaining: int = 0
    """For a reservation, the minor units that are still reserved."""
    committed: int | None = 0
    """For a reservation, the minor units committed so far, or None if unknown."""
    coordinator: int = 0
    """The group whose log decides the transfer's outcome."""
    duplicates: tuple[StoredTransfer, ...] = ()
    """Other transfers that took effect under the same id in unrelated groups, which is a bug in the caller."""
    given_back: int = 0
    """For a finished reservation, the minor units that were released instead of committed."""
    adjusted_amount: int | None = None
    """For a reservation that was adjusted, its total in minor units after the latest adjustment. Otherwise None."""
    adjusted_deadline: int = 0
    """For a reservation, the expiry time that an adjustment has set, or 0. See `expires_at`."""
    asked_by: str = ""
    """Only in a search by flags or caller: the name of the caller that sent the transfer, or "" if it is unknown."""
    annotations: Metadata = NO_METADATA
    """The current pairs that `annotate` has set."""
    annotations_version: int = 0
    """The number of changes that `annotate` and `redact_transfer` have applied to the transfer."""
    redacted: bool = False
    """Whether `redact_transfer` has removed the transfer's description, metadata and annotations."""
    request_id: IdBytes | None = None
    """With `payments`: the id of the payment, commit, release, adjustment or refund that the transfer is a leg of."""
    payment_id: IdBytes | None = None
    """With `payments`: the id of the payment that the transfer belongs to or changes, or None if it is unknown."""

    @property
    def expires_at(self) -> int | None:
        """When a reservation expires, in nanoseconds since the Unix epoch, or None if it has no expiry."""
        timeout_ns = self.transfer.expires_after_s * 1_000_000_000
        return self.adjusted_deadline or (self.timestamp + timeout_ns if timeout_ns else None)

    def __new__(
        cls,
        transfer: Transfer,
        moved: int,
        outcome: Outcome,
        timestamp: int,
        group: int,
        position: int,
        leg: int,
        chain_state: ChainState,
        reservation_state: ReservationState,
        reversed: int | None,
        remaining: int = 0,
        committed: int | None = 0,
        coordinator: int = 0,
        duplicates: tuple[StoredTransfer, ...] = (),
        given_back: int = 0,
    ) -> StoredTransfer:
        """Create the transfer.

        The arguments after `reversed` are not tuple fields, because programs unpack the tuple.
        """
        stored_transfer = super().__new__(
            cls,
            transfer,
            moved,
            outcome,
            timestamp,
            group,
            position,
            leg,
            chain_state,
            reservation_state,
            reversed,
        )
        stored_transfer.remaining, stored_transfer.committed, stored_transfer.coordinator = (
            remaining,
            committed,
            coordinator,
        )
        stored_transfer.duplicates, stored_transfer.given_back = duplicates, given_back
        return stored_transfer
