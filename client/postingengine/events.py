"""Types for the event stream: events, batches of events, and the cursors from which to resume."""

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from enum import IntEnum
from itertools import repeat
from sys import byteorder
from typing import Any, Final, NamedTuple

from postingengine.accounts import ControlChanges, Limits
from postingengine.annotations import AnnotationRevision, decode_annotation_revision
from postingengine.common.amounts import signed, unsigned
from postingengine.common.event_cursors import format_cursor, format_event_id, parse_cursor
from postingengine.common.faults import invalid
from postingengine.common.id_bytes import IdBytes
from postingengine.common.metadata import NO_METADATA, Metadata
from postingengine.common.rows import EVENT_RECORD, RECORD_BYTES
from postingengine.common.texts import reference_told
from postingengine.common.transfers import decode_flags
from postingengine.messages import decode_control_changes, limits_of
from postingengine.metadata import decode_metadata
from postingengine.results import OUTCOMES, TOOK_EFFECT_MAX
from postingengine.shared import Extended
from postingengine.statements import Side
from postingengine.v1.event_pb2 import EventPayment, EventTexts, SubscribeResponse
from postingengine.v1.outcomes import Outcome


class EventKind(IntEnum):
    """The type of a ledger event."""

    POST = 1
    """A transfer that moves money immediately."""
    RESERVE = 2
    """A reservation of money for a later commit or release."""
    COMMIT = 3
    """A commit of all or part of a reservation."""
    RELEASE = 4
    """A release of a reservation's remaining amount."""
    REVERSE = 5
    """A reversal of all or part of an earlier transfer."""
    ADJUST = 6
    """A change of a reservation's amount or expiry. `amount` is the new total, and `adjusted_by` is the change."""
    CREATE_ACCOUNT = 64
    """The creation of an account."""
    UPDATE_ACCOUNT = 65
    """An account's settings changed, or it was frozen, unfrozen or closed."""
    EXPIRE = 128
    """A reservation expired, and its remaining amount was released."""
    SETTINGS = 129
    """A group applied new cluster settings, such as a new ledger. Each group emits its own event."""
    ANNOTATE = 130
    """The annotations of the transfer `followed` changed. It is delivered only if `kinds` names it."""
    REDACT = 131
    """The transfer `followed` was redacted. It is delivered only if `kinds` names it, once from each group."""

    @classmethod
    def _missing_(cls, value: object) -> EventKind | None:
        """Create a member `EVENT_KIND_<number>` for a kind that a newer engine added."""
        if not isinstance(value, int) or not 0 <= value <= 0xFF:
            return None
        member = int.__new__(cls, value)
        member._name_, member._value_ = f"EVENT_KIND_{value}", value
        return cls._value2member_map_.setdefault(value, member)  # type: ignore[return-value]

    def __reduce_ex__(self, _: object) -> tuple[type, tuple[int]]:
        """Pickle the member by number, because another process may not know a newer engine's kinds."""
        return type(self), (self.value,)


class Place(NamedTuple):
    """The position in one group's journal from which an event stream resumes."""

    position: int
    """Journal position of the next event."""
    time: int
    """Journal time of the record before `position`.

    It lets the engine detect that the journal was restored or replaced.
    """

    @property
    def was_away(self) -> bool:
        """Whether the group was unavailable when the event stream started, so that its events begin at `time` instead
        of at a journal position.
        """
        return not self.position and bool(self.time)


class _Origin(NamedTuple):
    """The cluster that logged a group's events from a journal position on."""

    position: int
    cluster_id: str


_UNKNOWN_ORIGIN: Final = _Origin(0, "")


class EventEntry(NamedTuple):
    """The effect of a transfer or an expiry on one of its two accounts."""

    account: IdBytes
    """The account that the entry belongs to."""
    counterparty: IdBytes
    """The transfer's other account."""
    side: Side
    """The account's side. A REVERSE credits the debit account of its original."""
    change: int
    """The change of the posted balance (credits minus debits) in minor units. It is 0 if no money moved."""
    sequence: int
    """A number that increases, with gaps, along the entries that `Event.group` sends for the account."""


