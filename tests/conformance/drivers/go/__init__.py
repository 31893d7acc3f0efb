"""The driver for the Go client."""

from pathlib import Path

from tests.support.clients.builds import build_go, run_go


def build(_folder: Path) -> list[str]:
    """Return the driver's command line."""
    return [str(build_go() / "driver")]


def build_released(folder: Path, checkout: Path) -> list[str]:
    """Compile the driver of an earlier release against this client, and return the driver's command line."""
    sources = map(str, checkout.glob("tests/conformance/drivers/go/*.go"))
    run_go(build_go(), "build", "-o", str(folder / "driver"), *sources)
    return [str(folder / "driver")]
