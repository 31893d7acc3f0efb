"""Verifies that the relay's copy of the ledger in PostgreSQL matches the engine as of the copy's saved event cursor.

The engine keeps changing during the check. The check therefore applies the events after the cursor to the copy's rows
in memory, with the relay's own logic. If an account was read from the engine between two journal positions, and no
event between them refers to it, both sides must agree. An account that did change is read again.

Transfers and entries are verified row by row, in `compare_rows`.
"""

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import batched
from time import monotonic
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import sql
from psycopg.adapt import Loader
from psycopg.pq import Format

from apps.relay.postgres import (
    AccountRow,
    TableChanges,
    connect,
    first_line,
    is_connection_lost,
    load_accounts,
    load_referenced_rows,
    parse_connection_url,
    to_id_parameters,
)
from apps.relay.postgres_tables import LOOKED_UP_COLUMNS, TRANSFER_COLUMN_TYPES
from apps.relay.rows import TRANSFER_COLUMNS, TRANSFER_KINDS, build_transfer_row, get_name_and_limits, to_datetime
from apps.relay.runner import SinkUnavailable, fetch_end_positions, require_same_history
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.event_stream import read_batches_until
from postingengine import AccountFlag, AccountState, Client, Event, EventBatch, EventKind, IdBytes
from postingengine.account_settings import list_changed_controls
from postingengine.common.account_settings import CONTROLS
from postingengine.events import Place, cursor_of, places_of

# Each transfer row is compared with its event, up to the copy's cursor. Entries derive from transfers, and their
# numbers and running balances derive from earlier entries, so SQL queries verify those inside the database.

