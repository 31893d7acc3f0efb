"""The file operations that an archive needs, for a folder and for a bucket alike."""

import shutil
from pathlib import Path
from typing import Final

from engine.config import S3_SCHEME
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import is_dir, is_file
from engine.storage.archive.bucket_paths import BucketPath, parse_bucket_url
from engine.storage.files import sync_folder, sync_parent, write_durably

type ArchivePath = Path | BucketPath

DELETING_SUFFIX: Final = ".leaving"
"""The suffix of a folder that is being deleted."""


def parse_archive_path(text: str) -> ArchivePath:
    """Return the folder or the bucket prefix that a text names. Raises `EngineStopped`."""
    return parse_bucket_url(text) if text.startswith(S3_SCHEME) else Path(text)


def has_file(path: ArchivePath) -> bool:
    """Return whether a file exists. Raises `OSError` or `BucketFailed` if that cannot be determined."""
    return is_file(path) if isinstance(path, Path) else path.has_object()


def read_file(path: ArchivePath) -> bytes:
    """Return a file's contents. Raises `FileNotFoundError` or `EngineStopped`.

    A failed read is not reported as damage, because callers replace a damaged file or continue without it.
    """
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise
    except OSError as error:
        advice = "check its permissions and its disk, or use another copy of the archive"
        raise EngineStopped(ExitCode.FAILED, f"{path} cannot be read ({error.strerror}): {advice}") from error


def store_file(path: ArchivePath, data: bytes) -> None:
    """Create or replace a file atomically and durably, together with its folder."""
    if isinstance(path, BucketPath):
        path.write_bytes(data)
        return
    path.parent.mkdir(exist_ok=True)
    sync_parent(path.parent)
    write_durably(path, data)


def delete_file(path: ArchivePath) -> None:
    """Delete a file if it exists."""
    if isinstance(path, Path):
        path.unlink(missing_ok=True)
    elif path.has_object():  # A bucket with versioning stores a marker for every deletion.
        path.delete()


def list_entries(folder: ArchivePath) -> list[ArchivePath]:
    """Return the entries of a folder by name, or none if the folder is missing. A bucket lists only prefixes."""
    if isinstance(folder, BucketPath):
        return sorted(folder.list_folders(), key=lambda entry: entry.name)
    return [*sorted(folder.iterdir())] if is_dir(folder) else []


def delete_folder(folder: ArchivePath, last_name: str) -> None:
    """Delete a folder if it exists, so that an interrupted deletion can be found and finished.

    A local folder first gets `DELETING_SUFFIX`. A bucket cannot rename, so it keeps the object `last_name` to the end.
    """
    if isinstance(folder, BucketPath):
        for name in sorted(folder.list_objects(), key=lambda name: name == last_name):
            (folder / name).delete()
    elif is_dir(folder):
        shutil.rmtree(folder.rename(folder.with_name(folder.name + DELETING_SUFFIX)))
        sync_folder(folder.parent)
