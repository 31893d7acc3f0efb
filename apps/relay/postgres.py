"""The PostgreSQL sink: events become rows, in one transaction with the place behind them, so that each counts once."""

import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import sql
from psycopg.adapt import Dumper
from psycopg.pq import Format

from apps.relay.entry_order import EntryOrder, add_times
from apps.relay.postgres_tables import ACCOUNTS, ASKED, ENTRIES, REFUSALS, TRANSFERS, prepare
from apps.relay.redaction import HIDDEN
from apps.relay.rows import (
    MOVES,
    TRANSFER_COLUMNS,
    TRANSFER_KINDS,
    asked_of,
    is_refusal,
    moment,
    names_of,
    or_none,
    refusal_row,
    texts_of,
    transfer_row,
)
from apps.relay.runner import Merger, Sink, SinkAway
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, Client, Event, EventBatch, EventKind, Fault, Flag, IdBytes
from postingengine.ids import NO_ID
from postingengine.v1.admin_service_pb2 import BusinessDay

QUOTED_INPUT: Final = re.compile(r'(?<= )"(?![=\]:/]" ).*')
"""The rest of a libpq syntax error from its first quotation of the URL, which may include the password."""
MISPLACED_PASSWORD: Final = (
    "the error is not shown, because it may quote the password; in a password, write @ as %40 and / as %2F"
)
CONNECT_S_MAX: Final = 10
SILENT_MS_MAX: Final = 25_000
"""For a machine to acknowledge what was sent there. Keepalives are only sent while nothing else is: without this, one
that is gone would be waited for a quarter of an hour."""
PATIENCE: Final = {
    "connect_timeout": CONNECT_S_MAX,
    "application_name": "posting-engine relay",
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": SILENT_MS_MAX,
    "client_encoding": "UTF8",  # by default that of the database: of SQL_ASCII, texts would come as bytes
}
"""Of a connection, where its URL says nothing else."""
SESSION: Final = f"""
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 5;
    SET tcp_keepalives_count = 3;
    SELECT set_config(name, '{SILENT_MS_MAX}', false) FROM pg_settings WHERE name = 'tcp_user_timeout'
"""
"""By these the server lets go of a relay whose machine is gone, and another one takes over."""
LOCK_SESSION: Final = "SELECT pg_try_advisory_lock(hashtextextended(%s, 0))"
BEGIN_WORK: Final = """
    SELECT set_config('lock_timeout', '10s', true), set_config('idle_in_transaction_session_timeout', '60s', true),
        set_config('search_path', quote_ident(%s) || ', pg_catalog', true), {}(hashtextextended(%s, 0))
"""
"""The same lock. Behind a pool it is had for each transaction alone: there the cursor decides between relays."""
ADD_DAYS: Final = "INSERT INTO closed_days SELECT * FROM unnest(%s::date[], %s::bigint[]) ON CONFLICT DO NOTHING"
DAYS_AGAIN_S: Final = 60.0
SET_REMAINING: Final = """
    UPDATE transfers SET remaining = new.remaining
    FROM unnest(%b::uuid[], %b::integer[], %b::numeric[]) AS new(id, group_number, remaining)
    WHERE transfers.id = new.id AND transfers.group_number = new.group_number
"""
SET_EXPIRED: Final = """
    UPDATE transfers SET expired_at = new.expired_at
    FROM unnest(%b::uuid[], %b::integer[], %b::timestamptz[]) AS new(id, group_number, expired_at)
    WHERE transfers.id = new.id AND transfers.group_number = new.group_number
"""
UNNAMED: Final = "SELECT id FROM accounts WHERE name IS NULL LIMIT 1000"
SET_ASKED: Final = sql.SQL(
    "UPDATE accounts SET ({0}) = ({1}) FROM unnest(%b::uuid[], {2}) AS new(id, {0}) WHERE accounts.id = new.id"
).format(
    sql.SQL(", ").join(map(sql.Identifier, ASKED)),
    sql.SQL(", ").join(sql.Identifier("new", one) for one in ASKED),
    sql.SQL(", ").join(sql.SQL(f"%b::{kind}[]") for kind in ASKED.values()),
)
FORGET_NAMES: Final = "UPDATE accounts SET name = NULL WHERE id = ANY(%b::uuid[])"
NAMES_S_MAX: Final = 0.5
"""At a time: with many accounts, events would wait."""
ASKED_S_MAX: Final = 15.0
"""For the engine to tell names: a transaction is open meanwhile."""
GROUP: Final = TRANSFER_COLUMNS.index("group")
TIMES: Final = slice(TRANSFER_COLUMNS.index("timestamp"), TRANSFER_COLUMNS.index("effective_at") + 1)
MARKS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
"""What an update of an account replaces."""


