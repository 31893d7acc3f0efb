"""What happened, as those who follow the engine are told: events, and the places from which to go on."""

import re
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from enum import IntEnum
from itertools import repeat
from sys import byteorder
from typing import Any, Final, NamedTuple

from postingengine.accounts import Limits
from postingengine.amounts import unsigned
from postingengine.faults import invalid
from postingengine.ids import IdBytes
from postingengine.messages import limits_of
from postingengine.results import OUTCOMES, TOOK_EFFECT_MAX
from postingengine.shared import Extended
from postingengine.texts import reference_told
from postingengine.transfers import EVENT_RECORD, RECORD_BYTES
from postingengine.v1.event_pb2 import SubscribeResponse
from postingengine.v1.outcomes import Outcome

_PLACE: Final = r"[0-9]{1,4}:[0-9]{1,19}:[0-9]{1,19}"
_CURSOR: Final = re.compile(f"{_PLACE}(,{_PLACE})*")


class EventKind(IntEnum):
    """What an event tells of."""

    POST = 1
    RESERVE = 2
    COMMIT = 3
    RELEASE = 4
    REVERSE = 5
    CREATE_ACCOUNT = 64
    UPDATE_ACCOUNT = 65
    """An account's limit changed, or it was frozen, thawed or closed."""
    EXPIRE = 128
    """A reservation met its deadline: what was left of it was given back."""
    SETTINGS = 129
    """A group took over new settings, such as a ledger; every group tells it for itself."""

    @classmethod
    def _missing_(cls, value: object) -> "EventKind | None":
        """Kinds are appended: a newer engine's is a member by its number, `EVENT_KIND_<number>`."""
        if not isinstance(value, int) or not 0 <= value <= 0xFF:
            return None
        member = int.__new__(cls, value)
        member._name_, member._value_ = f"EVENT_KIND_{value}", value
        return cls._value2member_map_.setdefault(value, member)  # type: ignore[return-value]

    def __reduce_ex__(self, _: object) -> tuple[type, tuple[int]]:
        """Let other processes read it by its number: they may not have met a newer engine's."""
        return type(self), (self.value,)


class Place(NamedTuple):
    """Where to go on in one group."""

    position: int
    """Of the next event."""
    time: int
    """When what stands before it was booked: by it a journal is known again."""

    @property
    def was_away(self) -> bool:
        """Whether the group did not say where it begins: then it is with what is booked at `time` or later."""
        return not self.position and bool(self.time)


class _Event(NamedTuple):
    id: IdBytes
    """Of the transfer, or the account created; of an EXPIRE, the reservation's."""
    kind: EventKind
    debit: IdBytes
    """UPDATE_ACCOUNT: the account."""
    credit: IdBytes
    amount: int
    """Minor units that moved, were held, or given back by a RELEASE or EXPIRE; of a refusal, what was asked for; of an
    account, its overdraft limit."""
    ledger: int
    code: int
    outcome: Outcome
    reference: IdBytes
    """16 bytes; zeros if it has none. Where it is a text, `reference.text` is that."""
    followed: IdBytes
    """What it commits, releases, reverses or ends; zeros if nothing."""
    timestamp: int
    """When the engine booked it, nanoseconds UTC."""
    effective_at: int
    """The business date, nanoseconds UTC; `timestamp` where the caller gave none."""
    requested: int
    """What was asked for: differs from `amount` with a balancing transfer, and a COMMIT or REVERSE of all."""
    flags: int
    """A transfer's `Flag`, or an account's `AccountFlag`."""
    expires_after_s: int
    """RESERVE only."""
    leg: int
    """Its number within its chain; 0: the first, or alone."""
    asked_by: str
    """Who asked for it; empty if nobody did, or the journal cannot tell."""
    group: int
    position: int
    """In the journal of its group, which tells its events in this order."""
    description: str = ""


class Event(Extended, _Event):
    """Something that happened. `group` and `position` name it for ever; told again, it is the same."""

    before: Mapping[int, Place]
    """By group: the place before the batch that this event came with; no member of the tuple."""
    debit_balance: int | None = None
    """Of a transfer, where `balances` were asked for: what the account debited held after it, credits less debits
    posted, minor units; None if there is no such account."""
    credit_balance: int | None = None
    debit_limits: Limits | None = None
    """Of an account's creation or update: the limits over time that it names, minor units; `NO_LIMIT` takes one off."""
    credit_limits: Limits | None = None

    __repr__ = _Event.__repr__

    @property
    def cursor(self) -> str:
        """Where to go on behind this event: keep it with what you made of the event, and give it to `events`."""
        return cursor_of({**self.before, self.group: Place(self.position + 1, self.timestamp)})

    @property
    def account(self) -> IdBytes:
        """The account that was created or updated."""
        return self.debit if self.kind is EventKind.UPDATE_ACCOUNT else self.id

    @property
    def posted(self) -> bool:
        """Whether it took effect."""
        return 1 <= self.outcome <= TOOK_EFFECT_MAX

    @property
    def booked_at(self) -> datetime:
        """When the engine booked it, to the microsecond."""
        return datetime.fromtimestamp(self.timestamp // 1_000_000_000, UTC).replace(
            microsecond=self.timestamp // 1000 % 1_000_000
        )


