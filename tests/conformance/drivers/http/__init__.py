"""The driver for the HTTP gateway."""

import sys
from pathlib import Path

from tests.support.ports import free_address


def build(_folder: Path) -> list[str]:
    """Return the driver's command line, with the address at which its gateway will listen."""
    return [sys.executable, "-m", __name__, free_address()]
