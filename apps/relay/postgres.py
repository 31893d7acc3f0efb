"""Writes the relay's events to PostgreSQL. The rows and the event cursor are committed in one transaction, so that each
event is applied exactly once.
"""

import json
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import sql
from psycopg.adapt import Dumper
from psycopg.pq import Format
from psycopg.types.json import Jsonb, set_json_dumps

from apps.relay.entry_order import EntryReorderer, backfill_booking_times
from apps.relay.joined_accounts import SELECT_INCOMPLETE_ACCOUNTS_SQL, omit_stored, read_history
from apps.relay.postgres_tables import (
    ACCOUNT_COLUMNS,
    ENTRY_COLUMNS,
    LOOKED_UP_COLUMNS,
    REFUSAL_COLUMN_TYPES,
    TRANSFER_COLUMN_TYPES,
    migrate_schema,
)
from apps.relay.rows import (
    MONEY_MOVING_KINDS,
    TRANSFER_COLUMNS,
    TRANSFER_KINDS,
    build_refusal_row,
    build_transfer_row,
    get_event_texts,
    get_name_and_limits,
    id_or_none,
    is_refusal,
    list_flag_names,
    to_datetime,
)
from apps.relay.runner import EventMerger, Sink, SinkUnavailable, StreamOutdated
from engine.exit_codes import EngineStopped, ExitCode
from engine.redaction import HIDDEN
from operations.common.cursor_binding import REBIND_ADVICE, CursorBinding
from postingengine import (
    AccountFlag,
    Client,
    ControlChanges,
    Event,
    EventBatch,
    EventKind,
    Fault,
    Flag,
    IdBytes,
)
from postingengine.account_settings import list_changed_controls
from postingengine.common.account_settings import CONTROLS
from postingengine.common.ids import NO_ID
from postingengine.following import Wanted
from postingengine.v1.admin_service_pb2 import BusinessDay

QUOTED_INPUT: Final = re.compile(r'(?<= )"(?![=\]:/]" ).*')
"""Matches a libpq URL syntax error from its first quotation of the URL onwards.

That part is hidden, because it may include the password.
"""
MISPLACED_PASSWORD: Final = (
    "the error is not shown, because it may quote the password; in a password, write @ as %40 and / as %2F"
)
CONNECT_TIMEOUT_S: Final = 10
TCP_USER_TIMEOUT_MS: Final = 25_000
"""Timeout for the remote machine to acknowledge sent data.

TCP sends keepalives only on an idle connection, so without this timeout the relay would wait about 15 minutes for a
dead machine.
"""
CONNECTION_DEFAULTS: Final = {
    "connect_timeout": CONNECT_TIMEOUT_S,
    "application_name": "posting-engine relay",
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": TCP_USER_TIMEOUT_MS,
    # The default is the database's encoding, and with SQL_ASCII text would arrive as bytes.
    "client_encoding": "UTF8",
}
"""Connection settings that apply unless the URL overrides them."""
SESSION_KEEPALIVE_SQL: Final = f"""
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 5;
    SET tcp_keepalives_count = 3;
    SELECT set_config(name, '{TCP_USER_TIMEOUT_MS}', false) FROM pg_settings WHERE name = 'tcp_user_timeout'
"""
"""Makes the server drop the session of a relay whose machine has died, so that a standby relay can take over."""
LOCK_SESSION_SQL: Final = "SELECT pg_try_advisory_lock(hashtextextended(%s, 0))"
BEGIN_TRANSACTION_SQL: Final = """
    SELECT set_config('lock_timeout', '10s', true), set_config('idle_in_transaction_session_timeout', '60s', true),
        set_config('search_path', quote_ident(%s) || ', pg_catalog', true), {}(hashtextextended(%s, 0))
"""
"""Sets up a transaction and takes the relay's advisory lock.

Behind a connection pooler the lock lasts only for the transaction, so the conditional cursor update decides which relay
writes.
"""
INSERT_CLOSED_DAYS_SQL: Final = (
    "INSERT INTO closed_days SELECT * FROM unnest(%s::date[], %s::bigint[]) ON CONFLICT DO NOTHING"
)
CLOSED_DAYS_RETRY_S: Final = 60.0
SET_REMAINING_SQL: Final = """
    UPDATE transfers SET remaining = new.remaining
    FROM unnest(%b::uuid[], %b::integer[], %b::numeric[]) AS new(id, group_number, remaining)
    WHERE transfers.id = new.id AND transfers.group_number = new.group_number
"""
SET_EXPIRED_SQL: Final = """
    UPDATE transfers SET expired_at = new.expired_at
    FROM unnest(%b::uuid[], %b::integer[], %b::timestamptz[]) AS new(id, group_number, expired_at)
    WHERE transfers.id = new.id AND transfers.group_number = new.group_number
"""
SELECT_UNNAMED_ACCOUNTS_SQL: Final = "SELECT id FROM accounts WHERE name IS NULL AND created_at IS NOT NULL LIMIT 1000"
"""Omits the accounts whose creation has not arrived, because a tenant may not read its counterparties."""
SET_LOOKED_UP_SQL: Final = sql.SQL(
    "UPDATE accounts SET ({0}) = ({1}) FROM unnest(%b::uuid[], {2}) AS new(id, {0}) WHERE accounts.id = new.id"
).format(
    sql.SQL(", ").join(map(sql.Identifier, LOOKED_UP_COLUMNS)),
    sql.SQL(", ").join(sql.Identifier("new", column) for column in LOOKED_UP_COLUMNS),
    sql.SQL(", ").join(sql.SQL(f"%b::{kind}[]") for kind in LOOKED_UP_COLUMNS.values()),
)
CLEAR_NAMES_SQL: Final = "UPDATE accounts SET name = NULL WHERE id = ANY(%b::uuid[])"
CLEAR_TRANSFER_TEXTS_SQL: Final = """
    UPDATE {} SET description = NULL, metadata = NULL
    WHERE (id, debit_account, credit_account) IN (SELECT * FROM unnest(%b::uuid[], %b::uuid[], %b::uuid[]))
        AND (description IS NOT NULL OR metadata IS NOT NULL)
"""
"""Clears the texts of redacted transfers. The accounts are compared too, because two payments can share an id."""
NAME_LOOKUP_BUDGET_S: Final = 0.5
"""Time spent on account name lookups per batch. It is limited because events wait during the lookups."""
NAME_LOOKUP_TIMEOUT_S: Final = 15.0
"""Timeout for one account lookup in the engine. A database transaction stays open during the lookup."""
CLOCK_SKEW_NS_MAX: Final = 600 * 10**9
"""How far the relay's clock may be ahead of a group's time."""
GROUP_INDEX: Final = TRANSFER_COLUMNS.index("group")
TIME_COLUMNS_SLICE: Final = slice(TRANSFER_COLUMNS.index("timestamp"), TRANSFER_COLUMNS.index("effective_at") + 1)
UPDATABLE_FLAGS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
"""The account flags that an account update event overwrites in the `accounts` table."""