class IdDumper(Dumper):
    """Writes the 16 bytes of an id as a `uuid`."""

    format = Format.BINARY
    oid = psycopg.adapters.types["uuid"].oid

    def dump(self, obj: Any) -> bytes:
        """Return them."""
        return bytes(obj)


@dataclass(slots=True)
class Held:
    """An account as its row has it."""

    ledger: int
    code: int = 0
    flags: AccountFlag = AccountFlag.NONE
    overdraft_limit: int = 0
    reference: bytes | None = None
    version: int = 0
    created_at: datetime | None = None
    debits_posted: int = 0
    credits_posted: int = 0
    debits_reserved: int = 0
    credits_reserved: int = 0
    entries: int = 0
    reference_text: str | None = None
    description: str | None = None
    last_entry_ns: int = 0
    asked: tuple[object, ...] = (None,)
    """The values of `ASKED`, as they were read; the name is None until the engine is asked for them."""

    def row(self, id: bytes) -> tuple[Any, ...]:
        """Return the values of `ACCOUNTS`, flags as one text."""
        flags = ",".join(names_of(self.flags))
        return (
            *(id, self.ledger, self.code, flags, self.overdraft_limit, self.reference, self.version, self.created_at),
            *(self.debits_posted, self.credits_posted, self.debits_reserved, self.credits_reserved, self.entries),
            *(self.reference_text, self.description, self.last_entry_ns),
        )


class Reservation(NamedTuple):
    """Names one: callers may have given one id to payments of two groups."""

    id: bytes
    group: int


