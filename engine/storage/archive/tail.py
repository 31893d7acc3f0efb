"""What a group that lost its majority had logged behind its last saved block: records, not yet judged by anybody.

Whether they are committed, only the lost replicas knew; but all that was ever acknowledged, and that the last replica
took part in, is among them. A restore applies them, as that replica would have. The file ``group-N/tail`` counts as
long as the archived journal ends where it begins, or within it: once the group is led again, the journal itself goes on
from there. What it has stays until the group is led again, or a replica is found that is further: the one that told of
it may be lost next.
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
    """A record of the log."""

    log_index: int
    term: int
    record: bytes


Tails: TypeAlias = Mapping[int, tuple[Logged, ...]]
"""Of the groups that lost their majority, perhaps none."""


class Tail(msgspec.Struct, frozen=True, array_like=True):
    """The records behind an archived journal."""

    hash: str
    """Of the journal's last block."""
    records: tuple[Logged, ...]


def write_tail(archive: Path, group: ArchivedGroup, records: Sequence[Logged] | None) -> None:
    """Keep the records that follow the journal of a group that nobody leads, perhaps none; None: it is led. Those of
    an earlier backup stay if they reach further."""
    path = folder_of(archive, group.group) / TAIL_FILE
    if records is None:
        path.unlink(missing_ok=True)
        return
    with contextlib.suppress(EngineStopped):  # a damaged one is replaced
        records = max(records, _read(archive, group) or (), key=reach)
    path.parent.mkdir(exist_ok=True)
    data = msgspec.msgpack.encode(Tail(group.hash, tuple(records)))
    write_durably(path, blake3(data).digest() + data)


def read_tail(archive: Path, group: ArchivedGroup, manifest: Manifest | None = None) -> tuple[Logged, ...] | None:
    """Return the records that follow a group's journal; None if it was led. Raises `EngineStopped(DATA_DAMAGED)`.

    Where accounts were to go to a group of which the archive has nothing, that had not got them: they stay."""
    records = _read(archive, group)
    if not records:
        return records
    known = {one.group for one in (manifest or read_manifest(archive)).groups}
    return tuple(
        one if (cut := _cut_in(one)) is None or cut.group in known else _without_effect(one) for one in records
    )


def read_tails(archive: Path, manifest: Manifest) -> Tails:
    """Return all that there are, read once: a backup may go on meanwhile. Raises `EngineStopped(DATA_DAMAGED)`."""
    found = ((group.group, read_tail(archive, group, manifest)) for group in manifest.groups)
    return {group: records for group, records in found if records is not None}


def _read(archive: Path, group: ArchivedGroup) -> tuple[Logged, ...] | None:
    path = folder_of(archive, group.group) / TAIL_FILE
    if not path.exists():
        return None
    data = path.read_bytes()
    try:
        if blake3(data[_DIGEST_BYTES:]).digest() != data[:_DIGEST_BYTES]:
            raise ValueError("its digest does not fit")
        tail = msgspec.msgpack.decode(data[_DIGEST_BYTES:], type=Tail)
    except ValueError as error:
        words = f"{path} is damaged ({error}): use another copy, or remove it to do without the newest records"
        raise EngineStopped(ExitCode.DATA_DAMAGED, words) from error
    if tail.hash == group.hash:
        return tail.records
    # By Raft, whose logs agree in one record's index and term agree in all before it: the journal went on as the tail.
    known = [(one.log_index, one.term) for one in tail.records]
    ends_at = (group.log_index, group.term)
    return tail.records[known.index(ends_at) + 1 :] if ends_at in known else None


def reach(records: Sequence[Logged]) -> tuple[int, int]:
    """Return by what Raft compares logs: of two replicas, the one with more has all that was acknowledged."""
    return (records[-1].term, records[-1].log_index) if records else (0, 0)


def with_tails(manifest: Manifest, tails: Tails) -> Manifest:
    """Return a manifest whose groups reach to the end of their tails: what can be restored."""
    groups = tuple(_with_tail(group, tails.get(group.group, ())) for group in manifest.groups)
    return msgspec.structs.replace(manifest, groups=groups)


def _with_tail(group: ArchivedGroup, records: Sequence[Logged]) -> ArchivedGroup:
    last_ns, ahead = group.last_ns, group.ahead
    for logged in records:
        last_ns, brought_ns = times_of(logged)
        ahead = joined(ahead, (last_ns, brought_ns) if brought_ns > last_ns else None)
    return msgspec.structs.replace(group, last_ns=last_ns, ahead=ahead)


def times_of(logged: Logged) -> tuple[int, int]:
    """Return when a record was logged, and the latest time of another group that it obeys; 0: none."""
    record, steps = record_of(logged)
    return record.timestamp_ns, 0 if steps is None else int(times_brought(steps).max(initial=0))


def record_of(logged: Logged) -> tuple[LogRecord, StepRecord | None]:
    """Return a record, and its steps if it has any; raises `EngineStopped(DATA_DAMAGED)`."""
    try:
        record = decode_log_record(logged.record)
        return record, decode_steps(record.rows, record.extra) if record.kind == RecordKind.STEPS else None
    except (LogRecordDamaged, StepsDamaged) as error:
        raise EngineStopped(ExitCode.DATA_DAMAGED, f"log record {logged.log_index} cannot be read ({error})") from error


def _cut_in(logged: Logged) -> Cut | None:
    """Return the cut that a record makes, if it does."""
    record = logged.record
    return cut_by(kind, decode_log_record(record).extra) if (kind := kind_of(record)) == RecordKind.CHANGE else None


def cut_by(kind: RecordKind, extra: bytes) -> Cut | None:
    """Return the cut that a record of a kind makes, if it does."""
    change = decode_change(extra) if kind == RecordKind.CHANGE else None
    return change.cut if isinstance(change, CutSlots) else None


def _without_effect(logged: Logged) -> Logged:
    """Return an empty record of the same place and time."""
    record = encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=times_of(logged)[0], callers=[])
    return logged._replace(record=record)