REPORTED_MISMATCHES_MAX: Final = 20
MISSING: Final = "missing"
PRESENT: Final = "there"
COMPARED_COLUMNS: Final = tuple(TRANSFER_COLUMN_TYPES)[: len(TRANSFER_COLUMNS)]
"""The columns of the PostgreSQL `transfers` table that are compared with the engine's events, row by row.

They are those of `build_transfer_row`, because the later columns can be null in rows that predate them. The remaining
amounts of reservations are compared as totals per account.
"""
IMMUTABLE_ACCOUNT_FIELDS: Final = ("reference", "reference_text", "created_at")
GROUP_INDEX, DEBIT_ACCOUNT_INDEX = COMPARED_COLUMNS.index("group_number"), COMPARED_COLUMNS.index("debit_account")
TEXTS_SLICE: Final = slice(COMPARED_COLUMNS.index("description"), len(COMPARED_COLUMNS))
"""The last compared columns, which a transfer's redaction clears."""
INCOMPLETE_MESSAGE: Final = "the comparison is incomplete"
ENTRY_MISMATCHES_SQL: Final = """
    WITH reused AS (
        SELECT id FROM transfers GROUP BY id HAVING count(*) > 1
    ), moved AS (
        SELECT id, amount, "timestamp", effective_at,
            CASE kind WHEN 'REVERSE' THEN credit_account ELSE debit_account END AS debited,
            CASE kind WHEN 'REVERSE' THEN debit_account ELSE credit_account END AS credited
        FROM transfers WHERE kind IN ('POST', 'COMMIT', 'REVERSE')
    ), sides AS (
        SELECT id, 'DEBIT' AS side, debited AS own, credited AS other, amount, "timestamp", effective_at FROM moved
        UNION ALL SELECT id, 'CREDIT', credited, debited, amount, "timestamp", effective_at FROM moved
    ), due AS (
        SELECT *, CASE WHEN id IN (SELECT id FROM reused) THEN own ELSE id END AS one FROM sides
    ), entered AS (
        SELECT *, CASE WHEN transfer_id IN (SELECT id FROM reused) THEN account ELSE transfer_id END AS one FROM entries
    )
    SELECT coalesce(due.id, transfer_id), lower(coalesce(due.side, entered.side)) || ' entry',
        CASE WHEN transfer_id IS NULL THEN 'missing'
            ELSE concat_ws(' ', entered.amount, entered.account, counter_account, entered.effective_at) END,
        CASE WHEN due.id IS NULL THEN 'missing' ELSE concat_ws(' ', due.amount, own, other, due.effective_at) END
    FROM due FULL JOIN entered ON transfer_id = due.id AND entered.side = due.side AND entered.one = due.one
    WHERE (own, other, due.amount, due."timestamp", due.effective_at) IS DISTINCT FROM
        (entered.account, counter_account, entered.amount, entered."timestamp", entered.effective_at)
"""
"""Finds entries that are missing, have no transfer, or differ from their transfer in account, amount or time."""
SEQUENCE_MISMATCHES_SQL: Final = """
    WITH lines AS (
        SELECT account, number, running_balance, timestamp_ns,
            CASE side WHEN 'CREDIT' THEN amount ELSE -amount END AS amount,
            lag(number, 1, 0::bigint) OVER earlier AS before,
            lag(running_balance, 1, 0::numeric) OVER earlier AS balance,
            lag(timestamp_ns, 1, 0::bigint) OVER earlier AS before_ns
        FROM entries WINDOW earlier AS (PARTITION BY account ORDER BY number)
    )
    SELECT account, CASE WHEN number <> before + 1 THEN 'number' WHEN running_balance <> balance + amount
            THEN 'running balance of entry ' || number ELSE 'time of entry ' || number END,
        (CASE WHEN number <> before + 1 THEN number WHEN running_balance <> balance + amount
            THEN running_balance ELSE timestamp_ns END)::text,
        (CASE WHEN number <> before + 1 THEN before + 1 WHEN running_balance <> balance + amount
            THEN balance + amount ELSE before_ns END)::text
    FROM lines
    WHERE number <> before + 1 OR running_balance <> balance + amount OR timestamp_ns < before_ns
        OR timestamp_ns IS NULL
"""
"""Finds entries whose number, running balance or time does not follow from the account's previous entry."""
TOTAL_MISMATCHES_SQL: Final = """
    WITH counted AS (SELECT account, count(*) AS entries FROM entries GROUP BY account),
    held AS (
        SELECT account, sum(debits) AS debits, sum(credits) AS credits FROM (
            SELECT debit_account AS account, remaining AS debits, 0 AS credits FROM transfers WHERE remaining > 0
            UNION ALL SELECT credit_account, 0, remaining FROM transfers WHERE remaining > 0
        ) AS sides GROUP BY account
    )
    SELECT accounts.id, 'entries, and reserved', concat_ws(' ', accounts.entries, debits_reserved, credits_reserved),
        concat_ws(' ', coalesce(counted.entries, 0), coalesce(debits, 0), coalesce(credits, 0))
    FROM accounts LEFT JOIN counted ON counted.account = id LEFT JOIN held ON held.account = id
    WHERE (accounts.entries, debits_reserved, credits_reserved) IS DISTINCT FROM
        (coalesce(counted.entries, 0), coalesce(debits, 0), coalesce(credits, 0))
"""
"""Finds accounts whose entry count or reserved totals disagree with the `entries` and `transfers` tables."""


COUNT_TRANSFERS_SQL: Final = """
    SELECT count(*) FILTER (WHERE "timestamp" >= %s), count(*) FILTER (WHERE expired_at >= %s) FROM transfers
    WHERE NOT flags @> '{BALANCING_DEBIT,KEEP_REST}'
"""
"""Counts the rows that must have events. A mirror may have rows of conditions, which have none."""


class RowMismatch(NamedTuple):
    """A value in the PostgreSQL copy that differs from the value expected from the engine's events."""

    transfer: IdBytes
    """The transfer id, or the account id if the mismatch concerns an account, its entry sequence or its totals."""
    what: str
    copy: str
    engine: str


class RowComparisonResult(NamedTuple):
    """The result of comparing the rows in PostgreSQL with the engine's events."""

    transfers: int
    """Number of transfers that the engine reported."""
    mismatch_count: int
    mismatches: list[RowMismatch]
    """The first mismatches, at most `REPORTED_MISMATCHES_MAX`."""


class IdLoader(Loader):
    """Reads a PostgreSQL `uuid` as a 16-byte id."""

    format = Format.BINARY

    def load(self, data: Any) -> IdBytes:
        """Return the id as `IdBytes`."""
        return IdBytes(data)


