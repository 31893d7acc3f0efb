"""Builds the folder of a restored cluster or of a standby from an archive."""

import json
import secrets
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from engine.config import ClusterConfig
from engine.core.business_days import CalendarState, CloseDay, CloseDays, SetCalendar, apply_days_change
from engine.core.roles import Policy
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.service.backups import restore
from engine.service.clocks.shared_time import FOLLOWED_NS_MAX
from engine.settings.days import days_message
from engine.storage.archive.manifest import ArchiveManifest, is_secure, newest_archive, read_manifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans
from engine.storage.archive.tail import cut_tail, extend_with_tails, read_tails
from engine.storage.archive.writer import list_settings_changes
from engine.storage.files import write_durably
from engine.storage.recovery import DEFAULT_LIMITS
from operations.backups.selection import Selection, select_records
from operations.backups.staging import staged_cluster
from operations.common.cluster_file import (
    FILE_NAME,
    REPLICA_NAMES,
    ClusterShape,
    ExistingCluster,
    append_plain_consent,
    append_security_section,
    new_cluster_text,
    replica_folder,
)
from operations.common.group_sections import write_group
from operations.common.output import report_progress
from operations.common.values import NS_PER_US, format_timestamp
from postingengine.common.spelling import TIME_NS_MAX
from postingengine.v1.admin_service_pb2 import BusinessDays

STANDBY_CONFIG_TEMPLATE: Final = """
# This cluster follows the archive of another one, until `posting-engine promote` takes this key away.
standby: {archive}
"""
TIMES_APART_WARNING: Final = (
    "the groups' journals end over a minute apart, and --at cuts each group by its own booking times: a group whose "
    "time was ahead also loses payments that it acknowledged earlier, and left-out.csv does not list them"
)


class RecoveredCluster(NamedTuple):
    """The data that a restored, standby or promoted cluster starts with."""

    until_ns: int
    """The time up to which the new cluster has every write."""
    secure: bool
    """Whether the primary cluster was secure, meaning that it required TLS certificates."""
    selection: Selection | None = None
    """The records that were taken from the archive, unless the cluster is a standby or had no archive."""


def restore_cluster(
    archive_root: ArchivePath,
    folder: Path,
    at_ns: int | None,
    shape: ClusterShape,
    report: Callable[[str], None],
    *,
    plain: bool,
    note_differences: Callable[[str], None] | None = None,
) -> RecoveredCluster:
    """Create an independent cluster in `folder`, as of `at_ns` or the end of the archive. Raises `EngineStopped`.

    The archive determines the groups, so `shape.groups` is ignored. `plain` leaves out the `security` section. With
    `note_differences`, books that do not balance are restored too, and that function receives the differences.
    """
    archive, cluster_id = newest_archive(archive_root), secrets.token_hex(16)
    manifest = read_manifest(archive)
    tails = read_tails(archive, manifest)
    message = f"{archive} is empty, because its first backup did not finish: run `backup` again"
    require(bool(manifest.groups), ExitCode.DATA_MISSING, message)
    if at_ns is not None:
        at_ns = _check_restore_time(archive, extend_with_tails(manifest, tails), at_ns)
        if max(group.last_ns for group in manifest.groups) - manifest.last_ns > FOLLOWED_NS_MAX:
            report(TIMES_APART_WARNING)
        manifest = manifest.with_groups_serving_at(at_ns)
        tails = {
            group.group: tuple(cut_tail(group, tails[group.group], at_ns))
            for group in manifest.groups
            if group.group in tails
        }
    with staged_cluster(folder, archive) as staging_folder:
        layout, stores = _lay_out_folders(staging_folder, manifest, shape.replicas), {}
        for group in (group for group in manifest.groups if tails.get(group.group)):  # Their tails are tried on copies.
            restore.replay_group(archive, group, {}, group.log_index, cluster_id, layout, report_progress)
            stores[group.group] = next(iter(layout[group.group].values()))
        selection = select_records(archive, manifest, tails, at_ns, staging_folder, stores, DEFAULT_LIMITS)
        for number in stores.keys() - selection.restored_groups:
            shutil.rmtree(stores[number].parent)
        manifest = manifest.with_groups(selection.restored_groups)
        layout = _lay_out_folders(staging_folder, manifest, shape.replicas)
        settings = restore.restore(
            archive,
            manifest,
            selection.limits,
            cluster_id,
            layout,
            report,
            tails,
            show_progress=report_progress,
            note_differences=note_differences,
        )
        secure = was_secure(archive, settings)
        text = _format_config(cluster_id, settings, layout, shape, secure=secure, plain=plain)
        write_durably(staging_folder / FILE_NAME, text.encode())
    return RecoveredCluster(selection.until_ns, secure, selection)


def read_archived_days(archive_root: ArchivePath) -> BusinessDays:
    """Return the calendar and the closed days at the end of an archive. Raises `EngineStopped`.

    This reads the entire journal of the first group, which coordinates their changes.
    """
    archive, days = newest_archive(archive_root), CalendarState()
    for group in sorted(read_manifest(archive).groups, key=lambda group: group.group)[:1]:
        for span in read_spans(archive, group):
            for _, change in list_settings_changes(span):
                if isinstance(change, CloseDay | CloseDays | SetCalendar):
                    days = apply_days_change(days, change, TIME_NS_MAX)
    return days_message(days)


