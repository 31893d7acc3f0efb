"""Builds a cluster's data folders from an archive: one store per group, copied to each replica.

This module restores a backup, prepares a standby, and promotes a standby to a cluster of its own.
"""

import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeAlias

from engine.core.formats.log_record import Caller
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.formatting import format_timestamp
from engine.host.paths import exists
from engine.progress import ProgressDisplay, hide_progress
from engine.replication.inspection import create_restored_logs
from engine.service.group_log import LOG_FOLDER
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest, group_folder
from engine.storage.archive.reader import (
    ArchivedJournalReader,
    add_restore_hint,
    head_after_block,
    read_spans,
    verify_next_span,
)
from engine.storage.archive.rebuild import (
    StoreProgress,
    append_settings_changes,
    apply_tail,
    plan_settings_changes,
    read_store_progress,
    rebuild_store,
)
from engine.storage.archive.restore_limits import RestoreLimits
from engine.storage.archive.tail import Tails, cut_tail, extend_with_tails
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.environment import DATA_FILE
from engine.storage.files import sync_descriptor, sync_folder
from engine.storage.folder import STANDBY_FILE, DataFolder, FolderIdentity, open_existing, open_folder, reassign_folder
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import JournalHead
from engine.storage.recovery import DEFAULT_LIMITS, StoreLimits

DataFolderLayout: TypeAlias = Mapping[int, Mapping[str, Path]]
"""The data folders of a cluster, by group number and replica id."""
PROMOTED_BY: Final = "promotion of a standby of cluster {cluster_id}"
"""The author of a promotion's changes in the settings history."""


def restore(
    archive: Path,
    manifest: ArchiveManifest,
    until_ns: int,
    cluster_id: str,
    layout: DataFolderLayout,
    report: Callable[[str], None],
    tails: Tails,
    *,
    beyond: bool = False,
    show_progress: ProgressDisplay = hide_progress,
) -> Settings:
    """Fill new data folders with the state of all groups at `until_ns`, and return the new cluster's settings.

    `until_ns` must be consistent across groups (`ArchiveManifest.last_consistent_time`). `tails` holds the log records
    after each archived journal that were used to choose it. With `beyond`, later records are restored too unless they
    depend on data that another group lost. `report` receives progress messages. Raises `EngineStopped`.
    """
    settings_by_group: dict[int, Settings] = {}
    ends = _GroupEnds(archive, manifest, tails, until_ns, beyond=beyond)
    for archived_entry in _order_tails_first(manifest, tails):
        group, end_ns = archived_entry.group, ends.choose(archived_entry.group)
        with _open_first_folder(layout, cluster_id, group) as folder:
            settings_by_group[group] = _rebuild_group(folder, archive, archived_entry, end_ns, show_progress)
            if tail := cut_tail(archived_entry, tails.get(group, ()), end_ns):
                settings_by_group[group] = apply_tail(folder, archived_entry, tail)
            ends.record_restored(folder, group, end_ns, DEFAULT_LIMITS)
        report(f"group {group} is replayed{ends.format_omission(group, end_ns)}")
    changed_by = f"restore of cluster {manifest.cluster_id}"
    return _finalize_cluster(layout, cluster_id, settings_by_group, DEFAULT_LIMITS, changed_by)


def prepare_standby(
    archive: Path,
    manifest: ArchiveManifest,
    until_ns: int,
    layout: DataFolderLayout,
    report: Callable[[str], None],
    *,
    show_progress: ProgressDisplay = hide_progress,
) -> Settings:
    """Fill new data folders for a standby with the unchanged state of all groups at `until_ns`, and return the
    settings.

    The replicas follow the archive from that point. Raises `EngineStopped`.
    """
    settings_by_group: dict[int, Settings] = {}
    for archived_group in manifest.groups:
        group_number, folders = archived_group.group, layout[archived_group.group]
        with _open_first_folder(layout, manifest.cluster_id, group_number) as folder:
            settings_by_group[group_number] = _rebuild_group(folder, archive, archived_group, until_ns, show_progress)
            _copy_store(folder, manifest.cluster_id, group_number, folders)
        for path in folders.values():
            (path / STANDBY_FILE).touch()
        report(f"group {group_number} is replayed")
    return settings_by_group[min(settings_by_group)]


def _rebuild_group(
    folder: DataFolder, archive: Path, group: ArchivedGroup, until_ns: int, show_progress: ProgressDisplay
) -> Settings:
    with show_progress(f"restoring group {group.group}", group.position, "rows") as advance:
        spans = read_spans(archive, group, until_ns)
        return rebuild_store(folder, group.group, spans, DEFAULT_LIMITS, group.path, advance)


