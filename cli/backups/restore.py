"""The `restore` command, which creates a new cluster from a backup archive."""

from datetime import date
from functools import partial
from pathlib import Path

import click

from cli.security.certs import print_start_instructions
from engine.exit_codes import ExitCode, require
from engine.storage.archive.paths import ArchivePath
from operations.common.cluster_file import ClusterShape
from operations.common.output import print_line
from operations.common.report_calendar import CalendarName
from operations.common.values import PointInTime, format_timestamp
from operations.local_cluster.kernels import compile_with_progress
from operations.options.common import (
    archive_argument,
    new_folder_option,
    plain_option,
    port_option,
    replicas_option,
    routers_option,
)
from operations.options.dates import POINT_IN_TIME, DateOptions, calendar_option


@click.command()
@archive_argument
@new_folder_option
@click.option(
    "--at",
    type=POINT_IN_TIME,
    help="Restore as of this time in UTC, or the start of this date. Defaults to the end of the archive.",
)
@calendar_option
@replicas_option
@routers_option
@port_option
@plain_option
@click.option(
    "--unbalanced",
    is_flag=True,
    help="Write the cluster even if its books do not balance, and still exit with CHECK_FAILED. Such a cluster has "
    "created or lost money, so start it only if the archived cluster already had that difference.",
)
@click.option(
    "--times-apart",
    is_flag=True,
    help="Use --at although the groups' journals end over a minute apart. A group whose time was ahead then loses "
    "payments from before that time, and left-out.csv does not list them.",
)
def restore(
    archive: ArchivePath,
    folder: Path,
    at: date | PointInTime | None,
    calendar: CalendarName | None,
    replicas: int,
    routers: int,
    port: int | None,
    plain: bool,
    unbalanced: bool,
    times_apart: bool,
) -> None:
    """Create a new cluster from a backup archive.

    ARCHIVE is a folder or `s3://BUCKET/PREFIX` that `backup` wrote. The new cluster gets its own id, so it never mixes
    with the old cluster's processes and files.

    A group stops before its first record that depends on a record which another group has lost. The command reports the
    records that it leaves out, and lists their transfers in FOLDER/left-out.csv. It fails with CHECK_FAILED and creates
    no cluster unless the books balance.

    Writes that were acknowledged after the restored time are missing. Callers must send them again with the same ids,
    but must omit each refused transfer that they replaced under a new id. Follow the steps at the end of
    docs/operating/recover.md.

    Start the cluster with `posting-engine up --folder FOLDER`. If the old cluster was secure, create certificates
    first.
    """
    folder = folder.resolve()
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from operations.backups.new_cluster import read_archived_days, restore_cluster
    from operations.backups.selection import require_common_time

    shape, report = ClusterShape(0, replicas, routers, port), partial(click.echo, err=True)
    dates, at_ns = DateOptions(calendar, partial(read_archived_days, archive)), None
    if at is not None:
        if not times_apart:
            require_common_time(archive)
        point = dates.resolve_point(at)
        # A UTC date includes its midnight, because commands print that time as the date.
        at_ns = point.last_ns if dates.used == "business" else max(point)
    differences = list[str]()
    note_differences = differences.append if unbalanced else None
    result = restore_cluster(archive, folder, at_ns, shape, report, plain=plain, note_differences=note_differences)
    print_line(f"Restored a new cluster in {folder}, with all data up to {format_timestamp(result.until_ns)}.")
    for line in result.selection.describe(folder) if result.selection else ():
        print_line(line)
    dates.print_calendar()
    print_line(
        "Later writes may be missing, even if they were acknowledged: callers must resend them with the same ids."
    )
    print_line(
        "First read the last section of docs/operating/recover.md, because some refused transfers must not be resent."
    )
    print_line("Stop the old cluster before you start this one, because their books cannot be merged.")
    print_start_instructions(folder, secure=result.secure)
    message = f"the cluster was written, but its books do not balance: {'; '.join(differences)}; run `reconcile` on it"
    require(not differences, ExitCode.CHECK_FAILED, message)