def compare_rows(
    client: Client,
    connection: psycopg.Connection[Any],
    places: Mapping[int, Place],
    since_ns: int = 0,
    timeout_s: float = math.inf,
    owners: Sequence[str] = (),
) -> RowComparisonResult:
    """Compare the rows visible in the current PostgreSQL transaction with the engine's events, up to each group's
    journal position in `places`.

    Transfers booked before `since_ns` are not compared with their events. Raises `EngineStopped` if the relay still has
    entries to reorder, or if a group sends nothing for `timeout_s`. Also raises `Fault`.
    """
    (late_accounts,) = connection.execute("SELECT count(*) FROM late_entries").fetchone() or (0,)
    if late_accounts:
        message = f"the relay has not yet sorted the late entries of {late_accounts} accounts in PostgreSQL"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: compare again once the relay has caught up")
    transfer_count = mismatch_count = expired_count = 0
    reported_mismatches = list[RowMismatch]()
    end = {group: place.position for group, place in places.items()}
    pending_redactions = _PendingRedactions(client, places, timeout_s)
    kinds = [*TRANSFER_KINDS, EventKind.EXPIRE, EventKind.CREATE_ACCOUNT]
    with closing(client.event_batches(since_ns, kinds=kinds, owners=owners, wait_s=timeout_s)) as batches:
        for batch in read_batches_until(batches, end, timeout_s, INCOMPLETE_MESSAGE):
            pending_redactions.expire()
            relayed_events = [event for event in batch if event.position < end.get(batch.group, 0)]
            events = [event for event in relayed_events if event.kind is not EventKind.CREATE_ACCOUNT]
            creation_events = [event for event in relayed_events if event.kind is EventKind.CREATE_ACCOUNT]
            transfers = [event for event in events if event.kind is not EventKind.EXPIRE]
            batch_mismatches = list(_find_transfer_mismatches(connection, events, pending_redactions))
            batch_mismatches += _find_creation_mismatches(connection, creation_events)
            mismatch_count += len(batch_mismatches)
            reported_mismatches += batch_mismatches[: REPORTED_MISMATCHES_MAX - len(reported_mismatches)]
            transfer_count += len(transfers)
            expired_count += len(events) - len(transfers)
    (counts,) = connection.execute(COUNT_TRANSFERS_SQL, [to_datetime(since_ns or 1)] * 2).fetchall()
    for label, count, expected_count in zip(
        ("transfers", "expired reservations"), counts, (transfer_count, expired_count), strict=True
    ):
        if count > expected_count:
            mismatch_count += count - expected_count
            reported_mismatches.append(RowMismatch(IdBytes(bytes(16)), label, str(count), str(expected_count)))
    for query in (ENTRY_MISMATCHES_SQL, SEQUENCE_MISMATCHES_SQL, TOTAL_MISMATCHES_SQL):
        mismatches = connection.execute(
            f"SELECT count(*) OVER (), * FROM ({query}) AS amiss LIMIT {REPORTED_MISMATCHES_MAX}"
        ).fetchall()
        mismatch_count += mismatches[0][0] if mismatches else 0
        reported_mismatches += [RowMismatch(IdBytes(id.bytes), *texts) for _, id, *texts in mismatches]
    return RowComparisonResult(transfer_count, mismatch_count, reported_mismatches[:REPORTED_MISMATCHES_MAX])


class _PendingRedactions:
    """The transfers that were redacted after the copy's cursor, so that only the copy still has their texts."""

    def __init__(self, client: Client, places: Mapping[int, Place], timeout_s: float) -> None:
        self._client, self._places, self._timeout_s = client, places, timeout_s
        self._transfers = set[tuple[int, bytes]]()
        self._is_current = False

    def expire(self) -> None:
        """Note that newer events were read, which may show a redaction that is not listed yet."""
        self._is_current = False

    def includes(self, event: Event) -> bool:
        """Return whether the event's group redacted its transfer after the copy's cursor. Raises `Fault`."""
        if not self._is_current:
            end = fetch_end_positions(self._client, self._timeout_s, INCOMPLETE_MESSAGE)
            end = {group: end[group] for group in self._places}
            stream = self._client.event_batches(
                cursor_of(self._places), kinds=[EventKind.REDACT], wait_s=self._timeout_s
            )
            with closing(stream):
                for batch in read_batches_until(stream, end, self._timeout_s, INCOMPLETE_MESSAGE):
                    self._transfers.update((redaction.group, redaction.followed) for redaction in batch)
                    self._places = {group: batch.places[group] for group in end}
            self._is_current = True
        return (event.group, event.id) in self._transfers


