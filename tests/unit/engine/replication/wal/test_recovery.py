"""Tests that log recovery drops and reports a torn tail, refuses damaged durable data and overwrites nothing."""

from pathlib import Path

import pytest
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import (
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    LogOwner,
    RecordKind,
    compute_crc_seed,
    scan_record_headers,
    size_on_disk,
)
from tests.support.replication.log_folders import (
    FOLDER,
    OWNER,
    SEGMENT_BYTES,
    append_records,
    closed_log,
    open_log,
    record_of,
    records_of,
    segment_numbers,
    segment_path,
)
from tests.support.replication.memory_disk import MemoryDisk
from tests.support.replication.step_worker import StepWorker
from tests.support.storage.crash_images import Image, Write

SALT = 1


def flipped(image: Image, path: Path, offset: int) -> Image:
    content = bytearray(image.files[path])
    content[offset] ^= 0x10
    return Image({**image.files, path: bytes(content)})


def code_of_opening(image: Image) -> ExitCode | None:
    """Open the image; return how that stopped, having checked that nothing was changed then."""
    disk = MemoryDisk(image)
    try:
        open_log(disk)
    except EngineStopped as stopped:
        assert {path: content for path, content in disk.image().files.items() if path.name != "lock"} == {
            path: content for path, content in image.files.items() if path.name != "lock"
        }
        return stopped.code
    return None


def covered_bytes(image: Image, number: int) -> list[int]:
    """Offsets in a segment that a checksum covers, up to the last record but the closing mark."""
    content = image.files[segment_path(number)]
    covered = list(range(SEGMENT_HEADER_BYTES))
    for offset, header in scan_record_headers(content, 0, compute_crc_seed(SALT, number)):
        if header.kind != RecordKind.MARK:
            covered.extend(range(offset, offset + RECORD_HEADER_BYTES + header.length))
    return covered


def last_group_torn(keep: float) -> tuple[MemoryDisk, int]:
    """A log of three durable records and a group of twenty of which the disk kept the first part, and sound ones
    later."""
    disk, worker = MemoryDisk(salt=SALT), StepWorker()
    log = open_log(disk, worker)
    append_records(log, 3)
    log.start_sync()
    worker.run_all()
    append_records(log, 20)
    log.start_sync()
    worker.run_all()
    write = max((event.operation for event in disk.trace.events if isinstance(event.operation, Write)), key=size_of)
    content = bytearray(disk.image().files[segment_path(1)])
    hole = write.offset + int(len(write.data) * keep)
    content[hole : hole + 300] = bytes(300)
    return MemoryDisk(Image({segment_path(1): bytes(content)})), hole


def size_of(write: Write) -> int:
    return len(write.data)


@pytest.mark.long
def test_wal_recovery_detects_any_flipped_byte_in_a_cleanly_closed_log() -> None:
    image = closed_log(45)
    numbers = [1, 2]
    for number in numbers:
        for offset in covered_bytes(image, number):
            code = code_of_opening(flipped(image, segment_path(number), offset))
            assert code is ExitCode.DATA_DAMAGED, (number, offset)


@pytest.mark.long
def test_flipped_byte_in_unused_segment_space_is_harmless() -> None:
    image = closed_log(45)
    needed = {number: set(covered_bytes(image, number)) for number in (1, 2)}
    for number, covered in needed.items():
        for offset in range(0, SEGMENT_BYTES, 7):
            if offset not in covered:
                log = open_log(MemoryDisk(flipped(image, segment_path(number), offset)))
                assert (log.last_index, log.term, log.voted_for) == (45, 1, "node-a")


def test_corruption_error_gives_the_segment_offset_and_remedy() -> None:
    image = closed_log(5)
    with pytest.raises(EngineStopped, match=r"segment-0000000001 is damaged at byte \d+; nothing was changed: replace"):
        open_log(MemoryDisk(flipped(image, segment_path(1), 400)))


def test_zeroed_block_in_mid_log_is_reported_as_corruption() -> None:
    image = closed_log(45)
    content = bytearray(image.files[segment_path(1)])
    content[1024:1536] = bytes(512)
    assert code_of_opening(Image({**image.files, segment_path(1): bytes(content)})) is ExitCode.DATA_DAMAGED


def test_valid_record_out_of_sequence_is_reported_as_corruption() -> None:
    image = closed_log(5)
    content = bytearray(image.files[segment_path(1)])
    second, third = (content.index(record_of(number)) - RECORD_HEADER_BYTES for number in (2, 3))
    size = size_on_disk(len(record_of(2)))
    content[second : second + size] = content[third : third + size]
    with pytest.raises(EngineStopped, match="log record 3 is out of sequence: the previous record is 1"):
        open_log(MemoryDisk(Image({segment_path(1): bytes(content)})))


def test_lost_tail_of_an_earlier_segment_is_reported_as_corruption() -> None:
    image = closed_log(45)
    content = image.files[segment_path(1)][:2048].ljust(SEGMENT_BYTES, b"\0")
    assert code_of_opening(Image({**image.files, segment_path(1): content})) is ExitCode.DATA_DAMAGED


@pytest.mark.parametrize("keep", [0.0, 0.3, 0.9])
def test_torn_write_in_the_last_group_commit_is_truncated_not_fatal(keep: float) -> None:
    disk, _ = last_group_torn(keep)
    log = open_log(disk)
    assert 3 <= log.last_index < 23
    assert records_of(log) == [record_of(number) for number in range(1, log.last_index + 1)]


