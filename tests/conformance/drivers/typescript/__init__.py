"""The driver for the TypeScript client."""

import shutil
from pathlib import Path

from tests.support.clients.typescript_client import build_client


def build(folder: Path) -> list[str]:
    """Build the client, and put the driver into its package so that the driver can import the client by name."""
    return ["node", shutil.copy(Path(__file__).with_name("driver.mjs"), build_client(folder))]


def build_released(folder: Path, checkout: Path) -> list[str]:
    """Compile the typed tests of an earlier release against this client, and return the driver's command line."""
    package = build_client(folder, tests=checkout / "client/typescript/test")
    return ["node", shutil.copy(checkout / "tests/conformance/drivers/typescript/driver.mjs", package)]
