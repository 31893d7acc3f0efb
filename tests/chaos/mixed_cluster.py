"""A test cluster in which chosen processes run an earlier release or have a planted bug."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support.processes.cluster import Cluster
from tests.support.processes.fork_server import MAIN_MODULE_VARIABLE
from tests.support.processes.forked_servers import Forked


class MixedCluster(Cluster):
    """A `Cluster` whose processes need not all run the code under test."""

    def _begin(self) -> None:
        super()._begin()
        self.programs: dict[str, str | Path] = {}
        """The planted patch or the release's source folder with which a process starts, keyed by the process's name."""

    def plant(self, patch: str, *names: str) -> None:
        """Give the named processes one of the patches in `tests.chaos.planted`, from their next start on."""
        self.programs |= dict.fromkeys(names, patch)

    def start_process(
        self, name: str, arguments: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes] | Forked:
        """Start the process with its entry in `programs`, or with the code under test if it has none."""
        program = self.programs.get(name)
        if isinstance(program, Path):
            return Forked(arguments, self.folder / f"{name}.txt", environment, release=program)
        if program is not None:
            arguments, environment = [program, *arguments], {**environment, MAIN_MODULE_VARIABLE: "tests.chaos.planted"}
        return super().start_process(name, arguments, environment)
