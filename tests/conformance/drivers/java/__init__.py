"""The driver for the Java client."""

from pathlib import Path

from tests.support.clients.builds import java_command


def build(_folder: Path) -> list[str]:
    """Return the driver's command line."""
    return java_command("Driver")
