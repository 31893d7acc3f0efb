"""Checks before a promotion that the primary cluster is lost, as far as its archive can show."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from engine.exit_codes import ExitCode, require
from engine.storage.archive.folder_target import is_being_written
from engine.storage.archive.manifest import (
    is_archive,
    newest_archive,
    read_manifest,
)
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.tail import read_tail
from operations.common.values import NS_PER_S, format_timestamp

POLL_INTERVAL_S: Final = 0.1
ARCHIVE_IDLE_S: Final = 5.0
"""Time without archive growth after which the primary is presumed lost.

`backup --follow` writes more often than this.
"""
DEGRADED_ARCHIVE_IDLE_S: Final = 60.0
"""Time without archive growth after which the primary cluster is presumed lost, if one of its groups is unresponsive.

It is longer than usual because each backup round then waits for that group.
"""


def require_archive_absent(archive_root: ArchivePath) -> None:
    """Refuse `--without-archive` if the archive exists, because it may have newer data and the primary may be alive."""
    message = f"the archive {archive_root} exists, and may have newer data than this standby: omit --without-archive"
    require(
        not is_archive(newest_archive(archive_root)),
        ExitCode.REFUSED,
        f"{message}; add --yes if the archive is damaged or outdated",
    )


def require_primary_lost(archive_root: ArchivePath, report: Callable[[str], None]) -> None:
    """Refuse to promote while the primary is alive, which shows as an archive that keeps growing.

    File modification times are no evidence, because the files may be copies. The archive is watched only if its last
    record is recent by this machine's clock.
    """
    first_ends_ns, start_s, has_announced = list[int](), time.monotonic(), False
    while is_archive(archive := newest_archive(archive_root)):
        manifest = read_manifest(archive)
        # Each group is compared with itself, because a lost group whose clock was ahead would hide the others' growth.
        ends_ns = [group.last_ns for group in manifest.groups]
        first_ends_ns, last_ns = first_ends_ns or ends_ns, max(ends_ns, default=0)
        message = (
            f"the primary cluster is alive, because {archive} is growing: it has a record from "
            f"{format_timestamp(last_ns)}"
        )
        require(
            ends_ns == first_ends_ns, ExitCode.REFUSED, f"{message}; stop that cluster first, or add --yes to run both"
        )
        idle_s = max((time.time_ns() - last_ns) / NS_PER_S, time.monotonic() - start_s)
        if idle_s > ARCHIVE_IDLE_S:
            may_be_written = not isinstance(archive, Path) or is_being_written(archive)  # A bucket has no lock.
            is_followed = len(manifest.groups) > 1 and idle_s <= DEGRADED_ARCHIVE_IDLE_S and may_be_written
            if not is_followed or all(read_tail(archive, group, manifest) is not None for group in manifest.groups):
                return  # Either no backup is waiting for a group, or the backup found that no group has a leader.
            if not has_announced:
                has_announced = True
                report("Waiting, for up to a minute, for the backup to report whether any group is alive.")
        time.sleep(POLL_INTERVAL_S)
