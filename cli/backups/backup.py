"""`posting-engine backup`: copy what a running cluster has logged into an archive."""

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
"""Of old files, between two copies."""
TRIED_AGAIN: Final = frozenset({ExitCode.UNREACHABLE, ExitCode.REFUSED})
"""Once it follows: replicas may come back."""
NOT_BEGUN: Final = frozenset({ExitCode.DISK_FULL, ExitCode.UNREACHABLE})
"""An archive begins with whole journals: the one before it needs less room, and fewer replicas."""


@click.command()
@archive_argument
@click.option("--follow", is_flag=True, help="Go on, a few seconds behind the cluster, until Ctrl-C.")
@click.option("--check", is_flag=True, help="Then read all of ARCHIVE again, and say what is damaged.")
@click.option(
    "--keep",
    "keep_days",
    type=click.IntRange(1, KEEP_DAYS_MAX),
    help="ARCHIVE holds several: begin another one every so many days, and remove those that ended as long ago.",
)
@server_options
def backup(target: Target, archive: Path, follow: bool, check: bool, keep_days: int | None) -> None:
    """Copy everything that the cluster has logged into the folder ARCHIVE, while it runs.

    Run again, it copies what is new. It reads from followers, and checks each byte as it is written; until it ends, the
    archive is what it was. With --follow it also reads the old files again, slowly. `restore` makes a new cluster of
    it, as of any moment. It must reach the nodes themselves, and needs the role `audit`.
    """
    if follow and check:
        raise click.UsageError("--follow checks all the time: leave --check out")
    if follow and keep_days:
        raise click.UsageError("--follow goes on with one archive: leave --keep out")
    for one in archives_in(archive) if keep_days else (archive,):  # now: the cluster and the kernels may take long
        words = f"another backup writes to {one}: let it end, or name another folder"
        require(not is_written(one), ExitCode.FOLDER_IN_USE, words)
    shown = target.shown()
    credentials = partial(_credentials, target, shown)

    def describe() -> DescribeClusterResponse:
        with cluster_reader(target.server, target.folder, target.deadline, credentials()) as reader:
            described = reader.description
            if reader.elsewhere:
                raise EngineStopped(ExitCode.INCOMPLETE, reader.elsewhere[0].fault.message)
            return described

    described = _with_groups(describe, target.deadline)
    compile_in_sight()
    # Imported here: `--help` must not wait for the compiled kernels.
    from cli.backups.journal_copy import Copier
    from engine.storage.archive.reader import reread
    from engine.storage.archive.writer import open_archive

    folder, keep_ns, now_ns = archive, (keep_days or 0) * DAY_NS, time.time_ns()
    if keep_days:
        archive = archive_to_add_to(folder, keep_ns, now_ns)

    def copied_into(archive: Path) -> "Copied":
        with open_archive(
            archive, described.cluster_id, secure=shown is not None or described.has_certificates
        ) as opened:

            async def run() -> "Copied":
                copier = Copier(described, describe, target.deadline, credentials)
                try:
                    return await (_follow(copier, opened, describe) if follow else copier.copy(opened))
                finally:
                    await copier.close()

            copied = asyncio.run(run())
            if check:
                say(f"All of its {sum(reread(archive, copied.manifest)) / 1e6:,.1f} MB are what was written.")
        say(_sentence(archive, copied))
        return copied

    def remove() -> None:
        for old in remove_old(folder, keep_ns, now_ns) if keep_days else ():
            say(f"{old} was removed: it ended {keep_days} days ago.")

    try:
        copied = copied_into(archive)
    except EngineStopped as stopped:
        former = before(folder, archive) if keep_days and stopped.code in NOT_BEGUN else None
        if former is None:
            raise
        copied_into(former)
        remove()  # which may make the room that the next one needs
        raise EngineStopped(stopped.code, f"no other archive could be begun yet: {stopped}") from stopped
    if warning := shortfall(copied):
        raise EngineStopped(ExitCode.INCOMPLETE, warning)
    remove()


def _credentials(target: Target, shown: Shown | None) -> grpc.ChannelCredentials | None:
    """As their files are by now: who follows may do so for longer than a certificate lasts, or than its cluster takes
    plain text."""
    if shown is None:
        with suppress(EngineStopped):  # who has none is told so by whom it asks
            return target.credentials()
        return None
    shown.look()
    return shown.channel


