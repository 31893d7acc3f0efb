"""Locates the installed PostgreSQL server programs and runs them as a non-root user."""

import os
import shutil
from pathlib import Path
from typing import Final

DEBIAN_POSTGRES_FOLDER: Final = Path("/usr/lib/postgresql")
NOT_INSTALLED: Final = "PostgreSQL's server is not installed: Debian's package is postgresql"


def find_postgres_bin() -> Path | None:
    """Return the folder with `initdb` and `postgres`: from PATH, else Debian's newest version, else None."""
    initdb = shutil.which("initdb")
    if initdb:
        return Path(initdb).resolve().parent
    initdb_paths = sorted(DEBIAN_POSTGRES_FOLDER.glob("*/bin/initdb"), key=lambda path: int(path.parts[-3]))
    return initdb_paths[-1].parent if initdb_paths else None


def non_root_prefix(folder: Path) -> list[str]:
    """Return the command prefix that runs PostgreSQL as a non-root user, because it refuses to run as root.

    If this process is root, `folder` is handed over to the user `nobody`. The `user` argument of `subprocess` is not
    used, because it forks, and forking can hang a process that has used gRPC.
    """
    if os.getuid():
        return []
    shutil.chown(folder, "nobody", "nogroup")
    return ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