class _Event(NamedTuple):
    """The tuple fields of `Event`."""

    id: IdBytes
    """Id of the transfer or of the created account. For EXPIRE, the id of the reservation."""
    kind: EventKind
    """The type of the event."""
    debit: IdBytes
    """The debit account. For UPDATE_ACCOUNT, the updated account."""
    credit: IdBytes
    """The credit account of a transfer."""
    amount: int
    """Minor units moved, reserved or released.

    For a refusal, the requested amount. For an account event, the overdraft limit.
    """
    ledger: int
    """Number of the ledger."""
    code: int
    """The code that the caller gave the transfer, account or update, 0 to 65535."""
    outcome: Outcome
    """Whether the request took effect, or why it was refused."""
    reference: IdBytes
    """The business key as 16 bytes, all zeros if there is none. A text reference is in `reference.text`."""
    followed: IdBytes
    """Id of the original transfer that this event commits, releases, reverses, adjusts or annotates, or zeros."""
    timestamp: int
    """Booking time in nanoseconds since the Unix epoch."""
    effective_at: int
    """Value date in nanoseconds since the Unix epoch. Equals `timestamp` if the caller gave none."""
    requested: int
    """The requested amount. It differs from `amount` for a balancing transfer and for `AMOUNT_ALL`."""
    flags: int
    """The `Flag` bits of a transfer, or the `AccountFlag` bits of an account."""
    expires_after_s: int
    """For a RESERVE or ADJUST, the seconds until the reservation expires, if the request set them. Otherwise 0."""
    leg: int
    """Zero-based index of the transfer within its chain, or 0 for an unlinked transfer."""
    asked_by: str
    """Name of the caller that made the request. Empty if the engine acted itself or the caller is unknown."""
    group: int
    """The group that recorded the event."""
    position: int
    """Position in the group's journal. A group's events are delivered in this order."""
    description: str = ""
    """The description of the transfer or account, or an empty string."""