def test_recovery_counts_the_discarded_records() -> None:
    disk, hole = last_group_torn(0.3)
    sound = [
        header
        for _, header in scan_record_headers(bytes(disk.content(segment_path(1))), hole, compute_crc_seed(SALT, 1))
    ]
    log = open_log(disk)
    assert log.recovered.discarded_count >= len(sound) > 0


def test_dropped_records_do_not_reappear_after_new_appends() -> None:
    disk, _ = last_group_torn(0.3)
    log = open_log(disk)
    kept = log.last_index
    log.append(2, record_of(kept + 1))
    log.start_sync()
    disk.close_all()
    again = open_log(MemoryDisk(disk.image()))
    assert again.last_index == kept + 1
    assert again.last_term == 2
    assert max(segment_numbers(disk)) > 1


def test_cleanly_closed_log_resumes_in_the_same_segment() -> None:
    disk = MemoryDisk(closed_log(5))
    log = open_log(disk)
    append_records(log, 1)
    log.close()
    assert disk.content(segment_path(1)).count(record_of(6)) == 1


def test_bytes_of_a_recycled_segment_are_never_taken_for_records() -> None:
    disk = MemoryDisk()
    log = open_log(disk)
    for _ in range(10):
        append_records(log, 20)
        log.start_sync()
        log.discard_through(log.last_index)
    append_records(log, 1)
    log.start_sync()
    disk.close_all()
    newest = disk.content(segment_path(max(segment_numbers(disk)) - 1))
    assert b"\xf1REC" in newest[2048:]
    log = open_log(MemoryDisk(disk.image()))
    assert records_of(log) == [record_of(201)]
    assert log.recovered.discarded_count == 0


@pytest.mark.parametrize(
    "other", [OWNER._replace(cluster_id="cd" * 16), OWNER._replace(group=4), OWNER._replace(replica="node-b")]
)
def test_log_of_another_owner_is_rejected_as_a_cluster_mismatch(other: LogOwner) -> None:
    image = closed_log(5)
    with pytest.raises(EngineStopped, match="belongs to replica node-a of group 3") as stopped:
        open_segmented_log(FOLDER, other, disk=MemoryDisk(image), segment_bytes=SEGMENT_BYTES)
    assert stopped.value.code is ExitCode.CLUSTER_MISMATCH


def test_missing_oldest_segment_raises_data_missing() -> None:
    image = closed_log(45)
    files = {path: content for path, content in image.files.items() if path != segment_path(1)}
    with pytest.raises(EngineStopped, match=r"log records 1 to \d+ are missing") as stopped:
        open_log(MemoryDisk(Image(files)))
    assert stopped.value.code is ExitCode.DATA_MISSING


def test_missing_middle_segment_raises_data_missing() -> None:
    image = closed_log(100)
    files = {path: content for path, content in image.files.items() if path != segment_path(2)}
    assert code_of_opening(Image(files)) is ExitCode.DATA_MISSING


def test_truncated_segment_file_is_reported_as_corruption() -> None:
    image = closed_log(45)
    cut = image.files[segment_path(2)][:-1]
    assert code_of_opening(Image({**image.files, segment_path(2): cut})) is ExitCode.DATA_DAMAGED


def test_newer_segment_format_is_rejected() -> None:
    image = closed_log(5)
    content = bytearray(image.files[segment_path(1)])
    content[8] = 2
    content[124:128] = crc32c_of(content[:124])
    with pytest.raises(EngineStopped, match="format 2, this engine reads 1"):
        open_log(MemoryDisk(Image({segment_path(1): bytes(content)})))


def crc32c_of(data: bytearray) -> bytes:
    return crc32c(data).to_bytes(4, "little")


def test_segment_from_another_log_is_reported_as_corruption() -> None:
    image = closed_log(45)
    mixed = Image({**image.files, segment_path(1): closed_log(45, salt=99).files[segment_path(1)]})
    assert code_of_opening(mixed) is ExitCode.DATA_DAMAGED


def test_partially_created_segment_file_is_cleaned_up() -> None:
    disk = MemoryDisk(Image({FOLDER / "new": bytes(100)}))
    log = open_log(disk)
    append_records(log, 1)
    log.close()
    assert "new" not in disk.list_names(FOLDER)


def test_recycled_file_of_the_wrong_size_is_not_reused() -> None:
    disk = MemoryDisk(Image({FOLDER / "scrap-0000000009": bytes(100)}))
    log = open_log(disk)
    append_records(log, 50)
    log.close()
    assert {len(disk.content(segment_path(number))) for number in segment_numbers(disk)} == {SEGMENT_BYTES}


def test_recovery_rewrites_the_last_group_commit_to_make_it_durable() -> None:
    disk, worker = MemoryDisk(salt=SALT), StepWorker()
    log = open_log(disk, worker)
    append_records(log, 3)
    log.start_sync()
    worker.run_all()
    disk.close_all()
    before = disk.trace.now
    open_log(disk)
    again = [event.operation for event in disk.trace.events if event.began >= before]
    assert any(isinstance(operation, Write) and record_of(1) in operation.data for operation in again)
