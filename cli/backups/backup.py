"""The `backup` command, which copies a running cluster's journals into an archive."""

from typing import Final

import click

from engine.storage.archive.paths import ArchivePath
from operations.backups.rotation import require_no_other_backup
from operations.backups.source import BackupSource
from operations.common.output import print_line, print_timestamped
from operations.common.target import ClusterTarget
from operations.local_cluster.kernels import compile_with_progress
from operations.options.common import archive_argument, server_options

KEEP_DAYS_MAX: Final = 36_500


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
    help="Refuse to extend an archive that refers to cold storage.",
)
@click.option(
    "--refer-to-cold",
    "refers_to_cold",
    is_flag=True,
    help="Let a new archive refer to cold history instead of copying it, such as while cold storage is down. The "
    "archive cannot be restored if those objects are lost.",
)
@server_options
def backup(
    target: ClusterTarget,
    archive: ArchivePath,
    follow: bool,
    check: bool,
    keep_days: int | None,
    complete: bool,
    refers_to_cold: bool,
) -> None:
    """Back up a running cluster to an archive.

    Copies everything that the cluster has logged into ARCHIVE, which is a folder or `s3://BUCKET/PREFIX`. A later run
    copies only the new data.
    `restore` can then create a cluster as of any time in the archive at which the groups were consistent.

    A new archive also gets a copy of the cluster's cold history, so `restore` needs nothing else.

    The command reads from followers and checks every byte as it writes. The archive keeps its previous contents until
    the copy completes. With --follow, the command also slowly rechecks the existing files of a folder.

    It needs the role `audit` and must be able to reach the nodes directly.
    """
    if follow and check:
        raise click.UsageError(
            "--check cannot be combined with --follow, which checks the archive continuously: leave --check out"
        )
    if follow and keep_days:
        raise click.UsageError(
            "--keep cannot be combined with --follow, which writes to a single archive: leave --keep out"
        )
    if complete and refers_to_cold:
        raise click.UsageError("--complete cannot be combined with --refer-to-cold: leave one of them out")
    require_no_other_backup(archive, is_rotated=bool(keep_days))  # This comes first, because the rest can be slow.
    source = BackupSource(target)
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from operations.backups.backup import BackupOptions, run_backup

    options = BackupOptions(follow, check, keep_days, complete, refers_to_cold)
    run_backup(source, archive, options, print_timestamped if follow else print_line)
