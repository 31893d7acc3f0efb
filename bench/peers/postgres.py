"""Adapter for PostgreSQL in the comparison benchmark: a primary and two synchronous standbys, called with psycopg."""

import asyncio
import os
import shutil
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import psycopg
from psycopg.adapt import Dumper
from psycopg.pq import Format

from bench.cluster import stop, working_folder
from bench.harness.balances import Ids
from bench.peers.peer import DEADLINE_S, BlockingPoster, Call, Certificates, NotPosted, Poster, Servers
from bench.postgres_server import NOT_INSTALLED, find_postgres_bin, non_root_prefix
from engine.core.formats.records import Kind, Words, extract_kinds
from engine.rpc.tls.certificates import certificate_paths
from operations.common.cluster_file import LOOPBACK, find_free_ports
from operations.local_cluster.certificates import CertificateSpec, issue_certificates

CONNECTIONS_MAX: Final = 32
"""Connection pool size. Further callers share connections, because each connection costs a server process."""
START_S_MAX: Final = 30
SCHEMA: Final = Path(__file__).with_name("postgres.sql")
SETTINGS: Final = {
    "listen_addresses": LOOPBACK,
    "max_connections": "100",
    "shared_buffers": "512MB",
    "max_wal_size": "8GB",
    "checkpoint_timeout": "30min",
    "wal_buffers": "64MB",
    "jit": "off",
}
"""Server settings tuned for this load: no checkpoint during a measurement, and no JIT compilation per batch."""
STANDBYS: Final = ("one", "two")

POST: Final = "SELECT post(%b, %b, %b, %b)"
POST_BATCH: Final = "SELECT post_batch(%b, %b, %b, %b, %b)"
COMMIT_BATCH: Final = "SELECT commit_batch(%b, %b)"
TOOK_EFFECT: Final = 1
_ARRAY_HEADER: Final = np.dtype(
    [("dimensions", ">i4"), ("nulls", ">i4"), ("type", ">u4"), ("count", ">i4"), ("first", ">i4")]
)
"""Header of an array in PostgreSQL's binary format. Each value follows, prefixed by its length."""


class Uuids(NamedTuple):
    """A `uuid[]` value in PostgreSQL's binary format."""

    data: bytes


class Bigints(NamedTuple):
    """A `bigint[]` value in PostgreSQL's binary format."""

    data: bytes


class Uuid(NamedTuple):
    """A `uuid` value in PostgreSQL's binary format."""

    data: bytes


class _BinaryDumper(Dumper):
    """A psycopg dumper for values that are already in binary format."""

    format = Format.BINARY

    def dump(self, obj: Any) -> bytes:
        """Return the value's bytes unchanged."""
        data: bytes = obj.data
        return data


def _dumper(name: str) -> type[_BinaryDumper]:
    type_info = psycopg.adapters.types[name.removesuffix("[]")]
    return type("Dumper", (_BinaryDumper,), {"oid": type_info.array_oid if name.endswith("[]") else type_info.oid})


DUMPERS: Final = {Uuids: _dumper("uuid[]"), Bigints: _dumper("int8[]"), Uuid: _dumper("uuid")}


class Statement(NamedTuple):
    """A SQL call of one ledger function, with its arguments and transfer count."""

    query: str
    values: tuple[Any, ...]
    rows: int


def encode_array(values: npt.NDArray[Any], name: str) -> bytes:
    """Encode values of 8 or 16 bytes, shape (n,), as a PostgreSQL binary array of the named type."""
    head = np.array([(1, 0, psycopg.adapters.types[name].oid, len(values), 1)], _ARRAY_HEADER)
    items = np.empty(len(values), [("bytes", ">i4"), ("value", values.dtype)])
    items["bytes"], items["value"] = values.dtype.itemsize, values
    return head.tobytes() + items.tobytes()


def _encode_uuids(words: npt.NDArray[np.uint64]) -> Uuids:
    """Encode ids, shape (n, 2), as a `uuid[]`."""
    return Uuids(encode_array(np.ascontiguousarray(words).view("V16").ravel(), "uuid"))