@dataclass(slots=True)
class Rows:
    """What a batch changes."""

    accounts: dict[bytes, Held]
    """All that it names."""
    remaining: dict[Reservation, int]
    """Of the reservations that it follows."""
    payers: dict[bytes, dict[int, bytes]] = field(default_factory=dict)
    """By id and group, the account debited of each of these."""
    expired: dict[Reservation, datetime] = field(default_factory=dict)
    transfers: list[list[Any]] = field(default_factory=list)
    entries: list[tuple[Any, ...]] = field(default_factory=list)
    refusals: list[tuple[Any, ...]] = field(default_factory=list)
    late: dict[bytes, int] = field(default_factory=dict)
    """Accounts with entries that were booked before others, and when the first of these was."""

    def take(self, event: Event) -> None:
        """Count one event."""
        kind = event.kind
        if is_refusal(event):
            self.refusals += [refusal_row(event)] if kind in TRANSFER_KINDS else []
        elif kind is EventKind.CREATE_ACCOUNT:
            self._create(event)
        elif kind is EventKind.UPDATE_ACCOUNT:
            account = self._account(event.debit, event.ledger)
            account.flags = account.flags & ~MARKS | AccountFlag(event.flags) & MARKS
            account.overdraft_limit, account.version = event.amount, account.version + 1
            account.asked = (None,)
        elif kind is EventKind.EXPIRE:
            ended = self._followed(event, event.id)
            self._hold(event, ended, -self.remaining[ended])
            self.expired[ended] = moment(event.timestamp)
        elif kind in TRANSFER_KINDS:
            self._transfer(event)

    def _create(self, event: Event) -> None:
        account = self._account(event.id, event.ledger)
        account.code, account.flags, account.overdraft_limit = event.code, AccountFlag(event.flags), event.amount
        account.reference, account.created_at, account.version = or_none(event.reference), moment(event.timestamp), 1
        account.reference_text, account.description = texts_of(event)

    def _transfer(self, event: Event) -> None:
        kind = event.kind
        if kind is EventKind.RESERVE:
            made = Reservation(event.id, event.group)
            self.remaining[made] = 0
            self.payers.setdefault(event.id, {})[event.group] = event.debit
            self._hold(event, made, event.amount)
        elif kind in (EventKind.RELEASE, EventKind.COMMIT):
            followed = self._followed(event, event.followed)
            left = self.remaining[followed]
            keeps_rest = kind is EventKind.COMMIT and event.flags & Flag.KEEP_REST
            self._hold(event, followed, -min(event.amount, left) if keeps_rest else -left)
        row = transfer_row(event)
        if kind in MOVES:
            debited, credited = event.debit, event.credit
            if kind is EventKind.REVERSE:
                debited, credited = credited, debited
            self._enter(event, debited, credited, "DEBIT", row[TIMES])
            self._enter(event, credited, debited, "CREDIT", row[TIMES])
        self.transfers.append([*row, None])

    def know(self, more: "Rows") -> None:
        """Add accounts and reservations that are not known yet."""
        self.accounts = more.accounts | self.accounts
        self.remaining = more.remaining | self.remaining
        for id, payers in more.payers.items():
            self.payers[id] = payers | self.payers.get(id, {})

    def _followed(self, event: Event, id: IdBytes) -> Reservation:
        """Return the reservation of an id that an event follows: its own group told of it, or the one in which its
        accounts were before another group was added."""
        payers = self.payers.get(id, {})
        if event.group in payers:
            return Reservation(id, event.group)
        for group, payer in payers.items():
            if payer == event.debit:
                return Reservation(id, group)
        words = f"table transfers lacks the reservation {id}, which somebody deleted"
        raise SinkAway(f"{words}: put it back, or drop the schema to have all of it made anew")

    def _hold(self, event: Event, reservation: Reservation, amount: int) -> None:
        """Let a reservation hold more, or less."""
        self.remaining[reservation] += amount
        self._account(event.debit, event.ledger).debits_reserved += amount
        self._account(event.credit, event.ledger).credits_reserved += amount

    def _enter(self, event: Event, account: bytes, other: bytes, side: str, times: tuple[Any, ...]) -> None:
        held = self._account(account, event.ledger)
        held.entries += 1
        if side == "DEBIT":
            held.debits_posted += event.amount
        else:
            held.credits_posted += event.amount
        balance, time_ns = held.credits_posted - held.debits_posted, event.timestamp
        self.entries.append((account, held.entries, event.id, side, event.amount, balance, other, *times, time_ns))
        if time_ns <= held.last_entry_ns:
            self.late[account] = min(time_ns, self.late.get(account, time_ns))
        held.last_entry_ns = max(time_ns, held.last_entry_ns)

    def _account(self, id: bytes, ledger: int) -> Held:
        """Return an account, also one whose own event is still to come, from another group."""
        found = self.accounts.get(id)
        if found is None:
            found = self.accounts[id] = Held(ledger)
        return found