class IdDumper(Dumper):
    """Sends a 16-byte id to PostgreSQL as a `uuid`."""

    format = Format.BINARY
    oid = psycopg.adapters.types["uuid"].oid

    def dump(self, obj: Any) -> bytes:
        """Return the id's 16 bytes."""
        return bytes(obj)


@dataclass(slots=True)
class AccountRow:
    """One row of the `accounts` table, with amounts in minor units."""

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
    metadata: Mapping[str, str] | None = None
    controls: dict[str, str | int | None] = field(default_factory=dict)
    """The account's blocks and maximum balance, by name."""
    name_and_limits: tuple[object, ...] = (None,)
    """The account's name, velocity limits and owner, in the order of `LOOKED_UP_COLUMNS`.

    The name is None until the relay has looked it up in the engine.
    """

    def to_row(self, id: bytes) -> tuple[Any, ...]:
        """Return the values for `ACCOUNT_COLUMNS`, with the flags as a comma-separated string."""
        flags = ",".join(list_flag_names(self.flags))
        return (
            *(id, self.ledger, self.code, flags, self.overdraft_limit, self.reference, self.version, self.created_at),
            *(self.debits_posted, self.credits_posted, self.debits_reserved, self.credits_reserved, self.entries),
            *(self.reference_text, self.description, self.last_entry_ns),
            Jsonb(self.metadata) if self.metadata else None,
            *(self.controls.get(setting.name) for setting in CONTROLS),
        )

    def apply_controls(self, controls: ControlChanges) -> None:
        """Apply the controls that an account event sets. A redaction arrives as empty texts and lifted blocks."""
        self.controls = self.controls | list_changed_controls(controls)
        self.flags |= controls.added_balance_limit


class ReservationMissing(SinkUnavailable):
    """An event ends a reservation that has no row."""

    def __init__(self, event: Event, id: IdBytes) -> None:
        message = f"reservation {id} is missing from table transfers"
        super().__init__(f"{message}: restore the row, or drop the schema to rebuild all tables")
        self.accounts: set[bytes] = {event.debit, event.credit}


