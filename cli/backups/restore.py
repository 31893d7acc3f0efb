"""The `restore` command, which creates a new cluster from a backup archive."""

import secrets
from pathlib import Path
from typing import TYPE_CHECKING

import click

from apps.common.cluster_file import (
    FILE_NAME,
    REPLICA_NAMES,
    ClusterShape,
    ExistingCluster,
    new_cluster_text,
    replica_folder,
)
from apps.common.output import print_line
from apps.common.values import NS_PER_US, describe_restored_data, format_timestamp
from cli.backups.staging import staged_cluster
from cli.cluster.kernels import compile_with_progress
from cli.options import (
    TIME,
    archive_argument,
    new_folder_option,
    plain_option,
    port_option,
    replicas_option,
    routers_option,
)
from cli.security.certs import append_security_section, print_start_instructions, was_secure
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.files import write_durably

if TYPE_CHECKING:
    from engine.storage.archive.manifest import ArchiveManifest
    from engine.storage.archive.tail import Tails


@click.command()
@archive_argument
@new_folder_option
@click.option("--at", "at_ns", type=TIME, help="Restore as of this time (UTC). Defaults to the end of the archive.")
@replicas_option
@routers_option
@port_option
@plain_option
def restore(
    archive: Path, folder: Path, at_ns: int | None, replicas: int, routers: int, port: int | None, plain: bool
) -> None:
    """Create a new cluster from a backup archive.

    ARCHIVE is a folder that `backup` wrote. The new cluster gets its own id, so it never mixes with the old cluster's
    processes and files.

    Writes that were acknowledged after the restored time are missing. Callers must send them again with the same ids.

    Start the cluster with `posting-engine up --folder FOLDER`. If the old cluster was secure, create certificates
    first.
    """
    folder = folder.resolve()
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from engine.storage.archive.manifest import (
        newest_archive,
        read_manifest,
    )
    from engine.storage.archive.tail import extend_with_tails, read_tails

    archive = newest_archive(archive)
    manifest = read_manifest(archive)
    tails = read_tails(archive, manifest)
    until_ns = _choose_restore_time(archive, extend_with_tails(manifest, tails), at_ns)
    manifest = manifest.with_groups_serving_at(until_ns)
    beyond = at_ns is None and any(group.group in tails for group in manifest.groups)
    with staged_cluster(folder, archive) as staging_folder:
        shape = ClusterShape(len(manifest.groups), replicas, routers, port)
        secure = _build_cluster_folder(
            staging_folder, archive, manifest, until_ns, shape, tails, beyond=beyond, plain=plain
        )
    print_line(f"Restored a new cluster in {folder}, with {describe_restored_data(until_ns, beyond=beyond)}.")
    print_line(
        "Later writes may be missing, even if they were acknowledged: callers must resend them with the same ids."
    )
    print_line("Stop the old cluster before you start this one, because their books cannot be merged.")
    print_start_instructions(folder, secure=secure)


def _choose_restore_time(archive: Path, manifest: "ArchiveManifest", at_ns: int | None) -> int:
    """Return the time to restore to: the requested time, or the last earlier time that is consistent across all
    groups.
    """
    first_ns, last_ns = manifest.first_ns, manifest.last_ns
    require(
        bool(manifest.groups), ExitCode.DATA_MISSING, f"{archive} is empty: its first backup did not end, run it again"
    )
    until_ns = manifest.last_consistent_time(last_ns if at_ns is None else at_ns)
    if not first_ns <= until_ns <= last_ns:
        earliest_time = format_timestamp(
            -(-first_ns // NS_PER_US) * NS_PER_US
        )  # Round up, because times print in microseconds.
        latest_time = format_timestamp(manifest.last_consistent_time(last_ns))
        requested_time = format_timestamp(last_ns if at_ns is None else at_ns)
        message = (
            f"{archive} cannot be restored to {requested_time}: "
            f"choose a time from {earliest_time} to {latest_time} with --at"
        )
        raise EngineStopped(ExitCode.REFUSED, message)
    return until_ns


def _build_cluster_folder(
    folder: Path,
    archive: Path,
    manifest: "ArchiveManifest",
    until_ns: int,
    shape: ClusterShape,
    tails: "Tails",
    *,
    beyond: bool,
    plain: bool,
) -> bool:
    """Create every replica's data folder and the new cluster.yml. Return whether the old cluster was secure."""
    from engine.service.restore import restore as restore_groups

    groups, cluster_id = tuple(group.group for group in manifest.groups), secrets.token_hex(16)
    layout = {
        group: {name: folder / replica_folder(group, name) for name in REPLICA_NAMES[: shape.replicas]}
        for group in groups
    }

    def print_progress(line: str) -> None:
        click.echo(line, err=True)

    settings = restore_groups(archive, manifest, until_ns, cluster_id, layout, print_progress, tails, beyond=beyond)
    text = new_cluster_text(settings.ledgers, shape, ExistingCluster(cluster_id, settings.hash_seed, groups))
    secure = was_secure(archive, settings)
    write_durably(folder / FILE_NAME, (append_security_section(text) if secure and not plain else text).encode())
    return secure
