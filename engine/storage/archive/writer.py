"""Appends journal blocks to an archive, verifying each block against the previous one.

Blocks become part of the archive only when the manifest lists them. However a backup ends, the archive is as its last
manifest describes it.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import reduce
from typing import Final, Protocol

import msgspec
import numpy as np

from engine.core.formats.log_record import RecordKind
from engine.core.reshard_history import list_group_lineage
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots, SettingsChange, decode_change
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.block_files import pack_small_blocks
from engine.storage.archive.bucket_paths import BucketPath
from engine.storage.archive.bucket_target import BucketTarget
from engine.storage.archive.clock_skew import list_inconsistent_periods
from engine.storage.archive.cold_prefix import ColdPrefix, read_prefix, write_prefix
from engine.storage.archive.folder_target import FolderTarget
from engine.storage.archive.key_writer import KeyWriter
from engine.storage.archive.manifest import (
    SECURE_FILE,
    ArchivedGroup,
    ArchiveManifest,
    BlockFile,
    append_span,
    group_folder,
    is_secure,
)
from engine.storage.archive.paths import ArchivePath, store_file
from engine.storage.archive.reader import read_held_spans, verify_next_span
from engine.storage.archive.tail import TailRecord, write_tail
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.journal.block import (
    HEADER_BYTES,
    BlockDamaged,
    compute_block_hash,
    peek_header,
    peek_length,
)
from engine.storage.journal.block_span import BlockSpan, scan_blocks
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.packs import enables_packs
from engine.storage.journal.pages import JournalCopyCursor

_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class AppendFile(Protocol):
    """A block file that is being written. Its methods raise `OSError` or `EngineStopped`."""

    @property
    def is_finished(self) -> bool:
        """Whether further blocks belong in a new file, although this file is not full."""

    def write(self, data: memoryview) -> None:
        """Append bytes."""

    def sync(self) -> None:
        """Make all appended bytes durable."""

    def close(self) -> None:
        """Release the file. Bytes that were not synced may be lost."""


class ArchiveTarget(Protocol):
    """The folder or bucket to which a backup writes. Its methods raise `OSError` or `EngineStopped`.

    `file_count` is the number of a group's block files.
    """

    file_bytes_max: int
    """The size of a block file at which the next block starts a new file."""

    def read_manifest(self) -> ArchiveManifest | None:
        """Return the manifest, or None if there is no archive yet."""

    def measure_file(self, group: int, name: str) -> int:
        """Return the size of a block file, or -1 if it is missing. Call this before `write_manifest`."""

    def reopen_file(self, group: int, block_file: BlockFile, file_count: int, /) -> AppendFile | None:
        """Return a group's last file, to append after its listed bytes, or None if a new file is needed."""

    def create_file(self, group: int, name: str, file_count: int, /) -> tuple[str, AppendFile]:
        """Return a new file after its name, which starts with `name`."""

    def write_manifest(self, manifest: ArchiveManifest) -> None:
        """Replace the manifest atomically and durably."""

    def update_file(self, name: str, change: Callable[[bytes], bytes], /) -> None:
        """Replace a file with `change` of its contents, which are empty if it is missing. No other write is lost."""

    def close(self) -> None:
        """Let other backups write."""


