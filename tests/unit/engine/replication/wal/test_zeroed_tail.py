"""Tests the zeros with which small write batches prepare the next blocks of a segment."""

import random

import pytest
from crc32c import crc32c

from engine.replication.wal import segmented_log
from tests.support.replication.log_folders import SEGMENT_BYTES, open_log, record_of, records_of, segment_path
from tests.support.replication.memory_disk import MemoryDisk

ZEROED_BYTES = 1000


@pytest.fixture(autouse=True)
def zero_large_ranges(monkeypatch):
    monkeypatch.setattr(segmented_log, "ZEROED_BYTES_MAX", ZEROED_BYTES)
    monkeypatch.setattr(segmented_log, "ZEROED_RANGES_PER_SEGMENT_MIN", 1)
    monkeypatch.setattr(segmented_log, "IMMEDIATE_RECORD_BYTES_MAX", 100)


def append_and_sync(log, *, at_once):
    record = record_of(log.last_index + 1)
    if at_once and log.can_append_now(len(record)):
        log.append_now(1, record, crc32c(record))
    else:
        log.append(1, record)
        log.sync_now()


@pytest.mark.parametrize("at_once", [False, True])
def test_wal_pre_zeroes_space_in_chunks_so_most_small_fsyncs_touch_no_new_blocks(at_once):
    disk = MemoryDisk()
    log, content = open_log(disk), disk.content(segment_path(1))
    content[ZEROED_BYTES:] = b"?" * (SEGMENT_BYTES - ZEROED_BYTES)
    written_ends = set()
    for _ in range(20):
        append_and_sync(log, at_once=at_once)
        written_ends.add(len(content.rstrip(b"?")))
    assert len(written_ends) <= 4


def test_wal_pre_zeroing_never_overwrites_a_record_or_grows_a_segment_file():
    rng, disk = random.Random(1), MemoryDisk()
    for count in range(0, 120, 3):
        log = open_log(disk)
        assert records_of(log) == [record_of(number + 1) for number in range(count)]
        for _ in range(3):
            append_and_sync(log, at_once=rng.random() < 0.5)
        assert max(map(len, disk.image().files.values())) == SEGMENT_BYTES
        disk = disk.crash(rng)
