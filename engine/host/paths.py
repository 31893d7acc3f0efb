"""Tests of paths that distinguish a missing file from a file that cannot be examined.

`Path.exists`, `Path.is_dir` and `Path.is_file` return False after any error, and `Path.glob` skips unreadable folders.
A wrong owner or a failing disk would then look like lost data, or like a first start. The functions here raise
`OSError` unless the path is known to be missing.
"""

import stat
from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path exists, following symbolic links. Raises `OSError` if that cannot be determined."""
    return _read_mode(path) is not None


def is_dir(path: Path) -> bool:
    """Return whether a path is a folder. Raises `OSError` if that cannot be determined."""
    return stat.S_ISDIR(_read_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file. Raises `OSError` if that cannot be determined."""
    return stat.S_ISREG(_read_mode(path) or 0)


def list_matching(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted entries of a folder whose names match a glob pattern, or none if the folder is missing.

    Raises `OSError` if the folder cannot be listed.
    """
    return sorted(path for path in folder.iterdir() if path.match(pattern)) if is_dir(folder) else []


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return None
