"""Tests that journal blocks survive a round trip and that any altered byte is detected."""

from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from engine.core.apply.batch_io import RESULT_DTYPE, BatchResult
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_DTYPE, Kind, as_records
from engine.core.settings import Ledger, Settings, SlotRange, encode_settings
from engine.storage.journal.block import (
    GENESIS_HASH,
    HEADER,
    HEADER_BYTES,
    BlockDamaged,
    BlockHeader,
    allocate_block_buffer,
    check_block,
    decode_block,
    encode_block,
)
from tests.support.paths import TESTS
from tests.support.storage.histories import opened
from tests.support.storage.journal_scans import read_stored_blocks

PREAMBLE = bytes(range(64)) + b"someone!"


def applied(rows: int = 3, requested: int = 1) -> BatchResult:
    words = np.arange(rows * 16, dtype=np.uint64).reshape(rows, 16)
    return BatchResult(
        words,
        np.arange(requested, dtype=np.uint32),
        np.full((requested, 2), 7, np.uint64),
        np.empty(0, RESULT_DTYPE),
        1_700_000_000_000_000_000,
    )


def encoded(rows: int = 3, requested: int = 1, extra: bytes = b"") -> tuple[bytes | memoryview, bytes]:
    return encode_block(
        applied(rows, requested),
        preamble=PREAMBLE,
        extra=extra,
        log_index=9,
        term=2,
        first_position=40,
        previous_hash=GENESIS_HASH,
    )


@pytest.mark.parametrize("rows", [0, 1, 3])
@pytest.mark.parametrize("extra", [b"", b"settings"])
def test_journal_block_round_trips(rows: int, extra: bytes) -> None:
    data, digest = encoded(rows, min(rows, 1), extra)
    block = decode_block(data)
    assert block.header.hash == digest
    assert block.header.first_position == 40
    assert block.header.end_position == 40 + rows
    assert (block.header.log_index, block.header.term) == (9, 2)
    assert block.preamble == PREAMBLE
    assert block.extra == extra
    assert np.array_equal(block.rows, applied(rows, 0).rows)


def test_requested_amounts_default_to_the_moved_amounts_unless_stored() -> None:
    block = decode_block(encoded()[0])
    assert block.requested_amounts().tolist() == [[7, 7], [22, 23], [38, 39]]


def test_journal_block_sections_are_8_byte_aligned() -> None:
    header = decode_block(encoded(3, 3)[0]).header
    assert [
        at % 8 for at in (header.rows_offset, header.requested_offset, header.amounts_offset, header.extra_offset)
    ] == [0] * 4


def test_any_flipped_byte_in_a_journal_block_is_detected() -> None:
    data, _ = encoded(1, 1)
    for at in range(len(data)):
        damaged = bytearray(data)
        damaged[at] ^= 1
        with pytest.raises(BlockDamaged):
            check_block(bytes(damaged), GENESIS_HASH)


@pytest.mark.parametrize("extra", [b"", b"steps of it", b"more than there is room for"])
@pytest.mark.parametrize("stored", [16, 15, 3])
def test_journal_block_encoded_in_place_equals_the_one_encoded_by_copying(stored: int, extra: bytes) -> None:
    room = allocate_block_buffer(len(PREAMBLE), 16, 11)
    room.rows[:] = applied(16).rows
    blocks = [
        encode_block(
            applied(16, 0)._replace(rows=rows[:stored]),
            preamble=PREAMBLE,
            extra=extra,
            log_index=9,
            term=2,
            first_position=40,
            previous_hash=GENESIS_HASH,
            buffer=given,
        )
        for rows, given in ((applied(16).rows, None), (room.rows, room), (applied(16).rows, room))
    ]
    assert blocks[0] == blocks[1] == blocks[2]
    fits = len(blocks[0][0]) <= len(room.data)
    assert isinstance(blocks[1][0], memoryview) == (stored > 3 and fits)  # or it would keep a room for a few rows


def test_journal_block_encoder_copies_rows_that_are_not_at_the_start_of_its_buffer() -> None:
    room = allocate_block_buffer(len(PREAMBLE), 16)
    room.rows[:] = applied(16).rows
    made = applied(16, 0)._replace(rows=room.rows[1:])
    blocks = [
        encode_block(
            made,
            preamble=PREAMBLE,
            extra=b"",
            log_index=9,
            term=2,
            first_position=40,
            previous_hash=GENESIS_HASH,
            buffer=given,
        )
        for given in (None, room)
    ]
    assert blocks[0] == blocks[1]
    assert isinstance(blocks[1][0], bytes)


