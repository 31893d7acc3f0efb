"""The `backup` command, which copies a running cluster's journals into an archive."""

import asyncio
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import grpc
from rich.filesize import decimal as decimal_size

from apps.common.cluster_reader import cluster_reader
from apps.common.output import print_line, print_timestamped
from apps.common.target import ClusterTarget
from apps.common.values import format_timestamp
from cli.cluster.kernels import compile_with_progress
from cli.options import archive_argument, server_options
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import (
    ARCHIVE_NAME_FORMAT,
    COLD_LOCATION_FILE,
    NS_PER_S,
    is_archive,
    is_secure,
    list_archives,
    newest_archive,
    read_manifest,
)
from engine.storage.archive.writer import is_being_written, mark_secure, translate_archive_errors
from engine.storage.files import sync_folder
from postingengine.certificates import Shown
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

if TYPE_CHECKING:
    from cli.backups.journal_copy import BackupResult, JournalCopier
    from engine.storage.archive.writer import ArchiveWriter


STARTUP_POLL_INTERVAL_S: Final = 0.2
DAY_NS: Final = 86_400 * 10**9
KEEP_DAYS_MAX: Final = 36_500
FOLLOW_INTERVAL_S: Final = 2.0
TLS_CHECK_INTERVAL_S: Final = 10.0
REREAD_BYTES: Final = 16 << 20
"""Bytes of existing archive files that `backup --follow` rechecks for damage between two rounds of copying."""
RETRIED_EXIT_CODES: Final = frozenset({ExitCode.UNREACHABLE, ExitCode.REFUSED})
"""Exit codes of the failures that `backup --follow` retries after its first successful copy, because replicas may come
back.
"""
FALLBACK_EXIT_CODES: Final = frozenset({ExitCode.DISK_FULL, ExitCode.UNREACHABLE})
"""If starting a new archive fails with one of these exit codes, the backup extends the previous archive instead.

A new archive starts with complete journals, so it needs more disk space and more available replicas.
"""


@click.command()
@archive_argument
@click.option("--follow", is_flag=True, help="Keep copying, a few seconds behind the cluster, until Ctrl-C.")
@click.option("--check", is_flag=True, help="After copying, reread all of ARCHIVE and report any damage.")
@click.option(
    "--keep",
    "keep_days",
    type=click.IntRange(1, KEEP_DAYS_MAX),
    help="Keep several archives in ARCHIVE. Start a new one after this many days, and permanently delete "
    "those that ended that long ago.",
)
@click.option(
    "--complete",
    is_flag=True,
    help="Also copy the history that is already in cold storage, so that a new archive does not depend on it.",
)
@server_options
def backup(
    target: ClusterTarget, archive: Path, follow: bool, check: bool, keep_days: int | None, complete: bool
) -> None:
    """Back up a running cluster to an archive.

    Copies everything that the cluster has logged into the folder ARCHIVE. A later run copies only the new data.
    `restore` can then create a cluster as of any time that the archive covers.

    If the cluster has cold history, a new archive refers to the objects in cold storage instead of copying them, and
    `restore` needs those objects.

    The command reads from followers and checks every byte as it writes. The archive keeps its previous contents until
    the copy completes. With --follow, the command also slowly rechecks the existing files.

    It needs the role `audit` and must be able to reach the nodes directly.
    """
    if follow and check:
        raise click.UsageError("--follow checks the archive continuously: leave --check out")
    if follow and keep_days:
        raise click.UsageError("--follow writes to a single archive: leave --keep out")
    # Check first, because the next steps can be slow.
    for path in list_archives(archive) if keep_days else (archive,):
        message = f"another backup writes to {path}: let it end, or name another folder"
        require(not is_being_written(path), ExitCode.FOLDER_IN_USE, message)
    certificate = target.load_identity()
    credentials = partial(_load_credentials, target, certificate)

    def describe() -> DescribeClusterResponse:
        with cluster_reader(target.server, target.folder, target.deadline, credentials()) as reader:
            description = reader.description
            if reader.unknown_groups:
                raise EngineStopped(ExitCode.INCOMPLETE, reader.unknown_groups[0].fault.message)
            return description

    description = _wait_for_groups(describe, target.deadline)
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from cli.backups.journal_copy import JournalCopier
    from engine.storage.archive.reader import scrub_archive
    from engine.storage.archive.writer import open_archive

    folder, keep_ns, now_ns = archive, (keep_days or 0) * DAY_NS, time.time_ns()
    if keep_days:
        archive = choose_archive(folder, keep_ns, now_ns)

    def copy_into(archive: Path) -> "BackupResult":
        with open_archive(
            archive, description.cluster_id, secure=certificate is not None or description.has_certificates
        ) as writer:
            message = f"{archive} was begun without --complete, and refers to cold storage: name a new folder"
            require(not (complete and writer.manifest.refers_to_cold_storage), ExitCode.REFUSED, message)

            async def run() -> "BackupResult":
                copier = JournalCopier(description, describe, target.deadline, credentials, copies_cold=complete)
                try:
                    return await (_copy_continuously(copier, writer, describe) if follow else copier.copy(writer))
                finally:
                    await copier.close()

            result = asyncio.run(run())
            if check:
                print_line(f"Checked {decimal_size(sum(scrub_archive(archive, result.manifest)))}: no damage.")
        print_line(_summarize_backup(archive, result))
        return result

    def remove_expired() -> None:
        for expired_archive in remove_expired_archives(folder, keep_ns, now_ns) if keep_days else ():
            print_line(f"{expired_archive} was removed: it ended {keep_days} days ago.")

    try:
        result = copy_into(archive)
    except EngineStopped as error:
        previous_archive = (
            fall_back_to_previous_archive(folder, archive) if keep_days and error.code in FALLBACK_EXIT_CODES else None
        )
        if previous_archive is None:
            raise
        copy_into(previous_archive)
        remove_expired()  # This may free the space that the new archive needs.
        raise EngineStopped(error.code, f"a new archive could not be started yet: {error}") from error
    if warning := explain_shortfall(result):
        raise EngineStopped(ExitCode.INCOMPLETE, warning)
    remove_expired()


