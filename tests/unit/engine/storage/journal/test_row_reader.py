"""Tests the compiled row reader against the decoders of complete blocks, and on damaged bytes."""

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE, BatchResult
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import build_batched_steps, dense_amounts, encode_steps
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Kind, extract_kinds
from engine.exit_codes import JournalDamaged
from engine.storage.environment import open_environment, write_transaction
from engine.storage.journal import row_reader
from engine.storage.journal.block import GENESIS_HASH, decode_block, encode_block
from engine.storage.journal.journal import DATABASE, Journal
from engine.storage.journal.page_checksums import PAGE_BYTES, PAGE_CHECKSUMS_DATABASE, PAGE_HEADER_BYTES
from engine.storage.journal.row_reader import RowReader, allocate_row_buffers
from engine.storage.journal.rows import PackedBlock, has_next_leg
from engine.storage.journal.saved_blocks import KEY
from engine.storage.journal.step_rows import decode_block_steps, read_booking_times

FIRST_POSITION, LOCAL_ROWS, TIME_NS, GROUP_ROWS = 1000, 2, 1 << 40, 3
PAYLOAD_VERSIONS = pytest.mark.parametrize("payload_version", [1, 2, 3, 4])


def build_block(payload_version, count=60, record_version=2):
    """Encode local rows and then `count` step rows, of which every three form one chain (version 1) or one run."""
    rng = np.random.default_rng(payload_version)

    def draw_per_step(values, dtype):
        return rng.choice(np.array(values, dtype), count // GROUP_ROWS).repeat(GROUP_ROWS, axis=0)

    all_rows = rng.integers(1, 1 << 63, (LOCAL_ROWS + count, 16), dtype=np.uint64)
    all_rows[:, 15] = rng.choice([Kind.POST, Kind.POST, Kind.COMMIT, Kind.RESERVE], len(all_rows)) << 16
    rows, steps = all_rows[LOCAL_ROWS:], draw_per_step([Step.RESERVE, Step.DECIDE, Step.COMMIT, Step.HOLD], np.uint8)
    legs = np.arange(count, dtype=np.uint64) % GROUP_ROWS
    rows[:, 15] |= steps.astype(np.uint64) << 61 | legs * (payload_version == 1) << 48
    record = build_batched_steps(
        rows,
        draw_per_step([(0, 1), (2, 0), (700, 3)], np.uint16),
        rng.integers(0, 256, (count, 16), dtype=np.uint8),
        steps,
        time_ns=draw_per_step([0, TIME_NS - 50, TIME_NS - 90, TIME_NS + 50], np.uint64) + legs * (payload_version > 2),
        given_back=None if payload_version == 4 else rng.choice(np.array([0, 0, 0, 7], np.uint64), (count, 2)),
    )._replace(compact=payload_version > 1, stores_digests=payload_version < 4)
    if payload_version == 1:
        record = record._replace(steps=record.steps[::GROUP_ROWS].copy())
        record.steps["rows"], record.steps["legs"] = GROUP_ROWS, GROUP_ROWS + 1
    indexes, extra = np.array([1, 5, count], np.uint32), encode_steps(record)
    assert extra[0] == payload_version
    data, _ = encode_block(
        BatchResult(all_rows, indexes, rng.integers(0, 99, (3, 2), np.uint64), np.empty(0, RESULT_DTYPE), TIME_NS),
        preamble=encode_log_record(RecordKind.STEPS, b"", timestamp_ns=TIME_NS, callers=[], version=record_version),
        extra=extra,
        log_index=1,
        term=1,
        first_position=FIRST_POSITION,
        previous_hash=GENESIS_HASH,
    )
    return data


def read(data, row_indexes):
    """Return the rows, or None if the block is malformed, and the pages that were read."""
    reader = RowReader(np.array(row_indexes) + FIRST_POSITION, np.arange(len(row_indexes)))
    reader.add_block(data, 1 << 62)
    output = allocate_row_buffers(len(row_indexes), with_details=True)
    return output if reader.copy_rows(output) is None else None, next(reader.list_read_pages())


@PAYLOAD_VERSIONS
@pytest.mark.parametrize("record_version", [1, 2])
def test_compiled_journal_row_reader_matches_the_full_block_decoder(payload_version, record_version):
    data = build_block(payload_version, 150, record_version=record_version)
    block = decode_block(data)
    record, (output, _) = decode_block_steps(block), read(data, range(len(block.rows)))
    steps = record.steps.repeat(record.steps["rows"])
    assert np.array_equal(output.rows, block.rows)
    assert np.array_equal(output.requested, block.requested_amounts())
    assert output.is_last_leg.tolist() == [*~has_next_leg(block.rows[:-1, 15], block.rows[1:, 15]), True]
    assert np.array_equal(output.details[:, row_reader.BOOKED_NS], read_booking_times(block))
    assert (output.details[:, row_reader.RECORD_VERSION] == record_version).all()
    kinds = extract_kinds(record.rows[:, 15])
    expected_columns = {
        row_reader.TRANSACTION_ID: steps["chain_id"].copy().view(np.uint64),
        row_reader.DIGEST: steps["digest"].copy().view(np.uint64),
        row_reader.RELEASED_AMOUNT: dense_amounts(record.rows[:, 6:8], record.amounts)[1],
        row_reader.SIDES: record.sides,
        row_reader.COORDINATOR: steps["decider"],
        row_reader.FIRST_POSITION: FIRST_POSITION + LOCAL_ROWS + steps["first_row"],
        row_reader.LEG_COUNT: steps["legs"],
        row_reader.STEP_ROW_COUNT: steps["rows"],
        row_reader.HAS_RESERVATION: [Kind.RESERVE in kinds[step["first_row"] :][: step["rows"]] for step in steps],
    }
    for column, values in expected_columns.items():
        expected = np.reshape(values, (len(steps), -1))
        assert np.array_equal(output.details[LOCAL_ROWS:, column : column + expected.shape[1]], expected), column
    for index in range(len(block.rows)):
        assert np.array_equal(read(data, [index])[0].details[0], output.details[index])


@PAYLOAD_VERSIONS
@pytest.mark.parametrize("index", [0, 29, 30, 4000, 8000])
def test_journal_row_reader_uses_only_the_pages_it_reports_for_checksum_verification(payload_version, index):
    data = build_block(payload_version, 8001)
    expected, pages = read(data, [index])
    is_reported = np.isin((np.arange(len(data)) + PAGE_HEADER_BYTES) // PAGE_BYTES, pages)
    output, _ = read(np.where(is_reported, np.frombuffer(data, np.uint8), 0xA5).tobytes(), [index])
    assert all(map(np.array_equal, output, expected, strict=True))
    assert is_reported.mean() < 0.1


@pytest.mark.quick_cases(1)
@PAYLOAD_VERSIONS
def test_journal_row_reader_never_reads_out_of_bounds_on_a_corrupt_block(payload_version):
    data, rng = build_block(payload_version), np.random.default_rng(1)
    extra_offset, malformed_count = decode_block(data).header.extra_offset, 0
    for offset in [*range(9, 64), *range(extra_offset, extra_offset + 80)] * 2:
        damaged = data[:offset] + bytes([rng.integers(256)]) + data[offset + 1 :]
        first, second = (
            read(memoryview(padding + damaged + padding)[len(padding) : -len(padding)], [0, 2, 30, 61])[0]
            for padding in (bytes(1 << 15), b"\xff" * (1 << 15))
        )
        malformed_count += first is None
        assert first is second is None or all(map(np.array_equal, first, second, strict=True))
    assert malformed_count > 50
    assert [read(data[:length], [0])[0] for length in (0, 7, 127, len(data) - 8)] == [None] * 4


def test_medium_journal_block_is_verified_by_page_checksums_or_by_hash_if_they_are_missing(tmp_path):
    data, key = build_block(4, 300), KEY.pack(FIRST_POSITION, 1)
    block, positions = decode_block(data), np.array([FIRST_POSITION, FIRST_POSITION + 150], np.uint64)
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        journal = Journal(environment, tmp_path)
        blocks, checksums = environment.open_db(DATABASE), environment.open_db(PAGE_CHECKSUMS_DATABASE)
        with write_transaction(environment, tmp_path) as transaction:
            journal.append(transaction, [PackedBlock(FIRST_POSITION, 1, data)])
            transaction.put(key, data.replace(block.rows[150, :2].tobytes(), bytes(16)), db=blocks)
        assert np.array_equal(journal.rows_at(positions[:1]), block.rows[:1])
        with pytest.raises(JournalDamaged):
            journal.rows_at(positions[1:])
        with write_transaction(environment, tmp_path) as transaction:
            transaction.delete(key, db=checksums)
        with pytest.raises(JournalDamaged):
            Journal(environment, tmp_path).rows_at(positions[:1])