def order_intact_first(
    manifest: ArchiveManifest, layout: DataFolderLayout, cold_storage: ColdStorage | None, *, furthest: bool = False
) -> tuple[DataFolderLayout, dict[int, StoreProgress]]:
    """Reorder each standby group's data folders so that an intact folder comes first.

    Returns the new layout and the state of each group's first folder. The other folders are later copied from the
    first. With `furthest`, the most advanced intact folder is chosen. No process may have the folders open. Raises
    `EngineStopped` if a group has no intact folder.
    """
    ordered_layout, states_by_group = dict[int, dict[str, Path]](), dict[int, StoreProgress]()
    for archived_group in manifest.groups:
        group, folders, folder_states = archived_group.group, layout[archived_group.group], dict[str, StoreProgress]()
        for name, path in folders.items():
            try:
                with open_existing(path) as folder:
                    folder_states[name] = read_store_progress(folder, group, StoreLimits(cold_storage=cold_storage))
            except EngineStopped as error:
                if error.code not in (ExitCode.DATA_DAMAGED, ExitCode.DATA_MISSING) or len(folders) == 1:
                    raise
            if folder_states and not furthest:
                break
        message = (
            f"no replica of group {group} has an intact data folder here: if its folders are elsewhere, run `promote` "
            "with --new-plan; otherwise `restore` the archive"
        )
        require(bool(folder_states), ExitCode.DATA_DAMAGED, message)
        best_replica = max(folder_states, key=lambda name: folder_states[name].head.log_index)
        ordered_layout[group], states_by_group[group] = (
            {best_replica: folders[best_replica]} | dict(folders),
            folder_states[best_replica],
        )
    return ordered_layout, states_by_group


def promote(
    archive: Path | None,
    manifest: ArchiveManifest,
    until_ns: int,
    cluster_id: str,
    layout: DataFolderLayout,
    folder_states: Mapping[int, StoreProgress],
    report: Callable[[str], None],
    tails: Tails,
    *,
    cold_storage: ColdStorage | None,
    beyond: bool = False,
) -> None:
    """Turn a standby's folders into an independent cluster that has everything in the archive up to `until_ns`.

    `archive` is None if the archive is lost. `folder_states` comes from `order_intact_first`. See `restore` for `tails`
    and `beyond`. `cold_storage` is the standby's own, which holds the history that its replicas have dropped.

    An interrupted promotion can be repeated with the same cluster id. After any group has taken that id, the same
    `until_ns` must be used too. Raises `EngineStopped`.
    """
    settings_by_group = {group: state.settings for group, state in folder_states.items()}
    limits = StoreLimits(cold_storage=cold_storage)
    ends = None if archive is None else _GroupEnds(archive, manifest, tails, until_ns, beyond=beyond)
    archived_groups = _order_tails_first(manifest, tails)
    for archived_entry in archived_groups:
        group_number = archived_entry.group
        name, path = next(iter(layout[group_number].items()))
        reassign_folder(path, FolderIdentity(cluster_id, group_number, name))
        (path / STANDBY_FILE).unlink(missing_ok=True)
        if archive is not None and ends is not None and settings_by_group[group_number].cluster_id != cluster_id:
            with _open_first_folder(layout, cluster_id, group_number) as folder:
                state, end_ns = folder_states[group_number], ends.choose(group_number)
                settings_by_group[group_number] = catch_up(
                    folder, state, archive, archived_entry, tails, end_ns, limits
                )
                ends.record_restored(folder, group_number, end_ns, limits)
            report(f"group {group_number} has all that the archive has{ends.format_omission(group_number, end_ns)}")
    # Finalizing appends records, after which a repeated promotion could not measure a tail. Each group is therefore
    # finalized before the groups whose tails determined its end.
    layout = {group.group: layout[group.group] for group in reversed(archived_groups)}
    _finalize_cluster(layout, cluster_id, settings_by_group, limits, PROMOTED_BY.format(cluster_id=manifest.cluster_id))


def catch_up(
    folder: DataFolder,
    state: StoreProgress,
    archive: Path,
    group: ArchivedGroup,
    tails: Tails,
    until_ns: int,
    limits: StoreLimits,
) -> Settings:
    """Apply the archive up to `until_ns` to a standby's store that has reached `state`, and return its settings."""
    settings = rebuild_store(folder, group.group, _read_spans_after(archive, group, state, until_ns), limits)
    tail = cut_tail(group, tails.get(group.group, ()), until_ns)
    return apply_tail(folder, group, tail, limits) if tail else settings


def _order_tails_first(manifest: ArchiveManifest, tails: Tails) -> list[ArchivedGroup]:
    """Return the groups in the order of restoring, because the rows of a tail determine the other groups' ends."""
    return sorted(manifest.groups, key=lambda group: not tails.get(group.group))


