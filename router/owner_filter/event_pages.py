"""Holds a group's events with the owners of their accounts, and cuts the response for one filter by owner from them."""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.access.owner_directory import OWNER_SHIFT, Keys, OwnerDirectory
from engine.core.formats.records import (
    AMOUNT,
    DEBIT,
    ID,
    LAST_WORD,
    RECORD_WORDS,
    TIMESTAMP,
    Kind,
    Words,
    as_words,
    extract_kinds,
)
from engine.core.formats.words import Indexes
from engine.rpc.wire.journal import encode_events
from postingengine.common.wire import view_answer
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse

RESPONSE_EVENTS_MAX: Final = 8190
LOOKUP_TIMEOUT_S: Final = 5.0
LOOKUP_PAUSE_S: Final = 0.2
TURN_WAIT_S_MAX: Final = 2.0
"""The longest wait for other lookups, which may need an unavailable group."""
DETAIL_FIELDS: Final = tuple(
    field.name
    for field in SubscribeResponse.DESCRIPTOR.fields
    if field.message_type is not None and "event" in field.message_type.fields_by_name
)
"""The lists of a response whose items each belong to one event, such as its texts."""
_REDACTABLE_FIELDS: Final = frozenset(("texts", "controls", "annotations"))
_EVENT_SHIFT: Final = np.uint64(2)
_SIDES_MASK: Final = np.uint64(3)
_OWNER_MASK: Final = ~np.uint64((1 << OWNER_SHIFT) - 1)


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
        responses, packed = zip(*map(view_answer, serialized_responses), strict=True)
        self._size_bytes = sum(map(len, serialized_responses))
        self._last: SubscribeResponse = responses[-1]
        self._parts = [as_words(part) for part in packed]
        """The rows of each response, until `look_up_owners` has copied them to `rows`."""
        self.rows: Words = np.empty((sum(map(len, self._parts)), RECORD_WORDS), np.uint64)
        self._positions = np.frombuffer(b"".join([response.positions for response in responses]), "<u8")
        self._entry_sides = np.frombuffer(b"".join([response.sides for response in responses]), np.uint8)
        self._origins = max((response.origins for response in responses), key=len)
        self._index = np.zeros(0, np.uint64)
        """The ascending entries that `_build_index` describes."""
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

    async def look_up_owners(self, directory: OwnerDirectory, turn: asyncio.Lock | None = None) -> None:
        """Find the owners of all accounts. Wait while a group is unavailable, because a skip would leave a gap.

        Pages with the same `turn` read uncached accounts one page at a time. After a router's restart, the streams of
        all tenants need the same accounts, and the first read then serves them all.
        """
        keys, start, missing_items, missing_ids = np.empty(2 * len(self.rows), np.uint64), 0, [], []
        for part in self._parts:
            if start:
                await asyncio.sleep(0)  # Payments must not wait for a whole page.
            end, ids = start + len(part), _list_accounts(part)
            self.rows[start:end], keys[2 * start : 2 * end] = part, (part_keys := directory.find_cached(ids))
            (items,) = (part_keys == 0).nonzero()
            items = items[ids[items].any(axis=1)]
            missing_items.append(2 * start + items)
            missing_ids.append(ids[items])
            start = end
        self._parts = []
        ids = np.concatenate(missing_ids)
        keys[np.concatenate(missing_items)] = await _wait_for_keys(directory, ids, turn or asyncio.Lock())
        self._index = _build_index(keys)

    def select(self, owners: Keys, position: int = 0, bytes_max: int = sys.maxsize) -> Selection:
        """Return the events of some owners from a journal position on, up to one response of about `bytes_max`.

        `owners` has the distinct numbers of the owners, shifted by `OWNER_SHIFT`.
        """
        first = np.uint64(self._positions.searchsorted(np.uint64(position))) << _EVENT_SHIFT
        starts, ends = self._index.searchsorted((owners | first, owners | ~_OWNER_MASK)).tolist()
        entries = np.concatenate([self._index[start:end] for start, end in zip(starts, ends, strict=True)])
        entries &= ~_OWNER_MASK
        if len(owners) > 1:
            entries.sort()
        events, sides = (entries >> _EVENT_SHIFT).view(np.int64), (entries & _SIDES_MASK).astype(np.uint8)
        if len(owners) > 1 and len(events):  # A transfer between two of the owners has two entries.
            events, starts = np.unique(events, return_index=True)
            sides = np.bitwise_or.reduceat(sides, starts)
        if self._last.entries:
            (wanted,) = (sides & self._entry_sides[events]).nonzero()
            events, sides = events[wanted], sides[wanted]
        cursor, as_of_ns = self.cursor, self._last.as_of
        events_max = min(RESPONSE_EVENTS_MAX, 1 + bytes_max * len(self.rows) // max(1, self._size_bytes))
        if len(events) > events_max:
            events, sides = events[:events_max], sides[:events_max]
            last = events.item(-1)
            as_of_ns = self.rows.item(last, TIMESTAMP)
            cursor = GroupPosition(group=cursor.group, position=self._positions.item(last) + 1, time=as_of_ns)
        return Selection(events, sides, cursor, as_of_ns)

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
        packed, positions = self.rows.take(events, axis=0).data.cast("B"), self._positions[events].tobytes()
        return encode_events(packed, positions, response.SerializeToString())


def _list_accounts(rows: Words) -> Words:
    """Return the debit and credit account of n events in turn, shape (2n, 2). A new account counts as debited.

    An event that has no such account has the id 0.
    """
    kinds, accounts = extract_kinds(rows[:, LAST_WORD]), rows[:, DEBIT:AMOUNT].copy()
    is_creation = kinds == Kind.CREATE_ACCOUNT
    accounts[is_creation, :2], accounts[kinds == Kind.SETTINGS] = rows[is_creation, ID : ID + 2], 0
    return accounts.reshape(-1, 2)


@asynccontextmanager
async def _take_turn(turn: asyncio.Lock) -> AsyncIterator[None]:
    """Hold `turn`, or continue without it after `TURN_WAIT_S_MAX`."""
    is_held = False
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(TURN_WAIT_S_MAX):
                is_held = await turn.acquire()
        yield
    finally:
        if is_held:
            turn.release()


async def _wait_for_keys(directory: OwnerDirectory, ids: Words, turn: asyncio.Lock) -> Keys:
    """Return the keys of accounts. Retry the failed reads until they succeed."""
    keys, items, loop = np.zeros(len(ids), np.uint64), np.arange(len(ids)), asyncio.get_running_loop()
    while len(items):
        async with _take_turn(turn):
            keys[items], faults = await directory.look_up(ids, loop.time() + LOOKUP_TIMEOUT_S)
        if not faults:
            break
        is_failed = np.isin(ids.view("S16").reshape(-1), np.array(list(faults), "S16"))
        items, ids = items[is_failed], ids[is_failed]
        await asyncio.sleep(LOOKUP_PAUSE_S)
    return keys


def _build_index(keys: Keys) -> Keys:
    """Return one ascending entry for each event and each owner of its accounts, given the keys of those accounts.

    From its highest bit down, an entry holds the owner's number, the event's index, and two bits as in
    `Selection.sides`. A stream therefore finds its events without reading those of other owners.
    """
    debits, credits = keys[::2] & _OWNER_MASK, keys[1::2] & _OWNER_MASK
    events, is_internal = np.arange(len(debits), dtype=np.uint64) << _EVENT_SHIFT, debits == credits
    debit_entries = debits | events | np.where(is_internal, _SIDES_MASK, np.uint64(1))
    (others,) = (~is_internal & (credits != 0)).nonzero()
    entries = np.concatenate((debit_entries[debits != 0], credits[others] | events[others] | np.uint64(2)))
    entries.sort()
    return entries
