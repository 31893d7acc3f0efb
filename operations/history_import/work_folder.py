"""The working folder of `import history`, whose batches hold the imported texts without encryption."""

import shutil
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode

WORK_FOLDER: Final = ".import"
BATCH_PREFIX: Final = "batch-"


def list_batches(cluster_folder: Path) -> list[Path]:
    """Return the folders of the imported batches."""
    return sorted((cluster_folder / WORK_FOLDER).glob(f"{BATCH_PREFIX}*"))


def delete_batches(cluster_folder: Path) -> None:
    """Delete the batches of a cluster that has started, which no import reads again. Raises `EngineStopped`."""
    for batch in list_batches(cluster_folder):
        try:
            shutil.rmtree(batch)
        except OSError as error:
            message = f"{batch} holds imported texts, and cannot be deleted ({error.strerror}): delete it yourself"
            raise EngineStopped(ExitCode.FAILED, message) from error
