"""The driver for the Go client."""

from pathlib import Path

from tests.support.clients.builds import build_go


def build(_folder: Path) -> list[str]:
    """Return the driver's command line."""
    return [str(build_go() / "driver")]