class GroupArchiveWriter:
    """Appends blocks to one group's journal in an archive."""

    def __init__(self, archive: ArchivePath, target: ArchiveTarget, start: ArchivedGroup) -> None:
        """Continue a group's archived journal from `start`, its entry in the manifest.

        Any bytes that the manifest does not list are discarded on the first write.
        """
        self.archived, self._archive, self._target = start, archive, target
        self.folder = group_folder(archive, start.group)
        self._partial_block = b""
        """The start of a block that has not been received completely."""
        self._file: AppendFile | None = None
        self.cutovers: list[SlotCutover] = []
        """The resharding cutovers found in the journal blocks that this writer has added.

        For a new group these are all cutovers in its history, because its journal is added in one go up to its own
        cutover.
        """
        self.cold_cutovers: list[SlotCutover] = []
        """The earlier cutovers, in a cold prefix that this writer has added."""

    @property
    def cursor(self) -> JournalCopyCursor:
        """The cursor that marks how much of the journal was received. The next data must continue from it."""
        return JournalCopyCursor(self.archived.log_index, self.archived.position, len(self._partial_block))

    def start_after(self, prefix: ColdPrefix) -> None:
        """Make this empty journal refer to cold objects, and continue after them. Raises `EngineStopped`."""
        with translate_archive_errors(self.folder):
            cold = write_prefix(self._archive, self.archived.group, prefix)
        self.archived = ArchivedGroup(
            self.archived.group,
            log_index=cold.log_index,
            position=cold.position,
            hash=cold.hash,
            first_ns=prefix.first_ns,
            cold=cold,
            uses_packs=prefix.uses_packs,
        )
        for cutover, time_ns in prefix.cutovers:
            self.cold_cutovers.append(cutover)
            self._note_cutover(cutover, time_ns)

    def add(self, data: bytes | memoryview) -> None:
        """Append a piece of the journal, which may end within a block.

        Raises `EngineStopped` if it does not continue the journal or cannot be written.
        """
        view = memoryview(b"".join((self._partial_block, data)) if self._partial_block else data)
        span = scan_blocks(view)
        self.add_span(span)
        self._check_partial_block(partial_block := view[len(span.data) :])
        self._partial_block = bytes(partial_block)

    def add_span(self, span: BlockSpan) -> None:
        """Append complete blocks, up to any that is damaged. Raises `EngineStopped`, as `add` does."""
        with translate_archive_errors(self.folder):
            for intact in _verify_received_span(span, self.archived):
                unwritten = intact
                while unwritten:
                    file = self._open_block_file()
                    blocks = next(unwritten.split(self._target.file_bytes_max - self.archived.parts[-1].bytes))
                    self._write(file, blocks)
                    unwritten = unwritten.slice(len(blocks), len(unwritten))

    def discard_partial_block(self) -> None:
        """Discard the partly received block, so that the next data must start at a block boundary."""
        self._partial_block = b""

    def sync(self) -> None:
        """Make all completely received blocks durable."""
        if self._file is not None:
            self._file.sync()

    def close(self) -> None:
        """Close the current block file. Data that was not synced may be lost."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    def _check_partial_block(self, view: memoryview) -> None:
        """Raise `EngineStopped` if these bytes cannot be the start of a block."""
        try:
            if len(view) >= HEADER_BYTES:
                peek_length(view)
        except BlockDamaged as error:
            message = (
                f"group {self.archived.group} sent an invalid journal block after log index {self.archived.log_index}"
            )
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{message} ({error}): run `verify` on that replica") from error

    def _write(self, file: AppendFile, span: BlockSpan) -> None:
        before, header, periods = self.archived, span.last_header, list_inconsistent_periods(span)
        uses_packs, file_bytes = before.uses_packs or enables_packs(span), before.parts[-1].bytes
        for data in pack_small_blocks(span) if uses_packs else (span.data,):
            file.write(data)
            file_bytes += len(data)
        self.archived = msgspec.structs.replace(
            before,
            parts=(*before.parts[:-1], BlockFile(before.parts[-1].name, file_bytes)),
            log_index=header.log_index,
            term=header.term,
            position=header.end_position,
            hash=header.hash.hex(),
            first_ns=before.first_ns or span.timestamps_ns.item(0),
            last_ns=header.timestamp_ns,
            ahead=reduce(append_span, periods, before.ahead),
            uses_packs=uses_packs,
        )
        for index, cutover in _list_cutovers(span):
            self.cutovers.append(cutover)
            self._note_cutover(cutover, span.timestamps_ns.item(index))

    def _note_cutover(self, cutover: SlotCutover, time_ns: int) -> None:
        if cutover.group == self.archived.group:
            lineage = list_group_lineage(self.cold_cutovers + self.cutovers, cutover.group)
            self.archived = msgspec.structs.replace(self.archived, path=lineage, own_ns=time_ns)

    def _open_block_file(self) -> AppendFile:
        """Return the block file to append to, starting a new file if the last one is full."""
        group, block_files = self.archived.group, self.archived.parts
        if block_files and block_files[-1].bytes < self._target.file_bytes_max:
            self._file = self._file or self._target.reopen_file(group, block_files[-1], len(block_files))
            if self._file is not None and not self._file.is_finished:
                return self._file
        self.sync()
        self.close()
        name, self._file = self._target.create_file(group, f"blocks-{len(block_files) + 1:06}", len(block_files) + 1)
        self.archived = msgspec.structs.replace(self.archived, parts=(*block_files, BlockFile(name, 0)))
        return self._file


def _verify_received_span(span: BlockSpan, archived_group: ArchivedGroup) -> Iterator[BlockSpan]:
    """Yield the received blocks that are intact and continue the archive. Raises `EngineStopped` at any other block."""
    group, log_index, intact_count = archived_group.group, archived_group.log_index, 0
    previous_head = JournalHead(
        log_index, archived_group.term, archived_group.position, bytes.fromhex(archived_group.hash)
    )
    try:
        for intact in verify_next_span(span, previous_head, f"the data that group {group} sent"):
            log_index, intact_count = intact.log_indexes.item(-1), len(intact)
            yield intact
    except EngineStopped as error:
        data = span.encoded(intact_count)
        if compute_block_hash(data) == peek_header(data).hash:
            raise build_diverged_error(
                f"the history of group {group} differs from its archive after log index {log_index}"
            ) from error
        message = (
            f"group {group} sent a damaged journal block after log index {log_index}: run `verify` on that replica's "
            "folder"
        )
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error


def build_diverged_error(problem: str) -> EngineStopped:
    """Build the error for an archive that holds records that are no longer in the cluster's history."""
    message = f"{problem}: the cluster was reset to an earlier state, so begin a new archive in another folder"
    return EngineStopped(ExitCode.CLUSTER_MISMATCH, message)


