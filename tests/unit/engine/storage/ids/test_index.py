"""Tests that the idempotency index finds every stored id, and no other id, across merges and restarts."""

import mmap
import resource
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from engine.core.apply.batch_io import ReservationEnd
from engine.core.formats.records import Kind
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import open_environment
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.filter import RecentIdFilter
from engine.storage.ids.index import LaterSteps
from engine.storage.ids.memtable import ClaimMemtable, Memtable
from engine.storage.ids.parts import encode_part, pad_part
from engine.storage.ids.run_store import DATABASE, KEY, REBUILD_FILE
from tests.support.storage.id_index import TINY, Ids, entries_address, flip_bit, ordered_rows, rows_of

OPENED = 3


@pytest.fixture
def ids(tmp_path: Path) -> Iterator[Ids]:
    sample = Ids(tmp_path)
    yield sample
    sample.close()


@pytest.mark.long
def test_id_index_finds_every_id_at_its_journal_position_across_compactions_and_restarts(ids: Ids) -> None:
    rng = np.random.default_rng(3)
    for step in range(120):
        ids.add(rows_of(np.arange(ids.end, ids.end + int(rng.integers(1, 100)), dtype=np.uint64) + np.uint64(1)))
        if rng.random() < 0.8:
            ids.save()
        if rng.random() < 0.1:
            ids.restart()
        if step % 10 == 9:
            names = np.arange(ids.end, dtype=np.uint64)
            assert ids.positions(rows_of(names + np.uint64(1))[:, :2].copy()) == [{int(at)} for at in names]
    ids.settle()
    assert max(run.level for run in ids.known.stored_runs.runs[EntryFamily.IDS]) >= 2
    assert ids.known.covered_position > ids.end - 2 * TINY.newest_entries


def test_compaction_of_a_corrupt_id_index_segment_stops_the_replica(tmp_path: Path) -> None:
    ids = Ids(tmp_path, TINY._replace(newest_entries=8192, part_bytes=1 << 18))
    for run in range(9):
        names = np.arange(run * 8192 + 1, (run + 1) * 8192, dtype=np.uint64)
        ids.add(rows_of(names))
        if run == 3:
            ids.settle()
            flip_bit(tmp_path, entries_address(ids.store, ids.known.stored_runs.runs[EntryFamily.IDS][0]) + 1000)
    with pytest.raises(EngineStopped, match="restart this replica") as stopped:
        ids.settle()
    assert stopped.value.code == ExitCode.INDEX_DAMAGED
    ids.close()


def test_idempotency_index_does_not_find_ids_that_were_never_added(ids: Ids) -> None:
    ids.add(rows_of(np.arange(1, 3000, dtype=np.uint64)))
    ids.settle()
    assert not any(ids.positions(rows_of(np.arange(5000, 9000, dtype=np.uint64))[:, :2].copy()))


def test_id_index_segments_missing_from_the_manifest_are_deleted(ids: Ids) -> None:
    ids.add(rows_of(np.arange(1, 200, dtype=np.uint64)))
    ids.add(rows_of(np.arange(200, 300, dtype=np.uint64)))
    ids.save()
    stored = ids.environment.open_db(b"runs")
    with ids.environment.begin() as transaction:
        assert transaction.stat(stored)["entries"] > 0
    assert not ids.known.stored_runs.runs[EntryFamily.IDS]
    ids.restart()
    with ids.environment.begin() as transaction:
        assert transaction.stat(stored)["entries"] == 0
    assert ids.positions(rows_of(np.arange(1, 300, dtype=np.uint64))[:, :2].copy()) == [{at} for at in range(299)]


@pytest.mark.parametrize("kind", [Kind.CREATE_ACCOUNT, Kind.EXPIRE, Kind.SETTINGS])
def test_account_expiry_and_settings_rows_are_not_indexed_as_transfers(ids: Ids, kind: Kind) -> None:
    ids.add(rows_of(np.arange(1, 9, dtype=np.uint64), kind))
    assert not any(ids.positions(rows_of(np.arange(1, 9, dtype=np.uint64))[:, :2].copy()))


