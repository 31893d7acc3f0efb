"""Launcher for the installed server, and the only top-level package that the server installs.

The server's packages are named `engine`, `router` and `cli`, which could clash with an application's own packages. They
are therefore installed inside this package, and only processes that `posting-engine` starts put them on the import
path.
"""

import os
import sys
from pathlib import Path
from typing import Final

_HERE: Final = Path(__file__).parent
ROOT: Final = _HERE if (_HERE / "engine").is_dir() else _HERE.parents[2]
"""Folder that holds `engine`, `router`, `cli` and `client`: this package if installed, otherwise the checkout."""


def main() -> None:
    """Put the server's packages on the import path and run the command line."""
    package_paths = [str(ROOT), str(ROOT / "client")]
    sys.path[:0] = package_paths
    # Child processes search these folders first, and never their working directory.
    os.environ["PYTHONPATH"] = os.pathsep.join([*package_paths, *filter(None, [os.environ.get("PYTHONPATH")])])
    os.environ["PYTHONSAFEPATH"] = "1"
    try:
        from cli.main import main as run
    except KeyboardInterrupt:
        sys.exit("Stopped.")
    run()
