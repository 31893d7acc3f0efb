"""Starts a real engine for your own tests, by default one replica and a router in a temporary folder.

    with Engine() as engine:
        client = engine.client()
        client.create_account(Account(alice, ledger=engine.ledger("EUR")))

The server package `posting-engine` must be installed as well, because this module runs its executable. With pytest, the
fixture `posting_engine` provides one engine for the whole session.
"""

import json
import mmap
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, TypedDict

import grpc

from postingengine.aio import TIMEOUT_S, AsyncClient
from postingengine.common import real_time
from postingengine.sync import Client
from postingengine.v1.admin_service_pb2 import ListOpenRequest
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub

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
CLOCK_OFFSET_FILE: Final = "test-clock"
"""The file in the cluster's folder that holds the clock's offset in nanoseconds, as a native 64-bit integer."""
LATEST_TIME: Final = datetime(2200, 1, 1, tzinfo=UTC)
EXPIRY_S_MAX: Final = 60.0
"""Longest time that `advance_time` waits for the engine to release expired reservations."""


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
    - `test_clock`: allow `advance_time`.
    """

    def __init__(
        self,
        *,
        ledgers: Sequence[str] = LEDGERS,
        replicas: int = 1,
        groups: int = 1,
        secure: bool = False,
        test_clock: bool = False,
    ) -> None:
        self._ledgers, self._replicas, self._groups = tuple(ledgers), replicas, groups
        self._secure, self._has_test_clock = secure, test_clock
        self._clock_offset = timedelta()
        self._gateway: subprocess.Popen[bytes] | None = None
        self._gateway_url = ""
        self.certificates: Certificates = {}
        """The `ca`, `cert` and `key` arguments for clients of a secure engine. Set by `start`."""
        self._clients: list[Client] = []
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self.address = ""
        """The router's host:port. Set by `start`."""
        self.node_process_ids: tuple[int, ...] = ()
        """Process ids of the nodes at startup. A node that you kill is restarted with a new id."""

    def __enter__(self) -> Engine:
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
        processes, self._gateway, self._process = (self._gateway, self._process), None, None
        for process in filter(None, processes):
            _stop(process)
        self._clock_offset = timedelta()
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
                f"the engine has no ledger {code}, only {', '.join(codes)}: list every ledger in Engine(ledgers=...)"
            )
        return codes.index(code) + 1

    @property
    def gateway_url(self) -> str:
        """The URL of an HTTP gateway for this engine, such as `http://127.0.0.1:40123`. Its first use starts it.

        Raises `EngineNotStarted` if the gateway fails to start. A secure engine has no gateway, because it accepts no
        tokens.
        """
        if self._gateway is None:
            self._launch_gateway()
        return self._gateway_url

    def now(self) -> datetime:
        """Return the engine's current time in UTC, which includes every call of `advance_time`."""
        return datetime.fromtimestamp(real_time.time_ns() / 1e9, UTC) + self._clock_offset

    def advance_time(self, duration: timedelta) -> None:
        """Move the engine's clock forward, and wait until the reservations that expire in that time are released.

        The clock keeps running afterwards, and cannot be set back. Raises ValueError for a negative duration, and
        RuntimeError if the engine has no test clock.
        """
        if not self._has_test_clock:
            raise RuntimeError("this engine's clock cannot be advanced: create it with Engine(test_clock=True)")
        if not isinstance(duration, timedelta):
            raise TypeError(f"the duration must be a timedelta, such as timedelta(hours=1); got {duration!r}")
        if not timedelta() <= duration <= LATEST_TIME - self.now():
            raise ValueError(f"time can only move forward, and not beyond {LATEST_TIME:%Y-%m-%d}; got {duration!r}")
        offset = self._clock_offset + duration
        # One store through a mapping, so that no server reads half of the new offset.
        with (
            (self.folder / CLOCK_OFFSET_FILE).open("r+b") as file,
            mmap.mmap(file.fileno(), 0) as memory,
            memoryview(memory).cast("Q") as offset_ns,
        ):
            offset_ns[0] = offset // timedelta(microseconds=1) * 1000
            self._clock_offset, now_ns = offset, real_time.time_ns() + offset_ns[0]
        self._wait_for_expiries(now_ns)

    def _wait_for_expiries(self, now_ns: int) -> None:
        deadline_s = real_time.monotonic() + EXPIRY_S_MAX
        with self._open_channel() as channel:
            while _has_overdue_reservation(AdminServiceStub(channel), now_ns):
                if real_time.monotonic() > deadline_s:
                    raise TimeoutError(
                        f"the clock was advanced, but an expired reservation is still open {EXPIRY_S_MAX:.0f} s "
                        "later: see the engine's logs"
                    )
                time.sleep(LOOK_S)

    def _open_channel(self) -> grpc.Channel:
        options = [("grpc.enable_http_proxy", 0)]
        if not self._secure:
            return grpc.insecure_channel(self.address, options)
        ca, key, cert = self.certificates["ca"], self.certificates["key"], self.certificates["cert"]
        credentials = grpc.ssl_channel_credentials(ca.read_bytes(), key.read_bytes(), cert.read_bytes())
        return grpc.secure_channel(self.address, credentials, options)

    def _launch_gateway(self) -> None:
        log = self.folder.parent / "gateway.txt"
        with socket.create_server(("127.0.0.1", 0)) as free_port:
            address = f"127.0.0.1:{free_port.getsockname()[1]}"
        # These variables would point the gateway at another cluster.
        environment = {
            name: value
            for name, value in os.environ.items()
            if name not in ("POSTING_ENGINE_SERVER", "POSTING_ENGINE_CA")
        }
        with log.open("wb") as output:
            gateway = subprocess.Popen(
                [executable(), "gateway", "--folder", str(self.folder), "--listen", address],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            deadline_s = real_time.monotonic() + START_S_MAX
            while f"http://{address}" not in log.read_text():
                if gateway.poll() is not None or real_time.monotonic() > deadline_s:
                    raise EngineNotStarted(f"the gateway did not start: {log.read_text()[-LOG_TAIL_CHARACTERS:]}")
                time.sleep(LOOK_S)
        except BaseException:
            _stop(gateway)
            raise
        self._gateway, self._gateway_url = gateway, f"http://{address}"

    def _launch(self, folder: Path) -> None:
        ready_file, log = folder / "ready.json", folder / "log.txt"
        options = [option for ledger in self._ledgers for option in ("--ledger", ledger)]
        path_options = ["--folder", str(folder / "cluster"), "--ready-file", str(ready_file)]
        size = ["--groups", str(self._groups), "--replicas", str(self._replicas)]
        if self._has_test_clock:
            options.append("--test-clock")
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
        deadline_s, copied_characters = real_time.monotonic() + START_S_MAX, 0
        while not ready.exists():
            has_exited = self._process is None or self._process.poll() is not None
            output = log.read_text()
            if has_exited or real_time.monotonic() > deadline_s:
                reason = output[-LOG_TAIL_CHARACTERS:] or f"it printed nothing for {START_S_MAX:.0f} s"
                raise EngineNotStarted(f"the engine did not start: {reason}")
            if len(output) > copied_characters:
                print(output[copied_characters:], end="", file=sys.stderr, flush=True)
                deadline_s, copied_characters = real_time.monotonic() + START_S_MAX, len(output)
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


def _has_overdue_reservation(admin: AdminServiceStub, now_ns: int) -> bool:
    request = ListOpenRequest()
    while True:
        page = admin.ListOpen(request, timeout=real_time.to_grpc_timeout(EXPIRY_S_MAX))
        if any(0 < reservation.deadline <= now_ns for reservation in page.reservations):
            return True
        if not page.next_page_token:
            return False
        request.page_token = page.next_page_token


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Stop the process with SIGTERM, and kill it if it does not exit in time."""
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(STOP_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
