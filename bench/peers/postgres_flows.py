"""Runs the flows on the PostgreSQL wallet of `postgres_flows.sql`.

Concurrent callers share a pool of asyncpg, which costs less CPU time than psycopg does under asyncio. A blocking caller
has its own psycopg connection. Both use prepared statements and the binary format.
"""

import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

import asyncpg
import numpy as np
import psycopg
from psycopg.conninfo import conninfo_to_dict

from bench.harness.balances import MISSING, Ids, IntArray
from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY, PAGE_ITEMS, FlowLedger, Leg, RequestFailed
from bench.harness.flows.wallet import PreloadBatch, Wallet
from engine.formatting import EPOCH

POOL_CONNECTIONS: Final = 16
REPLAY_S_MAX: Final = 600
SCHEMA: Final = Path(__file__).with_name("postgres_flows.sql")
SESSION_OPTIONS: Final = "-c search_path=wallet"
AFTER_PRELOAD: Final = (
    "SET maintenance_work_mem = '256MB'",
    "ALTER TABLE transfer ADD PRIMARY KEY (id)",
    "CREATE INDEX ON transfer (debit, booked_at)",
    "CREATE INDEX ON transfer (credit, booked_at)",
    "CREATE INDEX ON transfer (reference) WHERE reference IS NOT NULL",
    "CREATE INDEX ON transfer USING gin (metadata jsonb_path_ops) WHERE metadata IS NOT NULL",
    "VACUUM ANALYZE",
)
_COPY_HEADER: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_COPY_TRAILER: Final = b"\xff\xff"


def _select_page(condition: str, order: str) -> str:
    """Return a query for one page of the account $1. Each side has its own subquery, so that it reads its own index."""
    page = f"ORDER BY booked_at {order} LIMIT {PAGE_ITEMS}"
    return (
        f"(SELECT amount, * FROM transfer WHERE debit = $1 AND {condition} {page}) UNION ALL "
        f"(SELECT amount, * FROM transfer WHERE credit = $1 AND {condition} {page}) {page}"
    )


STATEMENTS: Final = {
    "post": "SELECT pay($1, $2, $3, $4)",
    "described": "SELECT pay($1, $2, $3, $4, $5, $6, $7)",
    "chain": "SELECT pay_chain($1, $2, $3, $4, $5)",
    "reserve": "SELECT reserve($1, $2, $3, $4)",
    "commit": "SELECT commit_reservation($1, $2, $3, $4, $5)",
    "pay_from": "SELECT pay_from($1, $2, $3, $4, $5, $6)",
    "commit_from": "SELECT commit_from($1, $2, $3, $4, $5, $6)",
    "balance": "SELECT posted, reserved, may_overdraw, id FROM account WHERE id = $1",
    "lookup": "SELECT amount, * FROM transfer WHERE id = $1",
    "recent": _select_page("true", "DESC"),
}
"""The statements that the Go program sends too."""
_HOLDS: Final = _select_page("is_open", "ASC")
_STATEMENT: Final = f"""
    SELECT (sum(CASE debit WHEN $1 THEN -moved ELSE moved END) OVER (ORDER BY booked_at))::bigint, *
    FROM ({_select_page("is_open IS NULL", "ASC")}) AS page (moved)"""
_PAST_BALANCE: Final = """
    SELECT posted + (
        SELECT coalesce(sum(CASE debit WHEN $1 THEN amount ELSE -amount END), 0)::bigint FROM transfer
        WHERE (debit = $1 OR credit = $1) AND booked_at > $2 AND is_open IS NULL
    ) FROM account WHERE id = $1"""


class PostgresConnector(NamedTuple):
    """Connects with a pool of asyncpg, or with one blocking connection."""

    conninfo: str
    is_blocking: bool = False
    connections: int = POOL_CONNECTIONS

    def open_blocking_connection(self) -> psycopg.Connection[Any]:
        """Return a new connection, which the caller must close."""
        return psycopg.connect(self.conninfo, autocommit=True, options=SESSION_OPTIONS)

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[FlowLedger]:
        """Yield a ledger with new connections."""
        if self.is_blocking:
            with self.open_blocking_connection() as connection, psycopg.RawCursor(connection) as cursor:

                async def fetch(query: str, *values: object) -> Sequence[Any]:
                    return cursor.execute(query, values, prepare=True, binary=True).fetchall()

                yield _PostgresLedger(fetch)
            return
        url = "postgresql://{user}@{host}:{port}/{dbname}?sslmode={sslmode}".format(**conninfo_to_dict(self.conninfo))
        async with asyncpg.create_pool(
            url,
            min_size=self.connections,
            max_size=self.connections,
            reset=_skip_reset,
            server_settings={"options": SESSION_OPTIONS},
        ) as pool:
            yield _PostgresLedger(pool.fetch)


async def _skip_reset(_connection: object) -> None:
    """Return a connection to the pool as it is, because asyncpg's default sends a query after every request."""