def _load_credentials(target: ClusterTarget, certificate: Shown | None) -> grpc.ChannelCredentials | None:
    """Load the current TLS credentials, or return None for a plaintext connection.

    The files are read again on each call, because `--follow` may outlive a certificate or the cluster's switch to TLS.
    """
    if certificate is None:
        with suppress(EngineStopped):  # If credentials are required, the server's error says so.
            return target.credentials()
        return None
    certificate.look()
    return certificate.channel


async def _copy_continuously(
    copier: "JournalCopier", archive: "ArchiveWriter", describe: Callable[[], DescribeClusterResponse]
) -> "BackupResult":
    """Copy the cluster's new journal data into the archive in a loop, for `backup --follow`.

    After the first successful copy, failures that a returning replica could resolve are retried. Any other failure ends
    the loop.
    """
    last_status, damage = "", ""
    scrub_steps: Iterator[int] = iter(())
    next_tls_check_s = 0.0
    while True:
        if time.monotonic() >= next_tls_check_s:
            await asyncio.to_thread(mark_secure_if_tls, archive.folder, describe)
            next_tls_check_s = time.monotonic() + TLS_CHECK_INTERVAL_S
        try:
            result = await copier.copy(archive)
            cold_note = _explain_cold_reference(archive.folder, result)
            status = explain_shortfall(result) or f"Following into {archive.folder}. Ctrl-C ends it.{cold_note}"
            has_leaders = not result.without_leader
        except EngineStopped as error:
            if not last_status or error.code not in RETRIED_EXIT_CODES:
                raise
            status, has_leaders = f"{error}; trying again", False
        if not has_leaders:
            try:
                await copier.refresh_addresses()
            # This error gives the cause, such as a certificate that is now required.
            except EngineStopped as error:
                status = f"the archive falls behind, as {error}; trying again"
        if status != last_status:
            print_timestamped(status)
            last_status = status
        if not damage:
            scrub_steps, damage = await asyncio.to_thread(_recheck_next_chunk, archive, scrub_steps)
            if damage:
                print_timestamped(damage)
        await asyncio.sleep(FOLLOW_INTERVAL_S)


def mark_secure_if_tls(archive: Path, describe: Callable[[], DescribeClusterResponse]) -> None:
    """Mark the archive as secure if its cluster has switched to TLS, so that restored copies also require
    certificates.
    """
    with suppress(EngineStopped):  # The next copy reports any error.
        if not is_secure(archive) and describe().has_certificates:
            mark_secure(archive)


def _recheck_next_chunk(archive: "ArchiveWriter", scrub_steps: Iterator[int]) -> tuple[Iterator[int], str]:
    """Recheck the next `REREAD_BYTES` of the archive, starting over at the end.

    Returns the iterator to continue with and a description of any damage.
    """
    from engine.storage.archive.reader import scrub_archive

    remaining_bytes = REREAD_BYTES
    try:
        while remaining_bytes > 0:
            if (size := next(scrub_steps, None)) is None:
                return scrub_archive(archive.folder, archive.manifest), ""
            remaining_bytes -= size
    except EngineStopped as error:
        return iter(()), f"{error}; what is new is still added"
    return scrub_steps, ""


