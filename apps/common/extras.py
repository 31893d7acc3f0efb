"""Libraries that an extra installs: the modules that stand on them, and how users get them."""

import importlib
import sys
from pathlib import Path
from typing import Any, Final

from engine.exit_codes import EngineStopped, ExitCode

CHECKOUT: Final = Path(__file__).resolve().parents[2]
TARGETS: Final = {"kafka": "relay", "nats": "relay", "parquet": "relay"}
"""Of the Makefile, where they are not named as the extra: one brings what all relays need."""


def import_extra(module: str, extra: str) -> Any:
    """Import a module; raises `EngineStopped` where its library is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        words = f"{error.name or error} is not installed: {how_to_install(extra)} installs it"
        raise EngineStopped(ExitCode.USAGE, words) from error


def how_to_install(extra: str) -> str:
    """Return the command that brings an extra into this environment: that of a checkout has no pip of its own."""
    if Path(sys.prefix).resolve() == CHECKOUT / ".venv":
        return f"`make {TARGETS.get(extra, extra)}` in {CHECKOUT}"
    return f"`pip install 'posting-engine[{extra}]'`"