class PostgresSystem(NamedTuple):
    """A running primary with its standbys, as a `FlowSystem`."""

    connector: PostgresConnector

    def preload(self, wallet: Wallet) -> int:
        """Create the schema and load the wallet. Return the current time in nanoseconds after the standbys are idle."""
        with self.connector.open_blocking_connection() as connection, connection.cursor() as cursor:
            cursor.execute(SCHEMA.read_bytes())
            with cursor.copy("COPY account (id, may_overdraw, posted) FROM STDIN") as copy:
                for account, balance in zip(wallet.accounts, wallet.preloaded_balances, strict=True):
                    copy.write_row((account, account in wallet.unlimited_accounts, balance))
            with cursor.copy("COPY transfer (id, debit, credit, amount) FROM STDIN (FORMAT binary)") as copy:
                copy.write(_COPY_HEADER)
                for batch in wallet.generate_preload():
                    copy.write(_encode_copy_rows(batch))
                copy.write(_COPY_TRAILER)
            for statement in AFTER_PRELOAD:
                cursor.execute(statement)
            deadline_s = time.monotonic() + REPLAY_S_MAX
            while cursor.execute("SELECT 1 FROM pg_stat_replication WHERE replay_lsn < sent_lsn").fetchone():
                if time.monotonic() > deadline_s:
                    raise RuntimeError(f"the standbys did not replay the history in {REPLAY_S_MAX} s")
                time.sleep(0.1)
        return time.time_ns()

    def read_balances(self, ids: Ids) -> IntArray:
        """Return the posted balance and the reserved debits of each account, or `MISSING`. Shape (n, 2)."""
        with self.connector.open_blocking_connection() as connection:
            balances = {row[0]: row[1:] for row in connection.execute("SELECT id, posted, reserved FROM account")}
        return np.array([balances.get(UUID(bytes=row.tobytes()), (MISSING, MISSING)) for row in ids], np.int64)


def _encode_copy_rows(batch: PreloadBatch) -> bytes:
    """Encode transfers for a binary COPY: the number of columns, and then each value after its length."""
    count, columns = len(batch.ids), (batch.ids, batch.debits, batch.credits, batch.amounts.astype(">i8"))
    parts = [np.full(count, len(columns), ">i2")]
    for column in columns:
        parts += [np.full(count, column.itemsize, ">i4"), column]
    return np.hstack([part.view(np.uint8).reshape(count, -1) for part in parts]).tobytes()


class _PostgresLedger:
    """Implements `FlowLedger`. Reads fetch complete rows, as the engine's reads do."""

    def __init__(self, fetch: Callable[..., Awaitable[Sequence[Any]]]) -> None:
        self._fetch = fetch

    async def post(self, leg: Leg, order: str = "") -> bool:
        if order:
            texts = (order, DESCRIPTION, json.dumps({METADATA_KEY: order}))
            return any(await self._select(STATEMENTS["described"], *leg, *texts))
        return any(await self._select(STATEMENTS["post"], *leg))

    async def post_with_balances(self, leg: Leg) -> int | None:
        rows = await self._select(STATEMENTS["post"], *leg)
        return rows[0][0] if rows else None

    async def post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> bool:
        arrays = [list(column) for column in (*zip(*legs, strict=True), originals)]
        return any(await self._select(STATEMENTS["chain"], *arrays))

    async def reserve(self, leg: Leg, expires_after_s: int) -> bool:
        return any(await self._select(STATEMENTS["reserve"], *leg))

    async def commit(self, reservation: UUID, leg: Leg) -> bool:
        return any(await self._select(STATEMENTS["commit"], *leg, reservation))

    async def post_from(self, first_source: UUID, leg: Leg) -> int | None:
        parts = await self._select(STATEMENTS["pay_from"], *leg, first_source, False)
        return parts[0] if parts else None

    async def read_balance(self, account: UUID) -> int:
        return int((await self._select(STATEMENTS["balance"], account))[0])

    async def read_past_balance(self, account: UUID, time_ns: int) -> int:
        return int((await self._select(_PAST_BALANCE, account, EPOCH + timedelta(microseconds=time_ns // 1000)))[0])

    async def read_amount(self, transfer: UUID) -> int | None:
        amounts = await self._select(STATEMENTS["lookup"], transfer)
        return amounts[0] if amounts else None

    async def list_recent(self, account: UUID) -> Sequence[int]:
        return await self._select(STATEMENTS["recent"], account)

    async def list_entries(self, account: UUID) -> Sequence[int]:
        return await self._select(_STATEMENT, account)

    async def list_holds(self, account: UUID) -> Sequence[int]:
        return await self._select(_HOLDS, account)

    async def search(self, order: str, *, by_metadata: bool) -> Sequence[int]:
        condition, value = ("metadata @>", json.dumps({METADATA_KEY: order})) if by_metadata else ("reference =", order)
        query = f"SELECT amount, * FROM transfer WHERE {condition} $1 ORDER BY booked_at LIMIT {PAGE_ITEMS}"
        return await self._select(query, value)

    async def _select(self, query: str, *values: object) -> list[Any]:
        """Return the first column of a query's rows, or no rows if the request was refused."""
        try:
            return [row[0] for row in await self._fetch(query, *values)]
        except asyncpg.CheckViolationError, psycopg.errors.CheckViolation:
            return []
        except (asyncpg.PostgresError, asyncpg.InterfaceError, psycopg.Error, OSError) as error:
            raise RequestFailed(type(error).__name__) from error