class ReservationKey(NamedTuple):
    """Identifies a reservation by id and group, because callers may have reused one id for payments in two groups."""

    id: bytes
    group: int


@dataclass(slots=True)
class TableChanges:
    """The table changes that result from a batch of events."""

    accounts: dict[bytes, AccountRow]
    """The `accounts` table row of every account that the batch of events refers to, by id."""
    remaining: dict[ReservationKey, int]
    """The remaining amount of each reservation that the batch refers to."""
    payers: dict[bytes, dict[int, bytes]] = field(default_factory=dict)
    """The debit account of each reservation that the batch of events refers to, by reservation id and then by group."""
    expired: dict[ReservationKey, datetime] = field(default_factory=dict)
    transfers: list[list[Any]] = field(default_factory=list)
    entries: list[tuple[Any, ...]] = field(default_factory=list)
    refusals: list[tuple[Any, ...]] = field(default_factory=list)
    late_entries: dict[bytes, int] = field(default_factory=dict)
    """Maps each account with out-of-order entries to the booking time of its earliest such entry, in nanoseconds."""

    def apply_event(self, event: Event) -> None:
        """Apply one engine event to the in-memory account, transfer and entry rows that will be written to
        PostgreSQL.
        """
        kind = event.kind
        if is_refusal(event):
            ids = event.event_id, event.request_id, event.payment_id
            self.refusals += [(*build_refusal_row(event), *ids)] if kind in TRANSFER_KINDS else []
        elif kind is EventKind.CREATE_ACCOUNT:
            self._apply_account_creation(event)
        elif kind is EventKind.UPDATE_ACCOUNT:
            account = self._get_or_create_account(event.debit, event.ledger)
            account.flags = account.flags & ~UPDATABLE_FLAGS | AccountFlag(event.flags) & UPDATABLE_FLAGS
            account.overdraft_limit, account.version = event.amount, account.version + 1
            account.name_and_limits = (None,)
            if event.new_description is not None:
                account.description = event.new_description or None
            if event.replaces_metadata:
                account.metadata = event.metadata or None
            account.apply_controls(event.controls or ControlChanges())
        elif kind is EventKind.EXPIRE:
            reservation = self._find_reservation(event, event.id)
            self._adjust_reservation(event, reservation, -self.remaining[reservation])
            self.expired[reservation] = to_datetime(event.timestamp)
        elif kind in TRANSFER_KINDS:
            self._apply_transfer(event)

    def _apply_account_creation(self, event: Event) -> None:
        account = self._get_or_create_account(event.id, event.ledger)
        account.code, account.flags, account.overdraft_limit = event.code, AccountFlag(event.flags), event.amount
        account.reference = id_or_none(event.reference)
        account.created_at = to_datetime(event.timestamp)
        account.version = 1
        account.reference_text, account.description = get_event_texts(event)
        account.metadata = event.metadata or None
        account.apply_controls(event.controls or ControlChanges())

    def _apply_transfer(self, event: Event) -> None:
        kind = event.kind
        if kind is EventKind.RESERVE:
            reservation = ReservationKey(event.id, event.group)
            self.remaining[reservation] = 0
            self.payers.setdefault(event.id, {})[event.group] = event.debit
            self._adjust_reservation(event, reservation, event.amount)
        elif kind is EventKind.ADJUST:
            self._adjust_reservation(event, self._find_reservation(event, event.followed), event.adjusted_by)
        elif kind in (EventKind.RELEASE, EventKind.COMMIT):
            original = self._find_reservation(event, event.followed)
            remaining_amount = self.remaining[original]
            keeps_remaining = kind is EventKind.COMMIT and event.flags & Flag.KEEP_REST
            self._adjust_reservation(
                event, original, -min(event.amount, remaining_amount) if keeps_remaining else -remaining_amount
            )
        row = build_transfer_row(event)
        if kind in MONEY_MOVING_KINDS:
            debited_account, credited_account = event.debit, event.credit
            if kind is EventKind.REVERSE:
                debited_account, credited_account = credited_account, debited_account
            self._add_entry(event, debited_account, credited_account, "DEBIT", row[TIME_COLUMNS_SLICE])
            self._add_entry(event, credited_account, debited_account, "CREDIT", row[TIME_COLUMNS_SLICE])
        self.transfers.append([*row, event.event_id, event.request_id, event.payment_id, None])

    def add_missing(self, loaded: TableChanges) -> None:
        """Add the accounts and reservations from `loaded` that are not in memory yet."""
        self.accounts = loaded.accounts | self.accounts
        self.remaining = loaded.remaining | self.remaining
        for id, payers in loaded.payers.items():
            self.payers[id] = payers | self.payers.get(id, {})

    def _find_reservation(self, event: Event, id: IdBytes) -> ReservationKey:
        """Return the reservation that an event commits, releases or expires. Raises `SinkUnavailable` if its row is
        missing.

        The reservation normally comes from the event's own group. After resharding it may come from the accounts'
        previous group, and is then matched by its debit account.
        """
        payers = self.payers.get(id, {})
        if event.group in payers:
            return ReservationKey(id, event.group)
        for group, payer in payers.items():
            if payer == event.debit:
                return ReservationKey(id, group)
        raise ReservationMissing(event, id)

    def _adjust_reservation(self, event: Event, reservation: ReservationKey, amount: int) -> None:
        """Add `amount`, which may be negative, to a reservation and to the reserved totals of both accounts."""
        self.remaining[reservation] += amount
        self._get_or_create_account(event.debit, event.ledger).debits_reserved += amount
        self._get_or_create_account(event.credit, event.ledger).credits_reserved += amount

    def _add_entry(
        self, event: Event, account: bytes, counter_account: bytes, side: str, times: tuple[Any, ...]
    ) -> None:
        account_row = self._get_or_create_account(account, event.ledger)
        account_row.entries += 1
        if side == "DEBIT":
            account_row.debits_posted += event.amount
        else:
            account_row.credits_posted += event.amount
        balance, time_ns = account_row.credits_posted - account_row.debits_posted, event.timestamp
        self.entries.append(
            (account, account_row.entries, event.id, side, event.amount, balance, counter_account, *times, time_ns)
        )
        if time_ns <= account_row.last_entry_ns:
            self.late_entries[account] = min(time_ns, self.late_entries.get(account, time_ns))
        account_row.last_entry_ns = max(time_ns, account_row.last_entry_ns)

    def _get_or_create_account(self, id: bytes, ledger: int) -> AccountRow:
        """Return an account's row.

        Create a placeholder if the account's creation event has not yet arrived from its group.
        """
        account = self.accounts.get(id)
        if account is None:
            account = self.accounts[id] = AccountRow(ledger)
        return account


