"""Reads an archive, verifying each block against the previous block and the last block against the manifest."""

import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.formatting import NS_PER_US, format_timestamp
from engine.storage.archive.block_files import read_file_span
from engine.storage.archive.clock_skew import list_inconsistent_periods
from engine.storage.archive.cold_prefix import fetch_cold_spans, read_prefix
from engine.storage.archive.keys import require_keys
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, BlockFile, group_folder
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.tail import read_tail
from engine.storage.erasure.used_trees import list_used_trees
from engine.storage.journal.block import BlockDamaged, BlockHeader
from engine.storage.journal.block_span import SPAN_BYTES, BlockSpan, scan_blocks, verify_span
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import JournalHead

_END_OF_TIME_NS: Final = (1 << 63) - 1
_USE_ANOTHER_COPY: Final = "use another copy of the archive"


def read_spans(archive: ArchivePath, group: ArchivedGroup, until_ns: int | None = None) -> Iterator[BlockSpan]:
    """Yield a group's archived journal blocks up to `until_ns`, or all if it is None, verifying each block.

    Any cold prefix is fetched from cold storage. Raises `EngineStopped`.
    """
    previous_head = JournalHead()
    for name, fetched in fetch_cold_spans(archive, group):
        for span in verify_next_span(fetched, previous_head, f"the cold object {name}"):
            if wanted := span.until(until_ns):
                if until_ns is not None:
                    require_consistent_at(wanted, until_ns)
                yield wanted
            if len(wanted) < len(span):
                return
            previous_head = head_after_block(span.last_header)
    require(
        previous_head.hash == _head_before_files(group).hash,
        ExitCode.DATA_DAMAGED,
        f"the cold objects of group {group.group} do not match the history in the archive: {_USE_ANOTHER_COPY}",
    )
    yield from read_held_spans(archive, group, until_ns)


def read_held_spans(archive: ArchivePath, group: ArchivedGroup, until_ns: int | None = None) -> Iterator[BlockSpan]:
    """Yield the blocks of `read_spans` that follow any cold prefix. Raises `EngineStopped(DATA_DAMAGED)`."""
    return (span for span, _ in _read_files(archive, group, until_ns))


def _read_files(archive: ArchivePath, group: ArchivedGroup, until_ns: int | None) -> Iterator[tuple[BlockSpan, int]]:
    """Yield the spans of `read_held_spans`, each with the number of bytes that were read for it."""
    previous_head, previous_ns = _head_before_files(group), 0
    for block_file in group.parts:
        path, offset = group_folder(archive, group.group) / block_file.name, 0
        try:
            while offset < block_file.bytes:
                start = offset
                unverified, offset = _read_span(path, offset, block_file, previous_head)
                for span in verify_next_span(unverified, previous_head, path):
                    if wanted := span.until(until_ns):
                        yield wanted, offset - start
                    if len(wanted) < len(span):
                        return
                    previous_head, previous_ns = head_after_block(span.last_header), span.timestamps_ns.item(-1)
        except EngineStopped as error:
            add_restore_hint(error, previous_ns)
            raise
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


def require_consistent_at(span: BlockSpan, time_ns: int) -> None:
    """Refuse a time within a cold block's inconsistent period, which the manifest cannot list."""
    for period in list_inconsistent_periods(span):
        if period[0] <= time_ns < period[1]:
            raise EngineStopped(
                ExitCode.REFUSED,
                f"the groups' clocks were too far apart at {format_timestamp(time_ns)} to restore that time: "
                f"use `restore --at {format_timestamp(period[0] - NS_PER_US)}` or earlier",
            )


def verify_next_span(span: BlockSpan, previous_head: JournalHead, location: object) -> Iterator[BlockSpan]:
    """Yield the intact blocks that start a span and directly follow `previous_head`.

    If other blocks remain, this then raises `EngineStopped(DATA_DAMAGED)`, whose message names `location`.
    """
    try:
        for intact in verify_span(span, previous_head.hash):
            if span.first_position != previous_head.next_position or span.log_indexes[0] <= previous_head.log_index:
                raise BlockDamaged("a block's position or log index does not follow the previous block")
            previous_head = head_after_block(intact.last_header)
            yield intact
    except BlockDamaged as error:
        raise _build_damaged_error(location, previous_head, str(error)) from error


def _read_span(path: ArchivePath, offset: int, part: BlockFile, previous_head: JournalHead) -> tuple[BlockSpan, int]:
    try:
        return read_file_span(path, offset, part.bytes)
    except OSError as error:
        raise _build_damaged_error(path, previous_head, f"it cannot be read: {error.strerror or error}") from error
    except BlockDamaged as error:
        reason = f"{offset} bytes are intact, and the next block is invalid: {error}"
        raise _build_damaged_error(path, previous_head, reason) from error


def add_restore_hint(error: EngineStopped, last_intact_ns: int) -> None:
    """Extend an error about a damaged archive with the latest time that can still be restored.

    That time is just before the last intact journal block.
    """
    if last_intact_ns and error.code is ExitCode.DATA_DAMAGED:
        time = format_timestamp(last_intact_ns - NS_PER_US)
        error.args = (f"{error}, or restore only the intact part with `restore --at {time}` or earlier",)


