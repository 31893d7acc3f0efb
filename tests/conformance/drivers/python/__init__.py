"""The driver for the Python client."""

import sys
from pathlib import Path


def build(_folder: Path) -> list[str]:
    """Return the driver's command line."""
    return [sys.executable, "-m", __name__]