@pytest.mark.parametrize("length", [0, HEADER_BYTES - 1, HEADER_BYTES, -1])
def test_truncated_block_is_detected(length: int) -> None:
    with pytest.raises(BlockDamaged):
        check_block(encoded()[0][:length], GENESIS_HASH)


def test_block_with_the_wrong_previous_hash_is_detected() -> None:
    with pytest.raises(BlockDamaged, match="does not follow"):
        check_block(encoded()[0], bytes([1]) * 32)


GOLDEN = TESTS / "golden" / "storage_block_1.hex"
"""A genesis block and an EVENTS block of format version 1, section by section. Never regenerate it."""


def golden_records() -> list[bytes]:
    """Genesis; then two accounts, a RESERVE between them, and a COMMIT of all of it."""
    rows = np.zeros(4, RECORD_DTYPE)
    rows["id"] = [b"\x0a" * 16, b"\x0b" * 16, b"\x01" * 16, b"\x02" * 16]
    rows["ledger"], rows["code"] = 978, 7
    rows["kind"] = [Kind.CREATE_ACCOUNT, Kind.CREATE_ACCOUNT, Kind.RESERVE, Kind.COMMIT]
    rows["debit"][2:], rows["credit"][2:] = b"\x0a" * 16, b"\x0b" * 16
    rows["amount_low"][2:], rows["amount_high"][2:] = [250, (1 << 64) - 1], [0, (1 << 64) - 1]
    rows["followed"][3], rows["reference"][2:], rows["timeout_s"][2] = b"\x01" * 16, b"invoice 2026-114", 60
    rows["effective_at"][2:] = 1_699_920_000_000_000_000
    settings = Settings("00112233445566778899aabbccddeeff", 42, (Ledger(978, "EUR", 2),), (SlotRange(0, 0, 4095),))
    return [
        encode_log_record(
            RecordKind.SETTINGS,
            b"",
            timestamp_ns=1_700_000_000_000_000_000,
            callers=[],
            extra=encode_settings(settings),
            version=1,
        ),
        encode_log_record(
            RecordKind.EVENTS,
            rows.tobytes(),
            timestamp_ns=1_700_000_000_000_000_100,
            callers=[Caller(0, 4, "payroll-ä", 1_699_999_999_000_000_000, 3)],
            version=1,
        ),
    ]


def golden_blocks() -> list[bytes]:
    text = [line for line in GOLDEN.read_text().splitlines() if line and not line.startswith("#")]
    data, blocks = bytes.fromhex("".join(text)), []
    while data:
        length = BlockHeader(*HEADER.unpack_from(data)[3:11], b"", b"").block_bytes
        blocks.append(data[:length])
        data = data[length:]
    return blocks


def test_written_journal_blocks_match_the_golden_bytes(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        for log_index, record in enumerate(golden_records(), start=3):
            machine.apply(log_index, 2, record)
        machine.save()
        written = [bytes(data) for _, data in read_stored_blocks(machine.store.journal)]
    assert [data.hex() for data in written] == [data.hex() for data in golden_blocks()]


def test_golden_blocks_decode_and_form_a_hash_chain() -> None:
    previous = GENESIS_HASH
    for data in golden_blocks():
        previous = check_block(data, previous).hash
    block = decode_block(golden_blocks()[1])
    assert (block.header.log_index, block.header.term, block.header.first_position) == (4, 2, 1)
    assert as_records(block.rows.copy())["outcome"].tolist() == [2, 2, 1, 1]
    assert block.requested_amounts()[3].tolist() == [(1 << 64) - 1] * 2
    assert block.rows[3, 6:8].tolist() == [250, 0]
    assert b"payroll" in block.preamble


def test_block_hash_is_blake3_of_all_bytes_except_the_hash_field() -> None:
    """By the words of the documentation: everything but the 32 bytes of the hash itself."""
    data = golden_blocks()[1]
    assert data[96:128] == blake3(data[:96] + data[128:]).digest()
    assert data[64:96] == golden_blocks()[0][96:128]
