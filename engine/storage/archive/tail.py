"""Stores the tail of a group that lost its majority: the log records after its last saved block.

Only the lost replicas knew which of these records were committed. However, the tail includes every acknowledged record
that the surviving replica took part in, so a restore applies it as that replica would have, up to the first record that
another group contradicts (`engine.storage.archive.restore_limits`).

The file ``group-N/tail`` is valid while the archived journal ends at its start or within it. It is kept until the group
has a leader again or a replica with a longer log is found, because the replica that supplied it may be lost next.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple, TypeAlias

import msgspec
from blake3 import blake3

from engine.core.formats.log_record import (
    LogRecordDamaged,
    RecordKind,
    decode_log_record,
    encode_log_record,
    read_record_kind,
)
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots, decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, group_folder, read_manifest
from engine.storage.archive.paths import ArchivePath, delete_file, has_file, read_file, store_file

TAIL_FILE: Final = "tail"
_DIGEST_BYTES: Final = 32


class TailRecord(NamedTuple):
    """A Raft log record with its index and term."""

    log_index: int
    term: int
    record: bytes


Tails: TypeAlias = Mapping[int, tuple[TailRecord, ...]]
"""The Raft log records after the archived journal of each group that lost its majority, keyed by group.

A group's tuple of records may be empty.
"""


class TailFile(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a tail file: the log records that follow an archived journal."""

    hash: str
    """The hash of the last archived journal block, after which the log records in this file continue."""
    records: tuple[TailRecord, ...]


def write_tail(archive: ArchivePath, group: ArchivedGroup, records: Sequence[TailRecord] | None) -> None:
    """Archive the Raft log records that follow a leaderless group's journal, or delete them if `records` is None.

    None means that the group has a leader. The records from an earlier backup are kept if they reach further.
    """
    path = group_folder(archive, group.group) / TAIL_FILE
    if records is None:
        delete_file(path)
        return
    try:
        records = max(records, _read_tail_file(archive, group) or (), key=log_progress)
    except EngineStopped as error:
        if error.code is not ExitCode.DATA_DAMAGED:  # A damaged tail is overwritten.
            raise
    data = msgspec.msgpack.encode(TailFile(group.hash, tuple(records)))
    store_file(path, blake3(data).digest() + data)


def read_tail(
    archive: ArchivePath, group: ArchivedGroup, manifest: ArchiveManifest | None = None
) -> tuple[TailRecord, ...] | None:
    """Return the Raft log records that follow a group's archived journal, or None if the group had a leader.

    A resharding cutover to a group that is missing from the archive is replaced with an empty record, so the accounts
    stay in the source group. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    records = _read_tail_file(archive, group)
    if not records:
        return records
    archived_groups = {archived_group.group for archived_group in (manifest or read_manifest(archive)).groups}
    return tuple(
        record
        if (cutover := _find_cutover(record)) is None or cutover.group in archived_groups
        else _replace_with_empty_record(record)
        for record in records
    )


def read_tails(archive: ArchivePath, manifest: ArchiveManifest) -> Tails:
    """Read the Raft log records that follow each leaderless group's archived journal, keyed by group.

    All are read at once, because a running backup may change them. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    tails = ((group.group, read_tail(archive, group, manifest)) for group in manifest.groups)
    return {group: records for group, records in tails if records is not None}


def _read_tail_file(archive: ArchivePath, group: ArchivedGroup) -> tuple[TailRecord, ...] | None:
    path = group_folder(archive, group.group) / TAIL_FILE
    if not has_file(path):
        return None
    data = read_file(path)
    try:
        if blake3(data[_DIGEST_BYTES:]).digest() != data[:_DIGEST_BYTES]:
            raise ValueError("the file's digest does not match its contents")
        tail = msgspec.msgpack.decode(data[_DIGEST_BYTES:], type=TailFile)
    except ValueError as error:
        message = (
            f"{path} is damaged ({error}): use another copy, or remove the damaged file to continue without the "
            "newest records"
        )
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
    if tail.hash == group.hash:
        return tail.records
    # Raft logs that agree on one record's index and term agree on all earlier records. If the journal ends within the
    # tail, the rest of the tail is therefore still valid.
    record_ids = [(record.log_index, record.term) for record in tail.records]
    last_record_id = (group.log_index, group.term)
    return tail.records[record_ids.index(last_record_id) + 1 :] if last_record_id in record_ids else None


def log_progress(records: Sequence[TailRecord]) -> tuple[int, int]:
    """Return the last (term, log index), which Raft uses to decide which of two logs is more up to date."""
    return (records[-1].term, records[-1].log_index) if records else (0, 0)


def extend_with_tails(manifest: ArchiveManifest, tails: Tails) -> ArchiveManifest:
    """Return a manifest whose end times include the unapplied log records in `tails`, which a restore also applies."""
    groups = tuple(_extend_group(group, tails.get(group.group, ())) for group in manifest.groups)
    return msgspec.structs.replace(manifest, groups=groups)


def _extend_group(group: ArchivedGroup, records: Sequence[TailRecord]) -> ArchivedGroup:
    return msgspec.structs.replace(group, last_ns=max(list_earliest_times(group, records), default=group.last_ns))


def list_earliest_times(group: ArchivedGroup, records: Sequence[TailRecord]) -> list[int]:
    """Return the earliest time at which each log record after a group's archived journal can take effect.

    The result ascends even if the leaders' timestamps do not, because a record is applied after the previous record.
    """
    timestamps_ns = (read_record_time(record) for record in records)
    times_ns = accumulate(timestamps_ns, lambda last_ns, next_ns: max(last_ns + 1, next_ns), initial=group.last_ns)
    return list(times_ns)[1:]


def cut_tail(group: ArchivedGroup, records: Sequence[TailRecord], until_ns: int) -> Sequence[TailRecord]:
    """Return the log records that follow a group's archived journal, up to `until_ns`."""
    return records[: bisect_right(list_earliest_times(group, records), until_ns)]


def read_record_time(logged: TailRecord) -> int:
    """Return the timestamp of an archived Raft log record. Raises `EngineStopped(DATA_DAMAGED)`."""
    try:
        return decode_log_record(logged.record).timestamp_ns
    except LogRecordDamaged as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the archive's log record {logged.log_index} cannot be read ({error}): use another copy of the archive",
        ) from error


def _find_cutover(logged: TailRecord) -> SlotCutover | None:
    """Return the resharding cutover that an archived Raft log record performs, or None."""
    kind = read_record_kind(logged.record)
    return decode_cutover(kind, decode_log_record(logged.record).extra) if kind == RecordKind.CHANGE else None


def decode_cutover(kind: RecordKind, extra: bytes) -> SlotCutover | None:
    """Return the resharding cutover that a log record with this kind and payload performs, or None."""
    change = decode_change(extra) if kind == RecordKind.CHANGE else None
    return change.cut if isinstance(change, MoveSlots) else None


def _replace_with_empty_record(logged: TailRecord) -> TailRecord:
    """Return an empty record with the same log index, term and time."""
    record = encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=read_record_time(logged), callers=[])
    return logged._replace(record=record)
