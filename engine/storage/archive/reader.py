"""Reads an archive, verifying each block against the previous block and the last block against the manifest."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import read_encoded_marks, read_record_kind
from engine.core.formats.records import LAST_WORD, Kind, Words, extract_kinds, extract_outcomes
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.formatting import NS_PER_US, format_timestamp
from engine.storage.archive.cold_prefix import fetch_cold_blocks, read_prefix
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, BlockFile, group_folder
from engine.storage.archive.partial_commits import OpenPartialCommits, mask_partial_commits
from engine.storage.archive.tail import TailRecord, Tails, decode_cutover, decode_tail_record, read_tail
from engine.storage.journal.block import (
    HEADER_BYTES,
    BlockDamaged,
    BlockHeader,
    check_block,
    decode_block,
    peek_header,
    peek_length,
    view_block_rows,
)
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.step_rows import carries_remote_time, decode_block_steps, read_remote_times

BlockIterator: TypeAlias = Iterator[tuple[BlockHeader, bytes]]
_USE_ANOTHER_COPY: Final = "use another copy of the archive"


def read_blocks(archive: Path, group: ArchivedGroup, until_ns: int | None = None) -> BlockIterator:
    """Yield a group's archived journal blocks up to `until_ns`, or all if it is None, verifying each block.

    Any cold prefix is fetched from cold storage. Raises `EngineStopped`.
    """
    previous_head = JournalHead()
    for name, data in fetch_cold_blocks(archive, group):
        header = verify_next_block(data, previous_head, f"the cold object {name}")
        if until_ns is not None:
            if header.timestamp_ns > until_ns:
                return
            _require_consistent_at(data, header, until_ns)
        previous_head = head_after_block(header)
        yield header, data
    require(
        previous_head.hash == _head_before_files(group).hash,
        ExitCode.DATA_DAMAGED,
        f"the cold objects of group {group.group} do not match the history in the archive: {_USE_ANOTHER_COPY}",
    )
    yield from read_held_blocks(archive, group, until_ns)


def read_held_blocks(archive: Path, group: ArchivedGroup, until_ns: int | None = None) -> BlockIterator:
    """Yield the blocks of `read_blocks` that follow any cold prefix. Raises `EngineStopped(DATA_DAMAGED)`."""
    previous_head, previous_ns = _head_before_files(group), 0
    for block_file in group.parts:
        path = group_folder(archive, group.group) / block_file.name
        try:
            for data in _read_file_blocks(path, block_file, previous_head):
                header = verify_next_block(data, previous_head, path)
                if until_ns is not None and header.timestamp_ns > until_ns:
                    return
                previous_head = head_after_block(header)
                previous_ns = header.timestamp_ns
                yield header, data
        except EngineStopped as error:
            raise add_restore_hint(error, previous_ns) from error
    expected_head = JournalHead(group.log_index, group.term, group.position, bytes.fromhex(group.hash))
    require(
        previous_head == expected_head,
        ExitCode.DATA_DAMAGED,
        f"the archived journal of group {group.group} ends at log index {previous_head.log_index}, the manifest says "
        f"{expected_head.log_index}: {_USE_ANOTHER_COPY}",
    )


def _head_before_files(group: ArchivedGroup) -> JournalHead:
    cold = group.cold
    return JournalHead() if cold is None else JournalHead(cold.log_index, 0, cold.position, bytes.fromhex(cold.hash))


def find_inconsistent_span(data: bytes | memoryview, header: BlockHeader) -> tuple[int, int] | None:
    """Return the time span to which a restore would be inconsistent because of this journal block, or None.

    The span runs from the block's time to the later time of another group's record that the block depends on. There is
    no such span if the groups' clocks are within seconds of each other (`engine.service.writing.clock`).
    """
    steps = decode_block_steps(decode_block(data)) if header.extra_bytes else None
    remote_ns = 0 if steps is None else int(read_remote_times(steps).max(initial=0))
    return (header.timestamp_ns, remote_ns) if remote_ns > header.timestamp_ns else None


def _require_consistent_at(data: bytes, header: BlockHeader, time_ns: int) -> None:
    """Refuse a time within a cold block's inconsistent span, which the manifest cannot list."""
    span = find_inconsistent_span(data, header)
    if span is not None and span[0] <= time_ns < span[1]:
        raise EngineStopped(
            ExitCode.REFUSED,
            f"the groups' clocks were too far apart at {format_timestamp(time_ns)} to restore that time: "
            f"use `restore --at {format_timestamp(span[0] - NS_PER_US)}` or earlier",
        )


