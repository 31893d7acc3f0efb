"""Reads the runbook, so that a test that causes a fault can run the command that the runbook advises."""

import re
import shlex

from tests.support.paths import ROOT

COMMAND = re.compile(r"`posting-engine ([^`]+)`")


def alarms_told() -> dict[str, str]:
    """Return the runbook's section for each alert, by the alert's name without its prefix."""
    page = (ROOT / "docs/reference/runbook.md").read_text()
    return dict(re.findall(r"^### (\w+)\n(.+?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL))


def advised(*alarms: str) -> list[str]:
    """Return the arguments of the first command in these alerts' sections, which must all advise the same one."""
    told = alarms_told()
    (words,) = {COMMAND.findall(told[alarm])[0] for alarm in alarms}
    return shlex.split(words)
