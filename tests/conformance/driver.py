"""Runs a driver process and exchanges JSON lines with it."""

import json
import queue
import subprocess
import threading
from pathlib import Path
from typing import Any, Final

from tests.support.paths import ROOT

Json = dict[str, Any]

CALL_TIMEOUT_MS: Final = 60_000
RESPONSE_S_MAX: Final = 120.0
EXIT_S_MAX: Final = 30.0


class Driver:
    """A running driver. Its standard error goes to the file `log`, which is shown if the driver stops responding."""

    def __init__(self, command: list[str], log: Path) -> None:
        self._log = log
        with log.open("ab") as errors:
            self._process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, encoding="utf-8"
            )
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read_lines, daemon=True)
        self._reader.start()
        self._connection: Json = {}
        self.pending = 0
        """The number of commands whose responses have not been received."""

    def _read_lines(self) -> None:
        with self._process.stdout as output:
            for line in output:
                self._lines.put(line)
        self._lines.put("")

    def send(self, op: str, **fields: object) -> None:
        """Send a command without waiting for its response."""
        self.pending += 1
        print(json.dumps({"op": op, **fields}, ensure_ascii=False), file=self._process.stdin, flush=True)

    def receive(self) -> Json:
        """Return the response to the oldest pending command."""
        try:
            line = self._lines.get(timeout=RESPONSE_S_MAX)
        except queue.Empty:
            line = ""
        if not line:
            self._lines.put("")  # Later scenarios then fail at once instead of waiting again.
            raise RuntimeError(
                f"the driver did not respond (exit code {self._process.poll()})\n{self._log.read_text()}"
            )
        self.pending -= 1
        return json.loads(line)

    def call(self, op: str, **fields: object) -> Json:
        """Send a command and return its response."""
        self.send(op, **fields)
        return self.receive()

    def connect(self, *servers: str, timeout_ms: int = CALL_TIMEOUT_MS, **options: object) -> None:
        """Replace the driver's client, unless it already has these settings."""
        connection = {"servers": servers, "timeout_ms": timeout_ms, **options}
        if connection != self._connection:
            response = self.call("connect", **connection)
            assert response == {}, response
            self._connection = connection

    def read_log(self) -> str:
        """Return the driver's standard error so far."""
        return self._log.read_text()

    def close(self) -> None:
        """End the driver's input, and kill the driver if it does not exit."""
        try:
            self._process.stdin.close()
            self._process.wait(EXIT_S_MAX)
        finally:
            self._process.kill()
            self._process.wait()
            self._reader.join(EXIT_S_MAX)