class Postgres(Sink):
    """Keeps tables of accounts, transfers and entries in one schema. Of several relays one writes; the others wait."""

    def __init__(
        self, url: str, schema: str, client: Client, closed_days: Callable[[], Sequence[BusinessDay]] = tuple
    ) -> None:
        """Nothing is connected yet. Raises `EngineStopped` for what is no URL. `client`: asks the engine, and
        so does `closed_days`, which raises `EngineStopped`."""
        self._target = target_of(url)
        self._schema, self._client, self._closed_days = schema, client, closed_days
        self._lock, self._days_due_s = f"posting-engine relay {schema}", math.inf
        self._was_overtaken = False
        """Whether another relay moved the cursor: this one stands by for as long as it moves."""
        self._connection: psycopg.Connection[Any] | None = None
        self._order: EntryOrder | None = None
        self._merger = Merger()
        self._cursor: str | None = None
        self._ledgers: Set[int] = frozenset()

    def open(self) -> str | None:
        """See `Sink`."""
        self._merger, known = Merger(), self._cursor
        connection = self._connection = connect(self._target)
        try:
            if connection.execute("SELECT pg_backend_pid()").fetchone() == (connection.info.backend_pid,):  # no pool
                connection.execute(SESSION)
                self._require_only(connection.execute(LOCK_SESSION, [self._lock]))
            with self._working("pg_try_advisory_xact_lock"):
                prepare(connection, self._schema)
                (self._cursor,) = connection.execute("SELECT cursor FROM relay").fetchone() or (None,)
            if self._was_overtaken and self._cursor != known:
                raise self._stands_by()
            self._was_overtaken, self._days_due_s = False, -math.inf
            if self._cursor is None:  # else once the engine has known the cursor: it may be another cluster's
                self._write_settings()
            with self._working():
                add_times(connection, self._client)
                self._order = EntryOrder(connection)
        except psycopg.Error as error:
            raise self._away(error) from error
        return self._cursor

    @contextmanager
    def _working(self, lock: str = "pg_advisory_xact_lock") -> Iterator["psycopg.Connection[Any]"]:
        """Yield the connection within a transaction, which leaves nothing behind: a pool may lend it to others then."""
        connection = self._connection
        if connection is None:
            raise SinkAway("PostgreSQL is not connected")
        try:
            with connection.transaction():
                self._require_only(connection.execute(BEGIN_WORK.format(lock), [self._schema, self._lock]))
                yield connection
        except psycopg.Error as error:
            raise self._away(error) from error

    def write(self, batch: EventBatch) -> None:
        """See `Sink`."""
        self._write_names()  # of accounts in batches before: a name is logged a moment behind its account
        if self._merger.add(batch):
            self._write_held(at_once=False)
        self.awaits_mark = bool(self._merger)

    def finish(self) -> None:
        """See `Sink`."""
        self._write_held(at_once=True)
        self._write_names()

    def _write_held(self, *, at_once: bool) -> None:
        """Write what is due; at_once: all that is held, with all entries in order."""
        if self._order is None:
            raise SinkAway("PostgreSQL is not connected")
        events, cursor = self._merger.take(all_of_them=at_once)
        cursor = cursor or self._cursor
        with self._working() as connection:
            moved = "UPDATE relay SET cursor = %s, updated_at = now() WHERE cursor IS NOT DISTINCT FROM %s"
            if connection.execute(moved, [cursor, self._cursor]).rowcount != 1:
                self._was_overtaken = True
                raise SinkAway(f"somebody else wrote to table {self._schema}.relay")
            self._order.keep(self._write(connection, events) if events else {}, at_once=at_once)
        self._cursor = cursor
        is_changed = any(event.kind is EventKind.SETTINGS for event in events) or time.monotonic() >= self._days_due_s
        if is_changed or not {event.ledger for event in events} <= self._ledgers:
            self._write_settings()

    def _write_names(self) -> None:
        """Write the names and limits over time of accounts that are new, or changed. No event says a name: told again,
        they would differ."""
        until_s = time.monotonic() + NAMES_S_MAX
        with suppress(Fault):  # they follow with the next events
            while time.monotonic() < until_s:
                with self._working() as connection:
                    ids = [id for (id,) in connection.execute(UNNAMED)]
                    if not ids:
                        return
                    found = self._client.accounts(ids, timeout_s=ASKED_S_MAX)
                    connection.execute(SET_ASKED, [ids, *map(list, zip(*map(asked_of, found), strict=True))])

    def close(self) -> None:
        """See `Sink`."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(psycopg.Error):
                connection.close()

    def _require_only(self, locked: "psycopg.Cursor[Any]") -> None:
        if (locked.fetchone() or (False,))[-1] is False:
            raise self._stands_by()

    def _stands_by(self) -> SinkAway:
        return SinkAway(f"another relay writes to schema {self._schema}, and this one stands by")

    def _write_settings(self) -> None:
        """Write the ledgers and closed days that the engine has. Whoever is asked may not have heard of the last change
        yet, but has once something happens in a new ledger."""
        ledgers = self._client.ledgers()
        try:
            days, self._days_due_s = self._closed_days(), math.inf
        except EngineStopped:  # no event waits for them
            days, self._days_due_s = [], time.monotonic() + DAYS_AGAIN_S
        with self._working() as connection, connection.cursor() as cursor:
            cursor.executemany(
                "INSERT INTO ledgers (ledger, code, scale) VALUES (%s, %s, %s)"
                " ON CONFLICT (ledger) DO UPDATE SET code = excluded.code, scale = excluded.scale",
                [tuple(one) for one in ledgers.values()],
            )
            cursor.execute(ADD_DAYS, [[one.date for one in days], [one.cut for one in days]])
        self._ledgers = ledgers.keys() | {0}

    def _write(self, connection: "psycopg.Connection[Any]", events: list[Event]) -> Mapping[bytes, int]:
        """Write rows; return the accounts whose entries are out of order now, and since when."""
        rows = rows_named(connection, events)
        for event in events:
            rows.take(event)
        for row in rows.transfers:
            if row[1] == EventKind.RESERVE.name:
                row[-1] = rows.remaining.pop(Reservation(row[0], row[GROUP]))
        _copy(connection, "transfers", TRANSFERS, rows.transfers)
        _copy(connection, "entries", ENTRIES, rows.entries)
        if rows.refusals:
            _copy(connection, "refusals", REFUSALS, rows.refusals)
        if rows.accounts:
            _put_accounts(connection, rows.accounts)
        if updated := [event.debit for event in events if event.kind is EventKind.UPDATE_ACCOUNT]:
            connection.execute(FORGET_NAMES, [as_ids(updated)])
        if rows.remaining:
            connection.execute(SET_REMAINING, _columns(rows.remaining))
        if rows.expired:
            connection.execute(SET_EXPIRED, _columns(rows.expired))
        return rows.late

    def _away(self, error: psycopg.Error) -> SinkAway:
        if is_lost(error):
            return SinkAway(f"PostgreSQL is away: {first_line(error)}")
        if isinstance(error, psycopg.errors.UntranslatableCharacter):
            words = f"the database cannot keep each text, and the relay waits at one: {first_line(error)}"
            return SinkAway(f"{words}: name a database made WITH ENCODING 'UTF8'")
        return SinkAway(f"PostgreSQL refuses the relay's work in schema {self._schema}: {first_line(error)}")


def target_of(url: str) -> dict[str, Any]:
    """Return what to connect with. Raises `EngineStopped` for what is no URL."""
    try:
        named = psycopg.conninfo.conninfo_to_dict(url)
    except psycopg.ProgrammingError as error:
        reason = QUOTED_INPUT.sub(f'"{HIDDEN}"', first_line(error))
        raise EngineStopped(ExitCode.USAGE, f"{reason}: write postgresql://USER@HOST/DATABASE") from None
    return {**PATIENCE, **{name: value for name, value in named.items() if value is not None}}


def connect(target: Mapping[str, Any]) -> "psycopg.Connection[Any]":
    """Connect; raises `SinkAway`."""
    try:
        connection = psycopg.connect(**target, autocommit=True, prepare_threshold=None)  # which a pool would keep
    except psycopg.Error as error:
        reason = MISPLACED_PASSWORD if _may_have_misplaced_password(target) else first_line(error)
        raise SinkAway(f"PostgreSQL lets nobody in: {reason}") from None
    connection.adapters.register_dumper(IdBytes, IdDumper)
    return connection


def _may_have_misplaced_password(target: Mapping[str, Any]) -> bool:
    """Whether an unescaped "@" or "/" may have put part of the password into a field that libpq's errors quote."""
    return any("@" in str(target.get(field, "")) for field in ("host", "port", "dbname"))


