"""Selects the records of an archive that a restore or promotion keeps, and reports the records that it leaves out."""

import csv
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from engine.service.clocks.shared_time import FOLLOWED_NS_MAX
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, newest_archive, read_manifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans, stop_at_index
from engine.storage.archive.rebuild import preview_tail
from engine.storage.archive.restore_limits import GroupLimit, RestoreLimits, compute_restore_limits
from engine.storage.archive.tail import Tails, extend_with_tails
from engine.storage.archive.writer import translate_archive_errors
from engine.storage.files import sync_descriptor
from engine.storage.journal.block_span import BlockSpan
from engine.storage.recovery import StoreLimits
from operations.common.values import format_timestamp, id_text

LEFT_OUT_FILE: Final = "left-out.csv"
SCRATCH_FOLDER: Final = ".selecting"
_COLUMNS: Final = ("group", "log_index", "time", "id", "kind", "debit", "credit", "amount", "ledger", "outcome")


class Omission(NamedTuple):
    """The last records of one group, which the archive has but the new cluster does not."""

    group: int
    first_index: int
    last_index: int
    first_ns: int
    record_count: int
    row_count: int


class Selection(NamedTuple):
    """The records that a restore or promotion takes from an archive."""

    limits: RestoreLimits
    until_ns: int
    """The time up to which every group has all of its records, each by its own clock."""
    omissions: tuple[Omission, ...] = ()

    @property
    def restored_groups(self) -> set[int]:
        """The groups of the new cluster. An added group is missing if its cutover is left out."""
        return {number for number, limit in self.limits.groups.items() if limit.end_index}

    def describe(self, folder: Path) -> Iterator[str]:
        """Yield the lines that report each group's end to the operator of the new cluster in `folder`."""
        omissions = {omission.group: omission for omission in self.omissions}
        for number, limit in self.limits.groups.items() if len(self.limits.groups) > 1 else ():
            if omission := omissions.get(number):
                yield (
                    f"Group {number} leaves out log indexes {omission.first_index} to {omission.last_index} (records: "
                    f"{omission.record_count}, rows: {omission.row_count}), from {format_timestamp(omission.first_ns)} "
                    "on, because another group contradicts the first of them or has lost a record that it needs."
                )
            elif limit.end_index:
                last_time = format_timestamp(limit.last_ns)
                yield f"Group {number} has its records up to log index {limit.end_index}, at {last_time}."
            if not limit.end_index:
                yield f"Group {number} is not part of the cluster, because its cutover is left out."
        if omissions:
            yield f"The rows that are left out are listed in {folder / LEFT_OUT_FILE}."


def select_records(
    archive: ArchivePath,
    manifest: ArchiveManifest,
    tails: Tails,
    at_ns: int | None,
    folder: Path,
    stores: Mapping[int, Path],
    limits: StoreLimits,
) -> Selection:
    """Choose each group's last record, and list the rows that are left out in `LEFT_OUT_FILE` in `folder`.

    `stores` has stopped data folders of some groups, which make it quicker to try their tails and are not changed.
    Raises `EngineStopped`.
    """
    if len(manifest.groups) == 1 and at_ns is None:  # Nothing depends on another group, so no journal need be read.
        (group,) = extend_with_tails(manifest, tails).groups
        last_index = max((record.log_index for record in tails.get(group.group, ())), default=group.log_index)
        return Selection(RestoreLimits({group.group: GroupLimit(last_index, last_index, group.last_ns)}), group.last_ns)
    scratch, previews = folder / SCRATCH_FOLDER, dict[int, list[BlockSpan]]()
    with translate_archive_errors(folder):
        shutil.rmtree(scratch, ignore_errors=True)  # left by an interrupted run
        scratch.mkdir()
        try:
            for group in (group for group in manifest.groups if group.group in tails):
                tail, start = tails[group.group], stores.get(group.group)
                previews[group.group] = (
                    preview_tail(scratch / "tail", start, archive, group, tail, limits) if tail else []
                )
            restore_limits = compute_restore_limits(archive, manifest, previews, at_ns, scratch)
        finally:
            shutil.rmtree(scratch, ignore_errors=True)
        left_out = {
            group.group: _read_left_out(archive, group, previews.get(group.group, ()), limit)
            for group in manifest.groups
            if (limit := restore_limits.groups[group.group]).end_index < limit.last_index
        }
        omissions = _write_left_out(folder / LEFT_OUT_FILE, left_out)
    archived_ns = at_ns or min(limit.last_ns for limit in restore_limits.groups.values() if limit.end_index)
    return Selection(restore_limits, min([archived_ns, *(omission.first_ns - 1 for omission in omissions)]), omissions)


def _read_left_out(
    archive: ArchivePath, group: ArchivedGroup, tail: Sequence[BlockSpan], limit: GroupLimit
) -> Iterator[BlockSpan]:
    kept_index = max(limit.end_index, limit.cutover_index)
    spans = chain(read_spans(archive, group) if kept_index < group.log_index else (), tail)
    return (later for span in stop_at_index(spans, limit.last_index) if (later := span.after(kept_index)))


def _write_left_out(path: Path, spans_by_group: Mapping[int, Iterable[BlockSpan]]) -> tuple[Omission, ...]:
    """Write one CSV line per row of the blocks, and return their summary. Without blocks, no file remains."""
    omissions = dict[int, Omission]()
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(_COLUMNS)
        for group, spans in spans_by_group.items():
            for span in spans:
                first = Omission(group, span.log_indexes.item(0), 0, span.timestamps_ns.item(0), 0, 0)
                earlier = omissions.get(group, first)
                omissions[group] = earlier._replace(
                    last_index=span.log_indexes.item(-1),
                    record_count=earlier.record_count + len(span),
                    row_count=earlier.row_count + len(span.rows),
                )
                writer.writerows(_format_rows(group, span))
        file.flush()
        sync_descriptor(file.fileno(), path)
    if not omissions:
        path.unlink()
    return tuple(omissions.values())


def _format_rows(group: int, span: BlockSpan) -> Iterator[tuple[object, ...]]:
    log_indexes = span.log_indexes.repeat(span.row_counts).tolist()
    for log_index, row in zip(log_indexes, unpack(span.rows.tobytes()), strict=True):
        head = group, log_index, format_timestamp(row.timestamp), id_text(row.id), Kind(row.kind).name
        yield *head, id_text(row.debit), id_text(row.credit), row.amount, row.ledger, Outcome(row.outcome).name


def require_common_time(archive_root: ArchivePath) -> None:
    """Raise `EngineStopped` if a restore to a point in time could lose payments from before that time."""
    manifest = read_manifest(newest_archive(archive_root))
    if any(group.last_ns - manifest.last_ns > FOLLOWED_NS_MAX for group in manifest.groups):
        message = (
            "the groups' journals end over a minute apart, so --at could drop earlier payments of a group whose time "
            "was ahead: restore without --at, or pass --times-apart"
        )
        raise EngineStopped(ExitCode.REFUSED, message)
