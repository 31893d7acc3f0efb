"""Runs a shell line of the manual."""

import re
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.support.processes import forked_servers
from tests.support.processes.fork_server import WORKING_FOLDER_VARIABLE

_PLAIN_COMMAND: Final = re.compile(r"""posting-engine ([\w\s.,:=/+@%'"-]+)(?: #.*)?""")
"""Matches a single `posting-engine` command in which the shell would expand or redirect nothing."""


def run_line(
    line: str, folder: Path, environment: Mapping[str, str], timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run a line in `folder`, whatever its exit code.

    A plain `posting-engine` command is forked, because its imports cost several times as much as its work. Bash runs
    every other line, and every line that needs a preloaded library or must not inherit one of the user's variables.
    """
    has_all_variables = forked_servers.INITIAL_ENVIRONMENT.keys() <= environment.keys()
    can_fork = has_all_variables and forked_servers.LOADER not in environment
    if can_fork and (command := _PLAIN_COMMAND.fullmatch(line.replace("\\\n", ""))):
        variables = {**environment, WORKING_FOLDER_VARIABLE: str(folder)}
        return forked_servers.run(*shlex.split(command[1]), timeout_s=timeout_s, environment=variables)
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