def _find_transfer_mismatches(
    connection: psycopg.Connection[Any], events: Iterable[Event], pending_redactions: _PendingRedactions
) -> Iterable[RowMismatch]:
    """Yield the mismatches between transfer or expiry events and their rows in `transfers`."""
    ids = {event.id for event in events}
    with connection.cursor(binary=True) as cursor:
        cursor.adapters.register_loader("uuid", IdLoader)
        columns = sql.SQL(", ").join(map(sql.Identifier, (*COMPARED_COLUMNS, "expired_at")))
        cursor.execute(sql.SQL("SELECT {} FROM transfers WHERE id = ANY(%b)").format(columns), [to_id_parameters(ids)])
        rows: dict[bytes, list[tuple[Any, ...]]] = {}
        for row in cursor:
            rows.setdefault(row[0], []).append(row)
    for event in events:
        row = _select_matching_row(event, rows.get(event.id, []))
        expected_row: tuple[Any, ...] = build_transfer_row(event)
        if row is not None and event.kind is EventKind.EXPIRE:
            row, expected_row = row[-1:], (to_datetime(event.timestamp),)
        elif row is not None and event.redacted and any(row[TEXTS_SLICE]) and pending_redactions.includes(event):
            expected_row = expected_row[: TEXTS_SLICE.start]
        if row is None:
            yield RowMismatch(event.id, "transfer", MISSING, PRESENT)
        elif row[: len(expected_row)] != expected_row:
            names = COMPARED_COLUMNS if len(expected_row) > 1 else ("expired_at",)
            index = next(index for index, value in enumerate(expected_row) if row[index] != value)
            yield RowMismatch(event.id, names[index].replace("_", " "), str(row[index]), str(expected_row[index]))


def _find_creation_mismatches(
    connection: psycopg.Connection[Any], creation_events: list[Event]
) -> Iterable[RowMismatch]:
    """Compare account creation events with the accounts in PostgreSQL, and yield the mismatches in fields that never
    change.

    The balance comparison reports missing accounts.
    """
    copied_accounts = (
        load_accounts(connection, (creation.id for creation in creation_events)) if creation_events else {}
    )
    expected_rows = TableChanges({}, {})
    for event in creation_events:
        expected_rows.apply_event(event)
        for name in IMMUTABLE_ACCOUNT_FIELDS if event.id in copied_accounts else ():
            actual = getattr(copied_accounts[event.id], name)
            expected_value = getattr(expected_rows.accounts[event.id], name)
            if actual != expected_value:
                yield RowMismatch(event.id, name.replace("_", " "), str(actual), str(expected_value))


def _select_matching_row(event: Event, rows: Iterable[tuple[Any, ...]]) -> tuple[Any, ...] | None:
    """Return the PostgreSQL `transfers` row that best matches an event, among the rows with the event's transfer id.

    An id has several rows if callers reused it in two groups. A row from the event's group is preferred, and then a row
    with the event's debit account. The second rule is needed because, after resharding, a different group may report a
    reservation's expiry.
    """
    return max(
        rows, key=lambda row: (row[GROUP_INDEX] == event.group, row[DEBIT_ACCOUNT_INDEX] == event.debit), default=None
    )


NOTHING_COMPARED_MESSAGE: Final = "nothing was compared"
PAGE_ACCOUNTS: Final = 8190
DIFFERING_ACCOUNTS_MAX: Final = 100_000
"""If more accounts than this differ between PostgreSQL and the engine in the first pass, the relay is too far behind to
compare them in reasonable time.
"""
INTERNAL_FLAGS: Final = AccountFlag.TRANSIT | AccountFlag.BUCKET | AccountFlag.SHARE
"""Flags that the engine sets internally. They are not compared, because events do not report them."""


