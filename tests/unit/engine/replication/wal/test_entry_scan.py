"""Tests that the compiled scan of a log segment accepts exactly the records that are valid one by one."""

from itertools import accumulate
from random import Random

from crc32c import crc32c

from engine.replication.wal.entry_scan import read_valid_records
from engine.replication.wal.segment_format import RecordKind, decode_record, encode_record_header
from engine.replication.wal.segmented_log import EntryIndex

SEED = 0xFEDCBA98


def encode(log_index, length, kind=RecordKind.ENTRY, term=1):
    payload = Random(length).randbytes(length)
    header = encode_record_header(SEED, (crc32c(payload), length, kind, log_index, term, log_index))
    return header + payload + bytes(-length % 8)


def scan(data):
    return read_valid_records(lambda offset, size: data[offset : offset + size], 0, len(data), SEED)


def test_series_of_entries_spans_marks_and_ends_at_a_new_term_or_a_gap():
    data = b"".join(encode(index, index) + encode(0, 0, RecordKind.MARK) for index in range(20))
    data += encode(20, 20) + encode(21, 5, term=2) + encode(23, 6, term=2)
    records, size = scan(data)
    assert size == len(data)
    assert [series[:3] for series in records] == [(0, 1, 20), (21, 2, 21), (23, 2, 23)]
    assert records[0].lengths.tolist() == list(range(21))


def test_scan_stops_at_the_record_with_a_damaged_or_missing_byte():
    records = [encode(1, 3), encode(2, 21), encode(0, 0, RecordKind.MARK), encode(3, 16)]
    data, starts = b"".join(records), [0, *accumulate(map(len, records))]
    for offset in range(len(data)):
        damaged = data[:offset] + bytes([data[offset] ^ 0x80]) + data[offset + 1 :]
        assert scan(damaged)[1] == next(start for start in starts if decode_record(damaged, start, SEED) is None)
        assert scan(data[:offset])[1] == max(start for start in starts if start <= offset)


def test_entry_index_is_extended_across_chunks():
    index = EntryIndex(chunk_entries=4)
    for term, numbers in enumerate((range(1, 4), range(4, 14), range(14, 15)), 1):
        index.extend(term, [100 * number for number in numbers], list(numbers))
    for number in range(1, 15):
        assert index.locate(number) == (100 * number, number)
        assert index.bytes_through(number) == sum(range(number + 1))
    assert ([index.term_at(number) for number in (3, 4, 13, 14)], index.payload_bytes) == ([1, 2, 2, 3], 105)