class PostgresSink(Sink):
    """Maintains tables of accounts, transfers and entries in one schema.

    If several relays run, one writes and the others stand by.
    """

    def __init__(
        self, url: str, schema: str, client: Client, closed_days: Callable[[], Sequence[BusinessDay]] = tuple
    ) -> None:
        """Store the settings without connecting. Raises `EngineStopped` if `url` is malformed.

        `client` looks up accounts and ledgers. `closed_days` fetches the closed business days, and may raise
        `EngineStopped`.
        """
        self._connection_parameters = parse_connection_url(url)
        self._schema, self._client, self._closed_days = schema, client, closed_days
        self._lock_name, self._days_due_s = f"posting-engine relay {schema}", math.inf
        self._was_overtaken = False
        """Whether another relay process has advanced the event cursor that is stored in PostgreSQL.

        This relay then stands by for as long as the cursor keeps advancing.
        """
        self._connection: psycopg.Connection[Any] | None = None
        self._reorderer: EntryReorderer | None = None
        self._merger = EventMerger()
        self.stored_cursor: str | None = None
        self._ledgers: Set[int] = frozenset()
        self._filter = Wanted()
        self._begun_ns = 0
        """A time before this relay began the mirror, or 0. An account that got its owner earlier misses no event."""
        self._joined_accounts: set[bytes] | None = None
        """The accounts whose earlier history is copied, but whose new owner is not yet. It is None until `bind`."""
        self._counterparties = set[bytes]()
        """The accounts of other owners in the buffered events."""

    def open(self) -> str | None:
        """Connect, take the lock, create or migrate the tables, and return the saved cursor."""
        self._merger, previous_cursor = EventMerger(), self.stored_cursor
        connection = self._connection = connect(self._connection_parameters)
        try:
            # There is no pooler.
            if connection.execute("SELECT pg_backend_pid()").fetchone() == (connection.info.backend_pid,):
                connection.execute(SESSION_KEEPALIVE_SQL)
                self._require_lock(connection.execute(LOCK_SESSION_SQL, [self._lock_name]))
            with self._locked_transaction("pg_try_advisory_xact_lock"):
                migrate_schema(connection, self._schema)
                (self.stored_cursor,) = connection.execute("SELECT cursor FROM relay").fetchone() or (None,)
            if self._was_overtaken and self.stored_cursor != previous_cursor:
                raise self._build_standby_error()
            self._was_overtaken, self._days_due_s = False, -math.inf
            # With a saved cursor, settings are written only after the engine accepts it, because it may belong to
            # another cluster.
            if self.stored_cursor is None:
                self._write_settings()
            with self._locked_transaction():
                backfill_booking_times(connection, self._client)
                self._reorderer = EntryReorderer(connection)
        except psycopg.Error as error:
            raise self._translate_error(error) from error
        return self.stored_cursor

    def bind(self, binding: CursorBinding) -> None:
        """Check and store the mirror's filter. Its owners can never change, because its balances would be wrong."""
        self._filter, holder = binding.event_filter, f"schema {self._schema}"
        binding = binding._replace(target=json.dumps(sorted({*self._filter.get("owners", ())})))
        with self._locked_transaction() as connection:
            (stored,) = connection.execute("SELECT binding FROM relay").fetchone() or ("",)
            if self.stored_cursor is None:
                self._begun_ns = time.time_ns() - CLOCK_SKEW_NS_MAX
            elif binding.has_other_target(stored):
                raise EngineStopped(ExitCode.REFUSED, f"{holder} mirrors other owners: use a new --schema")
            else:
                binding.require_match(stored, holder, f"use a new --schema, {REBIND_ADVICE}")
            connection.execute("UPDATE relay SET binding = %s", [binding.text])
        if self._joined_accounts is None and self._filter.get("owners"):
            with self._locked_transaction() as connection:
                incomplete_accounts = [id.bytes for (id,) in connection.execute(SELECT_INCOMPLETE_ACCOUNTS_SQL)]
            self._copy_history(incomplete_accounts)
            self._joined_accounts = set()

    def _complete_accounts(self, accounts: Set[bytes]) -> None:
        """Copy the history of accounts that have joined the mirror's owners, as `apps.relay.joined_accounts` describes.

        Raises `StreamOutdated` unless that history was already copied.
        """
        if self._joined_accounts is not None and (new_accounts := accounts - self._joined_accounts):
            self._copy_history(sorted(new_accounts))
            self._joined_accounts |= new_accounts
            raise StreamOutdated(f"copied the earlier history of {len(new_accounts)} accounts that got an owner")

    def _copy_history(self, accounts: Sequence[bytes]) -> None:
        if self.stored_cursor is None or self._reorderer is None:
            return
        for events in read_history(
            self._client, accounts, self.stored_cursor, refusals=self._filter.get("refusals", False)
        ):
            with self._locked_transaction() as connection:
                self._move_cursor(connection, self.stored_cursor)
                self._reorderer.reorder(self._write_events(connection, omit_stored(connection, events)))

    def _move_cursor(self, connection: psycopg.Connection[Any], cursor: str | None) -> None:
        """Store a cursor. Raises `SinkUnavailable` if another relay has moved it."""
        advance_cursor = "UPDATE relay SET cursor = %s, updated_at = now() WHERE cursor IS NOT DISTINCT FROM %s"
        if connection.execute(advance_cursor, [cursor, self.stored_cursor]).rowcount != 1:
            self._was_overtaken = True
            message = f"another writer changed table {self._schema}.relay"
            raise SinkUnavailable(f"{message}: check that only relays write to this schema")

    @contextmanager
    def _locked_transaction(self, lock: str = "pg_advisory_xact_lock") -> Iterator[psycopg.Connection[Any]]:
        """Yield the connection inside a transaction that holds the relay's lock.

        The transaction leaves no session state behind, because a pooler may pass the connection to another client.
        """
        connection = self._connection
        if connection is None:
            raise SinkUnavailable("the relay is not connected to PostgreSQL, and will reconnect")
        try:
            with connection.transaction():
                self._require_lock(
                    connection.execute(BEGIN_TRANSACTION_SQL.format(lock), [self._schema, self._lock_name])
                )
                yield connection
        except psycopg.Error as error:
            raise self._translate_error(error) from error

    def write(self, batch: EventBatch) -> None:
        """Buffer a batch of events, and write to PostgreSQL those that can already be put in booking order."""
        # Names are looked up one batch later, because the engine logs a name just after its account.
        self._write_names()
        self._counterparties = batch.list_other_owners_accounts() | (self._counterparties if self._merger else set())
        if self._merger.add(batch):
            self._write_buffered(flush_all=False)
        self.has_buffered_events = bool(self._merger)

    def finish(self) -> None:
        """Write all buffered events to PostgreSQL, renumber entries that arrived out of order, and look up missing
        account names.
        """
        self._write_buffered(flush_all=True)
        self._write_names()

    def _write_buffered(self, *, flush_all: bool) -> None:
        """Write the buffered events that can already be put in booking order, and their cursor, in one PostgreSQL
        transaction.

        With `flush_all`, write every buffered event and renumber all entries that arrived out of order.
        """
        if self._reorderer is None:
            raise SinkUnavailable("the relay is not connected to PostgreSQL, and will reconnect")
        events, cursor = self._merger.take(flush_all=flush_all)
        cursor = cursor or self.stored_cursor
        updates = (event for event in events if event.kind is EventKind.UPDATE_ACCOUNT and event.owner)
        joined_accounts: set[bytes] = {event.account for event in updates if event.journal_time > self._begun_ns}
        self._complete_accounts(joined_accounts)
        try:
            with self._locked_transaction() as connection:
                self._move_cursor(connection, cursor)
                self._reorderer.reorder(self._write_events(connection, events) if events else {}, immediately=flush_all)
        except ReservationMissing as missing:  # The account's new owner may still be on its way from another group.
            self._complete_accounts(missing.accounts - self._counterparties)
            raise
        self.stored_cursor = cursor
        if self._joined_accounts:
            self._joined_accounts -= joined_accounts
        is_changed = any(event.kind is EventKind.SETTINGS for event in events) or time.monotonic() >= self._days_due_s
        if is_changed or not {event.ledger for event in events} <= self._ledgers:
            self._write_settings()

    def _write_names(self) -> None:
        """Look up and store the names and velocity limits of new and updated accounts.

        Events do not carry names, because a name can change and a redelivered event must be identical.
        """
        deadline_s = time.monotonic() + NAME_LOOKUP_BUDGET_S
        with suppress(Fault):  # The lookup is retried with the next batch.
            while time.monotonic() < deadline_s:
                with self._locked_transaction() as connection:
                    ids = [id for (id,) in connection.execute(SELECT_UNNAMED_ACCOUNTS_SQL)]
                    if not ids:
                        return
                    accounts = self._client.accounts(ids, timeout_s=NAME_LOOKUP_TIMEOUT_S)
                    connection.execute(
                        SET_LOOKED_UP_SQL, [ids, *map(list, zip(*map(get_name_and_limits, accounts), strict=True))]
                    )

    def close(self) -> None:
        """Close the database connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(psycopg.Error):
                connection.close()

    def _require_lock(self, lock_result: psycopg.Cursor[Any]) -> None:
        if (lock_result.fetchone() or (False,))[-1] is False:
            raise self._build_standby_error()

    def _build_standby_error(self) -> SinkUnavailable:
        return SinkUnavailable(f"another relay is writing to schema {self._schema}, so this relay stands by")

    def _write_settings(self) -> None:
        """Copy the engine's ledgers and closed business days to their PostgreSQL tables.

        The engine server that responds may not know a newly added ledger yet. The first event in a new ledger triggers
        another call, and the server knows the ledger by then.
        """
        ledgers = self._client.ledgers()
        try:
            days, self._days_due_s = self._closed_days(), math.inf
        except EngineStopped:  # Events must not wait for the closed days, so retry later.
            days, self._days_due_s = [], time.monotonic() + CLOSED_DAYS_RETRY_S
        with self._locked_transaction() as connection, connection.cursor() as cursor:
            cursor.executemany(
                "INSERT INTO ledgers (ledger, code, scale) VALUES (%s, %s, %s)"
                " ON CONFLICT (ledger) DO UPDATE SET code = excluded.code, scale = excluded.scale",
                [tuple(ledger) for ledger in ledgers.values()],
            )
            cursor.execute(INSERT_CLOSED_DAYS_SQL, [[day.date for day in days], [day.cut for day in days]])
        self._ledgers = ledgers.keys() | {0}

    def _write_events(self, connection: psycopg.Connection[Any], events: list[Event]) -> Mapping[bytes, int]:
        """Write the transfer, entry, refusal and account rows for `events` to PostgreSQL.

        Return the accounts with out-of-order entries, each with the earliest such booking time.
        """
        rows = load_referenced_rows(connection, events)
        for event in events:
            rows.apply_event(event)
        for row in rows.transfers:
            if row[1] == EventKind.RESERVE.name:
                row[-1] = rows.remaining.pop(ReservationKey(row[0], row[GROUP_INDEX]))
        _copy_rows(connection, "transfers", TRANSFER_COLUMN_TYPES, rows.transfers)
        _copy_rows(connection, "entries", ENTRY_COLUMNS, rows.entries)
        if rows.refusals:
            _copy_rows(connection, "refusals", REFUSAL_COLUMN_TYPES, rows.refusals)
        if rows.accounts:
            _upsert_accounts(connection, rows.accounts)
        if updated_accounts := [event.debit for event in events if event.kind is EventKind.UPDATE_ACCOUNT]:
            connection.execute(CLEAR_NAMES_SQL, [to_id_parameters(updated_accounts)])
        if redacted := [
            (event.followed, event.debit, event.credit) for event in events if event.kind is EventKind.REDACT
        ]:
            for table in ("transfers", "refusals"):
                connection.execute(CLEAR_TRANSFER_TEXTS_SQL.format(table), [*map(list, zip(*redacted, strict=True))])
        if rows.remaining:
            connection.execute(SET_REMAINING_SQL, _to_query_arrays(rows.remaining))
        if rows.expired:
            connection.execute(SET_EXPIRED_SQL, _to_query_arrays(rows.expired))
        return rows.late_entries

    def _translate_error(self, error: psycopg.Error) -> SinkUnavailable:
        if is_connection_lost(error):
            return SinkUnavailable(
                f"PostgreSQL is unavailable: {first_line(error)}; check the database server and the network"
            )
        if isinstance(error, psycopg.errors.UntranslatableCharacter):
            message = f"the relay is blocked by text that the database's encoding cannot store: {first_line(error)}"
            return SinkUnavailable(f"{message}: use a database created WITH ENCODING 'UTF8'")
        return SinkUnavailable(
            f"PostgreSQL rejected a statement in schema {self._schema}: {first_line(error)}; check the relay's "
            "privileges and the database's log"
        )


def parse_connection_url(url: str) -> dict[str, Any]:
    """Return the connection parameters for a URL, including the relay's defaults.

    Raises `EngineStopped` if the URL is malformed.
    """
    try:
        parameters = psycopg.conninfo.conninfo_to_dict(url)
    except psycopg.ProgrammingError as error:
        reason = QUOTED_INPUT.sub(f'"{HIDDEN}"', first_line(error))
        raise EngineStopped(ExitCode.USAGE, f"{reason}: write postgresql://USER@HOST/DATABASE") from None
    return {**CONNECTION_DEFAULTS, **{name: value for name, value in parameters.items() if value is not None}}


def connect(target: Mapping[str, Any]) -> psycopg.Connection[Any]:
    """Open an autocommit connection to PostgreSQL. Raises `SinkUnavailable`."""
    try:
        # Prepared statements are off, because they would remain on a pooled connection.
        connection = psycopg.connect(**target, autocommit=True, prepare_threshold=None)
    except psycopg.Error as error:
        reason = MISPLACED_PASSWORD if _may_have_misplaced_password(target) else first_line(error)
        raise SinkUnavailable(f"cannot connect to PostgreSQL: {reason}") from None
    connection.adapters.register_dumper(IdBytes, IdDumper)
    # A database with the encoding SQL_ASCII rejects JSON's escapes for other characters, but stores them unescaped.
    set_json_dumps(partial(json.dumps, ensure_ascii=False), connection)
    return connection


def _may_have_misplaced_password(target: Mapping[str, Any]) -> bool:
    """Whether an unescaped "@" or "/" may have put part of the password into a field that libpq's errors quote."""
    return any("@" in str(target.get(field, "")) for field in ("host", "port", "dbname"))


