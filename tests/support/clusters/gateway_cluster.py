"""Runs a cluster with an HTTP gateway, as `posting-engine up --http` starts it."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import httpx

from postingengine.testing import executable
from tests.support.ports import free_port

WAIT_S_MAX: Final = 180.0


def wait_for(condition: Callable[[], object]) -> None:
    """Wait until the condition holds, or fail the test."""
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not condition():
        assert time.monotonic() < deadline_s, "the condition never held"
        time.sleep(0.05)


def read_events(response: httpx.Response) -> Iterator[dict[str, Any]]:
    """Yield the data of each server-sent event, and check that its cursor follows as its `id`."""
    event = None
    for line in response.iter_lines():
        if line.startswith("data: "):
            event = json.loads(line.removeprefix("data: "))
        elif event is not None:
            assert line == f"id: {event['cursor']}"
            yield event
            event = None


class GatewayCluster:
    """A running `up --http`."""

    def __init__(self, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.folder, self.process = folder, process

    def state(self) -> dict[str, Any]:
        """Return the current contents of the ready file."""
        return dict(json.loads((self.folder / "ready.json").read_text()))

    @property
    def url(self) -> str:
        return str(self.state()["gateway"]["url"])

    def connect(self, **options: Any) -> httpx.Client:
        return httpx.Client(base_url=self.url, timeout=WAIT_S_MAX, trust_env=False, **options)

    def run(self, *arguments: str) -> str:
        """Run a command against the cluster, and return its output."""
        command = [executable(), *arguments, "--folder", str(self.folder)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout


@contextmanager
def gateway_cluster(folder: Path, *options: str) -> Iterator[GatewayCluster]:
    """Run `up --http` with the given options, and require that it stops cleanly."""
    ready_file, log_file = folder / "ready.json", folder / "up.txt"
    command = [executable(), "up", "--folder", str(folder), "--ready-file", str(ready_file), "--http", str(free_port())]
    with log_file.open("wb") as log:
        process = subprocess.Popen([*command, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        wait_for(lambda: ready_file.exists() or process.poll() is not None)
        assert process.poll() is None, log_file.read_text()
        yield GatewayCluster(folder, process)
    finally:
        process.terminate()
        process.wait(WAIT_S_MAX)
    gateway_log = (folder / "logs/gateway.log").read_text()
    assert process.returncode == 0, log_file.read_text() + gateway_log
    assert "Traceback" not in gateway_log, gateway_log
