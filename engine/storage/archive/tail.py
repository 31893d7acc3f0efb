"""Stores the tail of a group that lost its majority: the log records after its last saved block.

Only the lost replicas knew which of these records were committed. However, the tail includes every acknowledged record
that the surviving replica took part in, so a restore applies it as that replica would have.

The file ``group-N/tail`` is valid while the archived journal ends at its start or within it. It is kept until the group
has a leader again or a replica with a longer log is found, because the replica that supplied it may be lost next.
"""

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import msgspec
from blake3 import blake3

from engine.core.cross_group.step_record import StepRecord, StepsDamaged, decode_steps
from engine.core.log_record import (
    LogRecord,
    LogRecordDamaged,
    RecordKind,
    decode_log_record,
    encode_log_record,
    kind_of,
)
from engine.core.settings import Cut
from engine.core.settings_change import CutSlots, decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.manifest import ArchivedGroup, Manifest, folder_of, joined, read_manifest
from engine.storage.files import write_durably
from engine.storage.journal.step_rows import times_brought

TAIL_FILE: Final = "tail"
_DIGEST_BYTES: Final = 32


class Logged(NamedTuple):
    """A Raft log record with its index and term."""

    log_index: int
    term: int
    record: bytes


Tails: TypeAlias = Mapping[int, tuple[Logged, ...]]
"""The tail records, keyed by group, of each group that lost its majority. A tail may be empty."""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a tail file: the log records that follow an archived journal."""

    hash: str
    """The hash of the journal block that the records follow."""
    records: tuple[Logged, ...]


def write_tail(archive: Path, group: ArchivedGroup, records: Sequence[Logged] | None) -> None:
    """Store the records that follow a leaderless group's journal, or delete the tail if `records` is None.

    None means that the group has a leader. An earlier backup's tail is kept if it reaches further.
    """
    path = folder_of(archive, group.group) / TAIL_FILE
    if records is None:
        path.unlink(missing_ok=True)
        return
    with contextlib.suppress(EngineStopped):  # A damaged tail is overwritten.
        records = max(records, _read(archive, group) or (), key=reach)
    path.parent.mkdir(exist_ok=True)
    data = msgspec.msgpack.encode(Tail(group.hash, tuple(records)))
    write_durably(path, blake3(data).digest() + data)


def read_tail(archive: Path, group: ArchivedGroup, manifest: Manifest | None = None) -> tuple[Logged, ...] | None:
    """Return the records that follow a group's archived journal, or None if the group had a leader.

    A cutover to a group that the archive lacks is replaced with an empty record, so the accounts stay in the source
    group. Raises `EngineStopped(DATA_DAMAGED)`.
    """
    records = _read(archive, group)
    if not records:
        return records
    archived_groups = {archived.group for archived in (manifest or read_manifest(archive)).groups}
    return tuple(
        record if (cutover := _cut_in(record)) is None or cutover.group in archived_groups else _without_effect(record)
        for record in records
    )


def read_tails(archive: Path, manifest: Manifest) -> Tails:
    """Read all tails of an archive at once, because a running backup may change them.

    Raises `EngineStopped(DATA_DAMAGED)`.
    """
    tails = ((group.group, read_tail(archive, group, manifest)) for group in manifest.groups)
    return {group: records for group, records in tails if records is not None}


def _read(archive: Path, group: ArchivedGroup) -> tuple[Logged, ...] | None:
    path = folder_of(archive, group.group) / TAIL_FILE
    if not path.exists():
        return None
    data = path.read_bytes()
    try:
        if blake3(data[_DIGEST_BYTES:]).digest() != data[:_DIGEST_BYTES]:
            raise ValueError("its digest does not match")
        tail = msgspec.msgpack.decode(data[_DIGEST_BYTES:], type=Tail)
    except ValueError as error:
        message = f"{path} is damaged ({error}): use another copy, or remove it to do without the newest records"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
    if tail.hash == group.hash:
        return tail.records
    # Raft logs that agree on one record's index and term agree on all earlier records. If the journal ends within the
    # tail, the rest of the tail is therefore still valid.
    record_ids = [(record.log_index, record.term) for record in tail.records]
    last_record_id = (group.log_index, group.term)
    return tail.records[record_ids.index(last_record_id) + 1 :] if last_record_id in record_ids else None


def reach(records: Sequence[Logged]) -> tuple[int, int]:
    """Return the last (term, log index), which Raft uses to decide which of two logs is more up to date."""
    return (records[-1].term, records[-1].log_index) if records else (0, 0)


def with_tails(manifest: Manifest, tails: Tails) -> Manifest:
    """Return a manifest whose groups' times extend to the end of their tails, which is how far a restore can go."""
    groups = tuple(_with_tail(group, tails.get(group.group, ())) for group in manifest.groups)
    return msgspec.structs.replace(manifest, groups=groups)


def _with_tail(group: ArchivedGroup, records: Sequence[Logged]) -> ArchivedGroup:
    last_ns, inconsistent_spans = group.last_ns, group.ahead
    for logged in records:
        last_ns, remote_ns = times_of(logged)
        inconsistent_spans = joined(inconsistent_spans, (last_ns, remote_ns) if remote_ns > last_ns else None)
    return msgspec.structs.replace(group, last_ns=last_ns, ahead=inconsistent_spans)


def times_of(logged: Logged) -> tuple[int, int]:
    """Return a record's time, and the latest time from another group that it depends on, or 0 if there is none."""
    record, steps = record_of(logged)
    return record.timestamp_ns, 0 if steps is None else int(times_brought(steps).max(initial=0))


def record_of(logged: Logged) -> tuple[LogRecord, StepRecord | None]:
    """Decode a tail record and its cross-group steps, if it has any. Raises `EngineStopped(DATA_DAMAGED)`."""
    try:
        record = decode_log_record(logged.record)
        return record, decode_steps(record.rows, record.extra) if record.kind == RecordKind.STEPS else None
    except (LogRecordDamaged, StepsDamaged) as error:
        raise EngineStopped(ExitCode.DATA_DAMAGED, f"log record {logged.log_index} cannot be read ({error})") from error


def _cut_in(logged: Logged) -> Cut | None:
    """Return the cutover that a tail record performs, or None."""
    record = logged.record
    return cut_by(kind, decode_log_record(record).extra) if (kind := kind_of(record)) == RecordKind.CHANGE else None


def cut_by(kind: RecordKind, extra: bytes) -> Cut | None:
    """Return the cutover that a record with this kind and payload performs, or None."""
    change = decode_change(extra) if kind == RecordKind.CHANGE else None
    return change.cut if isinstance(change, CutSlots) else None


def _without_effect(logged: Logged) -> Logged:
    """Return an empty record with the same log index, term and time."""
    record = encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=times_of(logged)[0], callers=[])
    return logged._replace(record=record)