def is_connection_lost(error: psycopg.Error) -> bool:
    """Return whether the error means a lost connection or a server shutdown, rather than a rejected statement."""
    shutdown_errors = (psycopg.errors.AdminShutdown, psycopg.errors.CrashShutdown, psycopg.errors.CannotConnectNow)
    return isinstance(error, shutdown_errors) or (
        isinstance(error, psycopg.OperationalError) and error.sqlstate is None
    )


def load_referenced_rows(connection: psycopg.Connection[Any], events: Iterable[Event]) -> TableChanges:
    """Load the stored rows of the accounts and reservations that `events` refer to."""
    account_ids: set[bytes] = set()
    reservation_ids: set[bytes] = set()
    for event in events:
        if event.kind is EventKind.CREATE_ACCOUNT:
            account_ids.add(event.id)
            continue
        account_ids.add(event.debit)
        account_ids.add(event.credit)
        reservation_ids.add(event.id if event.kind is EventKind.EXPIRE else event.followed)
    with connection.cursor(binary=True) as cursor:
        columns = "id, group_number, debit_account, remaining"
        query = f"SELECT {columns} FROM transfers WHERE id = ANY(%b) AND remaining IS NOT NULL"
        cursor.execute(query, [to_id_parameters(reservation_ids)])
        rows = TableChanges(load_accounts(connection, account_ids), {})
        for id, group, payer, remaining_amount in cursor:
            rows.remaining[ReservationKey(id.bytes, group)] = int(remaining_amount)
            rows.payers.setdefault(id.bytes, {})[group] = payer.bytes
        return rows