def verify_next_block(data: bytes | memoryview, previous_head: JournalHead, location: object) -> BlockHeader:
    """Verify that a block is intact and directly follows `previous_head`, and return its header.

    Raises `EngineStopped(DATA_DAMAGED)`, whose message names `location`.
    """
    try:
        header = check_block(data, previous_head.hash)
        if header.first_position != previous_head.next_position or header.log_index <= previous_head.log_index:
            raise BlockDamaged("a block's position or log index does not follow the previous block")
    except BlockDamaged as error:
        raise _build_damaged_error(location, previous_head, str(error)) from error
    return header


def head_after_block(header: BlockHeader) -> JournalHead:
    """Return the log index, term, position and hash at the end of a journal whose last block has this header."""
    return JournalHead(header.log_index, header.term, header.end_position, header.hash)


def _read_file_blocks(path: Path, part: BlockFile, previous_head: JournalHead) -> Iterator[bytes]:
    """Yield the encoded blocks of one archive file, without verifying their hashes."""
    bytes_left = part.bytes
    try:
        with path.open("rb") as file:
            while bytes_left:
                data = _read_next_block(file, bytes_left)
                bytes_left -= len(data)
                yield data
    except OSError as error:
        raise _build_damaged_error(path, previous_head, f"it cannot be read: {error.strerror or error}") from error
    except BlockDamaged as error:
        raise _build_damaged_error(
            path, previous_head, f"{part.bytes - bytes_left} bytes are intact, and the next block is invalid: {error}"
        ) from error


def _read_next_block(file: IO[bytes], bytes_left: int) -> bytes:
    header_bytes = file.read(HEADER_BYTES)
    size = peek_header(header_bytes).block_bytes
    if size > bytes_left:
        raise BlockDamaged(f"a block's header specifies {size} bytes, but only {bytes_left} are left in the file")
    data = header_bytes + file.read(size - HEADER_BYTES)
    if len(data) < size:
        raise BlockDamaged("the file ends within a block")
    return data


def add_restore_hint(error: EngineStopped, last_intact_ns: int) -> EngineStopped:
    """Extend an error about a damaged archive with the latest time that can still be restored.

    That time is just before the last intact journal block.
    """
    if not last_intact_ns:
        return error
    return EngineStopped(
        error.code,
        f"{error}, or restore only the intact part with `restore --at {format_timestamp(last_intact_ns - NS_PER_US)}` "
        "or earlier",
    )


def _build_damaged_error(location: object, previous_head: JournalHead, reason: str) -> EngineStopped:
    message = f"{location} is damaged after log index {previous_head.log_index} ({reason})"
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{message}: {_USE_ANOTHER_COPY}")


# Incremental reading of a growing archive, as a standby does.

READ_BATCH_BYTES: Final = 4 << 20


class ArchivedJournalReader:
    """Reads one group's journal incrementally from a growing archive. The caller must verify the blocks."""

    def __init__(self, archive: Path, group: int, log_index: int) -> None:
        """Start reading the group's archived journal after the block with Raft log index `log_index`."""
        self._folder, self._log_index = group_folder(archive, group), log_index
        self._file_index = self._offset = 0
        self._archive = archive
        self._cold_blocks: Iterator[tuple[str, bytes]] | None = None

    def next_blocks(self, archived_group: ArchivedGroup, until_ns: int) -> list[bytes]:
        """Return the next few megabytes of blocks up to `until_ns`, or an empty list at the end.

        Raises `EngineStopped`.
        """
        blocks: list[bytes] = []
        size = 0
        if archived_group.cold is not None and self._log_index < archived_group.cold.log_index:
            blocks, size = self._next_cold_blocks(archived_group, until_ns)
            if self._log_index < archived_group.cold.log_index:
                return blocks
        while size < READ_BATCH_BYTES and self._file_index < len(archived_group.parts):
            block_file = archived_group.parts[self._file_index]
            if self._offset >= block_file.bytes:
                if self._file_index + 1 == len(archived_group.parts):
                    break
                self._file_index, self._offset = self._file_index + 1, 0
                continue
            if not self._offset and self._can_skip_file(archived_group, self._file_index):
                self._file_index += 1
                continue
            data = self._read_unread_block(block_file, until_ns)
            if data is None:
                break
            if data:
                blocks.append(data)
                size += len(data)
        return blocks

    def _next_cold_blocks(self, archived_group: ArchivedGroup, until_ns: int) -> tuple[list[bytes], int]:
        """Return the next few megabytes of the cold prefix up to `until_ns`, and their size."""
        cold_blocks = self._cold_blocks or fetch_cold_blocks(self._archive, archived_group, self._log_index)
        blocks, size, self._cold_blocks = list[bytes](), 0, None
        for _, data in cold_blocks:
            if (header := peek_header(data)).timestamp_ns > until_ns:
                break
            _require_consistent_at(data, header, until_ns)
            blocks.append(data)
            size, self._log_index = size + len(data), header.log_index
            if size >= READ_BATCH_BYTES:
                self._cold_blocks = cold_blocks
                break
        return blocks, size

    def _can_skip_file(self, archived_group: ArchivedGroup, file_index: int) -> bool:
        """Return whether a whole file can be skipped, because the next file starts with a block that was
        already read.
        """
        if file_index + 1 == len(archived_group.parts) or not archived_group.parts[file_index + 1].bytes:
            return False
        with self._open_file(archived_group.parts[file_index + 1]) as file:
            return peek_header(file.read(HEADER_BYTES)).log_index <= self._log_index

    def _read_unread_block(self, part: BlockFile, until_ns: int) -> bytes | None:
        """Return the next unread block of a file, b"" at the end of the file, or None if the block is later than
        `until_ns`.
        """
        with self._open_file(part) as file:
            while self._offset < part.bytes:
                file.seek(self._offset)
                header = peek_header(header_bytes := file.read(HEADER_BYTES))
                if header.timestamp_ns > until_ns:
                    return None
                length = peek_length(header_bytes)
                self._offset += length
                if header.log_index > self._log_index:
                    self._log_index = header.log_index
                    return header_bytes + file.read(length - HEADER_BYTES)
        return b""

    @contextmanager
    def _open_file(self, part: BlockFile) -> Iterator[IO[bytes]]:
        path = self._folder / part.name
        try:
            with path.open("rb", buffering=0) as file:
                yield file
        except (OSError, BlockDamaged) as error:
            message = f"{path} cannot be read after log index {self._log_index} ({error})"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message}: use another copy of the archive") from error


