"""Bounds the memory of the reference model, which otherwise keeps every id that it has seen.

The rules read plain dicts, and look up only ids that the current rows name. The dicts are trimmed between spans:

1. Before a span, the entries of its recurring ids (`recurring_ids`) are loaded from disk, and those ids become *kept*.
2. After a span, open reservations and prepared transactions stay in memory, because some rules iterate over them.
3. The entries of the other kept ids are written to disk. All remaining entries are dropped, because no later row names
   their ids.

An id that is kept has its current entry in memory. Any other id has an entry in memory or on disk, but never in both.

For example, a payment that is refunded a month later is written after its own span, and loaded before the refund's.
"""

import copy
import heapq
import pickle
import sqlite3
from collections.abc import Iterable
from typing import Any, Final

from engine.core.cross_group.plan import leg_ids
from engine.core.cross_group.states import State
from engine.core.formats.records import Kind
from engine.core.model.apply_cutover import CutoverModel
from engine.core.model.state import RecordedChain
from engine.core.settings import SlotCutover

REMAPPED_CHAINS_MAX: Final = 64
"""The number of spilled chains that a cutover loads at once."""
TRIM_GROWTH_FACTOR: Final = 2
"""The dicts are trimmed after growing by this factor, so that many open reservations do not slow down each span."""


class SpillingModel(CutoverModel):
    """The reference model, with the finished transfers that later rows need in a temporary database."""

    def __init__(self, scratch: sqlite3.Connection, group: int, future_groups: tuple[int, ...]) -> None:
        super().__init__(group, future_groups=future_groups)
        scratch.execute("CREATE TABLE entries (id PRIMARY KEY, starts_chain, entry) WITHOUT ROWID")
        scratch.execute("CREATE TABLE chains (position INTEGER PRIMARY KEY, chain)")
        self._scratch, self._open_count = scratch, 0
        self._kept_ids = set[bytes]()
        self._kept_chains = dict[int, RecordedChain]()
        """The chains that were loaded or stayed open, by first position. All legs must share one object."""

    def keep(self, ids: set[bytes]) -> set[bytes]:
        """Load and keep these ids, with those that the rules reach through their records. Return them all.

        The reversal of a commit reads the time of the reservation, and a leg's state is under the first leg's id.
        """
        self._load(ids)
        records = list(filter(None, map(self.history.get, ids)))
        self._load(reservation_ids := {record.event.followed for record in records if record.event.kind == Kind.COMMIT})
        records += filter(None, (*map(self.history.get, reservation_ids), *map(self.bound_ids.get, ids)))
        self._load(first_ids := {record.chain.legs[0].event.id for record in records})
        return ids | reservation_ids | first_ids

    def trim(self) -> None:
        """Remove all but the open reservations and transactions from memory, if enough entries have accumulated."""
        entry_count = len(self.history) + len(self.claims) + len(self.fences) + len(self.bound_ids)
        entry_count += len(self.preventions)
        if max(entry_count, len(self._kept_ids), len(self.deadlines)) < TRIM_GROWTH_FACTOR * self._open_count:
            return
        open_ids = {record_id for record_id, record in self.history.items() if record.is_open}
        for state in self.states.values():
            if state.state is State.RESERVED:
                open_ids.update(leg_ids(state.transaction))
        open_ids = self.keep(open_ids)
        self._save(self._kept_ids - open_ids)
        self._retain(open_ids)
        self.deadlines = [entry for entry in self.deadlines if entry[2].is_open and entry[0] == entry[2].deadline]
        heapq.heapify(self.deadlines)
        self.remote_reservations = [record for record in self.remote_reservations if record.is_open]
        self._open_count = len(self.history) + len(self.claims)

    def _remap_old_transfers(self, cutover: SlotCutover) -> None:
        """Remap the chains in memory, and then those on disk, in portions."""
        super()._remap_old_transfers(cutover)
        portion, last_id = copy.copy(self), b""
        query = "SELECT id FROM entries WHERE id > ? AND starts_chain ORDER BY id LIMIT ?"
        while ids := {row[0] for row in self._scratch.execute(query, (last_id, REMAPPED_CHAINS_MAX))}:
            last_id = max(ids)
            portion._retain(set())
            portion._load(ids - self._kept_ids)
            CutoverModel._remap_old_transfers(portion, cutover)
            portion._save(portion._kept_ids)

    def _locate_values(self, entry_id: bytes) -> tuple[tuple[dict[Any, Any], object], ...]:
        """Return each dict and key under which the model may have a value for an id, apart from the id's record."""
        return (
            (self.states, entry_id),
            (self.prepare_versions, entry_id),
            (self.claims, entry_id),
            (self.preventions, entry_id),
            (self.fences, (entry_id, False)),
            (self.fences, (entry_id, True)),
        )

    def _retain(self, ids: set[bytes]) -> None:
        """Replace the dicts with new ones that have only the entries of `ids`."""

        def select(values: dict[bytes, Any]) -> dict[bytes, Any]:
            return {entry_id: value for entry_id, value in values.items() if entry_id in ids} if ids else {}

        self.history, self.bound_ids, self.claims = select(self.history), select(self.bound_ids), select(self.claims)
        self.states, self.prepare_versions = select(self.states), select(self.prepare_versions)
        self.abort_deadlines_ns, self.preventions = select(self.abort_deadlines_ns), select(self.preventions)
        self.fences = {key: fence for key, fence in self.fences.items() if ids and key[0] in ids}
        records = (*self.history.values(), *self.bound_ids.values())
        self._kept_ids, self._kept_chains = ids, {record.chain.legs[0].position: record.chain for record in records}

    def _save(self, ids: Iterable[bytes]) -> None:
        entries, chains = [], dict[int, RecordedChain]()
        for entry_id in sorted(ids):
            locations: list[tuple[int, int] | None] = [None, None]
            for index, records in enumerate((self.history, self.bound_ids)):
                if (record := records.get(entry_id)) is not None:
                    chains[position := record.chain.legs[0].position] = record.chain
                    locations[index] = position, record.position - position
            values = [values.get(key) for values, key in self._locate_values(entry_id)]
            starts_chain = locations[0] is not None and locations[0][1] == 0
            entries.append((entry_id, starts_chain, pickle.dumps((locations, values))))
        self._scratch.executemany("REPLACE INTO entries VALUES (?, ?, ?)", entries)
        encoded_chains = ((position, pickle.dumps(chains[position])) for position in sorted(chains))
        self._scratch.executemany("REPLACE INTO chains VALUES (?, ?)", encoded_chains)

    def _load(self, ids: set[bytes]) -> None:
        for entry_id in sorted(ids - self._kept_ids):
            self._kept_ids.add(entry_id)
            for (entry,) in self._scratch.execute("SELECT entry FROM entries WHERE id = ?", (entry_id,)):
                locations, saved_values = pickle.loads(entry)
                for records, location in zip((self.history, self.bound_ids), locations, strict=True):
                    if location is not None:
                        records[entry_id] = self._load_chain(location[0]).legs[location[1]]
                for (values, key), value in zip(self._locate_values(entry_id), saved_values, strict=True):
                    if value is not None:
                        values[key] = value

    def _load_chain(self, position: int) -> RecordedChain:
        if position not in self._kept_chains:
            (chain,) = self._scratch.execute("SELECT chain FROM chains WHERE position = ?", (position,)).fetchone()
            self._kept_chains[position] = pickle.loads(chain)
        return self._kept_chains[position]
