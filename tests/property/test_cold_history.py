"""Tests on random histories that a replica applies its log without cold storage, and reads the same journal."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import numpy as np
import pytest

from engine.core.cross_group.runs.request import decode_runs
from engine.core.cross_group.step_record import decode_steps, is_run_payload
from engine.core.formats.log_record import ISOLATION_RULES, WITHDRAWAL_RULES, RecordKind, decode_log_record
from engine.core.formats.records import Words, as_records
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.needs import Request, find_chunks_to_thaw
from engine.storage.cold.records import ColdChange, ReleaseCopies, encode_cold_record, split_into_pieces
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.index import IndexMatches
from engine.storage.journal import compact_block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps
from engine.storage.verify.verify import verify
from tests.support.core.step_histories import OURS, run_step_history
from tests.support.core.withdrawal_histories import WithdrawalHistory
from tests.support.storage.cold_history import MemoryObjects, drop_released, write_object
from tests.support.storage.histories import ROOMY, TINY, make_records, scratch_folder
from tests.support.storage.journal_scans import read_blocks_from
from tests.support.storage.resharding_histories import NEW, SOURCE, SplitWorld
from tests.support.storage.step_histories import GROUPS, opened_group, plain_answer
from tests.support.storage.stored_twins import StoredTwins

COLLISIONS_PER_ID = 3


class ReplicaPair:
    """A leader that drops nothing, and a follower that drops all it may and cannot fetch while it applies.

    The follower's id index reports false matches for every id, as if each fingerprint collided under its seed.
    """

    def __init__(self, stack: ExitStack, folder: Path, group: int, seed: int) -> None:
        self.objects, self.random, self.folder, self.group = MemoryObjects(), Random(seed), folder, group
        self.storage, self.source = self.objects.connect(), SOURCE if group == NEW else None
        limits = ROOMY._replace(cold_storage=self.storage)
        self.leader = stack.enter_context(opened_group(folder / "leader", group, limits, self.source))
        self.follower_stack = stack.enter_context(ExitStack())
        self.log: list[tuple[bytes, Any]] = []
        self.thawed_chunks, self.collisions = 0, Random(seed)
        self.uses_packs = seed % 2 == 0
        stack.enter_context(mock.patch("engine.storage.journal.pack_writer.PACK_BYTES", 600))
        self.restart_follower()

    def restart_follower(self) -> None:
        self.follower_stack.close()
        self.objects.behavior = "fails"
        limits = self.random.choice((TINY, ROOMY))._replace(cold_storage=self.storage, recent_rows=0, ids=TINY.ids)
        opened = opened_group(self.folder / "follower", self.group, limits, self.source)
        self.follower = self.follower_stack.enter_context(opened)
        self.follower.store.uses_packs = self.uses_packs
        self.follower.loader.ids._search = partial(self.search_with_collisions, self.follower.loader.ids._search)
        self.catch_up()

    def search_with_collisions(
        self,
        search: Callable[..., IndexMatches],
        family: EntryFamily,
        rows: Words,
        keys: Any,
        scopes: Any,
        word: int = 0,
    ) -> IndexMatches:
        matches, end = search(family, rows, keys, scopes, word), self.follower.head.next_position
        if family != EntryFamily.IDS or not end or not len(key_indexes := np.flatnonzero(keys)):
            return matches
        key_indexes = key_indexes.repeat(COLLISIONS_PER_ID)
        positions = np.array([self.collisions.randrange(end) for _ in key_indexes], np.uint64)
        other_rows = self.leader.store.journal.rows_at(positions)
        is_false = (other_rows[:, :2] != rows[key_indexes, word : word + 2]).any(axis=1)
        # Only the first row of a later step has an entry.
        is_false &= ~IS_LATER_STEP[read_row_steps(other_rows)] | (as_records(other_rows)["leg"] == 0)
        entries = np.stack((keys[key_indexes], positions), axis=1)
        return IndexMatches(
            np.concatenate((key_indexes[is_false], matches.key_indexes)),
            np.concatenate((entries[is_false], matches.entries)),
        )

    def catch_up(self) -> None:
        self.objects.behavior = "fails"
        self.follower.store.journal._cold._unpacked.clear()
        self.follower.loader.transaction_states._cached_blocks = []
        for record, results in self.log[self.follower.applied_index :]:
            assert plain_answer(self.follower.apply(self.follower.applied_index + 1, 1, record)) == results
        assert self.follower.state_hash == self.leader.state_hash
        self.objects.repair()

    def append(self, record: bytes) -> Any:
        results = self.leader.apply(len(self.log) + 1, 1, record)
        self.log.append((record, plain_answer(results)))
        self.catch_up()
        return results

    def log_change(self, change: ColdChange) -> None:
        self.append(encode_cold_record(change, 0))

    def submit(self, record: bytes) -> Any:
        """Maybe move history, then thaw what the record needs and log it."""
        if self.log and self.random.random() < 0.4:
            state, end = self.leader.store.cold.state, self.leader.head.next_position - self.random.randrange(8)
            for change in write_object(self.leader, end, self.random.choice((1, 1, 2000))):
                self.log_change(change)
            self.log_change(ReleaseCopies(state.end, state.last_thaw_index))
            drop_released(self.follower)
            journal, self.objects.behavior = self.follower.store.journal, "fails"
            assert list(journal.raw_blocks_after(*journal.hot_start)), "hot compact blocks need no cold storage"
            self.objects.repair()
        while chunks := find_chunks_to_thaw(self.leader, decode_request(record)):
            self.thawed_chunks += 1
            for piece in split_into_pieces(chunks[0], self.storage.fetch(chunks[:1])[0]):
                self.log_change(piece)
        if self.random.random() < 0.3:
            self.follower.save()
        if self.random.random() < 0.05:
            self.restart_follower()
        return self.append(record)

    def check(self) -> None:
        self.leader.save()
        self.follower.save()
        assert self.follower.store.journal.hot_start.position > 0
        assert read_in_every_way(self.follower) == read_in_every_way(self.leader)
        self.follower_stack.close()
        assert verify(self.folder / "follower", cold_storage=self.storage).head == self.leader.head


def decode_request(data: bytes) -> Request:
    record = decode_log_record(data)
    rows = record.rows.copy()
    if record.kind != RecordKind.STEPS:
        return rows
    return decode_runs(rows, record.extra) if is_run_payload(record.extra) else decode_steps(rows, record.extra)


def read_in_every_way(machine: StateMachine) -> list[Any]:
    journal: Journal = machine.store.journal
    positions = np.arange(machine.head.next_position, dtype=np.uint64)
    stored, sample = journal.stored_rows_at(positions), [*positions[::7].tolist(), len(positions) - 1]
    blocks = [*map(journal.block_at, sample), *map(journal.block_for_log_index, range(0, machine.applied_index, 5))]
    return [
        [(key, bytes(data)) for key, data in journal.raw_blocks_after(0, -1)],
        [field.tolist() for field in stored],
        [field.tolist() for field in machine.loader.transaction_states.read_step_details(stored.rows, positions)],
        journal.rows_with_booking_times(positions[::-3]).tolist(),
        journal.versions_at(positions).tolist(),
        [block and (block.header, block.preamble) for block in blocks],
        [next(read_blocks_from(journal, position)).header for position in sample],
        [next(journal.spans_from(position, position + 1)).first_position for position in sample],
        [journal.position_after_time(int(stored.rows[index, 13]) - shift) for index in sample for shift in (0, 1)],
    ]


class ColdWorld(SplitWorld):
    """A history of several groups, each of which is a `ReplicaPair`."""

    def __init__(self, pairs: list[ReplicaPair], seed: int) -> None:
        self.pairs, self.sends_runs = pairs, seed % 2 == 0
        super().__init__([pair.leader for pair in pairs[:GROUPS]], seed, splits=seed % 3 == 1)

    def log(self, group: int, record: bytes) -> Any:
        return self.pairs[group].submit(record)

    def finish_transactions(self) -> None:
        for group, machine in enumerate(self.machines):
            for transaction in machine.open_queries.list_open_transactions(-1, 1000):
                self.recover(group, transaction.stored_state)

    def add_group(self) -> None:
        self.pairs[NEW].objects.objects.update(self.pairs[SOURCE].objects.objects)
        for record, _ in self.pairs[SOURCE].log:
            self.pairs[NEW].append(record)
        self.cut(self.pairs[NEW].leader)


SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.full_run) for seed in (2, 3))]
"""Even seeds pack their journal blocks."""


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_replica_applies_single_group_transfers_without_reading_cold_storage(seed: int) -> None:
    with scratch_folder() as folder, ExitStack() as stack:
        pair = ReplicaPair(stack, folder, 0, seed)
        for record in make_records(seed, 80, rows_max=6):
            pair.submit(record)
        assert pair.thawed_chunks > 10
        pair.check()


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_replica_applies_cross_group_transfers_without_reading_cold_storage(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compact_block, "SAVED_BYTES_MIN", 0)
    with scratch_folder() as folder, ExitStack() as stack:
        pairs = [ReplicaPair(stack, folder / str(group), group, seed) for group in range(GROUPS + 1)]
        world = ColdWorld(pairs, seed)
        if seed % 4 < 2:
            world.limit()
        for round_number in range(12):
            world.run(12)
            world.finish_transactions()
            if round_number == 7:
                world.add_group()
        world.let_expire()
        assert sum(pair.thawed_chunks for pair in pairs) > 10
        for pair in pairs:
            pair.check()


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "rules"),
    [
        (0, WITHDRAWAL_RULES),
        (1, ISOLATION_RULES),
        *(pytest.param(seed, WITHDRAWAL_RULES, marks=pytest.mark.full_run) for seed in (1, 2, 3)),
    ],
)
def test_replica_applies_prepare_rollbacks_without_reading_cold_storage(seed: int, rules: int) -> None:
    with scratch_folder() as folder, ExitStack() as stack:
        twins = StoredTwins(folder / "source", ROOMY, Random(seed))
        stack.callback(twins.release)
        run_step_history(Random(seed), 48, WithdrawalHistory, rules, twins)
        assert twins.events["RELEASE plain WITHDRAWN"] or rules < ISOLATION_RULES
        assert twins.events["RELEASE chain WITHDRAWN"] and twins.events["ABORT chain WITHDRAWN"]
        pair = ReplicaPair(stack, folder, OURS, seed)
        for record, _, _ in twins._log:
            pair.submit(record)
        pair.check()
