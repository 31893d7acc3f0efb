"""Tests that packs change only the stored form of a journal, and that their damage is detected and located."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb
import numpy as np
import pytest

from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.exit_codes import EngineStopped, JournalDamaged
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.block_files import read_file_span
from engine.storage.archive.reader import ArchivedJournalReader, read_spans, scrub_archive
from engine.storage.archive.writer import open_archive
from engine.storage.cold.moves import repack_chunk
from engine.storage.cold.repair import repair_objects
from engine.storage.environment import write_transaction
from engine.storage.journal import saved_blocks
from engine.storage.journal.block import KEY, Block, BlockDamaged, peek_header
from engine.storage.journal.block_span import BlockRun, scan_blocks
from engine.storage.journal.journal import DATABASE, Journal
from engine.storage.journal.pack_cache import PackCache
from engine.storage.journal.packs import PACKING_RECORD_VERSION, encode_pack, expand_pack, is_pack, read_pack
from engine.storage.journal.pages import JournalCopyCursor, ScrubCursor, open_page, scrub_journal
from engine.storage.journal.rows import PackedBlock
from engine.storage.store import Store
from engine.storage.verify.verify import verify
from tests.support.storage.archives import CLUSTER, back_up
from tests.support.storage.cold_history import MemoryObjects, apply_cold, drop_released, write_object
from tests.support.storage.histories import GENESIS_NS, ROOMY, TINY, History, apply_all, make_records, opened
from tests.support.storage.step_histories import world

PERMIT = encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=GENESIS_NS, callers=[], version=PACKING_RECORD_VERSION)
GOLDEN_PACK = Path(__file__).parents[4] / "golden" / "storage_pack_1.hex"


def list_values(store: Store) -> dict[tuple[int, int], bytes]:
    with store.environment.begin(db=store.environment.open_db(DATABASE)) as transaction:
        return {KEY.unpack(key): value for key, value in transaction.cursor()}


def list_pack_keys(store: Store) -> list[tuple[int, int]]:
    return [key for key, value in list_values(store).items() if is_pack(value)]


def flip_byte(store: Store, key: tuple[int, int], offset: int) -> None:
    with store.environment.begin(db=store.environment.open_db(DATABASE), write=True) as transaction:
        value = bytearray(transaction.get(KEY.pack(*key)))
        value[offset] ^= 4
        transaction.put(KEY.pack(*key), value)


def read_all(journal: Journal) -> bytes:
    return b"".join([bytes(data) for _, data in journal.raw_blocks_after(0, 0)])


def apply_and_save(machine: StateMachine, records: list[bytes], per_save: int = 9) -> None:
    for first in range(0, len(records), per_save):
        apply_all(machine, records[first : first + per_save])
        machine.save()


@contextmanager
def stored(folder: Path, blocks: list[PackedBlock], *, uses_packs: bool = True) -> Iterator[Store]:
    """Yield a store that has saved these blocks a few at a time, and has none of them in memory."""
    with Store(folder, map_bytes_max=1 << 28) as store:
        for first in range(0, len(blocks), 7):
            with write_transaction(store.environment, folder) as transaction:
                store.journal.append(transaction, blocks[first : first + 7], uses_packs=uses_packs)
        yield store


@pytest.fixture(scope="module")
def blocks(tmp_path_factory: pytest.TempPathFactory) -> list[PackedBlock]:
    """Mostly small blocks, a third of them without rows, with a few large blocks between them."""
    history = History(3)
    with opened(tmp_path_factory.mktemp("blocks"), ROOMY) as machine:
        apply_all(machine, history.first_records())
        apply_all(machine, [history.record(700 if number in (100, 101, 103) else 2) for number in range(330)])
        return machine.store.journal.recent.unsaved_blocks()


def describe_reads(journal: Journal, block: PackedBlock) -> list[Any]:
    def describe(found: Block | None) -> Any:
        return found and (found.header, found.preamble, found.rows.tobytes(), found.extra)

    position, log_index, time_ns = block.first_position, block.log_index, peek_header(block.data).timestamp_ns
    pages = []
    for skip_bytes, bytes_max in ((0, 1500), (700, 100), (7, 30_000)):
        with open_page(journal, JournalCopyCursor(log_index - 1, position, skip_bytes), bytes_max) as page:
            pages.append((b"".join(page.blocks), *page[1:]))
    return [
        pages,
        describe(next(journal.blocks_after(position, log_index - 1))),
        [describe(journal.block_at(position + 1)), describe(journal.block_for_log_index(log_index + 1))],
        [journal.position_after_time(time_ns + offset_ns) for offset_ns in (-1, 0)],
        b"".join([bytes(span.data) for span in journal.spans_from(position, position + 70, bytes_max=30_000)]),
        b"".join([span.rows.tobytes() for span in journal.spans_after(position, log_index - 1, needs_hashes=False)]),
    ]


def compare_forms(folder: Path, blocks: list[PackedBlock]) -> None:
    with stored(folder / "packed", blocks) as packed, stored(folder / "full", blocks, uses_packs=False) as full:
        starts = [log_index for _, log_index in list_pack_keys(packed)]
        assert len(starts) > 2 and not list_pack_keys(full)
        assert read_all(packed.journal) == b"".join(block.data for block in blocks)
        for block in blocks:
            if block.log_index % 19 == 0 or block is blocks[-1] or min(abs(block.log_index - np.array(starts))) < 3:
                assert describe_reads(packed.journal, block) == describe_reads(full.journal, block)
        for count in (5, 3000):
            positions = np.random.default_rng(count).integers(0, blocks[-1].first_position, count)
            outputs = (store.journal.read(positions, with_details=True) for store in (packed, full))
            assert all(map(np.array_equal, *outputs, strict=True))
        assert scrub_journal(packed.journal, folder, ScrubCursor(9), 1 << 30).log_index == blocks[-1].log_index


def test_rows_that_were_read_before_packing_do_not_hide_the_rest_of_their_pack(tmp_path, blocks) -> None:
    with stored(tmp_path / "packed", []) as packed, stored(tmp_path / "full", blocks, uses_packs=False) as full:
        for block in blocks[:100]:
            with write_transaction(packed.environment, tmp_path) as transaction:
                packed.journal.append(transaction, [block], uses_packs=True)
            packed.journal.read(np.arange(block.first_position))
        assert list_pack_keys(packed)
        for time_ns in (peek_header(block.data).timestamp_ns for block in blocks[:90]):
            assert packed.journal.position_after_time(time_ns) == full.journal.position_after_time(time_ns)


def test_every_read_of_packs_equals_that_of_full_blocks(
    tmp_path: Path, blocks: list[PackedBlock], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved_blocks, "PACKS_PER_COPY_MAX", 2)
    compare_forms(tmp_path, blocks)


@pytest.mark.long
def test_packed_cross_group_steps_read_as_full_blocks_do(tmp_path: Path) -> None:
    with world(tmp_path, 2, 250, sends_runs=True) as lived:
        spans = lived.machines[0].store.journal.spans_from(0, applied=True)
        compare_forms(tmp_path, [block for span in spans for block in span.packed_blocks()])


def test_nothing_is_packed_before_a_gated_record_and_packing_continues_after_a_restart(tmp_path: Path) -> None:
    records = make_records(1, 300, rows_max=2)
    with opened(tmp_path / "data") as machine:
        apply_and_save(machine, records[:150])
        (group,) = back_up(tmp_path / "archive", {0: machine}).groups
        assert not list_pack_keys(machine.store) and b"packs" not in (tmp_path / "archive/archive.json").read_bytes()
        assert sum(part.bytes for part in group.parts) == len(read_all(machine.store.journal))
        apply_and_save(machine, [PERMIT])
        back_up(tmp_path / "archive", {0: machine})
    with opened(tmp_path / "data") as machine:
        apply_and_save(machine, records[150:])
        assert list_pack_keys(machine.store)[-1][1] > 160
        manifest, journal = back_up(tmp_path / "archive", {0: machine}), read_all(machine.store.journal)
        machine.close()
    (group,) = manifest.groups
    assert sum(scrub_archive(tmp_path / "archive", manifest)) == sum(part.bytes for part in group.parts)
    assert sum(part.bytes for part in group.parts) < 0.75 * len(journal)
    assert b"".join(span.data for span in read_spans(tmp_path / "archive", group)) == journal
    reader = ArchivedJournalReader(tmp_path / "archive", 0, 222)
    unread = b"".join(span.data for span in iter(lambda: reader.next_span(group, group.last_ns), None))
    assert unread == scan_blocks(journal).after(222).data
    verify(tmp_path / "data")


def test_single_payments_take_less_space_than_their_rows(tmp_path: Path) -> None:
    history, row, records = History(1), np.zeros(1, RECORD_DTYPE), []
    row["debit"], row["credit"], row["ledger"], row["kind"] = history.accounts[1], history.accounts[3], 1, Kind.POST
    for time_ns in (GENESIS_NS + history.rng.integers(1, 10**8, 2000).cumsum()).tolist():
        row["id"], row["amount_low"] = history.rng.bytes(16), time_ns % 5000
        callers = [Caller(0, 1, "cards", time_ns - time_ns % 99_991)]
        records.append(encode_log_record(RecordKind.EVENTS, row.tobytes(), timestamp_ns=time_ns, callers=callers))
    with opened(tmp_path, ROOMY) as machine:
        apply_and_save(machine, [*history.first_records(), PERMIT, *records], per_save=17)
        environment: lmdb.Environment = machine.store.environment
        with environment.begin(db=(database := environment.open_db(DATABASE))) as transaction:
            counts = transaction.stat(database)
    assert (counts["leaf_pages"] + counts["overflow_pages"]) * counts["psize"] < 128 * len(records)


def test_any_changed_byte_of_a_pack_or_of_its_blocks_is_detected(blocks: list[PackedBlock]) -> None:
    content = bytearray(b"".join(block.data for block in blocks[5:9]))
    pack = encode_pack(scan_blocks(content))
    for offset in range(len(pack)):
        for damaged in (pack[:offset], pack[:offset] + bytes([pack[offset] ^ 1]) + pack[offset + 1 :]):
            with pytest.raises(BlockDamaged):
                read_pack(damaged)
    content[200] ^= 1
    with pytest.raises(BlockDamaged, match="hash of the pack"):
        expand_pack(encode_pack(scan_blocks(content)))


@pytest.mark.parametrize("offset", [0, 8, 24, 500, -1])
def test_damaged_pack_fails_every_read_and_is_located(tmp_path: Path, blocks: list[PackedBlock], offset: int) -> None:
    with stored(tmp_path, blocks) as store:
        journal, (position, log_index) = store.journal, list_pack_keys(store)[1]
        flip_byte(store, (position, log_index), offset)
        inner, intact = blocks[log_index + 5], list[int]()
        for read in (
            lambda: journal.read(np.array([position + 3])),
            lambda: journal.block_at(position + 3),
            lambda: journal.block_for_log_index(inner.log_index),
            lambda: list(journal.blocks_after(inner.first_position, inner.log_index - 1)),
            lambda: list(journal.spans_from(0, needs_hashes=False)),
        ):
            with pytest.raises(JournalDamaged):
                read()
        with pytest.raises(JournalDamaged, match=rf"position {position} \(log index {log_index}\)"):
            intact.extend(span.last_header.log_index for span in journal.spans_from(0))
        assert intact[-1] == log_index - 1
        with pytest.raises(EngineStopped, match=f"damaged at log index {log_index} "):
            scrub_journal(journal, tmp_path, ScrubCursor(0), 1 << 30)


def test_block_that_is_damaged_while_it_waits_for_a_pack_stays_detectable(
    tmp_path: Path, blocks: list[PackedBlock]
) -> None:
    with stored(tmp_path, blocks[:6]) as store:
        flip_byte(store, (blocks[1].first_position, 2), -40)
    with stored(tmp_path, blocks[6:]) as store:
        assert list_pack_keys(store)
        with pytest.raises(JournalDamaged):
            store.journal.read(np.array([blocks[1].first_position]))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("offset", [0, 13, 15, 500])
def test_archive_yields_the_blocks_before_a_damaged_pack(tmp_path: Path, offset: int) -> None:
    with opened(tmp_path / "data", ROOMY) as machine, open_archive(tmp_path / "archive", CLUSTER) as archive:
        apply_and_save(machine, [*make_records(1, 200, rows_max=2), PERMIT], per_save=300)
        archive.group_writer(0).add(read_all(machine.store.journal))
        (group,) = archive.commit().groups
    data, intact = bytearray((path := tmp_path / "archive/group-0/blocks-000001").read_bytes()), list[int]()
    first_pack, end = read_file_span(path, 0, len(data), 1)
    data[end + offset] ^= 1
    path.write_bytes(data)
    with pytest.raises(EngineStopped, match=f"after log index {len(first_pack)} .*restore --at"):
        intact.extend(map(len, read_spans(tmp_path / "archive", group)))
    assert sum(intact) == len(first_pack) > 100


def test_cold_objects_of_both_forms_end_within_packs_and_can_be_repacked_and_repaired(tmp_path: Path) -> None:
    objects, records = MemoryObjects(), make_records(4, 400, rows_max=2)
    with opened(tmp_path / "data", TINY._replace(cold_storage=objects.connect())) as machine:
        store = machine.store
        for part, end in ((records[:150], 100), ([PERMIT, *records[150:]], 200)):
            apply_and_save(machine, part)
            for change in write_object(machine, end, 10_000):
                apply_cold(machine, change)
        back_up(tmp_path / "archive", {0: machine})
        for chunk in map(store.cold.find_chunk, (50, 150)):
            assert repack_chunk(store, chunk) == objects.read(chunk.name, chunk.offset, chunk.size)
        journal, written = scan_blocks(read_all(store.journal)), dict(objects.objects)
        drop_released(machine)
        assert 100 < next(iter(list_values(store)))[0] < store.cold.hot_start.position
        assert read_all(store.journal) == b"".join(span.data for span in store.journal.spans_from(0)) == journal.data
        assert np.array_equal(store.journal.read(np.arange(journal.end_position)).rows, journal.rows)
        assert all(store.journal.block_for_log_index(index) for index in journal.log_indexes.tolist())
    full_size, packed_size = map(len, written.values())
    assert packed_size < 0.9 * full_size
    objects.objects.clear()
    assert len(list(repair_objects(tmp_path / "archive", objects.connect()))) == 2 and objects.objects == written


def test_pack_cache_evicts_the_oldest_pack_and_finds_nothing_between_packs() -> None:
    cache, runs = PackCache(20), [BlockRun(bytes(10), first, first + 2) for first in (2, 4, 0)]
    for run in runs:
        cache.add(run)
    assert list(map(cache.find, range(7))) == [runs[2], runs[2], None, None, runs[1], runs[1], None]


def test_pinned_pack_stays_readable() -> None:
    span = expand_pack(bytes.fromhex(GOLDEN_PACK.read_text()))
    assert (len(span), hashlib.sha256(span.data).hexdigest()[:16]) == (4, "3c914985ddebefde")
