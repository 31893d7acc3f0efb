"""Runs the locally installed PostgreSQL in a temporary folder for tests."""

import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

from bench.postgres_server import NOT_INSTALLED, find_postgres_bin, non_root_prefix
from tests.support.ports import free_address

START_S_MAX = 60.0
PASSWORD = "of the tests"
ENCODED = PASSWORD.replace(" ", "%20")


class PostgresServer:
    """A PostgreSQL server that can be crashed and restarted, with superuser `books` and database `postgres`."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self.folder, self._programs = folder, programs
        self.port = int(free_address().rpartition(":")[2])
        self.url = f"postgresql://books:{ENCODED}@127.0.0.1:{self.port}/postgres"
        self._process: subprocess.Popen[bytes] | None = None
        self._as_owner = non_root_prefix(folder)
        secret = folder / "password"
        secret.write_text(PASSWORD)
        secret.chmod(0o644)
        how = ["--username=books", "--auth=scram-sha-256", f"--pwfile={secret}", "--no-sync", "--encoding=UTF8"]
        made = subprocess.run(
            [*self._as_owner, programs / "initdb", "--locale=C", *how, folder / "data"],
            capture_output=True,
            check=False,
        )
        assert made.returncode == 0, made.stderr.decode()

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        settings = {"port": self.port, "listen_addresses": "127.0.0.1", "fsync": "off", "shared_buffers": "16MB"}
        options = [f"--{name}={value}" for name, value in settings.items()]
        with (self.folder / "log.txt").open("ab") as log:
            self._process = subprocess.Popen(
                [*self._as_owner, self._programs / "postgres", "-D", self.folder / "data", "-k", self.folder, *options],
                stdout=log,
                stderr=log,
            )
        until_s = time.monotonic() + START_S_MAX
        while True:
            try:
                self.connect().close()
                return
            except psycopg.OperationalError:
                assert time.monotonic() < until_s, (self.folder / "log.txt").read_text()
                time.sleep(0.05)

    def crash(self) -> None:
        """Stop the server immediately, without a checkpoint, so that the next start runs crash recovery."""
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(signal.SIGQUIT)
            process.wait(START_S_MAX)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.url, autocommit=True, connect_timeout=10)

    def rows(self, query: str) -> list[Any]:
        with self.connect() as connection:
            return connection.execute(query).fetchall()  # type: ignore[arg-type]


@contextmanager
def postgres_server() -> Iterator[PostgresServer]:
    """Run a server until the block exits. Skips the test if PostgreSQL is not installed."""
    found = find_postgres_bin()
    if found is None:
        pytest.skip(NOT_INSTALLED)
    with tempfile.TemporaryDirectory(prefix="posting-engine-pg-") as folder:
        server = PostgresServer(found, Path(folder))
        try:
            server.start()
            yield server
        finally:
            server.crash()