class EventBatch:
    """Events of one group as they came, or none: then nothing that was asked for happened up to `cursor`.

    Iterate for the events, or take `packed` as it is.
    """

    __slots__ = ("_answer", "as_of", "balances", "before", "group", "packed", "places", "worked_on")

    def __init__(self, answer: SubscribeResponse, packed: bytes, before: Mapping[int, Place]) -> None:
        self._answer, self.before = answer, before
        self.worked_on: Callable[[Event | EventBatch], None] | None = None
        """Of a named subscription: tells it how far the work is."""
        self.balances: Mapping[tuple[bytes, int], int] = {}
        """What accounts held at the times of events, if that was asked for."""
        self.group: int = answer.group
        self.packed = packed
        """n records of 128 bytes, see `event.proto`."""
        self.as_of: int = answer.as_of
        """What comes later of this group was booked after this, nanoseconds UTC; 0: not known."""
        self.places: Mapping[int, Place] = {
            **before,
            **{one.group: Place(one.position, one.time) for one in answer.next},
        }
        """By group: where to go on."""

    def __len__(self) -> int:
        """Return the number of events."""
        return len(self.packed) // RECORD_BYTES

    def __bool__(self) -> bool:
        """Say whether there are any events."""
        return bool(self.packed)

    @property
    def cursor(self) -> str:
        """Where to go on behind this batch, as text for `events`."""
        return cursor_of(self.places)

    @property
    def positions(self) -> "array[int]":
        """The journal position of each event."""
        return _numbers("Q", self._answer.positions)

    def parts(self, size: int) -> "Iterator[EventBatch]":
        """Yield the same as batches of at most so many events: what is read for each of them comes sooner."""
        if len(self) <= size:
            yield self
            return
        beside = defaultdict[int, list[tuple[str, Any]]](list)
        for name in ("requested", "texts", "limits"):
            for one in getattr(self._answer, name):
                beside[one.event // size].append((name, one))
        before = self.before
        for first in range(0, len(self), size):
            end = min(first + size, len(self))
            part = SubscribeResponse(
                group=self.group,
                callers=self._answer.callers,
                positions=self._answer.positions[8 * first : 8 * end],
                asked_by=self._answer.asked_by[2 * first : 2 * end],
                as_of=self.as_of if end == len(self) else 0,
            )
            for name, one in beside[first // size]:
                added = getattr(part, name).add()
                added.CopyFrom(one)
                added.event -= first
            batch = EventBatch(part, self.packed[RECORD_BYTES * first : RECORD_BYTES * end], before)
            *_, last = batch
            batch.places = self.places if end == len(self) else places_of(last.cursor)
            yield batch
            before = batch.places

    def __iter__(self) -> Iterator[Event]:
        """Read the events."""
        names = ("", *self._answer.callers)
        requested = {one.event: unsigned(one.amount) for one in self._answer.requested}
        asked_by = _numbers("H", self._answer.asked_by) or repeat(0)
        records = zip(EVENT_RECORD.iter_unpack(self.packed), self.positions, asked_by, strict=False)
        texts = {one.event: one for one in self._answer.texts}
        limits = {one.event: one for one in self._answer.limits}
        group, before = self.group, self.before
        for at, (fields, position, by) in enumerate(records):
            id, debit, credit, low, high, followed, reference, effective_at, timestamp, ledger, timeout_s = fields[:11]
            code, kind, flags, outcome, leg = fields[11:]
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
                IdBytes(followed),
                timestamp,
                effective_at or timestamp,
                requested.get(at, amount) if requested else amount,
                flags,
                timeout_s if kind == EventKind.RESERVE else 0,
                leg,
                names[by],
                group,
                position,
            )
            if texts and at in texts:
                one = texts[at]
                event = event._replace(
                    reference=reference_told(reference, one.reference_text), description=one.description
                )
            event.before = before
            if limits and at in limits:
                named = limits[at]
                event.debit_limits = limits_of(named.debit_limits) if named.HasField("debit_limits") else None
                event.credit_limits = limits_of(named.credit_limits) if named.HasField("credit_limits") else None
            if self.balances:
                event.debit_balance = self.balances.get((event.debit, timestamp))
                event.credit_balance = self.balances.get((event.credit, timestamp))
            yield event


_KINDS: Final = {member.value: member for member in EventKind}
_PACKED_TAG: Final = b"\x12"
"""Of SubscribeResponse, before the length of `packed`: servers put it first."""
_LENGTH_BYTES_MAX: Final = 5


def read_answer(data: bytes) -> tuple[SubscribeResponse, bytes]:
    """Read what a server tells: a message, and its packed records by themselves, of which protobuf would make two
    copies. Raises `google.protobuf.message.DecodeError`."""
    first, size = _after_length(data) if data.startswith(_PACKED_TAG) else (0, 0)
    if not first or first + size > len(data):
        answer = SubscribeResponse.FromString(data)
        return answer, answer.packed
    return SubscribeResponse.FromString(data[first + size :]), data[first : first + size]


def _after_length(data: bytes) -> tuple[int, int]:
    """Return where a message's first field begins, and its length; zeros if that does not end."""
    size = 0
    for number, byte in enumerate(data[1 : 1 + _LENGTH_BYTES_MAX]):
        size |= (byte & 0x7F) << 7 * number
        if byte < 0x80:
            return 2 + number, size
    return 0, 0


def cursor_of(places: Mapping[int, Place]) -> str:
    """Write places, by group, as text."""
    return ",".join(f"{group}:{place.position}:{place.time}" for group, place in sorted(places.items()))


def places_of(cursor: str) -> dict[int, Place]:
    """Read a cursor; raises ValueError for any other text."""
    if _CURSOR.fullmatch(cursor) is None:
        raise invalid(f"{cursor!r} is no cursor: give one that an event had, or a time", "begin")
    parts = [[int(number) for number in one.split(":")] for one in cursor.split(",")]
    return {group: Place(position, time) for group, position, time in parts}


def _numbers(kind: str, packed: bytes) -> "array[int]":
    found = array(kind, packed)
    if byteorder == "big":
        found.byteswap()
    return found