# Scrubbing rereads an archive, so that damage is found before the archive is needed.


def scrub_archive(archive: Path, manifest: ArchiveManifest) -> Iterator[int]:
    """Verify all journal blocks and unapplied log records in an archive, yielding each block's size.

    Cold objects are not read, because the replicas check them. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    for group in manifest.groups:
        read_prefix(archive, group)
        for _, data in read_held_blocks(archive, group):
            yield len(data)
        read_tail(archive, group)


# If some groups lost their last records, each group is restored past the common point in time up to its first record
# that depends on a lost record.
#
# A coordinator's decision depends on what the participants prepared, and a participant's commit depends on the
# decision. No record after one with a lost dependency can be kept, because each record is validated against all earlier
# ones. Transactions among the other groups are kept, however long one group was unavailable.

I64Array = npt.NDArray[np.int64]

UNSATISFIABLE_SOURCE: Final = -1
"""A placeholder group number for a dependency that can never be met, so that a restore stops before the record.

Restoring stops before a resharding cutover, because the new group had no accounts at the last time that all groups have
archived. It also stops before a new bucket of a split account, because the account's home group may not know of the
split.

Finally, it stops before an account update that was validated with a mark, such as the closing of a split account. A
mark describes the buckets of all groups, so it may rest on a lost payment that emptied one of them.
"""


class _GroupDependencies(NamedTuple):
    """Lists which of one group's log records can be restored only together with records of other groups.

    It covers the records after the last time that all groups have archived.
    """

    archived_until_ns: int
    """The time up to which the group's own records are archived."""
    logged_ns: I64Array
    """The ascending times of the `n` log records that depend on another group's record. Shape (n,)."""
    sources: I64Array
    """For each of the `n` dependent log records, the group it depends on, or `UNSATISFIABLE_SOURCE`. Shape (n,)."""
    needed_ns: I64Array
    """For each of the `n` dependent log records, the time up to which the other group must be restored. Shape (n,)."""