class PostgresPeer:
    """Calls the ledger defined in `postgres.sql` through a connection string."""

    def __init__(self, conninfo: str) -> None:
        self.conninfo = conninfo

    def prepare_call(self, words: Words) -> Call:
        """Build the SQL call that posts, reserves or commits these packed transfers, with binary arguments."""
        kind = int(extract_kinds(words[:1, 15])[0])
        if kind == Kind.COMMIT:
            return Statement(COMMIT_BATCH, (_encode_uuids(words[:, 0:2]), _encode_uuids(words[:, 8:10])), len(words))
        if len(words) == 1:
            row = words[0]
            ids = (Uuid(row[column : column + 2].tobytes()) for column in (0, 2, 4))
            return Statement(POST, (*ids, int(row[6])), 1)
        arrays = (_encode_uuids(words[:, 0:2]), _encode_uuids(words[:, 2:4]), _encode_uuids(words[:, 4:6]))
        amounts = Bigints(encode_array(words[:, 6].astype(">i8"), "int8"))
        return Statement(POST_BATCH, (*arrays, amounts, 1 if kind == Kind.POST else 2), len(words))

    @asynccontextmanager
    async def callers(self, count: int) -> AsyncIterator[Sequence[Poster]]:
        """Yield `count` callers that share a pool of at most `CONNECTIONS_MAX` connections."""
        free_connections = [await self._connect() for _ in range(min(count, CONNECTIONS_MAX))]
        # The semaphore admits callers in arrival order.
        connections, turn = tuple(free_connections), asyncio.Semaphore(len(free_connections))

        async def post(call: Statement) -> None:
            async with turn:
                connection = free_connections.pop()
                try:
                    cursor = await connection.execute(call.query, call.values, prepare=True, binary=True)
                    _require_posted(await cursor.fetchone(), call.rows)
                finally:
                    free_connections.append(connection)

        try:
            yield [post] * count
        finally:
            for connection in connections:
                await connection.close()

    @contextmanager
    def blocking_caller(self) -> Iterator[BlockingPoster]:
        """Yield a blocking caller with its own connection."""
        with psycopg.connect(self.conninfo, autocommit=True) as connection:
            _register_dumpers(connection)

            def post(call: Statement) -> None:
                _require_posted(
                    connection.execute(call.query, call.values, prepare=True, binary=True).fetchone(), call.rows
                )

            yield post

    async def create_accounts(self, ids: Ids) -> None:
        """Insert one row per account."""
        async with await self._connect() as connection:
            await connection.execute("INSERT INTO accounts (id) SELECT unnest(%b)", [_encode_uuids(ids)])
            await connection.execute("ANALYZE accounts")

    async def balances(self, ids: Ids) -> npt.NDArray[np.int64]:
        """Read the net balances in the order of `ids`."""
        query = """SELECT credits - debits FROM unnest(%b) WITH ORDINALITY AS asked (asked_id, place)
            JOIN accounts ON id = asked_id ORDER BY place"""
        async with await self._connect() as connection:
            cursor = await connection.execute(query, [_encode_uuids(ids)], binary=True)
            return np.array(await cursor.fetchall(), np.int64).ravel()

    async def _connect(self) -> psycopg.AsyncConnection[Any]:
        connection = await psycopg.AsyncConnection.connect(self.conninfo, autocommit=True)
        _register_dumpers(connection)
        return connection


def _register_dumpers(connection: psycopg.BaseConnection[Any]) -> None:
    for value_type, dumper in DUMPERS.items():
        connection.adapters.register_dumper(value_type, dumper)


def _require_posted(answer: Any, rows: int) -> None:
    outcomes = answer[0] if isinstance(answer[0], list) else [answer[0]]
    if outcomes.count(TOOK_EFFECT) != rows:
        raise NotPosted(f"outcomes {sorted(set(outcomes))}")


def create_certificates(folder: Path) -> Certificates:
    """Issue a server certificate in a subfolder, with the same kind of key as the engine's certificates."""
    name, certificate_folder = "postgresql", folder / "certificates"
    issue_certificates(certificate_folder, name, [CertificateSpec(name, (LOOPBACK,))], days=1)
    return Certificates(None, *certificate_paths(certificate_folder, name))


@contextmanager
def server_folder() -> Iterator[Path]:
    """Yield a temporary folder for the data of any system, which PostgreSQL can enter as a non-root user."""
    with working_folder() as folder:
        folder.chmod(0o755)
        yield folder


