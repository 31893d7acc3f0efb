"""Tests that version 1 of the log segment format stays readable and byte-for-byte unchanged."""

from pathlib import Path
from typing import Final

import pytest

from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import (
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    LogOwner,
    RecordHeader,
    RecordKind,
    SegmentHeader,
    StartOfSegment,
    compute_crc_seed,
    decode_record,
    decode_record_header,
    decode_segment_header,
    decode_start,
    encode_record_header,
    encode_segment_header,
    encode_start,
    pack_position,
    scan_record_headers,
    size_on_disk,
    unpack_position,
)
from engine.replication.wal.segmented_log import SegmentedLog
from tests.support.paths import TESTS
from tests.support.replication.memory_disk import MemoryDisk
from tests.support.storage.crash_images import Image

GOLDEN: Final = TESTS / "golden" / "log_segment_1.hex"
FOLDER: Final = Path("/log")
OWNER: Final = LogOwner("00112233445566778899aabbccddeeff", 7, "node-ä")
SALT: Final = 0x01020304
SEGMENT_BYTES: Final = 2048
HEADER: Final = RecordHeader(payload_crc=1, length=2, kind=RecordKind.ENTRY, log_index=3, term=4, synced_to=5)


def crc32c_by_the_book(data: bytes, start: int = 0) -> int:
    """Castagnoli, bit by bit, so that a changed library cannot agree with itself."""
    crc = start ^ 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def write_every_kind(disk: MemoryDisk) -> SegmentedLog:
    """One segment with a record of each kind, closed cleanly."""
    log = open_segmented_log(FOLDER, OWNER, disk=disk, segment_bytes=SEGMENT_BYTES)
    log.save_vote(1, "node-ä")
    for record in (b"first record", b"second", b"third, of another leader"):
        log.append(1, record)
    log.truncate_from(3)
    log.append(2, b"third")
    log.start_sync()
    log.discard_through(1)
    log.reset(9, 2)
    log.append(3, bytes(range(200)))
    log.close()
    return log


def golden_bytes() -> bytes:
    return bytes.fromhex("".join(line.split("#")[0] for line in GOLDEN.read_text().splitlines()))


def test_wal_segment_format_v1_is_written_byte_for_byte_like_the_golden_file() -> None:
    disk = MemoryDisk(salt=SALT)
    write_every_kind(disk)
    written = bytes(disk.content(FOLDER / "segment-0000000001"))
    assert written.rstrip(b"\0") == golden_bytes().rstrip(b"\0")


def test_wal_reads_a_golden_segment_file_in_format_v1() -> None:
    content = golden_bytes().ljust(SEGMENT_BYTES, b"\0")
    disk = MemoryDisk(Image({FOLDER / "segment-0000000001": content}))
    log = open_segmented_log(FOLDER, OWNER, disk=disk, segment_bytes=SEGMENT_BYTES)
    assert (log.base_index, log.term_at(9), log.last_index, log.last_term) == (9, 2, 10, 3)
    assert (log.term, log.voted_for) == (1, "node-ä")
    assert log.entry_at(10).record == bytes(range(200))
    assert log.recovered.discarded_count == 0


def test_wal_checksums_are_crc32c_and_record_headers_use_a_per_segment_seed() -> None:
    data = golden_bytes()
    assert crc32c_by_the_book(b"123456789") == 0xE3069283
    assert int.from_bytes(data[124:128], "little") == crc32c_by_the_book(data[:124])
    seed = SALT + 1
    assert int.from_bytes(data[132:136], "little") == crc32c_by_the_book(data[136:176], seed)
    header = decode_record_header(data, 128, seed)
    assert header is not None
    assert header.payload_crc == crc32c_by_the_book(data[176 : 176 + header.length])


def test_golden_wal_segment_contains_every_record_kind() -> None:
    kinds = {header.kind for _, header in scan_record_headers(golden_bytes(), 0, SALT + 1)}
    assert kinds == set(RecordKind)


def test_record_kind_numbers_are_pinned() -> None:
    assert [(kind.name, kind.value) for kind in RecordKind] == [
        ("ENTRY", 1),
        ("META", 2),
        ("TRUNCATE", 3),
        ("BASE", 4),
        ("START", 5),
        ("MARK", 6),
        ("RESET", 7),
    ]


def test_segment_header_round_trips() -> None:
    header = SegmentHeader(1, OWNER, 12, SALT, 64 << 20)
    encoded = encode_segment_header(header)
    assert len(encoded) == SEGMENT_HEADER_BYTES
    assert decode_segment_header(encoded) == header


def test_segment_header_with_any_flipped_byte_fails_to_decode() -> None:
    encoded = encode_segment_header(SegmentHeader(1, OWNER, 12, SALT, 64 << 20))
    for at in range(len(encoded)):
        assert decode_segment_header(encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :]) is None
    assert decode_segment_header(encoded[:-1]) is None


@pytest.mark.parametrize("replica, cluster", [("r" * 65, "ab" * 16), ("r", "ab" * 15)])
def test_invalid_owner_identity_is_rejected_by_the_header_encoder(replica: str, cluster: str) -> None:
    with pytest.raises(ValueError, match="64 bytes"):
        encode_segment_header(SegmentHeader(1, LogOwner(cluster, 0, replica), 1, 0, 4096))


def test_record_header_decodes_only_with_its_own_crc_seed() -> None:
    encoded = encode_record_header(compute_crc_seed(SALT, 1), HEADER)
    assert len(encoded) == RECORD_HEADER_BYTES
    assert decode_record_header(encoded, 0, compute_crc_seed(SALT, 1)) == HEADER
    assert all(decode_record_header(encoded, 0, compute_crc_seed(SALT, number)) is None for number in range(2, 2000))


def test_wal_record_with_any_flipped_byte_fails_to_decode() -> None:
    record = encode_record_header(9, HEADER._replace(payload_crc=crc32c_by_the_book(b"ab"))) + b"ab"
    assert decode_record(record, 0, 9) is not None
    for at in range(len(record)):
        assert decode_record(record[:at] + bytes([record[at] ^ 0x40]) + record[at + 1 :], 0, 9) is None


def test_truncated_record_fails_to_decode() -> None:
    record = encode_record_header(9, HEADER._replace(payload_crc=crc32c_by_the_book(b"ab"))) + b"ab"
    assert all(decode_record(record[:size], 0, 9) is None for size in range(len(record)))


def test_wal_recovery_scan_finds_only_8_byte_aligned_record_headers_among_garbage() -> None:
    header = encode_record_header(9, HEADER)
    data = b"\xf1REC" + bytes(4) + header + b"\xf1RE" + bytes(5) + header + bytes(1) + header
    assert [offset for offset, _ in scan_record_headers(data, 0, 9)] == [8, 64]


def test_segment_start_record_round_trips() -> None:
    start = StartOfSegment(pack_position(4, 4096), 17, 5, None)
    assert decode_start(encode_start(start)) == start
    assert decode_start(encode_start(start._replace(voted_for="b"))).voted_for == "b"


def test_packed_positions_round_trip_and_sort_in_log_order() -> None:
    assert unpack_position(pack_position(3, 4096)) == (3, 4096)
    assert pack_position(3, (1 << 32) - 1) < pack_position(4, 0)


def test_records_are_padded_to_multiples_of_eight() -> None:
    assert [size_on_disk(length) for length in (0, 1, 8, 9)] == [48, 56, 56, 64]