class ComparedAccount(NamedTuple):
    """The account fields that are compared between the PostgreSQL copy and the engine, with amounts in minor units."""

    ledger: int
    code: int
    flags: AccountFlag
    overdraft_limit: int
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int
    description: str
    metadata: str
    """The metadata as a JSON object with sorted keys."""
    controls: dict[str, str]
    """The blocks, and the maximum balance in minor units or "none", by name."""
    name_and_limits: str | None
    """The name and velocity limits as text, or None if the relay has not looked them up yet."""

    def list_fields(self) -> dict[str, object]:
        """Return the compared values by name, with one entry per control."""
        return {name: value for name, value in self._asdict().items() if name != "controls"} | self.controls


def is_same_account(copy: ComparedAccount | None, engine: ComparedAccount | None) -> bool:
    """Return whether an account is the same in the PostgreSQL copy and in the engine, ignoring a name and limits that
    the relay has not looked up yet.
    """
    if copy is not None and engine is not None and copy.name_and_limits is None:
        return copy[:-1] == engine[:-1]
    return copy == engine


class AccountDifference(NamedTuple):
    """An account that differs between the PostgreSQL copy and the engine."""

    account: IdBytes
    copy: ComparedAccount | None
    """The account as stored in PostgreSQL, or None if it is missing there."""
    engine: ComparedAccount | None


class CopyComparisonResult(NamedTuple):
    """The result of comparing the PostgreSQL copy with the engine."""

    accounts: int
    """Number of accounts in the engine."""
    as_of: int
    """Booking time of the last event that was relayed to PostgreSQL, in nanoseconds since the Unix epoch."""
    differences: list[AccountDifference]
    changing_accounts: list[IdBytes]
    """Accounts that could not be compared, because they changed during every attempt."""
    rows: RowComparisonResult


def compare_copy(
    client: Client, url: str, schema: str, timeout_s: float, since_ns: int = 0, owners: Sequence[str] = ()
) -> CopyComparisonResult:
    """Compare the relay's PostgreSQL tables in `schema` with the engine: all accounts, and the transfers booked since
    `since_ns`. `owners` is the filter with which the relay has run.

    Raises `EngineStopped` if the comparison cannot be completed, and `Fault` if the engine does not respond.
    """
    try:
        with closing(connect(parse_connection_url(url))) as connection:
            # A pooler may pass the connection on, with its prepared statements.
            connection.prepare_threshold = None
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            connection.execute("SELECT set_config('search_path', quote_ident(%s), true)", [schema])
            (cursor,) = connection.execute("SELECT cursor FROM relay").fetchone() or (None,)
            if cursor is None:
                raise EngineStopped(
                    ExitCode.REFUSED, f"no events have been relayed to schema {schema} yet: run the relay first"
                )
            return _CopyComparison(client, connection, cursor, owners).run(timeout_s, since_ns)
    except SinkUnavailable as unavailable:
        raise EngineStopped(ExitCode.UNREACHABLE, f"{NOTHING_COMPARED_MESSAGE}: {unavailable}") from unavailable
    except psycopg.Error as error:
        if is_connection_lost(error):
            message = (
                f"the comparison is incomplete: the connection to PostgreSQL was lost: {first_line(error)}; compare "
                "again after the database is back"
            )
            raise EngineStopped(ExitCode.UNREACHABLE, message) from error
        message = (
            f"schema {schema} does not have the tables that this version of the relay writes: {first_line(error)}; "
            "check --schema, and run this version of the relay first"
        )
        raise EngineStopped(ExitCode.REFUSED, message) from error