def is_lost(error: psycopg.Error) -> bool:
    """Say whether nobody answers any more, or the server ends: not that it refused something."""
    ended = (psycopg.errors.AdminShutdown, psycopg.errors.CrashShutdown, psycopg.errors.CannotConnectNow)
    return isinstance(error, ended) or (isinstance(error, psycopg.OperationalError) and error.sqlstate is None)


def rows_named(connection: "psycopg.Connection[Any]", events: Iterable[Event]) -> Rows:
    """Return the accounts and reservations that events name, as their rows are."""
    named: set[bytes] = set()
    followed: set[bytes] = set()
    for event in events:
        if event.kind is EventKind.CREATE_ACCOUNT:
            named.add(event.id)
            continue
        named.add(event.debit)
        named.add(event.credit)
        followed.add(event.id if event.kind is EventKind.EXPIRE else event.followed)
    with connection.cursor(binary=True) as cursor:
        columns = "id, group_number, debit_account, remaining"
        reserved = f"SELECT {columns} FROM transfers WHERE id = ANY(%b) AND remaining IS NOT NULL"
        cursor.execute(reserved, [as_ids(followed)])
        rows = Rows(accounts_in(connection, named), {})
        for id, group, payer, remaining in cursor:
            rows.remaining[Reservation(id.bytes, group)] = int(remaining)
            rows.payers.setdefault(id.bytes, {})[group] = payer.bytes
        return rows