def _summarize_backup(archive: Path, result: "BackupResult") -> str:
    manifest = result.manifest
    size = sum(archive_part.bytes for group in manifest.groups for archive_part in group.parts)
    last_ns = manifest.last_consistent_time(manifest.last_ns)
    summary = f"The archive {archive} is complete up to {format_timestamp(last_ns)} ({decimal_size(size)})."
    return summary + _explain_cold_reference(archive, result)


def _explain_cold_reference(archive: Path, result: "BackupResult") -> str:
    if not result.manifest.refers_to_cold_storage:
        return ""
    return f" A restore also needs the cold storage that {archive / COLD_LOCATION_FILE} names (see --complete)."


def explain_shortfall(result: "BackupResult") -> str:
    """Explain why the archive cannot restore the cluster's latest state, or return an empty string if it can."""
    manifest = result.manifest
    if result.without_leader:
        group, reason = next(iter(result.without_leader.items()))
        return (
            f"group {group} has no leader, so the archive has only the records that its replicas could send: {reason}"
        )
    if (consistent_ns := manifest.last_consistent_time(manifest.last_ns)) < manifest.last_ns:
        problem = "the clocks of some groups are too far apart (`describe` tells which)"
        return f"{problem}, so that no moment after {format_timestamp(consistent_ns)} can be restored yet"
    return ""


# Rotation by age of the archives in one folder (`engine.storage.archive.manifest`).

DELETING_SUFFIX: Final = ".leaving"
"""Suffix given to an archive while it is being deleted. The next cleanup removes any leftovers with this suffix."""


def choose_archive(folder: Path, keep_ns: int, now_ns: int) -> Path:
    """Return the newest archive, or the path for a new one if the newest was started at least `keep_ns` ago."""
    message = f"{folder} is one archive, and --keep needs a folder for several: name another one"
    require(not is_archive(folder), ExitCode.REFUSED, message)
    newest_path, started_ns = next(reversed(list_archives(folder).items()), (None, 0))
    if newest_path is not None and now_ns - started_ns < keep_ns:
        return newest_path
    return folder / time.strftime(ARCHIVE_NAME_FORMAT, time.gmtime(now_ns // NS_PER_S))


def fall_back_to_previous_archive(folder: Path, archive: Path) -> Path | None:
    """Delete a new archive that could not be completed, and return the newest complete archive to extend instead.

    Returns None, and deletes nothing, if there is no other archive. Raises `EngineStopped`.
    """
    complete_archive = newest_archive(folder)
    if complete_archive in (folder, archive):
        return None
    with translate_archive_errors(folder):
        if archive.exists():
            shutil.rmtree(archive.rename(archive.with_name(archive.name + DELETING_SUFFIX)))
    return complete_archive


def remove_expired_archives(folder: Path, keep_ns: int, now_ns: int) -> list[Path]:
    """Delete the archives that ended at least `keep_ns` ago, and return their paths.

    The newest complete archive is always kept. Raises `EngineStopped`.
    """
    with translate_archive_errors(folder):
        for leftover in folder.glob(f"*{DELETING_SUFFIX}"):
            shutil.rmtree(leftover)
        newest_path, removed_paths = newest_archive(folder), []
        for path in list_archives(folder):
            if path < newest_path and _read_end_time_ns(path) <= now_ns - keep_ns:
                shutil.rmtree(path.rename(path.with_name(path.name + DELETING_SUFFIX)))
                removed_paths.append(path)
        sync_folder(folder)
    return removed_paths


def _read_end_time_ns(archive: Path) -> int:
    """Return the time at which an archive ends.

    An unreadable archive gets a far-future time, so it is kept for inspection.
    """
    try:
        return read_manifest(archive).last_ns
    except EngineStopped:
        return 1 << 62


def _wait_for_groups(describe: Callable[[], DescribeClusterResponse], timeout_s: float) -> DescribeClusterResponse:
    """Describe the cluster, waiting until accounts (hash slots) have been assigned to its groups, because it may have
    started together with the backup.
    """
    description, deadline_s = describe(), time.monotonic() + timeout_s
    while not any(group.slots for group in description.groups) and time.monotonic() < deadline_s:
        time.sleep(STARTUP_POLL_INTERVAL_S)
        description = describe()
    return description
