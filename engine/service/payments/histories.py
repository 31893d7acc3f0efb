"""Reads the history of a payment from the search index, and keeps long histories in memory.

Only the first read of a long history after a leader change costs time in proportion to its length. Use this module only
on the event loop.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Final, NamedTuple

import numpy as np

from engine.core.bounds import ID_BYTES
from engine.messages.message_codec import ids_to_words
from engine.payments.group_messages import ReadPayment
from engine.payments.history import History, HistoryBuilder
from engine.payments.stored_legs import Leg, convert_chain, convert_leg
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.chains import read_legs
from engine.service.reading.statements import StatementReader
from engine.service.reading.transfers import read_transfers
from engine.service.replica import Replica
from engine.storage.views.queries.query_types import TIME_MAX
from engine.storage.views.views import Views

PREFETCHED_TRANSFERS_MAX: Final = 1024
CACHED_TRANSFERS_MIN: Final = 16
"""A history of fewer dependent transfers is read again each time."""
CACHED_TRANSFERS_MAX: Final = 200_000
"""The dependent transfers of all cached histories, which take about 80 MB. The latest history stays at any length."""


class JournalEnd(NamedTuple):
    """The last applied log record, and the journal position after it."""

    log_index: int
    position: int


class _IndexedDependents(NamedTuple):
    """Finds the dependent transfers in a range of the journal. Implements `DependentSource`."""

    replica: Replica
    statements: StatementReader
    first_position: int
    end: JournalEnd
    deadline_s: float

    async def find_dependents(self, original_ids: bytes) -> list[bytes]:
        ids = np.frombuffer(bytearray(original_ids), np.uint64).reshape(-1, 2)

        def list_ids(views: Views, _: int = 0) -> list[bytes]:
            return views.list_dependent_ids(ids, self.first_position, self.end.position)

        if await self.statements.catch_up(self.end.log_index):
            dependent_ids = await self.statements.run_short(list_ids, gives_way=False)
            if dependent_ids is not None:
                return dependent_ids
        return await self.statements.read_views(TIME_MAX - 1, CURRENT_STATE, self.deadline_s, list_ids)

    async def look_up(self, ids: Sequence[bytes]) -> list[Leg]:
        legs = list[Leg]()
        for start in range(0, len(ids), IDS_PER_JOB_MAX):
            words = ids_to_words(ids[start : start + IDS_PER_JOB_MAX])
            transfers, _ = await read_transfers(self.replica, words, CURRENT_STATE, self.deadline_s)
            legs += map(convert_leg, filter(None, transfers))
            if len(ids) > SHORT_IDS_MAX:
                await asyncio.sleep(0)
        return legs

    async def read_chain(self, id: bytes) -> list[Leg]:
        return convert_chain((await read_legs(self.replica, [id], self.deadline_s))[0])


class Prefetched(NamedTuple):
    """The dependent transfers of several payments, which were read together because each read has a fixed cost."""

    ids_by_original: dict[bytes, list[bytes]]
    legs: dict[bytes, Leg]


class _PrefetchedDependents(NamedTuple):
    """A `DependentSource` that uses the index only for what is not prefetched."""

    prefetched: Prefetched
    indexed: _IndexedDependents

    async def find_dependents(self, original_ids: bytes) -> list[bytes]:
        lists = [self.prefetched.ids_by_original.get(bytes(id)) for id in batched(original_ids, ID_BYTES, strict=True)]
        if None in lists:
            return await self.indexed.find_dependents(original_ids)
        return [id for ids in lists for id in ids or ()]

    async def look_up(self, ids: Sequence[bytes]) -> list[Leg]:
        legs = self.prefetched.legs
        return [legs[id] for id in ids] if all(id in legs for id in ids) else await self.indexed.look_up(ids)

    async def read_chain(self, id: bytes) -> list[Leg]:
        return await self.indexed.read_chain(id)


@dataclass(slots=True)
class _Entry:
    builder: HistoryBuilder
    end_position: int = 0
    counted_size: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Histories:
    """Serves the histories of the payments that this group coordinates."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        self._replica, self._statements = replica, statements
        self._entries, self._size = OrderedDict[tuple[bytes, int], _Entry](), 0

    async def prefetch(
        self, payments: Sequence[tuple[ReadPayment, Sequence[Leg]]], end: JournalEnd, deadline_s: float
    ) -> Prefetched | None:
        """Read the short histories of several payments up to `end`, for `read`. Raises `CallFailed`."""
        uncached = [legs for operation, legs in payments if (legs[0].id, operation.changes_max) not in self._entries]
        if len(uncached) < 2:
            return None
        index = _IndexedDependents(self._replica, self._statements, 0, end, deadline_s)
        ids_by_original: dict[bytes, list[bytes]] = {leg.id: [] for legs in uncached for leg in legs}
        if len(ids := await index.find_dependents(b"".join(ids_by_original))) > PREFETCHED_TRANSFERS_MAX:
            return None
        legs = {leg.id: leg for leg in await index.look_up(ids) if leg.followed in ids_by_original}
        for leg in legs.values():
            ids_by_original[leg.followed].append(leg.id)
        return Prefetched(ids_by_original, legs)

    async def read(
        self,
        operation: ReadPayment,
        legs: Sequence[Leg],
        end: JournalEnd,
        deadline_s: float,
        prefetched: Prefetched | None = None,
    ) -> History | None:
        """Return a payment's history up to `end`, or None if a concurrent read has taken it further.

        Raises `CallFailed`. The caller must limit the time that this waits for concurrent reads.
        """
        key, group = (legs[0].id, operation.changes_max), self._replica.identity.group
        entry = self._entries.get(key) or _Entry(HistoryBuilder(legs, operation.changes_max, group))
        async with entry.lock:
            if entry.end_position > end.position:
                return None
            if entry.end_position < end.position:
                index = _IndexedDependents(self._replica, self._statements, entry.end_position, end, deadline_s)
                await entry.builder.advance(index if prefetched is None else _PrefetchedDependents(prefetched, index))
                entry.end_position = end.position
            if len(entry.builder) >= CACHED_TRANSFERS_MIN:
                self._keep(key, entry)
            return entry.builder.summarize(operation.commits_max)

    def _keep(self, key: tuple[bytes, int], entry: _Entry) -> None:
        if (previous := self._entries.pop(key, None)) is not None:
            self._size -= previous.counted_size
        entry.counted_size, self._entries[key] = len(entry.builder), entry
        self._size += entry.counted_size
        while self._size > CACHED_TRANSFERS_MAX and len(self._entries) > 1:
            self._size -= self._entries.popitem(last=False)[1].counted_size
