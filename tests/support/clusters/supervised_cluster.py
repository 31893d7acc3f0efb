"""Runs `posting-engine up` as a real process."""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

WAIT_S_MAX = 120


class Up:
    """A running `posting-engine up` process."""

    def __init__(self, folder: Path, *before: str, replicas: int = 1, groups: int = 1) -> None:
        """Start the process. `before` is an optional wrapper command that runs it."""
        self.folder = folder
        self.ready = folder / "ready.json"
        self.output = folder / "up.txt"
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [
                    *before,
                    sys.executable,
                    "-m",
                    "cli",
                    "up",
                    "--groups",
                    str(groups),
                    "--replicas",
                    str(replicas),
                    "--folder",
                    str(folder / "c"),
                    "--ready-file",
                    str(self.ready),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def state(self) -> dict[str, Any]:
        self.wait_for(self.ready.exists)
        state: dict[str, Any] = json.loads(self.ready.read_text())
        return state

    def wait_for(self, condition: Any) -> None:
        deadline = time.monotonic() + WAIT_S_MAX
        while not condition():
            assert self.process.poll() is None, self.output.read_text()
            assert time.monotonic() < deadline, self.output.read_text()
            time.sleep(0.05)
