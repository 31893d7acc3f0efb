"""The `shrink` command, which returns the space that cold history has freed to the file system."""

from pathlib import Path

import click

from cli.cluster.kernels import compile_with_progress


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
    click.echo(f"the store had {old_bytes / 1e6:,.1f} MB, and now has {new_bytes / 1e6:,.1f} MB")