@contextmanager
def run_postgres(folder: Path, certificates: Certificates | None = None) -> Iterator[Servers[PostgresPeer]]:
    """Run the installed PostgreSQL as a primary with two standbys. Raise RuntimeError if a server does not start.

    With a server's `certificates`, the callers and the standbys connect with TLS.
    """
    bin_folder = find_postgres_bin()
    if bin_folder is None:
        raise RuntimeError(NOT_INSTALLED)
    with ExitStack() as stack:
        cluster = _PostgresRunner(bin_folder, folder, stack)
        ports = find_free_ports(1 + len(STANDBYS))
        flags = ("--username=books", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync")
        cluster.run("initdb", *flags, "-D", "primary")
        tls_settings = _install_certificates(certificates, folder) if certificates else {}
        pids = {"primary": cluster.start("primary", ports[0], {"cluster_name": "primary", **tls_settings})}
        primary = f"host={LOOPBACK} port={ports[0]} user=books sslmode={'require' if certificates else 'disable'}"
        for name, port in zip(STANDBYS, ports[1:], strict=True):
            source = f"{primary} application_name={name}"
            cluster.run("pg_basebackup", "-d", source, "-D", name, "-R", "-X", "stream", "-c", "fast", "--no-sync")
            pids[f"standby {name}"] = cluster.start(name, port, {"cluster_name": name})
        _open_ledger(ports[0])
        os.sync()  # This is faster than syncing each of the new files.
        yield Servers(PostgresPeer(f"{primary} dbname=postgres connect_timeout=10"), pids, folder)


def _install_certificates(certificates: Certificates, folder: Path) -> dict[str, str]:
    """Copy the certificate and key to files that belong to the server's user, and return the settings for them."""
    settings, owner = {"ssl": "on"}, folder.stat()
    for name, source in (("ssl_cert_file", certificates.cert), ("ssl_key_file", certificates.key)):
        settings[name] = shutil.copy(str(source), str(folder / name))
        shutil.chown(settings[name], owner.st_uid, owner.st_gid)
    return settings


class _PostgresRunner:
    """Runs PostgreSQL programs in one working folder."""

    def __init__(self, bin_folder: Path, folder: Path, stack: ExitStack) -> None:
        self._programs, self._folder, self._stack = bin_folder, folder, stack
        # The programs look for TLS files in their home folder, and fail if they cannot enter that folder.
        self._as_owner = [*non_root_prefix(folder), "env", f"HOME={folder}"]

    def run(self, program: str, *arguments: str) -> None:
        """Run a PostgreSQL program to completion. Raise RuntimeError with its output if it fails."""
        process = subprocess.run(
            [*self._as_owner, self._programs / program, *arguments],
            cwd=self._folder,
            capture_output=True,
            check=False,
            timeout=DEADLINE_S,
        )
        if process.returncode:
            raise RuntimeError(f"{program} failed: {process.stderr.decode(errors='replace')[-2000:]}")

    def start(self, name: str, port: int, settings: Mapping[str, str]) -> int:
        """Start a server, wait until it accepts connections, and return its pid. The exit stack stops it."""
        options = [f"--{key}={value}" for key, value in {**SETTINGS, **settings, "port": str(port)}.items()]
        output = self._stack.enter_context((self._folder / f"{name}.txt").open("wb"))
        process = subprocess.Popen(
            [*self._as_owner, self._programs / "postgres", "-D", name, "-k", self._folder, *options],
            cwd=self._folder,
            stdout=output,
            stderr=output,
        )
        self._stack.callback(stop, process, signal.SIGQUIT)  # The data is deleted, so it needs no checkpoint.
        until_s = time.monotonic() + START_S_MAX
        while True:
            try:
                psycopg.connect(f"host={LOOPBACK} port={port} user=books dbname=postgres connect_timeout=5").close()
                return process.pid
            except psycopg.OperationalError:
                if process.poll() is not None or time.monotonic() > until_s:
                    log_tail = (self._folder / f"{name}.txt").read_text()[-2000:]
                    raise RuntimeError(f"PostgreSQL did not start: {log_tail}") from None
                time.sleep(0.05)


def _open_ledger(port: int) -> None:
    """Create the tables, then let every commit wait until one standby has synced it."""
    with psycopg.connect(f"host={LOOPBACK} port={port} user=books dbname=postgres", autocommit=True) as connection:
        connection.execute(SCHEMA.read_bytes())
        connection.execute(f"ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 ({', '.join(STANDBYS)})'".encode())
        connection.execute("SELECT pg_reload_conf()")
        until_s = time.monotonic() + START_S_MAX
        synchronous_standbys = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum'"
        while connection.execute(synchronous_standbys).rowcount < len(STANDBYS):
            if time.monotonic() > until_s:
                raise RuntimeError("the standbys of PostgreSQL did not become synchronous")
            time.sleep(0.05)
