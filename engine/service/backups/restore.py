"""Builds a cluster's data folders from an archive: one store per group, copied to each replica.

This module restores a backup, prepares a standby, and promotes a standby to a cluster of its own.
"""

import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeAlias

from engine.core.formats.log_record import Caller
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from engine.progress import ProgressDisplay, hide_progress
from engine.replication.inspection import create_restored_logs
from engine.service.replica_identity import LOG_FOLDER
from engine.storage.archive.books import BooksUnbalanced, read_books, require_balanced_books
from engine.storage.archive.keys import copy_keys
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import (
    StoreProgress,
    advance_store,
    append_settings_changes,
    plan_settings_changes,
    read_store_progress,
    rebuild_store,
)
from engine.storage.archive.restore_limits import RestoreLimits
from engine.storage.archive.tail import Tails
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.environment import DATA_FILE
from engine.storage.erasure.key_file import KeyFile
from engine.storage.files import copy_durably
from engine.storage.folder import STANDBY_FILE, DataFolder, FolderIdentity, open_existing, open_folder, reassign_folder
from engine.storage.journal.journal import JournalHead
from engine.storage.recovery import DEFAULT_LIMITS, StoreLimits

DataFolderLayout: TypeAlias = Mapping[int, Mapping[str, Path]]
"""The data folders of a cluster, by group number and replica id."""
PROMOTED_BY: Final = "promotion of a standby of cluster {cluster_id}"
"""The author of a promotion's changes in the settings history."""


def restore(
    archive: ArchivePath,
    manifest: ArchiveManifest,
    restore_limits: RestoreLimits,
    cluster_id: str,
    layout: DataFolderLayout,
    report: Callable[[str], None],
    tails: Tails,
    *,
    show_progress: ProgressDisplay = hide_progress,
    note_differences: Callable[[str], None] | None = None,
) -> Settings:
    """Fill data folders with the records that `restore_limits` selects, and return the new cluster's settings.

    `tails` holds the log records after each archived journal from which the limits were computed. `report` receives
    progress messages. Raises `EngineStopped`. If the books do not balance, the error is `BooksUnbalanced`, unless
    `note_differences` receives the differences instead.
    """
    settings_by_group: dict[int, Settings] = {}
    for group in manifest.groups:
        end_index = restore_limits.groups[group.group].end_index
        settings_by_group[group.group] = replay_group(
            archive, group, tails, end_index, cluster_id, layout, show_progress
        )
        report(f"group {group.group} is replayed")
    try:
        _check_books(layout, cluster_id, restore_limits, DEFAULT_LIMITS)
    except BooksUnbalanced as error:
        if note_differences is None:
            raise
        note_differences(error.differences)
    changed_by = f"restore of cluster {manifest.cluster_id}"
    return _finalize_cluster(layout, cluster_id, settings_by_group, DEFAULT_LIMITS, changed_by)


def replay_group(
    archive: ArchivePath,
    group: ArchivedGroup,
    tails: Tails,
    end_index: int,
    cluster_id: str,
    layout: DataFolderLayout,
    show_progress: ProgressDisplay,
) -> Settings:
    """Bring the store of a restored group's first replica to the log index `end_index`. Raises `EngineStopped`."""
    with (
        _open_first_folder(layout, cluster_id, group.group) as folder,
        show_progress(f"restoring group {group.group}", group.position, "rows") as advance,
    ):
        return advance_store(folder, archive, group, tails.get(group.group, ()), end_index, DEFAULT_LIMITS, advance)


def prepare_standby(
    archive: ArchivePath,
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
        end_ns = max(until_ns, archived_group.first_ns)  # Each store needs its first record, which holds the settings.
        with _open_first_folder(layout, manifest.cluster_id, group_number) as folder:
            with show_progress(f"restoring group {group_number}", archived_group.position, "rows") as advance:
                copy_keys(archive, folder.store)
                spans = read_spans(archive, archived_group, end_ns)
                settings = rebuild_store(folder, group_number, spans, DEFAULT_LIMITS, archived_group.path, advance)
            settings_by_group[group_number] = settings
            _copy_store(folder, manifest.cluster_id, group_number, folders)
        for path in folders.values():
            (path / STANDBY_FILE).touch()
        report(f"group {group_number} is replayed")
    return settings_by_group[min(settings_by_group)]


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
        ordered_layout[group] = {best_replica: folders[best_replica]} | dict(folders)
        states_by_group[group] = folder_states[best_replica]
    return ordered_layout, states_by_group


def promote(
    archive: ArchivePath | None,
    manifest: ArchiveManifest,
    restore_limits: RestoreLimits,
    cluster_id: str,
    layout: DataFolderLayout,
    folder_states: Mapping[int, StoreProgress],
    report: Callable[[str], None],
    tails: Tails,
    *,
    cold_storage: ColdStorage | None,
) -> None:
    """Turn a standby's folders into an independent cluster with the records that `restore_limits` selects.

    `archive` is None if the archive is lost. `folder_states` comes from `order_intact_first`. See `restore` for
    `tails`. `cold_storage` is the standby's own, which holds the history that its replicas have dropped.

    An interrupted promotion can be repeated with the same cluster id. After any group has taken that id, the same
    limits must be used too. Raises `EngineStopped`, with CHECK_FAILED if the books do not balance.
    """
    settings_by_group = {group: state.settings for group, state in folder_states.items()}
    limits = StoreLimits(cold_storage=cold_storage)
    for group in manifest.groups:
        number = group.group
        name, path = next(iter(layout[number].items()))
        reassign_folder(path, FolderIdentity(cluster_id, number, name))
        (path / STANDBY_FILE).unlink(missing_ok=True)
        if archive is not None and settings_by_group[number].cluster_id != cluster_id:
            tail, end_index = tails.get(number, ()), restore_limits.groups[number].end_index
            with _open_first_folder(layout, cluster_id, number) as folder:
                settings_by_group[number] = advance_store(folder, archive, group, tail, end_index, limits)
            report(f"group {number} has caught up with the archive")
    changed_by = PROMOTED_BY.format(cluster_id=manifest.cluster_id)
    _check_books(layout, cluster_id, restore_limits, limits)
    _finalize_cluster(layout, cluster_id, settings_by_group, limits, changed_by)


def _check_books(layout: DataFolderLayout, cluster_id: str, restore_limits: RestoreLimits, limits: StoreLimits) -> None:
    """Raise `BooksUnbalanced` unless the stores in the groups' first folders balance."""
    books = []
    for group in layout:
        with _open_first_folder(layout, cluster_id, group) as folder:
            books.append(read_books(folder, group, restore_limits.open_decisions, limits))
    require_balanced_books(books)


def _finalize_cluster(
    layout: DataFolderLayout,
    cluster_id: str,
    settings_by_group: dict[int, Settings],
    limits: StoreLimits,
    changed_by: str,
) -> Settings:
    """Give each store the new cluster id, copy it to its group's replicas, and create their logs.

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
                copy_durably(source.store / DATA_FILE, target_folder.store / DATA_FILE)
                KeyFile(target_folder.store).merge(KeyFile(source.store).ring)
                if exists(source.views / DATA_FILE):
                    copy_durably(source.views / DATA_FILE, target_folder.views / DATA_FILE)