def _check_restore_time(archive: ArchivePath, manifest: ArchiveManifest, at_ns: int) -> int:
    """Return the time to restore to. Raises `EngineStopped` unless every group is archived at the requested time."""
    first_ns, last_ns = manifest.first_ns, manifest.last_ns
    if at_ns // NS_PER_US == last_ns // NS_PER_US:  # The archive's end, as commands print it.
        at_ns = min(at_ns, last_ns)
    if not first_ns <= at_ns <= last_ns:
        earliest_ns = -(-first_ns // NS_PER_US) * NS_PER_US  # Round up, because times print in microseconds.
        message = (
            f"{archive} cannot be restored to {format_timestamp(at_ns)}: choose a time from "
            f"{format_timestamp(earliest_ns)} to {format_timestamp(last_ns)} with --at, or restore without --at"
        )
        raise EngineStopped(ExitCode.REFUSED, message)
    return at_ns


def create_standby(
    archive_root: ArchivePath, folder: Path, shape: ClusterShape, report: Callable[[str], None], *, plain: bool
) -> RecoveredCluster:
    """Create a standby in `folder` that follows the archive. See `restore_cluster` for the arguments."""
    archive, manifest, until_ns = _find_standby_start(archive_root)
    manifest = manifest.with_groups_serving_at(until_ns)
    with staged_cluster(folder, archive) as staging_folder:
        layout = _lay_out_folders(staging_folder, manifest, shape.replicas)
        settings = restore.prepare_standby(archive, manifest, until_ns, layout, report, show_progress=report_progress)
        secure = was_secure(archive, settings)
        text = _format_config(manifest.cluster_id, settings, layout, shape, secure=secure, plain=plain)
        text += STANDBY_CONFIG_TEMPLATE.format(archive=json.dumps(str(archive_root)))
        write_durably(staging_folder / FILE_NAME, text.encode())
    return RecoveredCluster(until_ns, secure)


def add_standby_groups(
    archive_root: ArchivePath, folder: Path, config: ClusterConfig, report: Callable[[str], None]
) -> Iterator[tuple[int, int]]:
    """Extend a standby with the groups that its primary has gained. Raises `EngineStopped`.

    Yields each group's number, and the time that its data reaches, after the group is in cluster.yml.
    """
    archive, manifest, until_ns = _find_standby_start(archive_root)
    path, replicas = folder / FILE_NAME, len(config.groups[0].replicas)
    if manifest.cluster_id != config.cluster_id:
        message = f"the standby {folder} and the archive {archive} belong to different clusters"
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, f"{message}: name the standby's own archive, or a new folder")
    existing_groups = {group.group for group in config.groups}
    new_groups = [group for group in manifest.groups if group.group not in existing_groups]
    message = f"{folder} is a standby already, with all groups that {archive} has: start it, or name a new folder"
    require(bool(new_groups), ExitCode.REFUSED, message)
    for group in sorted(new_groups, key=lambda group: group.group):
        group_manifest = manifest.with_groups((group.group,))
        layout = _lay_out_folders(folder, group_manifest, replicas)
        for leftover in layout[group.group].values():
            # Left by an earlier attempt; cluster.yml does not list it yet.
            shutil.rmtree(leftover, ignore_errors=True)
        start_ns = max(until_ns, group.own_ns)  # The clock of the source group may be ahead of the other clocks.
        restore.prepare_standby(archive, group_manifest, start_ns, layout, report, show_progress=report_progress)
        write_group(path, group.group, replicas)
        yield group.group, start_ns


def _find_standby_start(archive_root: ArchivePath) -> tuple[ArchivePath, ArchiveManifest, int]:
    """Return the newest archive, its manifest and its last consistent time."""
    archive = newest_archive(archive_root)
    manifest = read_manifest(archive)
    until_ns = manifest.last_consistent_time(manifest.last_ns)
    require(
        min((group.first_ns for group in manifest.groups), default=0) > 0,
        ExitCode.DATA_MISSING,
        f"{archive} does not have the journal of every group yet: run `backup` again, then this command",
    )
    return archive, manifest, until_ns


def _lay_out_folders(folder: Path, manifest: ArchiveManifest, replicas: int) -> restore.DataFolderLayout:
    return {
        group.group: {name: folder / replica_folder(group.group, name) for name in REPLICA_NAMES[:replicas]}
        for group in manifest.groups
    }


def _format_config(
    cluster_id: str,
    settings: Settings,
    layout: restore.DataFolderLayout,
    shape: ClusterShape,
    *,
    secure: bool,
    plain: bool,
) -> str:
    cluster = ExistingCluster(cluster_id, settings.hash_seed, tuple(layout))
    text = new_cluster_text(settings.ledgers, shape._replace(groups=len(layout)), cluster)
    if plain:
        return append_plain_consent(text)
    return append_security_section(text) if secure else text


def was_secure(archive: ArchivePath | None, settings: Settings) -> bool:
    """Return whether the source cluster of a restore or standby authenticated its callers.

    That is the case if it used TLS, or used roles, which require TLS. `archive` is None if the source cluster's archive
    is lost.
    """
    return settings.roles.policy is not Policy.OFF or (archive is not None and is_secure(archive))
