"""A test cluster in which chosen processes run an earlier release or have a planted bug."""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.processes.cluster import LOADER, Cluster
from tests.support.processes.fork_server import MAIN_MODULE_VARIABLE
from tests.support.processes.forked_servers import Forked

PLANTED_COMMAND = (sys.executable, "-m", "tests.chaos.planted")


class MixedCluster(Cluster):
    """A `Cluster` whose processes need not all run the code under test."""

    def _begin(self) -> None:
        super()._begin()
        self.programs: dict[str, Sequence[str] | Path] = {}
        """The command or the release's source folder with which a process starts, keyed by the name of the process."""

    def plant(self, bug: str, *names: str) -> None:
        """Give the named processes one of the bugs in `tests.chaos.planted`, from their next start on."""
        self.programs |= dict.fromkeys(names, (*PLANTED_COMMAND, bug))

    def start_process(
        self, name: str, arguments: list[str], environment: Mapping[str, str]
    ) -> "subprocess.Popen[bytes] | Forked":
        """Start the process with its entry in `programs`, or with the code under test if it has none."""
        if name not in self.programs:
            return super().start_process(name, arguments, environment)
        if isinstance(release := self.programs[name], Path):
            return Forked(arguments, self.folder / f"{name}.txt", environment, release=release)
        *program, bug = self.programs[name]
        if tuple(program) == PLANTED_COMMAND and LOADER not in environment:
            return super().start_process(name, [bug, *arguments], {**environment, MAIN_MODULE_VARIABLE: program[-1]})
        command, variables = [*self.programs[name], *arguments], {**os.environ, **environment}
        with (self.folder / f"{name}.txt").open("ab") as output:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=variables)