def compute_restore_limits(archive: Path, manifest: ArchiveManifest, tails: Tails, moment_ns: int) -> dict[int, int]:
    """Return, for each group, the latest time to which it can be restored without depending on a lost log record.

    `moment_ns` is the latest time up to which all groups are archived. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    dependencies_by_group = {
        archived_group.group: _collect_group_dependencies(
            archive, archived_group, tails.get(archived_group.group, ()), moment_ns
        )
        for archived_group in manifest.groups
    }
    # Also covers groups that are not archived. The last element is for `UNSATISFIABLE_SOURCE`.
    end_times_ns = np.full(GROUPS_MAX + 1, moment_ns)
    for group, dependencies in dependencies_by_group.items():
        end_times_ns[group] = dependencies.archived_until_ns
    end_times_ns[UNSATISFIABLE_SOURCE] = -1
    is_settled = False
    while not is_settled:
        is_settled = True
        for group, dependencies in dependencies_by_group.items():
            unmet_indexes = np.flatnonzero(
                (dependencies.logged_ns <= end_times_ns[group])
                & (dependencies.needed_ns > end_times_ns[dependencies.sources])
            )
            if len(unmet_indexes):
                end_times_ns[group], is_settled = dependencies.logged_ns[unmet_indexes[0]] - 1, False
    return {group: int(end_times_ns[group]) for group in dependencies_by_group}


def _collect_group_dependencies(
    archive: Path, group: ArchivedGroup, tail: Iterable[TailRecord], moment_ns: int
) -> _GroupDependencies:
    dependencies, reach_ns = [np.empty((0, 3), np.int64)], moment_ns
    for logged_ns, row_count, record_dependencies in _scan_records(archive, group, tail, moment_ns):
        reach_ns = logged_ns + max(0, row_count - 1)  # Each row is booked one nanosecond after the previous row.
        if len(record_dependencies):
            dependencies.append(np.column_stack((np.full(len(record_dependencies), logged_ns), record_dependencies)))
    logged_times, sources, needed_times = np.concatenate(dependencies).T
    return _GroupDependencies(reach_ns, logged_times, sources, needed_times)


def _scan_records(
    archive: Path, group: ArchivedGroup, tail: Iterable[TailRecord], moment_ns: int
) -> Iterator[tuple[int, int, I64Array]]:
    """Yield the time, row count and dependencies on other groups of each of a group's log records after `moment_ns`."""
    open_commits = OpenPartialCommits()

    def describe_record(
        time_ns: int, preamble: bytes, extra: bytes, rows: Words, steps: StepRecord | None
    ) -> tuple[int, int, I64Array]:
        dependencies = _record_dependencies(preamble, extra, rows, steps, group.group)
        if steps is not None and (coordinators := open_commits.add_record(steps)):
            dependencies = np.vstack((dependencies, [(coordinator, time_ns) for coordinator in coordinators]))
        return time_ns, len(rows), dependencies

    for header, data in read_blocks(archive, group):
        if header.timestamp_ns > moment_ns:
            block = decode_block(data)
            yield describe_record(
                header.timestamp_ns, block.preamble, block.extra, block.rows, decode_block_steps(block)
            )
            continue
        if group.cold is not None and header.log_index <= group.cold.log_index:
            _require_consistent_at(data, header, moment_ns)
        has_partial_commit = header.extra_bytes and mask_partial_commits(view_block_rows(data, header)).any()
        if has_partial_commit and (steps := decode_block_steps(decode_block(data))) is not None:
            open_commits.add_record(steps)
    for tail_record in tail:
        record, steps = decode_tail_record(tail_record)
        if record.timestamp_ns > moment_ns:
            rows = record.rows if steps is None else steps.rows
            yield describe_record(record.timestamp_ns, record.preamble, record.extra, rows, steps)
        elif steps is not None:
            open_commits.add_record(steps)


def _record_dependencies(preamble: bytes, extra: bytes, rows: Words, steps: StepRecord | None, group: int) -> I64Array:
    """Return the groups that a log record depends on, each with the time up to which it must be restored.

    The result has one (group, time) pair per dependency, shape (n, 2).
    """
    kinds = extract_kinds(rows[:, LAST_WORD])
    needs_all_groups = kinds == Kind.BUCKET
    if read_encoded_marks(preamble):  # The rows of a tail have the outcome 0, and therefore count as accepted.
        is_accepted = extract_outcomes(rows[:, LAST_WORD]) <= EFFECTIVE_OUTCOME_MAX
        needs_all_groups |= (kinds == Kind.UPDATE_ACCOUNT) & is_accepted
    if decode_cutover(read_record_kind(preamble), extra) is not None or needs_all_groups.any():
        return np.array([[UNSATISFIABLE_SOURCE, 0]])
    if steps is None:
        return np.empty((0, 2), np.int64)
    return _step_dependencies(steps, group)


def _step_dependencies(record: StepRecord, group: int) -> I64Array:
    """Return (group, time) pairs that say how far other groups must be restored for these two-phase commit steps."""
    steps, remote_times = record.steps, read_remote_times(record)
    if not remote_times.any():
        return np.empty((0, 2), np.int64)
    times = np.zeros(len(steps), np.uint64)
    times[carries_remote_time(steps)] = remote_times
    needed_times = np.zeros(GROUPS_MAX, np.uint64)
    is_participant_step = steps["step"] != Step.DECIDE
    np.maximum.at(needed_times, steps["decider"][is_participant_step], times[is_participant_step])
    decision_times = np.repeat(np.where(is_participant_step, 0, times), steps["rows"])
    for side in record.sides.T:
        np.maximum.at(needed_times, side, decision_times)
    resolved = record.amounts[record.amounts["original_coordinator"] != 0]
    np.maximum.at(needed_times, resolved["original_coordinator"] - 1, decision_times[resolved["row"]])
    needed_times[group] = 0
    sources = np.flatnonzero(needed_times)
    return np.column_stack((sources, needed_times[sources].astype(np.int64)))
