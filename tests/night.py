"""The page that an operator opens at night: tests that make a fault take the command from it."""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[1]
COMMAND = re.compile(r"`posting-engine ([^`]+)`")


def alarms_told() -> dict[str, str]:
    """Return what the page for the night says of each alarm."""
    rows = re.findall(
        r"^\| (`[A-Z][a-zA-Z`, ]+`) \|(.+)\|$", (ROOT / "docs/operating/faults.md").read_text(), re.MULTILINE
    )
    return {name: row for names, row in rows for name in re.findall(r"`([A-Z][a-z]\w+)`", names)}


def advised(*alarms: str) -> list[str]:
    """Return the words of the command for an alarm, or for several that have the same."""
    told = alarms_told()
    (words,) = {COMMAND.findall(told[alarm])[0] for alarm in alarms}
    return shlex.split(words)
