"""Tests that a journal with compact blocks reads exactly like a journal that stores the same blocks in full."""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import pytest
import xxhash
from msgspec import structs

from engine.core.apply.batch_io import RESULT_DTYPE, BatchResult
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import build_batched_steps, encode_steps
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import LINKED_BIT, Kind, Words
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.storage.cold.records import Boundary
from engine.storage.environment import open_environment, write_transaction
from engine.storage.journal import compact_block, saved_blocks
from engine.storage.journal.block import GENESIS_HASH, Block, BlockDamaged, decode_header, encode_block
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.compact_block import SAVED_BYTES_MIN, decode_compact_block, is_compact
from engine.storage.journal.journal import DATABASE, Journal
from engine.storage.journal.page_checksums import PAGE_BYTES, PAGE_CHECKSUMS_DATABASE, PAGE_HEADER_BYTES
from engine.storage.journal.pages import JournalCopyCursor, ScrubCursor, open_page, scrub_journal
from engine.storage.journal.rows import PackedBlock, RecentBlocks
from engine.storage.journal.saved_blocks import KEY
from engine.storage.journal.step_rows import read_row_steps
from tests.support.storage.journal_scans import read_blocks_from, read_stored_blocks
from tests.support.storage.tampering import database as tamper_with

Ranges: TypeAlias = Sequence[tuple[int, int]]
RowEdit: TypeAlias = Callable[[Words], None]


def last_word(step: Step, outcome: Outcome, kind: Kind = Kind.POST) -> np.uint64:
    return np.uint64(step << 61 | outcome << 32 | kind << 16)


class History:
    """Builds a hash chain of blocks, each with local rows, then RESERVE rows, then COMMIT rows."""

    def __init__(self, seed: int) -> None:
        self.rng = np.random.default_rng(seed)
        self.blocks: list[PackedBlock] = []
        self.rows: Words = np.empty((0, 16), np.uint64)
        self._hash, self._time_ns = GENESIS_HASH, 1 << 40

    def add(
        self,
        local: int = 0,
        reserved: int = 0,
        settled: Ranges = (),
        *,
        edit: RowEdit | None = None,
        requested: Sequence[int] = (),
        has_chain: bool = False,
    ) -> PackedBlock:
        """Add a block. If `has_chain` is true, its first two RESERVE rows are the legs of one step."""
        new_rows = self.rng.integers(1, 1 << 63, (local + reserved, 16), dtype=np.uint64)
        new_rows[:, 15] &= np.uint64(0xFFFF)
        new_rows[:local, 15] |= last_word(Step.NONE, Outcome.POSTED) | np.arange(local, dtype=np.uint64) % 3 << 48
        new_rows[local:, 15] |= last_word(Step.RESERVE, Outcome.SECURED)
        rows = np.concatenate([new_rows, *(self.rows[first : first + count] for first, count in settled)])
        rows[len(new_rows) :, 15] &= np.uint64(0xFFFF_FFFF)
        rows[len(new_rows) :, 15] |= last_word(Step.COMMIT, Outcome.POSTED, Kind.UNSPECIFIED)
        rows[:, 13] = self._time_ns + np.arange(len(rows))
        if has_chain:
            rows[local, 15] |= LINKED_BIT
            rows[local + 1, 15] = last_word(Step.RESERVE, Outcome.SECURED, Kind.RESERVE) | np.uint64(1 << 48)
        extra = self._encode_steps(rows[local:], has_chain)
        if edit is not None:
            edit(rows)
        amounts = np.ones((len(requested), 2), np.uint64)
        result = BatchResult(rows, np.array(requested, np.uint32), amounts, np.empty(0, RESULT_DTYPE), self._time_ns)
        version, log_index = 2 + len(self.blocks) % 2, 2 * len(self.blocks) + 1
        data, self._hash = encode_block(
            result,
            preamble=encode_log_record(RecordKind.STEPS, b"", timestamp_ns=self._time_ns, callers=[], version=version),
            extra=extra,
            log_index=log_index,
            term=1,
            first_position=len(self.rows),
            previous_hash=self._hash,
        )
        self.blocks.append(PackedBlock(len(self.rows), log_index, data, np.array(settled, np.uint64).reshape(-1, 2)))
        self.rows, self._time_ns = np.concatenate((self.rows, rows)), self._time_ns + len(rows) + 10
        return self.blocks[-1]

    def _encode_steps(self, rows: Words, has_chain: bool) -> bytes:
        if not len(rows):
            return b""
        sides = np.tile(np.array([0, 1 + len(self.blocks)], np.uint16), (len(rows), 1))
        digests = self.rng.integers(0, 256, (len(rows), 16), dtype=np.uint8)
        times = np.arange(len(rows), dtype=np.uint64) + np.uint64(self._time_ns - 100_000)
        record = build_batched_steps(rows, sides, digests, read_row_steps(rows), time_ns=times)
        if not has_chain:
            return encode_steps(record._replace(compact=True))
        steps = np.delete(record.steps, 1)
        steps["rows"][0] = steps["legs"][0] = 2
        return encode_steps(record._replace(steps=steps))


