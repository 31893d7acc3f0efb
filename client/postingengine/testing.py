"""Starts a real engine for your own tests, by default one replica and a router in a temporary folder.

    with Engine() as engine:
        client = engine.client()
        client.create_account(Account(alice, ledger=engine.ledger("EUR")))

The server package `posting-engine` must be installed as well, because this module runs its executable. With pytest, the
fixture `posting_engine` provides one engine for the whole session.
"""

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypedDict

from postingengine.aio import TIMEOUT_S, AsyncClient
from postingengine.sync import Client

COMMAND: Final = "posting-engine"
LEDGERS: Final = ("EUR:2", "USD:2")
START_S_MAX: Final = 120.0
"""Longest time that a starting engine may print nothing. It reports slow steps, such as compiling on first use."""
STOP_S_MAX: Final = 60.0
"""Timeout for stopping the engine.

It exceeds the time that `posting-engine up` allows its routers and nodes to drain.
"""
LOOK_S: Final = 0.02
LOG_TAIL_CHARACTERS: Final = 2000


class EngineNotStarted(RuntimeError):
    """Raised if the test engine fails to start. The message ends with the engine's last output."""


class Certificates(TypedDict, total=False):
    """Paths of the CA certificate, client certificate and client key for a secure test engine."""

    ca: Path
    """The certificate of the authority that the client trusts."""
    cert: Path
    """The client's certificate."""
    key: Path
    """The client's private key."""


class Engine:
    """A real cluster in a temporary folder, for use in tests as a context manager.

    - `ledgers`: one "CODE:SCALE" string per ledger. Ledgers are numbered from 1.
    - `replicas`: the number of replicas per group.
    - `groups`: the number of groups.
    - `secure`: require TLS, with generated certificates.
    """

    def __init__(
        self, *, ledgers: Sequence[str] = LEDGERS, replicas: int = 1, groups: int = 1, secure: bool = False
    ) -> None:
        self._ledgers, self._replicas, self._groups = tuple(ledgers), replicas, groups
        self._secure = secure
        self.certificates: Certificates = {}
        """The `ca`, `cert` and `key` arguments for clients of a secure engine. Set by `start`."""
        self._clients: list[Client] = []
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self.address = ""
        """The router's host:port. Set by `start`."""
        self.node_process_ids: tuple[int, ...] = ()
        """Process ids of the nodes at startup. A node that you kill is restarted with a new id."""

    def __enter__(self) -> "Engine":
        """Start the engine and return it."""
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the engine."""
        self.stop()

    def start(self) -> None:
        """Start the engine and wait until it accepts requests. Raise `EngineNotStarted` if it fails."""
        self._folder = tempfile.TemporaryDirectory(prefix="posting-engine-")
        try:
            self._launch(Path(self._folder.name))
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Close the clients from `client()`, stop the engine and delete its folder. Idempotent."""
        while self._clients:
            self._clients.pop().close()
        process, self._process = self._process, None
        if process is not None:
            _stop(process)
        folder, self._folder = self._folder, None
        if folder is not None:
            folder.cleanup()

    def client(self, *, timeout_s: float = TIMEOUT_S) -> Client:
        """Return a blocking client for this engine. It is closed when the engine stops."""
        client = Client(self.address, timeout_s=timeout_s, **self.certificates)
        self._clients.append(client)
        return client

    @property
    def folder(self) -> Path:
        """The cluster's folder, for commands that take `--folder`. Raises `EngineNotStarted` before `start`."""
        if self._folder is None:
            raise EngineNotStarted("the engine has no folder before it is started: use it as a context manager")
        return Path(self._folder.name) / "cluster"

    def async_client(self, *, timeout_s: float = TIMEOUT_S) -> AsyncClient:
        """Return an asyncio client of this engine, to be used as a context manager."""
        return AsyncClient(self.address, timeout_s=timeout_s, **self.certificates)

    @property
    def groups(self) -> int:
        """The number of groups."""
        return self._groups

    def ledger(self, code: str) -> int:
        """Return the number of the ledger with this code. Raise ValueError if there is none."""
        codes = [ledger.split(":")[0] for ledger in self._ledgers]
        if code not in codes:
            raise ValueError(
                f"the engine has no ledger {code}, only {', '.join(codes)}: name all in Engine(ledgers=...)"
            )
        return codes.index(code) + 1

    def _launch(self, folder: Path) -> None:
        ready_file, log = folder / "ready.json", folder / "log.txt"
        options = [option for ledger in self._ledgers for option in ("--ledger", ledger)]
        path_options = ["--folder", str(folder / "cluster"), "--ready-file", str(ready_file)]
        size = ["--groups", str(self._groups), "--replicas", str(self._replicas)]
        if self._secure:
            options.append("--secure")
            certificate_folder = folder / "cluster" / "certificates"
            cert, key = certificate_folder / "client-operator.pem", certificate_folder / "client-operator.key"
            self.certificates = {"ca": certificate_folder / "ca.pem", "cert": cert, "key": key}
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                [executable(), "up", *size, *path_options, *options],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=output,
            )
        self._wait_until_ready(ready_file, log)
        state = json.loads(ready_file.read_text())
        self.address = str(state["router"])
        self.node_process_ids = tuple(int(node["pid"]) for node in state["nodes"])

    def _wait_until_ready(self, ready: Path, log: Path) -> None:
        """Wait until the ready file exists, copying the engine's output to standard error."""
        deadline_s, copied_characters = time.monotonic() + START_S_MAX, 0
        while not ready.exists():
            has_exited = self._process is None or self._process.poll() is not None
            output = log.read_text()
            if has_exited or time.monotonic() > deadline_s:
                reason = output[-LOG_TAIL_CHARACTERS:] or f"it printed nothing for {START_S_MAX:.0f} s"
                raise EngineNotStarted(f"the engine did not start: {reason}")
            if len(output) > copied_characters:
                print(output[copied_characters:], end="", file=sys.stderr, flush=True)
                deadline_s, copied_characters = time.monotonic() + START_S_MAX, len(output)
            time.sleep(LOOK_S)


def executable() -> str:
    """Return the path of `posting-engine`, next to this interpreter or on the PATH. Raise `EngineNotStarted` if
    absent.
    """
    sibling_path = Path(sys.executable).parent / COMMAND
    path = str(sibling_path) if sibling_path.exists() else shutil.which(COMMAND)
    if path is None:
        raise EngineNotStarted(f"there is no {COMMAND} on the PATH: install the package posting-engine")
    return path


def _stop(process: "subprocess.Popen[bytes]") -> None:
    """Stop the process with SIGTERM, and kill it if it does not exit in time."""
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(STOP_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