@pytest.mark.long
def test_reversed_totals_are_summed_across_all_index_levels(ids: Ids) -> None:
    rng = np.random.default_rng(8)
    originals = np.arange(1, 40, dtype=np.uint64) * np.uint64(1000)
    sums = dict.fromkeys(originals.tolist(), 0)
    name = 1_000_000
    for _ in range(80):
        chosen = rng.choice(originals, int(rng.integers(1, 40)))
        names = np.arange(name, name + len(chosen), dtype=np.uint64)
        name += len(chosen)
        refused = rng.random() < 0.2
        ids.add(rows_of(names, Kind.REVERSE, chosen, outcome=109 if refused else 1))
        for original, amount in zip(chosen.tolist(), names.tolist(), strict=True):
            sums[original] += 0 if refused else amount
        if rng.random() < 0.7:
            ids.save()
    ids.settle()
    ids.restart()
    followed = ids.known.read_dependent_totals(rows_of(originals)[:, :2].copy())
    assert [int(low) + (int(high) << 64) for low, high in followed.reversed] == list(sums.values())
    assert not followed.ended.any()
    assert max(run.level for run in ids.known.stored_runs.runs[EntryFamily.FOLLOWED]) >= 1


def test_total_reversed_amount_carries_correctly_beyond_64_bits(ids: Ids) -> None:
    for name in range(1, 4):
        rows = rows_of(np.array([name], np.uint64), Kind.REVERSE, np.array([77], np.uint64))
        rows[0, 6] = (1 << 64) - 1
        ids.add(rows)
        ids.add(rows_of(np.arange(name * 1000, name * 1000 + 70, dtype=np.uint64)))
        ids.settle()
    total = ids.known.read_dependent_totals(rows_of(np.array([77], np.uint64))[:, :2].copy()).reversed[0]
    assert int(total[0]) + (int(total[1]) << 64) == 3 * ((1 << 64) - 1)


def test_id_index_derives_a_reservations_end_state_from_its_last_capture_release_or_expiry(ids: Ids) -> None:
    one = np.array([5], np.uint64)
    expected = []
    for original, kinds in enumerate(
        [(Kind.COMMIT,), (Kind.COMMIT, Kind.RELEASE), (Kind.COMMIT, Kind.COMMIT), (Kind.COMMIT, Kind.EXPIRE)], start=10
    ):
        for kind in kinds:
            followed = np.array([original], np.uint64)
            rows = rows_of(one * np.uint64(original), kind, followed)
            if kind == Kind.EXPIRE:
                rows[:, 0:2] = rows[:, 8:10]
            ids.add(rows)
            ids.add(rows_of(np.arange(ids.end + 100_000, ids.end + 100_070, dtype=np.uint64)))
            ids.settle()
        expected.append(
            {
                Kind.COMMIT: ReservationEnd.COMMITTED,
                Kind.RELEASE: ReservationEnd.RELEASED,
                Kind.EXPIRE: ReservationEnd.EXPIRED,
            }[kinds[-1]]
        )
    names = rows_of(np.arange(10, 15, dtype=np.uint64))[:, :2].copy()
    assert ids.known.read_dependent_totals(names).ended.tolist() == [*expected, ReservationEnd.OPEN]