class _CopyComparison:
    """One comparison of the relay's PostgreSQL tables with the engine.

    It brings the stored rows up to date in memory by applying the events that are not relayed yet.
    """

    def __init__(self, client: Client, connection: psycopg.Connection[Any], cursor: str, owners: Sequence[str]) -> None:
        self._client, self._connection, self._cursor, self._owners = client, connection, cursor, owners
        self._rows = TableChanges({}, {})
        self._account_count = 0

    def run(self, timeout_s: float, since_ns: int) -> CopyComparisonResult:
        require_same_history(self._client, self._cursor, timeout_s, NOTHING_COMPARED_MESSAGE)
        deadline_s, differences = monotonic() + timeout_s, list[AccountDifference]()
        suspects = self._find_differing_accounts()
        self._rows.accounts |= load_accounts(self._connection, suspects)
        with closing(self._client.event_batches(self._cursor, owners=self._owners, wait_s=timeout_s)) as batches:
            positions = dict[int, int]()
            while suspects:
                touched_accounts = self._apply_events_until(batches, positions, self._fetch_end_positions(timeout_s))
                differences += [
                    AccountDifference(IdBytes(account), self._get_copied_account(account), engine)
                    for account, engine in suspects.items()
                    if account not in touched_accounts
                ]
                refreshed_accounts = self._fetch_engine_accounts(suspects.keys() & touched_accounts)
                suspects = {
                    account: engine
                    for account, engine in refreshed_accounts.items()
                    if not is_same_account(self._get_copied_account(account), engine)
                }
                if monotonic() > deadline_s:
                    break
        rows = compare_rows(self._client, self._connection, places_of(self._cursor), since_ns, timeout_s, self._owners)
        ledgers = [*self._find_ledger_mismatches()]
        rows = rows._replace(
            mismatch_count=rows.mismatch_count + len(ledgers),
            mismatches=[*ledgers, *rows.mismatches][:REPORTED_MISMATCHES_MAX],
        )
        as_of = max((place.time for place in places_of(self._cursor).values()), default=0)
        return CopyComparisonResult(
            self._account_count, as_of, sorted(differences), sorted(map(IdBytes, suspects)), rows
        )

    def _find_ledger_mismatches(self) -> Iterator[RowMismatch]:
        """Yield a mismatch for each row of the PostgreSQL `ledgers` table that differs from the engine's ledger.

        They matter because the views use the scale to compute major units.
        """
        ledgers = self._client.ledgers()
        for copied_row in self._connection.execute("SELECT ledger, code, scale FROM ledgers"):
            if copied_row != (expected_row := tuple(ledgers.get(copied_row[0], ()))):
                yield RowMismatch(
                    IdBytes(bytes(16)), "ledger", str(copied_row), str(expected_row) if expected_row else MISSING
                )

    def _find_differing_accounts(self) -> dict[bytes, ComparedAccount | None]:
        """Return the engine's state of each account that differs from its PostgreSQL row, keyed by id.

        The value is None if only PostgreSQL has the account.
        """
        accounts = self._client.find_accounts(with_kept=True, owners=self._owners)
        suspects = dict[bytes, ComparedAccount | None]()
        copied_count = 0
        for page in batched(accounts, PAGE_ACCOUNTS, strict=False):
            rows = load_accounts(self._connection, (state.id for state in page))
            self._account_count, copied_count = self._account_count + len(page), copied_count + len(rows)
            engine_accounts = {bytes(state.id): _summarize_engine_account(state) for state in page}
            suspects |= {
                account: engine
                for account, engine in engine_accounts.items()
                if not is_same_account(_summarize_account_row(rows.get(account)), engine)
            }
            if len(suspects) > DIFFERING_ACCOUNTS_MAX:
                message = (
                    f"more than {DIFFERING_ACCOUNTS_MAX} accounts have changed since the last event that reached "
                    "PostgreSQL"
                )
                raise EngineStopped(ExitCode.REFUSED, f"{message}: compare them once the relay has caught up")
        with closing(self._client.event_batches(None, owners=self._owners)) as batches:
            # The copy of some owners also has rows for their counterparties, whose creation it never receives.
            accounts_sql = "accounts WHERE created_at IS NOT NULL" if next(batches).is_filtered_by_owner else "accounts"
        (count,) = self._connection.execute(f"SELECT count(*) FROM {accounts_sql}").fetchone() or (0,)
        if count > copied_count:
            ids = (IdBytes(id.bytes) for (id,) in self._connection.execute(f"SELECT id FROM {accounts_sql}"))
            for id_page in batched(ids, PAGE_ACCOUNTS, strict=False):
                suspects |= {id: None for id, engine in self._fetch_engine_accounts(id_page).items() if engine is None}
        return suspects

    def _fetch_end_positions(self, timeout_s: float) -> dict[int, int]:
        """Return each group's current journal position.

        Raises `EngineStopped` if the cursor saved in PostgreSQL is missing a group.
        """
        end = fetch_end_positions(self._client, timeout_s, NOTHING_COMPARED_MESSAGE)
        new_groups = end.keys() - places_of(self._cursor).keys()
        if new_groups:
            message = f"the PostgreSQL copy has no events from the new group {min(new_groups)}"
            raise EngineStopped(ExitCode.REFUSED, f"{message}: run the relay, then compare again")
        return end

    def _apply_events_until(
        self, batches: Iterator[EventBatch], positions: dict[int, int], end: Mapping[int, int]
    ) -> set[bytes]:
        """Apply the engine's events, up to each group's journal position in `end`, to the in-memory copy of the
        PostgreSQL rows.

        Return the accounts that the events refer to.
        """
        touched_accounts = set[bytes]()
        while any(positions.get(group, -1) < end_position for group, end_position in end.items()):
            batch = next(batches)
            positions |= {group: place.position for group, place in batch.places.items()}
            events = list(batch)
            self._rows.add_missing(load_referenced_rows(self._connection, events))
            for event in events:
                self._rows.apply_event(event)
                touched_accounts |= _get_event_accounts(event)
            self._rows.transfers.clear()
            self._rows.entries.clear()
            self._rows.late_entries.clear()
        return touched_accounts

    def _fetch_engine_accounts(self, ids: Iterable[bytes]) -> dict[bytes, ComparedAccount | None]:
        """Fetch the current state of accounts from the engine, with None for an unknown account."""
        summaries = dict[bytes, ComparedAccount | None]()
        for page in batched(ids, PAGE_ACCOUNTS, strict=False):
            for id, state in zip(page, self._client.accounts(page), strict=True):
                summaries[id] = None if state is None else _summarize_engine_account(state)
        return summaries

    def _get_copied_account(self, account: bytes) -> ComparedAccount | None:
        return _summarize_account_row(self._rows.accounts.get(account))