def _build_damaged_error(location: object, previous_head: JournalHead, reason: str) -> EngineStopped:
    message = f"{location} is damaged after log index {previous_head.log_index} ({reason})"
    return EngineStopped(ExitCode.DATA_DAMAGED, f"{message}: {_USE_ANOTHER_COPY}")


# Incremental reading of a growing archive, as a standby does.


class ArchivedJournalReader:
    """Reads one group's journal incrementally from a growing archive. The caller must verify the blocks."""

    def __init__(self, archive: ArchivePath, group: int, log_index: int) -> None:
        """Start reading the group's archived journal after the block with Raft log index `log_index`."""
        self._folder, self._log_index = group_folder(archive, group), log_index
        self._file_index, self._offset = -1, 0
        self._path = self._folder
        """The file that was read last. A path in a bucket caches the bytes that follow a read."""
        self._archive = archive
        self._cold_spans: Iterator[tuple[str, BlockSpan]] | None = None
        self._unread = scan_blocks(b"")
        """The blocks that were loaded but not yet returned."""

    def next_span(self, archived_group: ArchivedGroup, until_ns: int) -> BlockSpan | None:
        """Return the next blocks up to `until_ns`, or None if there are none yet. Raises `EngineStopped`."""
        is_cold = archived_group.cold is not None and self._log_index < archived_group.cold.log_index
        while not self._unread:
            if (loaded := self._load_cold(archived_group) if is_cold else self._load_held(archived_group)) is None:
                return None
            self._unread = loaded.after(self._log_index)
        if not (span := self._unread.until(until_ns)):
            return None
        if is_cold:
            require_consistent_at(span, until_ns)
        self._unread, self._log_index = self._unread.slice(len(span), len(self._unread)), span.log_indexes.item(-1)
        return span

    def _load_cold(self, archived_group: ArchivedGroup) -> BlockSpan | None:
        spans = self._cold_spans or fetch_cold_spans(self._archive, archived_group, self._log_index)
        self._cold_spans = None  # A generator that has raised cannot continue.
        for _, span in spans:
            self._cold_spans = spans
            return span
        return None

    def _load_held(self, archived_group: ArchivedGroup) -> BlockSpan | None:
        parts, self._cold_spans = archived_group.parts, None
        if self._file_index < 0:
            self._file_index = max(0, bisect_right(parts, self._log_index, key=self._read_first_log_index) - 1)
        while self._file_index + 1 < len(parts) and self._offset >= parts[self._file_index].bytes:
            self._file_index, self._offset = self._file_index + 1, 0
        if self._file_index >= len(parts) or self._offset >= parts[self._file_index].bytes:
            return None
        span, self._offset = self._read(parts[self._file_index])
        return span

    def _read_first_log_index(self, part: BlockFile) -> int:
        """Return the log index at which a file starts. A damaged file sorts last, so that earlier files are read."""
        with suppress(OSError, BlockDamaged):
            if span := read_file_span(self._folder / part.name, 0, part.bytes, 1)[0]:
                return int(span.log_indexes[0])
        return sys.maxsize

    def _read(self, part: BlockFile) -> tuple[BlockSpan, int]:
        path = self._path = self._path if self._path.name == part.name else self._folder / part.name
        try:
            return read_file_span(path, self._offset, part.bytes, SPAN_BYTES, self._log_index)
        except (OSError, BlockDamaged) as error:
            message = f"{path} cannot be read after log index {self._log_index} ({error})"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message}: use another copy of the archive") from error


def read_spans_after(archive: ArchivePath, group: ArchivedGroup, last_header: BlockHeader) -> Iterator[BlockSpan]:
    """Yield a group's verified blocks that follow the block with this header. Raises `EngineStopped`."""
    journal = ArchivedJournalReader(archive, group.group, last_header.log_index)
    try:
        while unverified := journal.next_span(group, _END_OF_TIME_NS):
            for span in verify_next_span(unverified, head_after_block(last_header), group_folder(archive, group.group)):
                last_header = span.last_header
                yield span
    except EngineStopped as error:
        add_restore_hint(error, last_header.timestamp_ns)
        raise


def stop_at_index(spans: Iterable[BlockSpan], log_index: int) -> Iterator[BlockSpan]:
    """Yield the blocks up to a log index, without reading a span after it."""
    for span in spans:
        if wanted := span.slice(0, int(span.log_indexes.searchsorted(log_index, "right"))):
            yield wanted
        if span.log_indexes[-1] >= log_index:
            return


# Scrubbing rereads an archive, so that damage is found before the archive is needed.


def scrub_archive(archive: ArchivePath, manifest: ArchiveManifest) -> Iterator[int]:
    """Verify an archive's journal blocks, unapplied log records and keys, yielding the size of each read.

    Cold objects are not read, because the replicas check them. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    used_trees = set[bytes]()
    for group in manifest.groups:
        read_prefix(archive, group)
        for span, size in _read_files(archive, group, None):
            used_trees |= list_used_trees(span)
            yield size
        read_tail(archive, group)
    require_keys(archive, manifest, used_trees)