def list_settings_changes(span: BlockSpan) -> Iterator[tuple[int, SettingsChange]]:
    """Yield the changes of the settings that took effect in these blocks, each after its block's index."""
    indexes = np.flatnonzero((span.kinds == RecordKind.CHANGE) & (span.row_counts != 0) & (span.extra_sizes > 0))
    return zip(indexes.tolist(), map(decode_change, span.extras(indexes)), strict=True)


def _list_cutovers(span: BlockSpan) -> Iterator[tuple[int, SlotCutover]]:
    """Yield the resharding cutovers that these blocks record, each after its block's index."""
    return ((index, change.cut) for index, change in list_settings_changes(span) if isinstance(change, MoveSlots))


class ArchiveWriter:
    """An archive that is open for writing. Use it as a context manager."""

    def __init__(self, folder: ArchivePath, target: ArchiveTarget, cluster_id: str) -> None:
        """Call `open_archive` instead of constructing this directly."""
        self.folder, self._target, self.manifest = folder, target, ArchiveManifest(cluster_id)
        self._groups = dict[int, GroupArchiveWriter]()
        self.reload()

    def reload(self) -> None:
        """Discard the uncommitted blocks, and continue from the stored manifest. Raises `EngineStopped`.

        Call this after `BucketFailed`, because a failed request may have taken effect.
        """
        for writer in self._groups.values():
            writer.close()
        with translate_archive_errors(self.folder):
            self.manifest = _load_or_create_manifest(self.folder, self._target, self.manifest.cluster_id)
            self.keys = KeyWriter(self.folder, self.manifest, self._target.update_file)
        self._groups = {
            group.group: GroupArchiveWriter(self.folder, self._target, group) for group in self.manifest.groups
        }

    def group_writer(self, number: int) -> GroupArchiveWriter:
        """Return the writer for a group's journal, creating it if needed."""
        if number not in self._groups:
            self._groups[number] = GroupArchiveWriter(self.folder, self._target, ArchivedGroup(number))
        return self._groups[number]

    @property
    def groups(self) -> set[int]:
        """All groups that are known to have accounts. The archive is incomplete if any of them is missing."""
        return self._groups.keys() | self._cutovers.keys()

    def has_group(self, group: int) -> bool:
        """Return whether a group's archived journal reaches the point at which the group started to own accounts."""
        committed_groups = {archived_group.group for archived_group in self.manifest.groups}
        archived = self._groups[group].archived if group in self._groups else ArchivedGroup(group)
        return group in committed_groups or (archived.own_ns > 0 and bool(archived.parts))

    def seed_new_groups(self) -> Iterator[int]:
        """Start the journal of each new group that has received accounts, and yield the size of each span copied.

        A new group's journal equals its source group's journal up to the cutover, so it is copied within the archive.
        The backup therefore need not wait for the new group's replicas.
        """
        for group, cutover in self._cutovers.items():
            source = self._groups.get(cutover.source)
            # Skip a cutover that so far appears only in the journal of a group other than the source.
            if (
                source is not None
                and not self.has_group(group)
                and any(source_cutover.group == group for source_cutover in source.cutovers)
            ):
                yield from self._copy_from_source(group, source)

    def discard_group(self, group: int) -> None:
        """Discard the partly archived journal of a group that resharding added, if the manifest does not list it yet.

        That journal may end before the group received its accounts.
        """
        if group in self._groups:
            self._groups.pop(group).close()

    def _copy_from_source(self, group: int, source: GroupArchiveWriter) -> Iterator[int]:
        source.sync()
        self.discard_group(group)
        writer = GroupArchiveWriter(self.folder, self._target, ArchivedGroup(group))
        try:
            if source.archived.cold is not None:
                writer.start_after(read_prefix(self.folder, source.archived))
            for span in read_held_spans(self.folder, source.archived):
                ends = (index + 1 for index, cutover in _list_cutovers(span) if cutover.group == group)
                writer.add_span(span.slice(0, next(ends, len(span))))
                yield len(span.data)
                if writer.archived.own_ns:
                    self._groups[group] = writer
                    return
        finally:
            if group not in self._groups:
                writer.close()

    @property
    def _cutovers(self) -> dict[int, SlotCutover]:
        """The resharding cutovers in the newly added journal blocks, keyed by the group that received the accounts."""
        writers = self._groups.values()
        return {cutover.group: cutover for writer in writers for cutover in writer.cold_cutovers + writer.cutovers}

    def add_keys(self, ring: KeyRing, *, has_lost_keys: bool = False, allows_parts: bool = False) -> None:
        """Call `KeyWriter.add`. Raises `EngineStopped`."""
        with translate_archive_errors(self.folder):
            self.keys.add(ring, has_lost_keys=has_lost_keys, allows_parts=allows_parts)

    def commit(self, tails: Mapping[int, Sequence[TailRecord]] | None = None) -> ArchiveManifest:
        """Sync the added blocks and write the manifest that lists them. Raises `EngineStopped`.

        `tails` holds, for each leaderless group, the log records that follow its journal.
        """
        fingerprint = self.keys.ring.fingerprint.hex() or self.manifest.keys_fingerprint
        groups = tuple(
            msgspec.structs.replace(self._groups[number].archived, keys_fingerprint=fingerprint)
            for number in sorted(self._groups)
        )
        with translate_archive_errors(self.folder):
            for writer in self._groups.values():
                writer.sync()
            self._target.write_manifest(manifest := ArchiveManifest(self.manifest.cluster_id, groups))
            self.manifest = manifest
            for group in groups:
                write_tail(self.folder, group, (tails or {}).get(group.group))
        return self.manifest

    def __enter__(self) -> ArchiveWriter:
        """Return this writer, which is already open."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the files and release the lock. Blocks that were not committed are not part of the archive."""
        for writer in self._groups.values():
            writer.close()
        self._target.close()