def _get_event_accounts(event: Event) -> set[bytes]:
    if event.kind is EventKind.CREATE_ACCOUNT:
        return {event.id}
    return {event.debit, event.credit}


def _summarize_engine_account(state: AccountState) -> ComparedAccount:
    settings = state.ledger, state.code, state.flags & ~INTERNAL_FLAGS, state.overdraft_limit
    texts = state.description, _format_pairs(state.metadata)
    controls = _format_controls(list_changed_controls(state))
    name_and_limits = _format_name_and_limits(get_name_and_limits(state))
    return ComparedAccount(*settings, *state.balance[:4], *texts, controls, name_and_limits)


def _summarize_account_row(row: AccountRow | None) -> ComparedAccount | None:
    if row is None:
        return None
    settings = row.ledger, row.code, row.flags & ~INTERNAL_FLAGS, row.overdraft_limit
    sums = row.debits_posted, row.credits_posted, row.debits_reserved, row.credits_reserved
    name_and_limits = None if row.name_and_limits[0] is None else _format_name_and_limits(row.name_and_limits)
    texts = row.description or "", _format_pairs(row.metadata or {})
    controls = _format_controls(row.controls)
    return ComparedAccount(*settings, *sums, *texts, controls, name_and_limits)


def _format_controls(controls: Mapping[str, object]) -> dict[str, str]:
    empty_values = {setting.name: "none" if setting.is_amount else "" for setting in CONTROLS}
    return empty_values | {name: str(value) for name, value in controls.items() if value is not None}


def _format_pairs(metadata: Mapping[str, str]) -> str:
    return json.dumps(metadata, ensure_ascii=False, sort_keys=True)


def _format_name_and_limits(values: Iterable[object]) -> str:
    return ", ".join(
        f"{column} {value}" for column, value in zip(LOOKED_UP_COLUMNS, values, strict=True) if value not in (None, "")
    )
