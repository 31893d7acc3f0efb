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

from apps.common.cluster_reader import cluster_reader
from apps.common.output import say, say_now
from apps.common.target import Target
from apps.common.values import time_text
from cli.cluster.kernels import compile_in_sight
from cli.options import archive_argument, server_options
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import (
    NAME,
    NS_PER_S,
    archives_in,
    is_archive,
    is_secure,
    newest_archive,
    read_manifest,
)
from engine.storage.archive.writer import explained, is_written, note_secure
from engine.storage.files import sync_folder
from postingengine.certificates import Shown
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse

if TYPE_CHECKING:
    from cli.backups.journal_copy import Copied, Copier
    from engine.storage.archive.writer import ArchiveWriter


JUST_STARTED_S: Final = 0.2
DAY_NS: Final = 86_400 * 10**9
KEEP_DAYS_MAX: Final = 36_500
FOLLOW_EVERY_S: Final = 2.0
CERTIFICATES_EVERY_S: Final = 10.0
REREAD_BYTES: Final = 16 << 20
"""Bytes of existing archive files that `--follow` rechecks between two copies."""
TRIED_AGAIN: Final = frozenset({ExitCode.UNREACHABLE, ExitCode.REFUSED})
"""Failures that `--follow` retries after its first successful copy, because replicas may come back."""
NOT_BEGUN: Final = frozenset({ExitCode.DISK_FULL, ExitCode.UNREACHABLE})
"""Failures of a new archive after which the backup extends the previous archive instead.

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
@server_options
def backup(target: Target, archive: Path, follow: bool, check: bool, keep_days: int | None) -> None:
    """Back up a running cluster to an archive.

    Copies everything that the cluster has logged into the folder ARCHIVE. A later run copies only the new data.
    `restore` can then create a cluster as of any time that the archive covers.

    The command reads from followers and checks every byte as it writes. The archive keeps its previous contents until
    the copy completes. With --follow, the command also slowly rechecks the existing files.

    It needs the role `audit` and must be able to reach the nodes directly.
    """
    if follow and check:
        raise click.UsageError("--follow checks the archive continuously: leave --check out")
    if follow and keep_days:
        raise click.UsageError("--follow writes to a single archive: leave --keep out")
    # Check first, because the next steps can be slow.
    for path in archives_in(archive) if keep_days else (archive,):
        message = f"another backup writes to {path}: let it end, or name another folder"
        require(not is_written(path), ExitCode.FOLDER_IN_USE, message)
    certificate = target.shown()
    credentials = partial(_credentials, target, certificate)

    def describe() -> DescribeClusterResponse:
        with cluster_reader(target.server, target.folder, target.deadline, credentials()) as reader:
            description = reader.description
            if reader.elsewhere:
                raise EngineStopped(ExitCode.INCOMPLETE, reader.elsewhere[0].fault.message)
            return description

    description = _with_groups(describe, target.deadline)
    compile_in_sight()
    # Imported late so that `--help` does not load the compiled kernels.
    from cli.backups.journal_copy import Copier
    from engine.storage.archive.reader import reread
    from engine.storage.archive.writer import open_archive

    folder, keep_ns, now_ns = archive, (keep_days or 0) * DAY_NS, time.time_ns()
    if keep_days:
        archive = archive_to_add_to(folder, keep_ns, now_ns)

    def copy_into(archive: Path) -> "Copied":
        with open_archive(
            archive, description.cluster_id, secure=certificate is not None or description.has_certificates
        ) as writer:

            async def run() -> "Copied":
                copier = Copier(description, describe, target.deadline, credentials)
                try:
                    return await (_follow(copier, writer, describe) if follow else copier.copy(writer))
                finally:
                    await copier.close()

            result = asyncio.run(run())
            if check:
                say(f"All {sum(reread(archive, result.manifest)) / 1e6:,.1f} MB of the archive are intact.")
        say(_sentence(archive, result))
        return result

    def remove_expired() -> None:
        for old in remove_old(folder, keep_ns, now_ns) if keep_days else ():
            say(f"{old} was removed: it ended {keep_days} days ago.")

    try:
        result = copy_into(archive)
    except EngineStopped as error:
        previous_archive = before(folder, archive) if keep_days and error.code in NOT_BEGUN else None
        if previous_archive is None:
            raise
        copy_into(previous_archive)
        remove_expired()  # This may free the space that the new archive needs.
        raise EngineStopped(error.code, f"a new archive could not be started yet: {error}") from error
    if warning := shortfall(result):
        raise EngineStopped(ExitCode.INCOMPLETE, warning)
    remove_expired()


def _credentials(target: Target, shown: Shown | None) -> grpc.ChannelCredentials | None:
    """Load the current TLS credentials, or return None for a plaintext connection.

    The files are read again on each call, because `--follow` may outlive a certificate or the cluster's switch to TLS.
    """
    if shown is None:
        with suppress(EngineStopped):  # If credentials are required, the server's error says so.
            return target.credentials()
        return None
    shown.look()
    return shown.channel


async def _follow(
    copier: "Copier", archive: "ArchiveWriter", describe: Callable[[], DescribeClusterResponse]
) -> "Copied":
    """Copy new data in a loop. After the first success, only a failure that no replica can resolve ends the loop."""
    last_status, damage = "", ""
    rereading: Iterator[int] = iter(())
    next_tls_check_s = 0.0
    while True:
        if time.monotonic() >= next_tls_check_s:
            await asyncio.to_thread(note_certificates, archive.folder, describe)
            next_tls_check_s = time.monotonic() + CERTIFICATES_EVERY_S
        try:
            result = await copier.copy(archive)
            status = shortfall(result) or f"Following into {archive.folder}. Ctrl-C ends it."
            has_leaders = not result.without_leader
        except EngineStopped as error:
            if not last_status or error.code not in TRIED_AGAIN:
                raise
            status, has_leaders = f"{error}; trying again", False
        if not has_leaders:
            try:
                await copier.look_again()
            # This error gives the cause, such as a certificate that is now required.
            except EngineStopped as error:
                status = f"the archive falls behind, as {error}; trying again"
        if status != last_status:
            say_now(status)
            last_status = status
        if not damage:
            rereading, damage = await asyncio.to_thread(_reread_some, archive, rereading)
            if damage:
                say_now(damage)
        await asyncio.sleep(FOLLOW_EVERY_S)


def note_certificates(archive: Path, describe: Callable[[], DescribeClusterResponse]) -> None:
    """Mark the archive as secure if its cluster has switched to TLS, so that restored copies also require
    certificates.
    """
    with suppress(EngineStopped):  # The next copy reports any error.
        if not is_secure(archive) and describe().has_certificates:
            note_secure(archive)


def _reread_some(archive: "ArchiveWriter", rereading: Iterator[int]) -> tuple[Iterator[int], str]:
    """Recheck the next `REREAD_BYTES` of the archive, starting over at the end.

    Returns the iterator to continue with and a description of any damage.
    """
    from engine.storage.archive.reader import reread

    remaining_bytes = REREAD_BYTES
    try:
        while remaining_bytes > 0:
            if (size := next(rereading, None)) is None:
                return reread(archive.folder, archive.manifest), ""
            remaining_bytes -= size
    except EngineStopped as error:
        return iter(()), f"{error}; what is new is still added"
    return rereading, ""


def _sentence(archive: Path, copied: "Copied") -> str:
    manifest = copied.manifest
    size = sum(part.bytes for group in manifest.groups for part in group.parts)
    last_ns = manifest.whole_at(manifest.last_ns)
    return f"{archive} holds the cluster up to {time_text(last_ns)}: {size / 1e6:,.1f} MB."


def shortfall(copied: "Copied") -> str:
    """Explain why the archive does not reach the present, or return an empty string if it does."""
    manifest = copied.manifest
    if copied.without_leader:
        group, reason = next(iter(copied.without_leader.items()))
        return (
            f"group {group} has no leader, so the archive has only the records that its replicas could send: {reason}"
        )
    if (consistent_ns := manifest.whole_at(manifest.last_ns)) < manifest.last_ns:
        problem = "the clocks of some groups are too far apart (`describe` tells which)"
        return f"{problem}, so that no moment after {time_text(consistent_ns)} can be restored yet"
    return ""


# Rotation by age of the archives in one folder (`engine.storage.archive.manifest`).

LEAVING: Final = ".leaving"
"""Suffix given to an archive while it is being deleted. The next cleanup removes any leftovers with this suffix."""


def archive_to_add_to(folder: Path, keep_ns: int, now_ns: int) -> Path:
    """Return the newest archive, or the path for a new one if the newest was started at least `keep_ns` ago."""
    message = f"{folder} is one archive, and --keep needs a folder for several: name another one"
    require(not is_archive(folder), ExitCode.REFUSED, message)
    newest, started_ns = next(reversed(archives_in(folder).items()), (None, 0))
    if newest is not None and now_ns - started_ns < keep_ns:
        return newest
    return folder / time.strftime(NAME, time.gmtime(now_ns // NS_PER_S))


def before(folder: Path, archive: Path) -> Path | None:
    """Delete a new archive that could not be completed, and return the newest complete archive to extend instead.

    Returns None, and deletes nothing, if there is no other archive. Raises `EngineStopped`.
    """
    complete_archive = newest_archive(folder)
    if complete_archive in (folder, archive):
        return None
    with explained(folder):
        if archive.exists():
            shutil.rmtree(archive.rename(archive.with_name(archive.name + LEAVING)))
    return complete_archive


def remove_old(folder: Path, keep_ns: int, now_ns: int) -> list[Path]:
    """Delete the archives that ended at least `keep_ns` ago, and return their paths.

    The newest complete archive is always kept. Raises `EngineStopped`.
    """
    with explained(folder):
        for leftover in folder.glob(f"*{LEAVING}"):
            shutil.rmtree(leftover)
        newest, removed = newest_archive(folder), []
        for path in archives_in(folder):
            if path < newest and _last_ns(path) <= now_ns - keep_ns:
                shutil.rmtree(path.rename(path.with_name(path.name + LEAVING)))
                removed.append(path)
        sync_folder(folder)
    return removed


def _last_ns(archive: Path) -> int:
    """Return the time at which an archive ends.

    An unreadable archive gets a far-future time, so it is kept for inspection.
    """
    try:
        return read_manifest(archive).last_ns
    except EngineStopped:
        return 1 << 62


def _with_groups(describe: Callable[[], DescribeClusterResponse], within_s: float) -> DescribeClusterResponse:
    """Describe the cluster, waiting until its groups have slots, because it may have started together with the
    backup.
    """
    description, deadline_s = describe(), time.monotonic() + within_s
    while not any(group.slots for group in description.groups) and time.monotonic() < deadline_s:
        time.sleep(JUST_STARTED_S)
        description = describe()
    return description