def build_random_history(seed: int, rows_max: int) -> History:
    """Build blocks whose ranges are unordered, span blocks and refer to the stored rows of other compact blocks."""
    history = History(seed)
    rng, open_positions = history.rng, np.empty(0, np.int64)
    for _ in range(14):
        local, reserved = (int(rng.integers(1, rows_max)) * (rng.random() < share) for share in (0.4, 0.7))
        is_settled = rng.random(len(open_positions)) < rng.choice([0, 0.5, 0.99, 1])
        runs = np.split(open_positions[is_settled], np.flatnonzero(np.diff(open_positions[is_settled]) != 1) + 1)
        ranges = [(int(run[0]), len(run)) for run in runs if len(run)]
        if rng.random() < 0.5:
            ranges = [ranges[index] for index in rng.permutation(len(ranges))]
        first_reserved = history.add(local, reserved, ranges).first_position + local
        open_positions = np.concatenate((open_positions[~is_settled], first_reserved + np.arange(reserved)))
    return history


class SavedJournal:
    """A journal on disk whose LMDB values a test can inspect and replace."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.environment = folder, stack.enter_context(open_environment(folder, map_bytes_max=1 << 28))
        self.journal = Journal(self.environment, folder)

    def append(self, blocks: Sequence[PackedBlock]) -> None:
        with write_transaction(self.environment, self.folder) as transaction:
            self.journal.append(transaction, blocks)

    def value(self, block: PackedBlock, database: bytes = DATABASE) -> bytes:
        with self.environment.begin(db=self.environment.open_db(database)) as transaction:
            return bytes(transaction.get(KEY.pack(block.first_position, block.log_index), b""))

    def replace(self, block: PackedBlock, value: bytes | None, database: bytes = DATABASE) -> None:
        """Replace a value, or delete it if `value` is None, and reopen the journal."""
        key = KEY.pack(block.first_position, block.log_index)
        with self.environment.begin(db=self.environment.open_db(database), write=True) as transaction:
            assert transaction.delete(key) if value is None else transaction.put(key, value)
        self.journal = Journal(self.environment, self.folder)

    def flip_bit(self, block: PackedBlock, offset: int, bit: int = 0, database: bytes = DATABASE) -> None:
        value = bytearray(self.value(block, database))
        value[offset] ^= 1 << bit
        self.replace(block, bytes(value), database)


Save: TypeAlias = Callable[[Sequence[PackedBlock]], SavedJournal]


@pytest.fixture
def save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Save]:
    """Provide a function that saves blocks in a new journal, and compacts even the smallest of them."""
    monkeypatch.setattr(compact_block, "SAVED_BYTES_MIN", 1)
    with ExitStack() as stack:

        def save_blocks(blocks: Sequence[PackedBlock]) -> SavedJournal:
            saved = SavedJournal(stack, tmp_path / str(len(list(tmp_path.iterdir()))))
            for start in range(0, len(blocks), 3):
                saved.append(blocks[start : start + 3])
            return saved

        yield save_blocks


def without_ranges(blocks: Sequence[PackedBlock]) -> list[PackedBlock]:
    return [structs.replace(block, settled_ranges=None) for block in blocks]


def as_positions(positions: Iterable[int]) -> Words:
    return np.array(list(positions), np.uint64)


def freeze(fields: Iterable[Any] | None) -> list[Any] | None:
    """Copy a tuple of arrays and plain values into a form that can be compared."""
    return None if fields is None else [part.tobytes() if isinstance(part, np.ndarray) else part for part in fields]


def freeze_blocks(blocks: Iterable[Block]) -> list[Any]:
    return [freeze(block) for block in blocks]


def join_spans(spans: Iterable[BlockSpan]) -> bytes:
    return b"".join([bytes(span.data) for span in spans])


def read_step_details(journal: Journal, positions: Words) -> list[Any] | None:
    return freeze(journal.read_steps(np.sort(positions), 0))


def read_by_position(journal: Journal, rows: Words, positions: Words) -> list[Any]:
    return [
        freeze(journal.stored_rows_at(positions)),
        journal.rows_with_booking_times(positions).tobytes(),
        journal.versions_at(np.sort(positions)).tolist(),
        read_step_details(journal, positions),
    ]


@pytest.mark.parametrize("per_save", [1, 100])
def test_compact_block_restores_source_rows_that_are_in_packs(save: Save, per_save: int) -> None:
    history, saved = History(1), save([])
    for _ in range(50):
        history.add(reserved=2)
    history.add(settled=[(50, 50), (1, 40)])
    for first in range(0, len(history.blocks), per_save):
        with write_transaction(saved.environment, saved.folder) as transaction:
            saved.journal.append(transaction, history.blocks[first : first + per_save], uses_packs=True)
    assert is_compact(saved.value(history.blocks[-1])) and not saved.value(history.blocks[1])
    assert np.array_equal(saved.journal.rows_at(as_positions(range(190))), history.rows)
    assert b"".join(span.rows.tobytes() for span in saved.journal.spans_from(0)) == history.rows.tobytes()


HISTORIES = pytest.mark.parametrize(("seed", "rows_max"), [(1, 4), (2, 40), (3, 40), (4, 1500), (5, 1500)])


@pytest.mark.long
@HISTORIES
def test_rows_read_from_deduplicated_journal_blocks_equal_those_from_full_blocks(
    save: Save, seed: int, rows_max: int
) -> None:
    history = build_random_history(seed, rows_max)
    compact, full, count = save(history.blocks), save(without_ranges(history.blocks)), len(history.rows)
    for block in history.blocks:
        assert block.settled_ranges is not None
        omitted_bytes = 128 * int(block.settled_ranges[:, 1].sum()) - 16 * len(block.settled_ranges)
        assert len(compact.value(block)) == len(block.data) - omitted_bytes
    assert sum(is_compact(compact.value(block)) for block in history.blocks) >= 5
    everything = as_positions(range(count))
    assert np.array_equal(compact.journal.rows_at(everything), history.rows)
    assert not np.array_equal(compact.journal.rows_with_booking_times(everything), history.rows)
    edges = np.flatnonzero(np.diff(read_row_steps(history.rows))).tolist()
    reads = [everything, *(as_positions([edge, edge + 1]) for edge in edges)]
    reads += [history.rng.integers(0, count, size, dtype=np.uint64) for size in (1, 1, 1, 2, 8, 9, 100) * 4]
    for positions in reads:
        expected = read_by_position(full.journal, history.rows, positions)
        assert read_by_position(compact.journal, history.rows, positions) == expected
        compact.journal.verify_blocks_at(positions)


@pytest.mark.quick_cases(2)
@HISTORIES
def test_deduplicated_journal_blocks_read_back_identical_to_the_appended_blocks(
    save: Save, seed: int, rows_max: int
) -> None:
    history = build_random_history(seed, rows_max)
    compact, full, end = save(history.blocks), save(without_ranges(history.blocks)), len(history.rows)

    def read_blocks(saved: SavedJournal, position: int, log_index: int) -> list[Any]:
        journal = saved.journal
        with open_page(journal, JournalCopyCursor(log_index - 1, position, 7), 100_000) as page:
            page_contents = [bytes(piece) for piece in page.blocks], page[1:]
        return [
            freeze_blocks(read_blocks_from(journal, position)),
            join_spans(journal.spans_from(position, applied=True)),
            join_spans(journal.spans_from(position, (position + end) // 2)),
            freeze_blocks(journal.blocks_after(position, log_index - 1)),
            join_spans(journal.spans_after(position, log_index - 1, applied=True)),
            scrub_journal(journal, saved.folder, ScrubCursor(position, log_index - 1), 1 << 30),
            page_contents,
        ]

    stored = [bytes(data) for _, data in read_stored_blocks(compact.journal)]
    assert stored == [block.data for block in history.blocks]
    for block in history.blocks[::4]:
        key = block.first_position, block.log_index
        assert read_blocks(compact, *key) == read_blocks(full, *key)
    for block in history.blocks:
        for position in (block.first_position, decode_header(block.data).end_position - 1):
            assert freeze(compact.journal.block_at(max(position, 0))) == freeze(full.journal.block_at(max(position, 0)))
        for log_index in (block.log_index, block.log_index + 1):
            expected = freeze(full.journal.block_for_log_index(log_index))
            assert freeze(compact.journal.block_for_log_index(log_index)) == expected
    for position in history.rng.integers(0, end, 40).tolist():
        time_ns = int(history.rows[position, 13])
        assert compact.journal.position_after_time(time_ns) == position + 1
        assert compact.journal.position_after_time(time_ns - 1) == position
        assert compact.journal.applied_position_after_time(time_ns) == position + 1


def test_reading_past_the_end_of_a_deduplicated_last_journal_block_fails(save: Save) -> None:
    history = History(6)
    history.add(reserved=5)
    history.add(settled=[(0, 5)])
    journal = save(history.blocks).journal
    assert journal.block_at(10) is None
    with pytest.raises(EngineStopped, match="no journal block for position 10"):
        journal.rows_at(as_positions([9, 10]))


def test_linked_transfer_has_the_same_transaction_details_in_deduplicated_and_full_blocks(save: Save) -> None:
    history = History(7)
    history.add(reserved=50)
    history.add(reserved=4, settled=[(0, 50)], has_chain=True)
    compact, full = save(history.blocks), save(without_ranges(history.blocks))
    assert is_compact(compact.value(history.blocks[1]))
    for position in range(50, 56):
        expected = read_step_details(full.journal, as_positions([position]))
        assert read_step_details(compact.journal, as_positions([position])) == expected


def test_journal_deduplicates_commit_rows_against_prepare_rows_in_the_block_cache(save: Save) -> None:
    history = History(8)
    source, block = history.add(reserved=50), history.add(settled=[(0, 50)])
    saved = save([source])
    saved.flip_bit(source, decode_header(source.data).rows_offset)
    saved.journal.recent = RecentBlocks(0, 0)
    saved.journal.recent.append(source, 50)
    saved.journal.recent.append(block, 50)
    saved.append([block])
    assert is_compact(saved.value(block))


@pytest.mark.parametrize("word", range(16))
def test_journal_block_is_not_deduplicated_if_a_commit_row_differs_from_its_prepare_row(
    save: Save, caplog: pytest.LogCaptureFixture, word: int
) -> None:
    def change_word(rows: Words) -> None:
        rows[30, word] ^= np.uint64(1)

    history = History(9)
    history.add(reserved=50)
    block = history.add(local=3, settled=[(0, 50)], edit=change_word)
    assert save(history.blocks).value(block) == block.data
    assert "position 50 is stored in full" in caplog.text


@pytest.mark.parametrize(
    "ranges",
    [
        [(1, 10)],
        [(0, 11)],
        [(0, 1 << 40)],
        [(0, 1 << 63), (0, 1 << 63), (0, 10)],
        [(30, 10)],
        [(1 << 63, 10)],
        [(0, 0)],
    ],
)
def test_journal_block_is_not_deduplicated_if_its_references_to_prepare_rows_are_wrong(
    save: Save, ranges: Ranges
) -> None:
    history = History(10)
    source = history.add(reserved=30)
    block = structs.replace(history.add(settled=[(0, 10)]), settled_ranges=np.array(ranges, np.uint64))
    assert save([source, block]).value(block) == block.data


def test_journal_block_is_not_deduplicated_against_rows_that_are_themselves_deduplicated(save: Save) -> None:
    history = History(11)
    history.add(reserved=10)
    history.add(settled=[(0, 10)])
    block = history.add(settled=[(10, 10)])
    assert save(history.blocks).value(block) == block.data


@pytest.mark.parametrize("blocks_between", [1, 2])
def test_journal_block_is_deduplicated_only_if_archiving_would_keep_the_rows_it_references(
    save: Save, monkeypatch: pytest.MonkeyPatch, blocks_between: int
) -> None:
    monkeypatch.setattr(saved_blocks, "SOURCE_SEARCH_BLOCKS", 2)
    history = History(12)
    history.add(local=1)
    source = history.add(local=1, reserved=10)
    for _ in range(blocks_between):
        history.add(local=1100)
    block = history.add(settled=[(2, 10)])
    saved = save(history.blocks)
    first_kept_key = saved.journal.find_first_needed_key(Boundary(12, source.log_index))
    keeps_source = first_kept_key == KEY.pack(source.first_position, source.log_index)
    assert is_compact(memoryview(saved.value(block))) == keeps_source == (blocks_between == 1)


def test_journal_block_is_not_deduplicated_if_requested_and_moved_amounts_differ(save: Save) -> None:
    history = History(12)
    history.add(reserved=10)
    block = history.add(local=2, settled=[(0, 10)], requested=[1])
    assert save(history.blocks).value(block) == block.data


@pytest.mark.parametrize(("count", "expects_compact"), [(32, False), (33, True)])
def test_journal_block_is_deduplicated_only_if_that_saves_a_disk_page(
    save: Save, monkeypatch: pytest.MonkeyPatch, count: int, expects_compact: bool
) -> None:
    monkeypatch.setattr(compact_block, "SAVED_BYTES_MIN", SAVED_BYTES_MIN)
    history = History(17)
    history.add(reserved=count)
    block = history.add(settled=[(0, count)])
    assert is_compact(save(history.blocks).value(block)) == expects_compact


def test_journal_tampering_test_helper_expands_deduplicated_blocks(save: Save) -> None:
    history = build_random_history(2, 40)
    saved = save(history.blocks)
    saved.environment.close()
    with tamper_with(saved.folder.parent, DATABASE, saved.folder.name) as cursor:
        assert [value for _, value in cursor] == [block.data for block in history.blocks]


def test_deduplicated_journal_block_looks_like_an_unknown_format_version_to_older_releases(save: Save) -> None:
    """An earlier release decodes the header before it uses a block, unless the first page passes its checksum."""
    history = History(13)
    history.add(reserved=10)
    block = history.add(local=1000, settled=[(0, 10)])
    saved = save(history.blocks)
    with pytest.raises(BlockDamaged, match="format 129 is unknown"):
        decode_header(saved.value(block))
    earlier_checksum = xxhash.xxh3_64_digest(saved.value(block)[: PAGE_BYTES - PAGE_HEADER_BYTES])
    assert saved.value(block, PAGE_CHECKSUMS_DATABASE)[:8] != earlier_checksum


def build_pair(stored_count: int) -> tuple[History, PackedBlock, PackedBlock]:
    """Return a history of 2000 RESERVE rows and a block that commits them after `stored_count` rows of its own."""
    history = History(14)
    return history, history.add(reserved=2000), history.add(reserved=stored_count, settled=[(900, 1100), (0, 900)])


def row_offset(block: PackedBlock, index: int) -> int:
    return decode_header(block.data).rows_offset + 128 * index


def test_reading_one_journal_row_is_unaffected_by_corruption_in_unrelated_pages(save: Save) -> None:
    history, source, block = build_pair(1000)
    saved, full = save(history.blocks), save(without_ranges(history.blocks))
    saved.flip_bit(source, row_offset(source, 1500))
    saved.flip_bit(block, row_offset(block, 500))
    for positions in ([2100], [3000], [4999], [2100, *range(3000, 3020)]):
        expected = read_by_position(full.journal, history.rows, as_positions(positions))
        assert read_by_position(saved.journal, history.rows, as_positions(positions)) == expected
    with pytest.raises(JournalDamaged, match="block at position 0 is damaged"):
        saved.journal.rows_at(as_positions([3600]))
    with pytest.raises(JournalDamaged, match="block at position 2000 is damaged"):
        saved.journal.rows_at(as_positions([2500]))


def test_deduplicated_journal_block_yields_header_and_timestamps_without_its_referenced_rows(save: Save) -> None:
    history, source, block = build_pair(3)
    saved = save(history.blocks)
    saved.flip_bit(source, row_offset(source, 0) + 127, 6)  # This turns the row's step into COMMIT.
    with pytest.raises(JournalDamaged, match=r"position 2000 \(log index 3\) is damaged .* itself a COMMIT"):
        next(saved.journal.raw_blocks_after(2000, 1))
    assert saved.journal.last_header() == decode_header(block.data)
    assert saved.journal.position_after_time(int(history.rows[2500, 13])) == 2501


def list_reads(saved: SavedJournal, history: History, position: int) -> list[Callable[[], Any]]:
    """Return a function for each way to read the row at `position`, which must be in the history's last block."""
    block, positions = history.blocks[-1], as_positions([position])
    start = ScrubCursor(block.first_position, block.log_index - 1)
    return [
        lambda: freeze(saved.journal.stored_rows_at(positions)),
        lambda: freeze(saved.journal.stored_rows_at(positions.repeat(20))),
        lambda: saved.journal.rows_with_booking_times(positions).tobytes(),
        lambda: read_step_details(saved.journal, positions),
        lambda: freeze(saved.journal.block_at(position)),
        lambda: freeze(saved.journal.block_for_log_index(block.log_index)),
        lambda: freeze_blocks(read_blocks_from(saved.journal, position)),
        lambda: join_spans(saved.journal.spans_from(position)),
        lambda: saved.journal.verify_blocks_at(positions),
        lambda: scrub_journal(saved.journal, saved.folder, start, 1 << 30),
    ]


