"""Runs a backup once, continuously, or with a rotation of archives."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from rich.filesize import decimal as decimal_size

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.bucket_paths import BucketFailed
from engine.storage.archive.manifest import (
    COLD_LOCATION_FILE,
    is_secure,
)
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import scrub_archive
from engine.storage.archive.writer import ArchiveWriter, mark_secure, open_archive
from engine.storage.bucket_retries import limit_retries
from operations.backups.journal_copy import BackupResult, JournalCopier
from operations.backups.rotation import choose_archive, fall_back_to_previous_archive, remove_expired_archives
from operations.backups.source import BackupSource
from operations.common.values import format_timestamp
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

DAY_NS: Final = 86_400 * 10**9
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


class BackupOptions(NamedTuple):
    """The options of the `backup` command."""

    follow: bool
    check: bool
    keep_days: int | None
    complete: bool
    refers_to_cold: bool


def run_backup(
    source: BackupSource, folder: ArchivePath, options: BackupOptions, report: Callable[[str], None]
) -> None:
    """Copy a cluster into the archive `folder`, or with `keep_days` into an archive inside that folder.

    `report` receives the messages for the operator. Raises `EngineStopped`.
    """
    keep_days, now_ns = options.keep_days, time.time_ns()
    keep_ns = (keep_days or 0) * DAY_NS
    archive = choose_archive(folder, keep_ns, now_ns) if keep_days else folder

    def remove_expired() -> None:
        for expired_archive in remove_expired_archives(folder, keep_ns, now_ns) if keep_days else ():
            report(f"{expired_archive} was removed: it ended {keep_days} days ago.")

    try:
        result = _copy_into(archive, source, options, report)
    except EngineStopped as error:
        previous_archive = (
            fall_back_to_previous_archive(folder, archive) if keep_days and _may_fall_back(error) else None
        )
        if previous_archive is None:
            raise
        _copy_into(previous_archive, source, options, report)
        remove_expired()  # This may free the space that the new archive needs.
        raise EngineStopped(
            error.code,
            f"a new archive could not be started yet: {error}"
            "; check the cluster with `posting-engine describe`, and run this again",
        ) from error
    if warning := explain_shortfall(result):
        raise EngineStopped(ExitCode.INCOMPLETE, warning)
    remove_expired()


def _may_fall_back(error: EngineStopped) -> bool:
    """Return whether a failure concerns only a new archive. A failed bucket may hide a complete one."""
    return error.code in FALLBACK_EXIT_CODES and not isinstance(error, BucketFailed)


def _copy_into(
    archive: ArchivePath, source: BackupSource, options: BackupOptions, report: Callable[[str], None]
) -> BackupResult:
    with open_archive(archive, source.description.cluster_id, secure=source.is_secure) as writer:
        message = f"{archive} refers to cold storage, so it cannot become complete: name a new folder"
        require(not (options.complete and writer.manifest.refers_to_cold_storage), ExitCode.REFUSED, message)

        async def run() -> BackupResult:
            copier = JournalCopier(
                source.description,
                source.describe,
                source.timeout_s,
                source.load_credentials,
                copies_cold=not options.refers_to_cold,
            )
            try:
                with limit_retries():  # After Ctrl-C, the event loop waits for its threads.
                    if options.follow:
                        return await _copy_continuously(copier, writer, source.describe, report)
                    return await copier.copy(writer)
            finally:
                await copier.close()

        result = asyncio.run(run())
        if options.check:
            report(f"Checked {decimal_size(sum(scrub_archive(archive, result.manifest)))}: no damage.")
    report(_summarize_backup(archive, result))
    return result


async def _copy_continuously(
    copier: JournalCopier,
    archive: ArchiveWriter,
    describe: Callable[[], DescribeClusterResponse],
    report: Callable[[str], None],
) -> BackupResult:
    """Copy the cluster's new journal data into the archive in a loop, for `backup --follow`.

    After the first successful copy, failures that a returning replica could resolve are retried. Any other failure ends
    the loop.
    """
    last_status, damage, needs_reload = "", "", False
    scrub_steps: Iterator[int] = iter(())
    next_tls_check_s = 0.0
    while True:
        if time.monotonic() >= next_tls_check_s:
            await asyncio.to_thread(mark_secure_if_tls, archive.folder, describe)
            next_tls_check_s = time.monotonic() + TLS_CHECK_INTERVAL_S
        try:
            if needs_reload:
                await asyncio.to_thread(archive.reload)
            result, needs_reload = await copier.copy(archive), False
            cold_note = _explain_cold_reference(archive.folder, result)
            status = explain_shortfall(result) or f"Following into {archive.folder}. Ctrl-C ends it.{cold_note}"
            has_leaders = not result.without_leader
        except EngineStopped as error:
            needs_reload |= isinstance(error, BucketFailed)
            if not last_status or not (error.code in RETRIED_EXIT_CODES or isinstance(error, BucketFailed)):
                raise
            status, has_leaders = f"{error}; trying again", False
        if not has_leaders:
            try:
                await copier.refresh_addresses()
            # This error gives the cause, such as a certificate that is now required.
            except EngineStopped as error:
                status = f"the archive is falling behind, because {error}; trying again"
        if status != last_status:
            report(status)
            last_status = status
        if not damage and isinstance(archive.folder, Path):  # Providers check buckets, and charge for downloads.
            scrub_steps, damage = await asyncio.to_thread(_recheck_next_chunk, archive, scrub_steps)
            if damage:
                report(damage)
        await asyncio.sleep(FOLLOW_INTERVAL_S)


def mark_secure_if_tls(archive: ArchivePath, describe: Callable[[], DescribeClusterResponse]) -> None:
    """Mark the archive as secure if its cluster has switched to TLS, so that restored copies also require
    certificates.
    """
    with suppress(EngineStopped):  # The next copy reports any error.
        if not is_secure(archive) and describe().has_certificates:
            mark_secure(archive)


def _recheck_next_chunk(archive: ArchiveWriter, scrub_steps: Iterator[int]) -> tuple[Iterator[int], str]:
    """Recheck the next `REREAD_BYTES` of the archive, starting over at the end.

    Returns the iterator to continue with and a description of any damage.
    """
    remaining_bytes = REREAD_BYTES
    try:
        while remaining_bytes > 0:
            if (size := next(scrub_steps, None)) is None:
                return scrub_archive(archive.folder, archive.manifest), ""
            remaining_bytes -= size
    except EngineStopped as error:
        return iter(()), f"{error}; new records are still being archived"
    return scrub_steps, ""


def _summarize_backup(archive: ArchivePath, result: BackupResult) -> str:
    manifest = result.manifest
    size = sum(archive_part.bytes for group in manifest.groups for archive_part in group.parts)
    summary = f"The archive {archive} is complete up to {format_timestamp(manifest.last_ns)} ({decimal_size(size)})."
    return summary + _explain_cold_reference(archive, result)


def _explain_cold_reference(archive: ArchivePath, result: BackupResult) -> str:
    if not result.manifest.refers_to_cold_storage:
        return ""
    need = f"A restore also needs the cold storage that {archive / COLD_LOCATION_FILE} names"
    return f" {need}: back up into a new folder to get an archive that does not."


def explain_shortfall(result: BackupResult) -> str:
    """Explain why the archive cannot restore the cluster's latest state, or return an empty string if it can."""
    if result.without_leader:
        group, reason = next(iter(result.without_leader.items()))
        return (
            f"group {group} has no leader, so the archive has only the records that its replicas could send: {reason}"
        )
    return ""
