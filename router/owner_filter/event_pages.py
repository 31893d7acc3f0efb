"""Holds a group's events with the owners of their accounts, and cuts the response for one filter by owner from them."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import AMOUNT, DEBIT, ID, LAST_WORD, TIMESTAMP, Kind, Words, as_words, extract_kinds
from engine.rpc.security.owner_directory import OWNER_SHIFT, OwnerDirectory
from engine.rpc.wire.journal import encode_events
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from postingengine.wire.events import read_answer

RESPONSE_EVENTS_MAX: Final = 8190
LOOKUP_TIMEOUT_S: Final = 5.0
LOOKUP_PAUSE_S: Final = 0.2
DETAIL_FIELDS: Final = tuple(
    field.name
    for field in SubscribeResponse.DESCRIPTOR.fields
    if field.message_type is not None and "event" in field.message_type.fields_by_name
)
"""The lists of a response whose items each belong to one event, such as its texts."""
_REDACTABLE_FIELDS: Final = frozenset(("texts", "controls", "annotations"))
Indexes = npt.NDArray[np.int64]


class _Details(NamedTuple):
    """One of the `DETAIL_FIELDS` of a page."""

    events: Indexes
    """The ascending index in the page of each item's event."""
    items: list[Any]


class Selection(NamedTuple):
    """The events of a page that one subscriber receives next."""

    events: Indexes
    sides: npt.NDArray[np.uint8]
    """For each event, bit 0 if the filter matches its debit account, and bit 1 if it matches its credit account."""
    cursor: GroupPosition
    as_of_ns: int


class EventPage:
    """The n events of consecutive responses of one group. Use it only on the event loop."""

    def __init__(self, serialized_responses: Sequence[bytes]) -> None:
        """Join the responses. Call `look_up_owners` before `select`."""
        responses, packed = zip(*map(read_answer, serialized_responses), strict=True)
        self._last: SubscribeResponse = responses[-1]
        self.rows: Words = as_words(b"".join(packed))
        self._positions = np.frombuffer(b"".join([response.positions for response in responses]), "<u8")
        self._entry_sides = np.frombuffer(b"".join([response.sides for response in responses]), np.uint8)
        self._origins = max((response.origins for response in responses), key=len)
        self._owners = np.zeros((2, len(self.rows)), np.uint32)
        """The number of the owner of each event's debit and credit account, or 0. A new account counts as debited."""
        caller_numbers, numbered_callers, first_event = list[Indexes](), {"": 0}, 0
        details = {name: (list[int](), list[Any]()) for name in DETAIL_FIELDS}
        for response in responses:
            numbers = [numbered_callers.setdefault(name, len(numbered_callers)) for name in ("", *response.callers)]
            caller_numbers.append(np.array(numbers)[np.frombuffer(response.asked_by, "<u2")])
            for name, (events, items) in details.items():
                if new_items := getattr(response, name):
                    items.extend(new_items)
                    events.extend([first_event + item.event for item in new_items])
            first_event += len(response.positions) // 8
        self._callers, self._caller_numbers = list(numbered_callers), np.concatenate(caller_numbers)
        self._details = {name: _Details(np.array(events), items) for name, (events, items) in details.items() if items}

    @property
    def cursor(self) -> GroupPosition:
        """The cursor after the page."""
        return self._last.next[0]

    async def look_up_owners(self, directory: OwnerDirectory) -> None:
        """Find the owners of all accounts. Wait while a group is unavailable, because a skip would leave a gap."""
        kinds, accounts = extract_kinds(self.rows[:, LAST_WORD]), self.rows[:, DEBIT:AMOUNT].copy()
        is_creation = kinds == Kind.CREATE_ACCOUNT
        accounts[is_creation, :2], accounts[kinds == Kind.SETTINGS] = self.rows[is_creation, ID : ID + 2], 0
        ids = accounts.reshape(-1, 2)
        (items,) = (ids[:, 0] | ids[:, 1]).nonzero()
        owners, loop = np.zeros(len(ids), np.uint32), asyncio.get_running_loop()
        while len(items):
            keys, faults = await directory.look_up(ids.take(items, axis=0), loop.time() + LOOKUP_TIMEOUT_S)
            owners[items] = keys >> np.uint64(OWNER_SHIFT)
            if not faults:
                break
            items = items[keys == 0]
            await asyncio.sleep(LOOKUP_PAUSE_S)
        self._owners = np.ascontiguousarray(owners.reshape(-1, 2).T)

    def select(self, owners: npt.NDArray[np.uint32], position: int = 0) -> Selection:
        """Return the events of some owners, by their numbers, from a journal position on, up to one response."""
        first = int(self._positions.searchsorted(np.uint64(position)))
        candidates = self._owners[:, first:]
        matches = (candidates == owners[0] if len(owners) == 1 else np.isin(candidates, owners)).view(np.uint8)
        sides = matches[0] | matches[1] << 1
        events = np.flatnonzero((sides & self._entry_sides[first:] if self._last.entries else sides) != 0)
        cursor, as_of_ns = self.cursor, self._last.as_of
        if len(events) > RESPONSE_EVENTS_MAX:
            events = events[:RESPONSE_EVENTS_MAX]
            last = first + events.item(-1)
            as_of_ns = self.rows.item(last, TIMESTAMP)
            cursor = GroupPosition(group=cursor.group, position=self._positions.item(last) + 1, time=as_of_ns)
        return Selection(first + events, sides[events], cursor, as_of_ns)

    def has_texts_before(self, selection: Selection, time_ns: int) -> bool:
        """Return whether a selected event was recorded before a time, and has texts that a redaction can hide."""
        if not len(selection.events) or self.rows.item(selection.events[0], TIMESTAMP) >= time_ns:
            return False
        events = selection.events[self.rows[selection.events, TIMESTAMP] < np.uint64(time_ns)]
        return any(
            np.isin(events, self._details[name].events).any() for name in _REDACTABLE_FIELDS & self._details.keys()
        )

    def serialize(self, selection: Selection) -> bytes:
        """Return the response with a selection's events. It has no text or caller of any other event."""
        events, last = selection.events, self._last
        response = SubscribeResponse(
            group=last.group,
            next=[selection.cursor],
            as_of=selection.as_of_ns,
            entries=last.entries,
            is_filtered_by_owner=True,
        )
        if not len(events):
            return response.SerializeToString()
        caller_numbers = self._caller_numbers[events]
        used_numbers = np.flatnonzero(np.bincount(caller_numbers)[1:]) + 1
        response.callers.extend([self._callers[number] for number in used_numbers.tolist()])
        response.asked_by = used_numbers.searchsorted(caller_numbers, "right").astype("<u2").tobytes()
        response.owner_sides = selection.sides.tobytes()
        if last.entries:
            response.sides = (selection.sides & self._entry_sides[events]).tobytes()
        response.origins.extend(self._origins)
        for name, (detail_events, items) in self._details.items():
            indexes, selected_items = detail_events.searchsorted(events), getattr(response, name)
            (selected,) = (detail_events.take(indexes, mode="clip") == events).nonzero()
            for event, index in zip(selected.tolist(), indexes[selected].tolist(), strict=True):
                selected_items.append(items[index])
                selected_items[-1].event = event
        packed, positions = self.rows.take(events, axis=0).tobytes(), self._positions[events].tobytes()
        return encode_events(packed, positions, response.SerializeToString())
