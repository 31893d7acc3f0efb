"""Runs `posting-engine up` as a subprocess, for commands that need a temporary cluster."""

import json
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from operations.common.child_process import stop_process
from operations.local_cluster.kernels import compile_with_progress
from operations.local_cluster.up_state import READY_S_MAX

STOP_S_MAX: Final = 60
POLL_PAUSE_S: Final = 0.05


class UpProcess:
    """A context manager that runs a folder's cluster in a `posting-engine up` subprocess."""

    def __init__(self, folder: Path, *options: str, program: Path | None = None) -> None:
        """Prepare the command without starting it. The output of `up` goes to up.txt in the folder.

        `program` is the `posting-engine` command of another release, which then runs the cluster.
        """
        self._ready_file, self._output = folder / "ready.json", folder / "up.txt"
        arguments = ["--folder", str(folder), "--ready-file", str(self._ready_file), *options]
        self._command = [*([sys.executable, "-m", "cli"] if program is None else [str(program)]), "up", *arguments]
        self.state: dict[str, Any] = {}
        """The cluster's addresses and process ids, as `up --ready-file` reported them when the cluster first served."""
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        """Start the cluster and wait until it serves. Raises `EngineStopped` if it does not."""
        compile_with_progress()  # Compiling can take longer than the startup timeout.
        self._ready_file.unlink(missing_ok=True)  # It may be left from an earlier run.
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # The caller handles Ctrl-C and then stops the cluster.
            )
        try:
            self.state = self._wait_until_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop the cluster."""
        self.stop()

    def stop(self) -> int:
        """Stop the cluster with SIGTERM if it is running, and return the exit status of `up`."""
        if self._process is None:
            return ExitCode.OK
        process, self._process = self._process, None
        return process.returncode if stop_process(process, STOP_S_MAX) else ExitCode.FAILED

    def _wait_until_ready(self) -> dict[str, Any]:
        deadline_s = time.monotonic() + READY_S_MAX
        while not exists(self._ready_file):
            has_exited = self._process is None or self._process.poll() is not None
            if has_exited or time.monotonic() > deadline_s:
                lines = self._output.read_text(errors="replace").strip().splitlines() or ["it printed nothing"]
                raise EngineStopped(ExitCode.FAILED, f"the cluster did not start: {lines[-1]}")
            time.sleep(POLL_PAUSE_S)
        state: dict[str, Any] = json.loads(self._ready_file.read_text())
        return state