class _GroupEnds:
    """Chooses the time up to which each group is restored. Without `beyond`, it is `until_ns` for every group."""

    def __init__(self, archive: Path, manifest: ArchiveManifest, tails: Tails, until_ns: int, *, beyond: bool) -> None:
        self._tails, self._until_ns = tails, until_ns
        self._limits = RestoreLimits(archive, manifest, tails, until_ns) if beyond else None
        self._last_times_ns = {group.group: group.last_ns for group in extend_with_tails(manifest, tails).groups}

    def choose(self, group: int) -> int:
        """Return the end of the next group to restore. Raises `EngineStopped`."""
        return self._until_ns if self._limits is None else self._limits.compute_end_times()[group]

    def record_restored(self, folder: DataFolder, group: int, end_ns: int, limits: StoreLimits) -> None:
        """Read where a restored group's tail has really ended. Raises `EngineStopped` if that is too early."""
        if self._limits is not None and self._tails.get(group):
            self._limits.record_restored(group, end_ns, read_store_progress(folder, group, limits).last_row_ns)

    def format_omission(self, group: int, end_ns: int) -> str:
        """Return a note that a group stopped early because another group lost data, or "" if it did not."""
        if self._limits is None or end_ns >= self._last_times_ns[group]:
            return ""
        return f" until {format_timestamp(end_ns)}: its later records depend on records that another group has lost"


def _read_spans_after(
    archive: Path, group: ArchivedGroup, folder_state: StoreProgress, until_ns: int
) -> Iterator[BlockSpan]:
    """Yield a group's archived journal blocks that come after the last block in its store, up to `until_ns`.

    Each block is verified, because a damaged block would corrupt the store.
    """
    journal = ArchivedJournalReader(archive, group.group, folder_state.head.log_index)
    previous_head, before_ns = folder_state.head, folder_state.time_ns
    try:
        while unverified_span := journal.next_span(group, until_ns):
            for span in verify_next_span(unverified_span, previous_head, group_folder(archive, group.group)):
                previous_head, before_ns = head_after_block(span.last_header), span.last_header.timestamp_ns
                yield span
    except EngineStopped as error:
        raise add_restore_hint(error, before_ns) from error


def _finalize_cluster(
    layout: DataFolderLayout,
    cluster_id: str,
    settings_by_group: dict[int, Settings],
    limits: StoreLimits,
    changed_by: str,
) -> Settings:
    """Give each group's store the new cluster id, copy it to the group's other replicas, and create their logs.

    `settings_by_group` is updated in place. `changed_by` is recorded in the settings history. Returns the new settings.
    """
    now_ns = time.time_ns()
    caller = Caller(0, 0, changed_by, now_ns)
    for group in layout:
        with _open_first_folder(layout, cluster_id, group) as folder:
            changes = plan_settings_changes(cluster_id, settings_by_group[group], list(settings_by_group.values()))
            head, settings_by_group[group] = append_settings_changes(folder, group, changes, caller, limits)
            _copy_store(folder, cluster_id, group, layout[group])
            create_logs(cluster_id, group, layout[group], list(layout[group]), head, now_ns)
    return settings_by_group[min(settings_by_group)]


def create_logs(
    cluster_id: str, group: int, folders: Mapping[str, Path], members: Sequence[str], head: JournalHead, now_ns: int
) -> None:
    """Create empty logs that continue after `head` in the data folders of some or all of a group's `members`."""
    logs = {name: path / LOG_FOLDER for name, path in folders.items()}
    for log in logs.values():
        shutil.rmtree(log, ignore_errors=True)  # left by an interrupted promotion
    create_restored_logs(cluster_id, group, logs, members, head.log_index, head.term, now_ns=now_ns)


def _open_first_folder(layout: DataFolderLayout, cluster_id: str, group: int) -> DataFolder:
    """Open the folder of a group's first replica, in which its store is built."""
    name, folder = next(iter(layout[group].items()))
    return open_folder(folder, FolderIdentity(cluster_id, group, name))


def _copy_store(source: DataFolder, cluster_id: str, group: int, folders: Mapping[str, Path]) -> None:
    """Copy a group's store to the folders of its other replicas, replacing their contents.

    A standby's views are copied too, because rebuilding them would read all of cold history.
    """
    for name, folder in folders.items():
        if folder != source.path:
            shutil.rmtree(folder, ignore_errors=True)
            with open_folder(folder, FolderIdentity(cluster_id, group, name)) as target_folder:
                _copy_durably(source.store / DATA_FILE, target_folder.store / DATA_FILE)
                if exists(source.views / DATA_FILE):
                    _copy_durably(source.views / DATA_FILE, target_folder.views / DATA_FILE)


def _copy_durably(source: Path, target: Path) -> None:
    target.parent.mkdir()
    shutil.copyfile(source, target)
    with target.open("rb") as file:
        sync_descriptor(file.fileno(), target)
    sync_folder(target.parent)
    sync_folder(target.parent.parent)