async def _follow(
    copier: "Copier", archive: "ArchiveWriter", describe: Callable[[], DescribeClusterResponse]
) -> "Copied":
    """Copy again and again; once that has worked, only a failure that no replica can mend ends it."""
    told, damaged = "", ""
    rereading: Iterator[int] = iter(())
    look_at_s = 0.0
    while True:
        if time.monotonic() >= look_at_s:
            await asyncio.to_thread(note_certificates, archive.folder, describe)
            look_at_s = time.monotonic() + CERTIFICATES_EVERY_S
        try:
            copied = await copier.copy(archive)
            now = shortfall(copied) or f"Following into {archive.folder}. Ctrl-C ends it."
            is_led = not copied.without_leader
        except EngineStopped as stopped:
            if not told or stopped.code not in TRIED_AGAIN:
                raise
            now, is_led = f"{stopped}; trying again", False
        if not is_led:
            try:
                await copier.look_again()
            except EngineStopped as stopped:  # it knows why, as where a certificate is wanted by now
                now = f"the archive falls behind, as {stopped}; trying again"
        if now != told:
            say_now(now)
            told = now
        if not damaged:
            rereading, damaged = await asyncio.to_thread(_reread_some, archive, rereading)
            if damaged:
                say_now(damaged)
        await asyncio.sleep(FOLLOW_EVERY_S)


def note_certificates(archive: Path, describe: Callable[[], DescribeClusterResponse]) -> None:
    """A cluster may be switched over while it is followed in plain text: what is made of it from then on is closed."""
    with suppress(EngineStopped):  # whoever copies next says what is wrong
        if not is_secure(archive) and describe().has_certificates:
            note_secure(archive)


def _reread_some(archive: "ArchiveWriter", rereading: Iterator[int]) -> tuple[Iterator[int], str]:
    """Read the archive on where it was left, or from the start; return how to go on, and what is damaged."""
    from engine.storage.archive.reader import reread

    left = REREAD_BYTES
    try:
        while left > 0:
            if (size := next(rereading, None)) is None:
                return reread(archive.folder, archive.manifest), ""
            left -= size
    except EngineStopped as damaged:
        return iter(()), f"{damaged}; what is new is still added"
    return rereading, ""


def _sentence(archive: Path, copied: "Copied") -> str:
    manifest = copied.manifest
    size = sum(part.bytes for group in manifest.groups for part in group.parts)
    last_ns = manifest.whole_at(manifest.last_ns)
    return f"{archive} holds the cluster up to {time_text(last_ns)}: {size / 1e6:,.1f} MB."


def shortfall(copied: "Copied") -> str:
    """Return why the archive does not reach up to now; empty if it does."""
    manifest = copied.manifest
    if copied.without_leader:
        group, why = next(iter(copied.without_leader.items()))
        return f"nobody leads group {group}, of which the archive has no more than its replicas could send: {why}"
    if (whole_ns := manifest.whole_at(manifest.last_ns)) < manifest.last_ns:
        clocks = "the clocks of some groups are too far apart (`describe` tells which)"
        return f"{clocks}, so that no moment after {time_text(whole_ns)} can be restored yet"
    return ""


# Archives of which one folder keeps several (`engine.storage.archive.manifest`), begun and removed by age.

LEAVING: Final = ".leaving"
"""Added to the name of an archive that is being removed: what is left of one goes with the next."""


def archive_to_add_to(folder: Path, keep_ns: int, now_ns: int) -> Path:
    """Return the newest archive, or where to begin the next once that one was begun `keep_ns` ago."""
    words = f"{folder} is one archive, and --keep needs a folder for several: name another one"
    require(not is_archive(folder), ExitCode.REFUSED, words)
    newest, begun_ns = next(reversed(archives_in(folder).items()), (None, 0))
    if newest is not None and now_ns - begun_ns < keep_ns:
        return newest
    return folder / time.strftime(NAME, time.gmtime(now_ns // NS_PER_S))


def before(folder: Path, archive: Path) -> Path | None:
    """Return the newest whole archive, to go on with where another one could not be begun, which makes room; None if
    there is no other. Raises `EngineStopped`."""
    whole = newest_archive(folder)
    if whole in (folder, archive):
        return None
    with explained(folder):
        if archive.exists():
            shutil.rmtree(archive.rename(archive.with_name(archive.name + LEAVING)))
    return whole


def remove_old(folder: Path, keep_ns: int, now_ns: int) -> list[Path]:
    """Remove archives to which nothing was added for `keep_ns`, but never the newest whole one; return which.

    Raises `EngineStopped`."""
    with explained(folder):
        for left in folder.glob(f"*{LEAVING}"):
            shutil.rmtree(left)
        newest, removed = newest_archive(folder), []
        for path in archives_in(folder):
            if path < newest and _last_ns(path) <= now_ns - keep_ns:
                shutil.rmtree(path.rename(path.with_name(path.name + LEAVING)))
                removed.append(path)
        sync_folder(folder)
    return removed


def _last_ns(archive: Path) -> int:
    """Return up to when an archive reaches; one that cannot be read is kept, for somebody to look at."""
    try:
        return read_manifest(archive).last_ns
    except EngineStopped:
        return 1 << 62


def _with_groups(describe: Callable[[], DescribeClusterResponse], within_s: float) -> DescribeClusterResponse:
    """Describe a cluster once it knows its groups: it may be started at the same time as its backup."""
    described, until_s = describe(), time.monotonic() + within_s
    while not any(one.slots for one in described.groups) and time.monotonic() < until_s:
        time.sleep(JUST_STARTED_S)
        described = describe()
    return described