def load_accounts(connection: psycopg.Connection[Any], ids: Iterable[bytes]) -> dict[bytes, AccountRow]:
    """Load the stored accounts with the given ids. Ids without a row are omitted."""
    with connection.cursor(binary=True) as cursor:
        columns = sql.SQL(", ").join(map(sql.Identifier, (*ACCOUNT_COLUMNS, *LOOKED_UP_COLUMNS)))
        cursor.execute(sql.SQL("SELECT {} FROM accounts WHERE id = ANY(%b)").format(columns), [to_id_parameters(ids)])
        return {id.bytes: _parse_account_row(*values) for id, *values in cursor}


def _parse_account_row(
    ledger: int,
    code: int,
    flags: list[str],
    overdraft_limit: Any,
    reference: Any,
    version: int,
    created_at: Any,
    *other_columns: Any,
) -> AccountRow:
    bits = AccountFlag.NONE
    for name in flags:
        bits |= AccountFlag[name]
    reference = None if reference is None else IdBytes(reference.bytes)
    controls = {
        setting.name: int(value) if setting.is_amount and value is not None else value
        for setting, value in zip(CONTROLS, other_columns[9:], strict=False)
    }
    looked_up = other_columns[9 + len(CONTROLS) :]
    other_fields: tuple[Any, ...] = (*map(int, other_columns[:5]), *other_columns[5:9], controls, looked_up)
    leading_fields = ledger, code, bits, int(overdraft_limit), reference, version, created_at
    return AccountRow(*leading_fields, *other_fields)