def assert_all_reads_fail(saved: SavedJournal, history: History, position: int) -> None:
    for read in list_reads(saved, history, position):
        with pytest.raises(EngineStopped) as stopped:
            read()
        assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.parametrize(("reserved", "source_is_compact"), [(10, False), (10, True), (1000, False), (1000, True)])
@pytest.mark.parametrize("word", [0, 6, 15])
def test_corrupt_prepare_row_is_detected_when_reading_the_commit_row_that_references_it(
    save: Save, reserved: int, source_is_compact: bool, word: int
) -> None:
    history = History(15)
    history.add(reserved=5)
    source = history.add(reserved=reserved, settled=[(0, 5)] * source_is_compact)
    history.add(settled=[(5, reserved)])
    saved = save(history.blocks)
    saved.flip_bit(source, row_offset(source, reserved - 1) + 8 * word)
    assert_all_reads_fail(saved, history, len(history.rows) - 1)
    with pytest.raises(JournalDamaged, match="block at position 5 is damaged"):
        saved.journal.rows_at(as_positions([len(history.rows) - 1]))


@pytest.mark.parametrize("stored_count", [3, 1000])
def test_corrupt_inline_row_of_a_deduplicated_journal_block_is_detected(save: Save, stored_count: int) -> None:
    history, _, block = build_pair(stored_count)
    saved = save(history.blocks)
    saved.flip_bit(block, row_offset(block, stored_count // 2))
    assert_all_reads_fail(saved, history, block.first_position + stored_count // 2)


def test_corrupt_cross_group_metadata_in_a_journal_block_is_detected_on_read(save: Save) -> None:
    history, _, block = build_pair(1000)
    saved = save(history.blocks)
    saved.flip_bit(block, -1)
    with pytest.raises(JournalDamaged, match="block at position 2000 is damaged"):
        read_step_details(saved.journal, as_positions([len(history.rows) - 1]))


@pytest.mark.parametrize("length", [None, 20, 200, 100_000])
def test_deduplicated_journal_read_fails_if_the_referenced_block_is_missing_or_truncated(
    save: Save, length: int | None
) -> None:
    history, source, _ = build_pair(3)
    saved = save(history.blocks)
    saved.replace(source, None if length is None else bytes(source.data[:length]))
    assert_all_reads_fail(saved, history, 2003)


@pytest.mark.long
@pytest.mark.parametrize("stored_count", [0, 600])
def test_flipped_bit_in_a_deduplicated_journal_block_is_detected_or_harmless(save: Save, stored_count: int) -> None:
    history = History(16)
    history.add(reserved=20)
    block = history.add(local=stored_count, settled=[(12, 8), (0, 12)])
    saved, position = save(history.blocks), len(history.rows) - 1
    value, expected = saved.value(block), [read() for read in list_reads(saved, history, position)]
    table = decode_compact_block(memoryview(value)).stored_layout.requested_offset
    flips = [(offset, int(history.rng.integers(8))) for offset in (*range(66), 100, 130, *range(table, table + 60))]
    for offset, bit in [*flips, (8, 7), (len(value) - 1, 0)]:
        saved.replace(block, value[:offset] + bytes([value[offset] ^ 1 << bit]) + value[offset + 1 :])
        if table <= offset < table + 8:  # The start of the first range is redundant.
            assert [read() for read in list_reads(saved, history, position)] == expected
        else:
            assert_all_reads_fail(saved, history, position)


@pytest.mark.parametrize("omitted_count", [0, 1999, 2001, 100_000, 0xFFFF_FFFF])
def test_wrong_row_count_in_a_deduplicated_journal_block_is_detected(save: Save, omitted_count: int) -> None:
    history, _, block = build_pair(3)
    saved = save(history.blocks)
    value = bytearray(saved.value(block))
    struct.pack_into("<I", value, 60, omitted_count)
    saved.replace(block, bytes(value))
    assert_all_reads_fail(saved, history, 2003)


@pytest.mark.parametrize("stored_count", [3, 1000])
def test_truncated_deduplicated_journal_block_is_detected(save: Save, stored_count: int) -> None:
    history, _, block = build_pair(stored_count)
    saved = save(history.blocks)
    value = saved.value(block)
    for length in (100, 128, len(value) - 1, len(value) - 16, len(value) - 32):
        saved.replace(block, value[:length])
        assert_all_reads_fail(saved, history, len(history.rows) - 1)


@pytest.mark.parametrize("stored_count", [3, 1000])
@pytest.mark.parametrize("checksums", [None, bytes(8), bytes(8 * 100)])
def test_journal_read_falls_back_to_the_block_hash_if_page_checksums_are_corrupt(
    save: Save, stored_count: int, checksums: bytes | None
) -> None:
    history, _, block = build_pair(stored_count)
    saved, positions = save(history.blocks), as_positions([2001, len(history.rows) - 1])
    saved.replace(block, checksums, PAGE_CHECKSUMS_DATABASE)
    assert np.array_equal(saved.journal.rows_at(positions), history.rows[positions])
    last_distance_offset = decode_compact_block(memoryview(saved.value(block))).extra_offset - 8
    saved.flip_bit(block, last_distance_offset)
    assert_all_reads_fail(saved, history, len(history.rows) - 1)