class Event(Extended, _Event):
    """One ledger event, such as a posted transfer or a created account.

    Use `event_id` to detect a redelivery, because a restored or promoted cluster reuses the positions of lost events.
    """

    before: Mapping[int, Place]
    """For each group, the journal position that the event stream had reached before this event's batch.

    Not a tuple field.
    """
    debit_balance: int | None = None
    """The debit account's posted balance after the transfer, in minor units.

    None unless `balances` was requested, the account exists and the caller may read it.
    """
    credit_balance: int | None = None
    """The credit account's posted balance after the transfer, in minor units.

    None unless `balances` was requested, the account exists and the caller may read it.
    """
    debit_limits: Limits | None = None
    """For an account event, the debit velocity limits that it sets, in minor units. `NO_LIMIT` removes a limit."""
    credit_limits: Limits | None = None
    """For an account event, the credit velocity limits that it sets, in minor units. `NO_LIMIT` removes a limit."""
    metadata: Metadata = NO_METADATA
    """The metadata of the transfer or of the new account. For UPDATE_ACCOUNT, see `replaces_metadata`."""
    replaces_metadata: bool = False
    """For UPDATE_ACCOUNT, whether the account's metadata is replaced with `metadata`, which may be empty."""
    new_description: str | None = None
    """For UPDATE_ACCOUNT, the account's new description, or None if the update keeps the description."""
    adjusted_by: int = 0
    """For an ADJUST that took effect, the new total minus the old total, in minor units."""
    controls: ControlChanges | None = None
    """For an account event, the blocks and other controls that it sets, or None if it sets none."""
    entry: EventEntry | None = None
    """In a stream of entries, the side that this delivery describes. Its `sequence` orders the deliveries."""
    redacted: bool = False
    """Whether a redaction hides texts of this event, which an earlier delivery may have had."""
    annotation: AnnotationRevision | None = None
    """For ANNOTATE, the change of the transfer's annotations."""
    owner: str = ""
    """For an account event that gives the account its owner, that owner."""

    _payment: EventPayment | None = None
    _journal_time: int = 0
    _origin: _Origin = _UNKNOWN_ORIGIN
    _resumes_at: Place | None = None
    """For the first of an event's two entries, a place that precedes the event."""

    __repr__ = _Event.__repr__

    @property
    def event_id(self) -> str:
        """The id of this event or entry. A redelivery has the same id, and no other event has it, even after a restore.

        Treat it as an opaque string.
        """
        number = self.position if self.entry is None else f"entry:{self.entry.sequence}"
        return format_event_id(self.group, number, *self._origin)

    @property
    def request_id(self) -> IdBytes | None:
        """The id of the payment, commit, release, adjustment or refund that this transfer is a leg of.

        It is None for an expiry and for an event without a transfer. It can be None unless `payments` was requested.
        """
        return self._choose_payment_id(self._payment.request_id if self._payment else b"")

    @property
    def payment_id(self) -> IdBytes | None:
        """The id of the payment that this transfer or expiry belongs to or changes. See `request_id` for None."""
        return self._choose_payment_id(self._payment.payment_id if self._payment else b"")

    def _choose_payment_id(self, reported: bytes) -> IdBytes | None:
        if reported:
            return IdBytes(reported)
        return self.id if self.kind <= EventKind.RESERVE and not self.leg else None

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that logged the event, which a restore keeps. It is "" if the server omits it."""
        return self._origin.cluster_id

    @property
    def journal_time(self) -> int:
        """When `group` recorded the event, in nanoseconds since the Unix epoch. It increases with `position`.

        It equals `timestamp`, except for a leg of a chain that another group booked first.
        """
        return self._journal_time or self.timestamp

    @property
    def cursor(self) -> str:
        """The cursor that resumes after this event. Store it with the result of your work and pass it to `events`."""
        # A cursor cannot point between the two entries of one event, so the first entry's cursor repeats that entry.
        place = self._resumes_at or Place(self.position + 1, self.journal_time)
        return cursor_of({**self.before, self.group: place})

    @property
    def account(self) -> IdBytes:
        """The account that was created or updated."""
        return self.debit if self.kind is EventKind.UPDATE_ACCOUNT else self.id

    @property
    def posted(self) -> bool:
        """Whether the request took effect."""
        return 1 <= self.outcome <= TOOK_EFFECT_MAX

    @property
    def booked_at(self) -> datetime:
        """The booking time as a UTC `datetime`, truncated to microseconds."""
        return datetime.fromtimestamp(self.timestamp // 1_000_000_000, UTC).replace(
            microsecond=self.timestamp // 1000 % 1_000_000
        )


class EventBatch:
    """A batch of events from one group. Iterate over it for `Event` objects, or use `packed` directly.

    An empty batch means that no matching event occurred up to `cursor`.
    """

    __slots__ = ("_answer", "as_of", "balances", "before", "group", "packed", "places", "worked_on")

    def __init__(self, answer: SubscribeResponse, packed: bytes, before: Mapping[int, Place]) -> None:
        self._answer, self.before = answer, before
        self.worked_on: Callable[[Event | EventBatch], None] | None = None
        """For a named subscription, the callback that marks an event or batch as processed."""
        self.balances: Mapping[tuple[bytes, int], int] = {}
        """Posted balances by (account, event timestamp), if `balances` was requested."""
        self.group: int = answer.group
        """The group whose journal holds these events."""
        self.packed = packed
        """The events as 128-byte records. `event.proto` describes the layout."""
        self.as_of: int = answer.as_of
        """All later events of this group have a later `journal_time`, in nanoseconds since the Unix epoch; 0 if
        unknown.
        """
        self.places: Mapping[int, Place] = {
            **before,
            **{position.group: Place(position.position, position.time) for position in answer.next},
        }
        """For each group, the journal position from which the event stream resumes after this batch."""

    def __len__(self) -> int:
        """Return the number of events."""
        return len(self.packed) // RECORD_BYTES

    def __bool__(self) -> bool:
        """Return whether the batch has any events."""
        return bool(self.packed)

    @property
    def cursor(self) -> str:
        """The cursor that resumes after this batch. Pass it to `events` or `event_batches`."""
        return cursor_of(self.places)

    @property
    def positions(self) -> array[int]:
        """The journal position of each event."""
        return _unpack_numbers("Q", self._answer.positions)

    @property
    def is_filtered_by_owner(self) -> bool:
        """Whether the stream has only some owners' events, because of `owners` or because of the caller's roles."""
        return self._answer.is_filtered_by_owner

    def list_other_owners_accounts(self) -> set[bytes]:
        """Return the debit and credit accounts in this batch that the stream's filter by owner does not match."""
        records = zip(EVENT_RECORD.iter_unpack(self.packed), self._answer.owner_sides, strict=False)
        return {fields[1 + bit] for fields, sides in records for bit in (0, 1) if not sides >> bit & 1}

    def parts(self, size: int) -> Iterator[EventBatch]:
        """Split the batch into batches of at most `size` events, so that the first events can be delivered before the
        balances for all events have been read.
        """
        if len(self) <= size:
            yield self
            return
        extras_by_part = defaultdict[int, list[tuple[str, Any]]](list)
        for name in _DETAIL_FIELDS:
            for extra_item in getattr(self._answer, name):
                extras_by_part[extra_item.event // size].append((name, extra_item))
        places_before = self.before
        for start_index in range(0, len(self), size):
            end = min(start_index + size, len(self))
            part_response = SubscribeResponse(
                group=self.group,
                callers=self._answer.callers,
                positions=self._answer.positions[8 * start_index : 8 * end],
                asked_by=self._answer.asked_by[2 * start_index : 2 * end],
                sides=self._answer.sides[start_index:end],
                owner_sides=self._answer.owner_sides[start_index:end],
                is_filtered_by_owner=self.is_filtered_by_owner,
                origins=self._answer.origins,
                as_of=self.as_of if end == len(self) else 0,
            )
            for name, extra_item in extras_by_part[start_index // size]:
                extra_copy = getattr(part_response, name).add()
                extra_copy.CopyFrom(extra_item)
                extra_copy.event -= start_index
            batch = EventBatch(
                part_response, self.packed[RECORD_BYTES * start_index : RECORD_BYTES * end], places_before
            )
            *_, last_event = batch._decode_events()
            batch.places = self.places if end == len(self) else places_of(last_event.cursor)
            yield batch
            places_before = batch.places

    def __iter__(self) -> Iterator[Event]:
        """Decode and yield the events. In a stream of entries, each event is yielded once per entry."""
        events, sides = self._decode_events(), self._answer.sides
        return self._split_into_entries(events, sides) if sides else events

    def _split_into_entries(self, events: Iterator[Event], sides: bytes) -> Iterator[Event]:
        # Each place has a time, by which the engine detects a cursor from a history that a restore has lost.
        place = self.before.get(self.group)
        for event, event_sides in zip(events, sides, strict=False):
            yield from _list_entries(event, event_sides, place or Place(event.position, 0))
            place = Place(event.position + 1, event.journal_time)

    def _decode_events(self) -> Iterator[Event]:
        names = ("", *self._answer.callers)
        requested_amounts = {item.event: unsigned(item.amount) for item in self._answer.requested}
        asked_by = _unpack_numbers("H", self._answer.asked_by) or repeat(0)
        records = zip(EVENT_RECORD.iter_unpack(self.packed), self.positions, asked_by, strict=False)
        texts = {item.event: item for item in self._answer.texts}
        limits = {item.event: item for item in self._answer.limits}
        controls = {item.event: decode_control_changes(item.changes) for item in self._answer.controls}
        changes = {item.event: signed(item.change) for item in self._answer.adjusted}
        booking_times = {item.event: item.time for item in self._answer.booked}
        annotations = {item.event: decode_annotation_revision(item.change) for item in self._answer.annotations}
        owners = {item.event: item.owner for item in self._answer.owners}
        payments = {item.event: item for item in self._answer.payments}
        group, places_before, origin = self.group, self.before, _UNKNOWN_ORIGIN
        later_origins = [_Origin(item.position, item.cluster_id) for item in reversed(self._answer.origins)]
        for index, (fields, position, caller_number) in enumerate(records):
            id, debit, credit, low, high, original_id, reference, effective_at, journal_time = fields[:9]
            ledger, timeout_s, code, kind, flags, outcome, leg = fields[9:]
            timestamp = booking_times.get(index, journal_time) if booking_times else journal_time
            amount = low | high << 64
            event = Event(
                IdBytes(id),
                _KINDS.get(kind) or EventKind(kind),
                IdBytes(debit),
                IdBytes(credit),
                amount,
                ledger,
                code,
                OUTCOMES.get(outcome) or Outcome(outcome),
                IdBytes(reference),
                IdBytes(original_id),
                timestamp,
                effective_at or timestamp,
                requested_amounts.get(index, amount) if requested_amounts else amount,
                decode_flags(kind, flags) if flags else 0,
                timeout_s if kind in _EXPIRING_KINDS else 0,
                leg,
                names[caller_number],
                group,
                position,
            )
            if texts and index in texts:
                event = _add_texts(event, reference, texts[index])
            while later_origins and later_origins[-1].position <= position:
                origin = later_origins.pop()
            event.before, event._origin = places_before, origin
            if timestamp != journal_time:
                event._journal_time = journal_time
            if limits and index in limits:
                event_limits = limits[index]
                event.debit_limits = (
                    limits_of(event_limits.debit_limits) if event_limits.HasField("debit_limits") else None
                )
                event.credit_limits = (
                    limits_of(event_limits.credit_limits) if event_limits.HasField("credit_limits") else None
                )
            if controls and index in controls:
                event.controls = controls[index]
            if changes and index in changes:
                event.adjusted_by = changes[index]
            if annotations and index in annotations:
                event.annotation = annotations[index]
            if owners and index in owners:
                event.owner = owners[index]
            if payments and index in payments:
                event._payment = payments[index]
            if self.balances:
                event.debit_balance = self.balances.get((event.debit, timestamp))
                event.credit_balance = self.balances.get((event.credit, timestamp))
            yield event


def _add_texts(event: Event, reference: bytes, texts: EventTexts) -> Event:
    event = event._replace(reference=reference_told(reference, texts.reference_text), description=texts.description)
    if texts.metadata:
        event.metadata = decode_metadata(texts.metadata)
    if texts.replaces_metadata:
        event.replaces_metadata = True
    if texts.HasField("new_description"):
        event.new_description = texts.new_description
    if texts.redacted:
        event.redacted = True
    return event


def _list_entries(event: Event, sides: int, place_before: Place) -> Iterator[Event]:
    """Yield a copy of an event for each bit that is set in its byte of `SubscribeResponse.sides`."""
    accounts, moved = (event.debit, event.credit), event.amount if event.kind in _MOVING_KINDS else 0
    for bit in (0, 1):
        if sides >> bit & 1:
            side, change = (Side.DEBIT, -moved) if bit == (event.kind is EventKind.REVERSE) else (Side.CREDIT, moved)
            copy = tuple.__new__(Event, event)
            vars(copy).update(vars(event))
            copy.entry = EventEntry(accounts[bit], accounts[1 - bit], side, change, 2 * event.position + bit)
            copy._resumes_at = place_before if sides >> bit + 1 else None
            yield copy


_DETAIL_FIELDS: Final = (
    "requested",
    "texts",
    "limits",
    "controls",
    "adjusted",
    "booked",
    "annotations",
    "owners",
    "payments",
)
_MOVING_KINDS: Final = (EventKind.POST, EventKind.COMMIT, EventKind.REVERSE)
_EXPIRING_KINDS: Final = (int(EventKind.RESERVE), int(EventKind.ADJUST))
_KINDS: Final = {member.value: member for member in EventKind}


def cursor_of(places: Mapping[int, Place]) -> str:
    """Format the journal positions of all groups as a cursor string, from which an event stream can resume."""
    return format_cursor(places)


def places_of(cursor: str) -> dict[int, Place]:
    """Parse an event cursor string into a journal position per group. Raise ValueError if it is malformed."""
    if (places := parse_cursor(cursor)) is None:
        raise invalid(f"{cursor!r} is not a cursor: pass the cursor of an event, or a time", "begin")
    return {group: Place(*place) for group, place in places.items()}


def _unpack_numbers(typecode: str, packed: bytes) -> array[int]:
    numbers = array(typecode, packed)
    if byteorder == "big":
        numbers.byteswap()
    return numbers
