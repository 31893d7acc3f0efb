"""The commands that maintain cold history: `shrink` and `repair-cold`."""

from pathlib import Path

import click

from engine.config import load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.paths import ArchivePath
from operations.local_cluster.kernels import compile_with_progress
from operations.options.common import archive_argument


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
def shrink(folder: Path) -> None:
    """Free the disk space of history that is now cold.

    FOLDER is the data folder of a stopped replica. The command copies the store without its unused pages, and then
    replaces the store in one step, so an interruption is harmless. The disk must have room for the copy.
    """
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from engine.storage.snapshot import shrink_store

    old_bytes, new_bytes = shrink_store(folder)
    click.echo(f"the store and read models had {old_bytes / 1e6:,.1f} MB, and now have {new_bytes / 1e6:,.1f} MB")


@click.command("repair-cold")
@archive_argument
@click.option(
    "--config",
    type=click.Path(dir_okay=False, path_type=Path),
    required=True,
    help="The cluster.yml that names the cold storage.",
)
def repair_cold(archive: ArchivePath, config: Path) -> None:
    """Check cold storage, and repair it from a backup.

    Reads every object that had been moved when ARCHIVE was last updated, and writes the missing and damaged objects
    again. The cluster may keep running. Objects that were already cold when ARCHIVE began are left out if ARCHIVE only
    refers to them.
    """
    cluster = load_config(config)
    compile_with_progress()
    from engine.storage.archive.manifest import newest_archive, read_manifest
    from engine.storage.cold.cold_storage import open_cold_storage
    from engine.storage.cold.repair import repair_objects

    if (storage := open_cold_storage(cluster)) is None:
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"{config} has no `cold_history` section: name the cluster.yml of a cluster that uses cold storage",
        )
    checked_count = repaired_count = 0
    for name, was_repaired in repair_objects(newest_archive(archive), storage):
        checked_count, repaired_count = checked_count + 1, repaired_count + was_repaired
        if was_repaired:
            click.echo(f"repaired {name}")
    click.echo(f"objects checked: {checked_count}; repaired: {repaired_count}")
    if read_manifest(newest_archive(archive)).refers_to_cold_storage:
        message = (
            f"{archive} has no copy of the objects that were already in cold storage when the archive was created, so "
            "they were not checked"
        )
        raise EngineStopped(
            ExitCode.INCOMPLETE,
            f"{message}: use an older archive or one made without `backup --refer-to-cold`, or check the objects with "
            "`verify` on this archive",
        )