def accounts_in(connection: "psycopg.Connection[Any]", ids: Iterable[bytes]) -> dict[bytes, Held]:
    """Return the accounts of these ids that have rows."""
    with connection.cursor(binary=True) as cursor:
        columns = sql.SQL(", ").join(map(sql.Identifier, (*ACCOUNTS, *ASKED)))
        cursor.execute(sql.SQL("SELECT {} FROM accounts WHERE id = ANY(%b)").format(columns), [as_ids(ids)])
        return {id.bytes: _held(*values) for id, *values in cursor}


def _held(
    ledger: int,
    code: int,
    flags: list[str],
    overdraft_limit: Any,
    reference: Any,
    version: int,
    created_at: Any,
    *rest: Any,
) -> Held:
    bits = AccountFlag.NONE
    for name in flags:
        bits |= AccountFlag[name]
    reference = None if reference is None else IdBytes(reference.bytes)
    more: tuple[Any, ...] = (*map(int, rest[:5]), *rest[5:8], rest[8:])
    own = ledger, code, bits, int(overdraft_limit), reference, version, created_at
    return Held(*own, *more)


def _copy(connection: "psycopg.Connection[Any]", table: str, columns: Mapping[str, str], rows: Iterable[Any]) -> None:
    named = sql.SQL(", ").join(map(sql.Identifier, columns))
    words = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT BINARY)").format(sql.Identifier(table), named)
    with connection.cursor() as cursor, cursor.copy(words) as copy:
        copy.set_types(list(columns.values()))
        for row in rows:
            copy.write_row(row)


def _put_accounts(connection: "psycopg.Connection[Any]", accounts: Mapping[bytes, Held]) -> None:
    """Write whole rows, new or not."""
    columns = list(ACCOUNTS)
    values = [sql.SQL("string_to_array(flags, ',')") if one == "flags" else sql.Identifier(one) for one in columns]
    arrays = [sql.SQL("%b::text[]" if one == "flags" else f"%b::{kind}[]") for one, kind in ACCOUNTS.items()]
    named = list(map(sql.Identifier, columns))
    changed = [sql.SQL("{0} = excluded.{0}").format(one) for one in named[1:]]
    comma = sql.SQL(", ")
    statement = sql.SQL(
        "INSERT INTO accounts ({0}) SELECT {1} FROM unnest({2}) AS new({0}) ON CONFLICT (id) DO UPDATE SET {3}"
    ).format(*[comma.join(one) for one in (named, values, arrays, changed)])
    rows = [held.row(IdBytes(id)) for id, held in accounts.items()]
    connection.execute(statement, [list(column) for column in zip(*rows, strict=True)])


def _columns(found: Mapping[Reservation, Any]) -> list[list[Any]]:
    """Return ids, groups, and what each of these has."""
    return [[IdBytes(one.id) for one in found], [one.group for one in found], list(found.values())]


def as_ids(ids: Iterable[bytes]) -> list[IdBytes]:
    """Return ids, but that of nothing, as a query takes them."""
    return [IdBytes(one) for one in ids if one != NO_ID]


def first_line(error: Exception) -> str:
    """Return what an error says first."""
    return str(error).strip().split("\n", 1)[0].rstrip(".")