def mark_secure(folder: ArchivePath) -> None:
    """Mark an archive as belonging to a cluster that uses TLS. Raises `EngineStopped`."""
    with translate_archive_errors(folder):
        store_file(folder / SECURE_FILE, b"")


def open_archive(folder: ArchivePath, cluster_id: str, part_bytes: int = 0, *, secure: bool = False) -> ArchiveWriter:
    """Open a cluster's archive for writing, or create one in a new or empty folder or bucket prefix.

    `part_bytes` overrides the size of block files. Pass `secure` if the cluster uses TLS. Raises `EngineStopped`.
    """
    with translate_archive_errors(folder), contextlib.ExitStack() as on_failure:
        target: ArchiveTarget = BucketTarget(folder) if isinstance(folder, BucketPath) else FolderTarget(folder)
        on_failure.callback(target.close)
        target.file_bytes_max = part_bytes or target.file_bytes_max
        writer = ArchiveWriter(folder, target, cluster_id)
        if secure and not is_secure(folder):
            mark_secure(folder)
        on_failure.pop_all()
        return writer


def _load_or_create_manifest(folder: ArchivePath, target: ArchiveTarget, cluster_id: str) -> ArchiveManifest:
    if (manifest := target.read_manifest()) is None:
        target.write_manifest(manifest := ArchiveManifest(cluster_id))
    require(
        manifest.cluster_id == cluster_id,
        ExitCode.CLUSTER_MISMATCH,
        f"{folder} is the archive of cluster {manifest.cluster_id}, not of {cluster_id}: name another folder",
    )
    for group in manifest.groups:
        read_prefix(folder, group)
        for block_file in group.parts:
            if target.measure_file(group.group, block_file.name) < block_file.bytes:
                problem = f"{group_folder(folder, group.group) / block_file.name} is missing or too short"
                advice = "restore the file, or begin a new archive in another folder"
                raise EngineStopped(ExitCode.DATA_DAMAGED, f"{problem}: {advice}")
    return manifest


@contextlib.contextmanager
def translate_archive_errors(folder: ArchivePath) -> Iterator[None]:
    """Convert an `OSError` from writing an archive into `EngineStopped`."""
    try:
        yield
    except OSError as error:
        if error.errno in _DISK_FULL_ERRNOS:
            message = (
                f"no space is left for {folder}: free some, then start again; earlier backups in the archive are intact"
            )
            raise EngineStopped(ExitCode.DISK_FULL, message) from error
        if error.errno == errno.EIO:  # A restore also reads the archive within this block, and that disk can fail too.
            message = f"{error.filename or 'a file'} cannot be used ({error.strerror}) while {folder} is written"
            raise EngineStopped(ExitCode.FAILED, f"{message}: check the disks, then start again") from error
        message = f"{folder} cannot be written ({error.strerror or error}): make the folder writable, then start again"
        raise EngineStopped(ExitCode.FAILED, message) from error