@pytest.mark.long
def test_lmdb_large_value_address_is_stable_across_other_writes(tmp_path: Path) -> None:
    """Searches by address rely on this, even for the smallest part."""
    with open_environment(tmp_path, map_bytes_max=1 << 26) as environment:
        value = encode_part(np.empty((0, 2), np.uint64), salt=1, parts=1, buckets=1)
        value = pad_part(value, environment.stat()["psize"] // 2)
        with environment.begin(write=True) as transaction:
            transaction.put(b"m", value.tobytes())
        with environment.begin(buffers=True) as transaction:
            address = np.frombuffer(transaction.get(b"m", b""), np.uint8).ctypes.data
        for step in range(200):
            with environment.begin(write=True) as transaction:
                transaction.put(b"%d" % (step * 7919 % 1000), bytes(step * 997 % 90_000))
                transaction.delete(b"%d" % ((step - 9) * 7919 % 1000))
        with environment.begin(buffers=True) as transaction:
            assert np.frombuffer(transaction.get(b"m", b""), np.uint8).ctypes.data == address


@pytest.mark.parametrize("is_padded", [True, False], ids=["padded", "padded-for-smaller-pages"])
def test_small_parts_are_found_after_lmdb_has_moved_its_leaves(ids: Ids, is_padded: bool, monkeypatch) -> None:
    with monkeypatch.context() as host:
        host.setattr("mmap.PAGESIZE", ids.environment.stat()["psize"] // 16)  # As for a store with 64 KiB pages.
        ids.restart()
    if not is_padded:
        monkeypatch.setattr("engine.storage.ids.run_store.pad_part", lambda value, _: value)
    for _ in range(30):
        ids.add(rows_of(np.arange(ids.end + 1, ids.end + 71, dtype=np.uint64)))
        ids.settle()
        names = np.arange(ids.end, dtype=np.uint64)
        assert ids.positions(rows_of(names + np.uint64(1))[:, :2].copy()) == [{int(name)} for name in names]
    with ids.environment.begin(db=ids.environment.open_db(DATABASE)) as transaction:
        smallest_bytes = min(map(len, transaction.cursor().iternext(keys=False)))
    assert (smallest_bytes >= ids.environment.stat()["psize"] // 2) == is_padded


def test_recent_id_bloom_filter_keeps_two_generations_and_has_few_false_positives() -> None:
    batches = np.random.default_rng(4).integers(1, 1 << 64, (4, 4096), dtype=np.uint64)
    recent_ids = RecentIdFilter(4096)
    for index, keys in enumerate(batches):
        assert recent_ids.probe(keys, should_insert=True).sum() < 5
        for other_index, other_keys in enumerate(batches):
            hits = recent_ids.probe(other_keys)
            assert hits.all() if other_index in (index - 1, index) else hits.sum() < 5
        recent_ids.rotate()


@pytest.mark.parametrize("first_kind", [Kind.POST, Kind.EXPIRE])
def test_id_index_records_the_actual_journal_positions_of_ids_registered_during_a_lookup(
    ids: Ids, first_kind: Kind
) -> None:
    batch = rows_of(np.arange(1, 9, dtype=np.uint64))
    met = ids.known.find_and_register(batch)
    assert not len(met.own_matches.key_indexes)
    rows = batch.copy()
    if first_kind is Kind.EXPIRE:  # one record expired something, and did not store its last row
        rows[1:] = batch[:-1]
        rows[:1] = rows_of(np.array([77], np.uint64), Kind.EXPIRE)
    ids.known.add(rows, 0, lookup=met)
    found = ids.known.find(batch).own_matches
    shift = 1 if first_kind is Kind.EXPIRE else 0
    assert found.key_indexes.tolist() == list(range(8 - shift))
    assert found.entries[:, 1].tolist() == list(range(shift, 8))


def test_cross_group_transfer_id_is_indexed_at_both_journal_rows_without_a_second_lookup(ids: Ids) -> None:
    names = np.arange(1, 9, dtype=np.uint64)
    ids.known.add(rows_of(names), 0, lookup=ids.known.find_and_register(rows_of(names)))
    met = ids.known.find_and_register(rows_of(names), np.ones(8, np.bool_))
    assert not len(met.own_matches.key_indexes)
    ids.known.add(rows_of(names), 8, lookup=met)
    assert ids.positions(np.ascontiguousarray(rows_of(names)[:, :2])) == [{at, at + 8} for at in range(8)]


def test_zero_key_never_matches_the_recent_id_filter() -> None:
    assert not RecentIdFilter(64).probe(np.zeros(5, np.uint64), should_insert=True).any()


def test_memtable_grows_for_an_oversized_block_and_is_reusable_after_a_drain() -> None:
    newest = Memtable(ENTRY_WORDS[EntryFamily.IDS], 64)
    entries = np.random.default_rng(2).integers(1, 1 << 64, (5000, ENTRY_WORDS[EntryFamily.IDS]), dtype=np.uint64)
    newest.insert(entries, len(entries))
    assert newest.drain().tolist() == sorted(entries.tolist())
    newest.insert(entries, 3)
    assert newest.drain().tolist() == sorted(entries[:3].tolist())


def test_claim_memtable_grows_finds_each_claim_of_a_key_and_drains_them_in_the_order_of_their_keys() -> None:
    newest, entries = ClaimMemtable(64), np.random.default_rng(2).integers(1, 1 << 64, (500, 8), dtype=np.uint64)
    entries[400, 0] = entries[7, 0]
    for part in (entries[:50], entries[50:]):
        newest.append(part[:, 0].copy(), part[:, 1:])
    keys, key_indexes, matches = entries[[9, 7], 0], np.zeros(4, np.int64), np.zeros((4, 8), np.uint64)
    assert newest.find(keys, key_indexes[:2], matches[:2], 1) == newest.find(keys, key_indexes, matches, 1) == 4
    assert (key_indexes[1:].tolist(), matches[1:].tolist()) == ([0, 1, 1], entries[[9, 7, 400]].tolist())
    assert newest.drain().tolist() == entries[entries[:, 0].argsort(kind="stable")].tolist()
    newest.append(entries[:1, 0].copy(), entries[1:2, 1:])
    assert newest.drain()[:, 1:].tolist() == entries[1:2, 1:].tolist()


def test_next_bloom_filter_segment_is_paged_in_before_rotation() -> None:
    room = 1 << 16
    recent_ids, keys = RecentIdFilter(room), np.random.default_rng(1).integers(1, 1 << 63, 512, np.uint64)
    recent_ids.insert(keys)
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    recent_ids.rotate()
    recent_ids.insert(keys)
    assert resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before < room * 4 // mmap.PAGESIZE // 2


def is_certainly_new(ids: Ids, row: np.ndarray) -> bool:
    id_words = row[None, :2].copy()
    is_new = ids.known.is_certainly_new(row[None].copy(), keys := np.zeros(1, np.uint64))
    assert ids.known.are_all_new(id_words, keys, np.zeros(1, np.uint8)) or not is_new
    return is_new


@pytest.mark.long
@pytest.mark.parametrize("shape", ["timestamps", "integers", "random"])
def test_idempotency_index_finds_every_id_while_ids_age_out_of_the_bloom_filter(ids: Ids, shape: str) -> None:
    rng, rows = np.random.default_rng(5), ordered_rows(1, 2500)
    if shape == "integers":
        rows[:, 0], rows[:, 1] = 0, rows[:, 6].byteswap()
    is_random = rng.random(len(rows)) < (1 if shape == "random" else 0.02)
    rows[is_random, :2] = rng.integers(0, 1 << 64, (is_random.sum(), 2), np.uint64)
    rows = rows[np.argsort(np.arange(len(rows)) + rng.integers(0, 8, len(rows)))]  # Callers overtake each other.
    while len(batch := rows[ids.end : ids.end + int(rng.integers(1, 40))]):
        lookup = ids.known.find_and_register(batch)
        assert not len(lookup.own_matches.key_indexes)
        ids.add(batch, lookup)
        if rng.random() < 0.8:
            ids.save()
        if rng.random() < 0.02:
            ids.restart()
        assert ids.positions(rows[: ids.end, :2].copy()) == [{position} for position in range(ids.end)]
    assert not any(is_certainly_new(ids, row) for row in rows)


def test_ids_added_one_at_a_time_are_still_found_after_aging_out_of_the_bloom_filter(ids: Ids) -> None:
    rows = ordered_rows(1, 900)
    for position in range(len(rows)):
        id_words = rows[position : position + 1, :2].copy()
        ids.known.add_hashed(id_words, position, ids.known._fingerprint_ids(id_words), None)
    assert ids.known.stored_runs.first_recent_generation > 5
    assert not any(is_certainly_new(ids, row) for row in rows)


def test_index_finds_old_id_uniqueness_records_and_reversal_totals_without_a_local_transfer(ids: Ids) -> None:
    claims, reversals = ordered_rows(1, 20)[:, :7].copy(), rows_of(np.arange(10, 30, dtype=np.uint64), Kind.REVERSE)
    reversals[:, 8:10] = original_ids = ordered_rows(5000, 20)[:, :2].copy()
    assert ids.known.add_claims(claims).is_first.all()
    ids.add(reversals)
    ids.known.flush()
    ids.settle()
    ids.restart()
    assert not ids.known.add_claims(claims).is_first.any()
    assert ids.known.read_dependent_totals(original_ids).reversed[:, 0].tolist() == list(range(10, 30))


def fill_old_runs(ids: Ids, rows: np.ndarray) -> None:
    """Save the rows in runs, and restart so that the filter in memory has none of them."""
    for start in range(0, len(rows), 60):
        ids.add(rows[start : start + 60])
    ids.known.flush()
    ids.settle()
    ids.restart()


def test_id_index_returns_both_the_old_prepare_and_the_recent_completion_of_a_transaction(ids: Ids) -> None:
    rows = ordered_rows(1, 100)
    fill_old_runs(ids, rows)
    ids.known.add(rows[:0], 100, LaterSteps(rows[:1, :2].copy(), np.array([100], np.uint64)))
    ids.known.flush()
    assert ids.positions(rows[:1, :2].copy()) == [{0, 100}]


def test_lookup_of_new_time_ordered_ids_skips_old_index_data_even_if_it_contains_random_ids(ids: Ids) -> None:
    rows = ordered_rows(1, 2000)
    rows[::10, :2] = np.random.default_rng(2).integers(0, 1 << 64, (200, 2), np.uint64)
    fill_old_runs(ids, rows)
    with ids.store.write_transaction() as transaction:
        for run in ids.known.stored_runs.runs[EntryFamily.IDS]:
            for part in run.live_parts:
                ids.store.delete_part(transaction, run, part)
    new_rows = ordered_rows(2001, 500)
    assert is_certainly_new(ids, new_rows[0])
    assert not any(ids.positions(new_rows[:, :2].copy()))
    with pytest.raises(EngineStopped, match="is damaged"):
        ids.positions(rows[-1:, :2].copy())


@pytest.mark.long
@pytest.mark.parametrize("family", [EntryFamily.IDS, EntryFamily.RANGES])
def test_id_index_lookup_detects_corruption_in_any_byte_of_a_hash_bucket_or_entry(
    ids: Ids, family: EntryFamily
) -> None:
    rows = ordered_rows(1, 16, step_ms=20_000)
    fill_old_runs(ids, rows)
    (run,) = ids.known.stored_runs.runs[family]
    entries_start = entries_address(ids.store, run)
    for address in range(entries_start - 64 * run.buckets, entries_start + ids.store.read_entries(run, 0).nbytes):
        flip_bit(ids.folder, address)
        with pytest.raises(
            EngineStopped, match=f"part 0 of segment {run.number} of the id index is damaged"
        ) as stopped:
            ids.known.find(rows)
        assert stopped.value.code == ExitCode.INDEX_DAMAGED
        flip_bit(ids.folder, address)
    assert (ids.folder / REBUILD_FILE).exists()
    assert len(ids.known.find(rows).own_matches.key_indexes) == len(rows)


@pytest.mark.parametrize("replacement", ["zeros", "another part", "too short"])
def test_id_index_lookup_detects_an_overwritten_index_block_and_stops(ids: Ids, replacement: str) -> None:
    rows = ordered_rows(1, 60)
    fill_old_runs(ids, rows)
    (run,) = ids.known.stored_runs.runs[EntryFamily.IDS]
    with ids.environment.begin(db=ids.environment.open_db(DATABASE), write=True) as transaction:
        other_part = transaction.get(KEY.pack(run.family, run.number, 1))
        value = {"zeros": bytes(len(other_part)), "another part": other_part, "too short": b"x"}[replacement]
        transaction.put(KEY.pack(run.family, run.number, 0), value)
    with pytest.raises(EngineStopped, match="part 0 of segment"):
        ids.known.find(rows)
    with pytest.raises(EngineStopped, match="part 0 of segment"):
        ids.store.check_parts()


def test_id_index_compaction_frees_its_inputs_incrementally_and_resumes_after_each_restart(tmp_path, monkeypatch):
    monkeypatch.setattr("engine.storage.ids.stored_runs.PARTS_PER_SAVE", 4)  # Scaled down like the runs of `TINY`.
    ids, rows = Ids(tmp_path, TINY._replace(unmerged_runs_max=0)), ordered_rows(1, 512)
    database, expected = ids.environment.open_db(DATABASE), [{position} for position in range(512)]
    for batch in np.split(rows, 8):
        ids.add(batch)
    ids.known.flush()
    ids.save()
    for _ in range(18):  # The merged runs have 32 parts of ids and 2 of ranges, and a save writes 2 or more.
        ids.restart()
        writes = ids.known.stored_runs.take_pending_writes()
        with ids.store.write_transaction() as transaction:
            writes.write(transaction)
            assert transaction.stat(database)["entries"] <= 32 + 8 + 8
        assert ids.positions(rows[:, :2].copy()) == expected  # Searches still use the previous manifest.
    assert [(run.level, run.entry_count) for run in ids.known.stored_runs.runs[EntryFamily.IDS]] == [(1, 512)]
    ids.close()


def test_id_index_compaction_leaves_no_orphaned_blocks(ids: Ids) -> None:
    for batch in np.split(ordered_rows(1, 1200), 20):
        ids.add(batch)
        ids.settle()
    database = ids.environment.open_db(DATABASE)
    with ids.environment.begin() as transaction:
        assert transaction.stat(database)["entries"] == sum(run.parts for run in ids.store.read_manifest().runs)