def _copy_rows(
    connection: psycopg.Connection[Any], table: str, columns: Mapping[str, str], rows: Iterable[Any]
) -> None:
    column_list = sql.SQL(", ").join(map(sql.Identifier, columns))
    statement = sql.SQL("COPY {} ({}) FROM STDIN (FORMAT BINARY)").format(sql.Identifier(table), column_list)
    with connection.cursor() as cursor, cursor.copy(statement) as copy:
        copy.set_types(list(columns.values()))
        for row in rows:
            copy.write_row(row)


def _upsert_accounts(connection: psycopg.Connection[Any], accounts: Mapping[bytes, AccountRow]) -> None:
    """Insert or update the rows of the given accounts."""
    columns = list(ACCOUNT_COLUMNS)
    values = [
        sql.SQL("string_to_array(flags, ',')") if column == "flags" else sql.Identifier(column) for column in columns
    ]
    arrays = [
        sql.SQL("%b::text[]" if column == "flags" else f"%b::{kind}[]") for column, kind in ACCOUNT_COLUMNS.items()
    ]
    identifiers = list(map(sql.Identifier, columns))
    assignments = [sql.SQL("{0} = excluded.{0}").format(column) for column in identifiers[1:]]
    comma = sql.SQL(", ")
    statement = sql.SQL(
        "INSERT INTO accounts ({0}) SELECT {1} FROM unnest({2}) AS new({0}) ON CONFLICT (id) DO UPDATE SET {3}"
    ).format(*[comma.join(sql_fragments) for sql_fragments in (identifiers, values, arrays, assignments)])
    rows = [account.to_row(IdBytes(id)) for id, account in accounts.items()]
    connection.execute(statement, [list(column) for column in zip(*rows, strict=True)])


def _to_query_arrays(values: Mapping[ReservationKey, Any]) -> list[list[Any]]:
    """Return the ids, groups and values of the reservations as three parallel arrays for `unnest`."""
    return [
        [IdBytes(reservation.id) for reservation in values],
        [reservation.group for reservation in values],
        list(values.values()),
    ]


def to_id_parameters(ids: Iterable[bytes]) -> list[IdBytes]:
    """Convert ids to query parameters, omitting the all-zero id."""
    return [IdBytes(id) for id in ids if id != NO_ID]


def first_line(error: Exception) -> str:
    """Return the first line of an error's message, without a final period."""
    return str(error).strip().split("\n", 1)[0].rstrip(".")
