"""Does the copy in PostgreSQL equal the engine, as of the copy's own place?

What happens is told in order, and the copy says how far it was told. So the events since then, counted as the relay
counts them, lead from its rows to what the engine has. An account that the engine was asked about between two places,
and that no event between them names, must be the same on both sides; one to which things happen is looked at again.

Each transfer and each entry must be as it was told: `apps.relay.postgres_check`.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from itertools import islice
from time import monotonic
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import sql
from psycopg.adapt import Loader
from psycopg.pq import Format

from apps.common.event_stream import until
from apps.relay.postgres import (
    Held,
    Rows,
    accounts_in,
    as_ids,
    connect,
    first_line,
    is_lost,
    rows_named,
    target_of,
)
from apps.relay.postgres_tables import ASKED, TRANSFERS
from apps.relay.rows import TRANSFER_KINDS, asked_of, moment, transfer_row
from apps.relay.runner import SinkAway, end_of, require_same_history
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, AccountState, Client, Event, EventBatch, EventKind, IdBytes
from postingengine.events import Place, places_of

# Does each row of the copy in PostgreSQL equal what the engine tells?
#
# Each transfer is compared with its event, up to the copy's place. Entries follow from transfers, and their numbers and
# running balances from the entries before: the database itself looks whether they do.

SHOWN_MAX: Final = 20
MISSING: Final = "missing"
THERE: Final = "there"
COLUMNS: Final = tuple(name for name in TRANSFERS if name != "remaining")
"""What a reservation still holds is compared in sum, by account."""
FOR_EVER: Final = ("reference", "reference_text", "description", "created_at")
GROUP, PAYER = COLUMNS.index("group_number"), COLUMNS.index("debit_account")
ENTRIES_AMISS: Final = """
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
"""Or have none, or another account, amount or time than their transfer."""
LINES_AMISS: Final = """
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
"""Whose number, running balance or order does not follow from the line before."""
SUMS_AMISS: Final = """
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
"""Accounts that do not have as many entries, or so much reserved, as their row says."""


COUNTS: Final = """
    SELECT count(*) FILTER (WHERE "timestamp" >= %s), count(*) FILTER (WHERE expired_at >= %s) FROM transfers
"""


class RowAmiss(NamedTuple):
    """A row that is not as the engine tells it."""

    transfer: IdBytes
    """Or the account, of a line and of a sum."""
    what: str
    copy: str
    engine: str


class RowsCompared(NamedTuple):
    """What a comparison of rows found."""

    transfers: int
    """That the engine told."""
    amiss: int
    shown: list[RowAmiss]
    """The first of them."""


class IdLoader(Loader):
    """Reads a `uuid` as the 16 bytes of an id."""

    format = Format.BINARY

    def load(self, data: Any) -> IdBytes:
        """Return them."""
        return IdBytes(data)


def compare_rows(
    client: Client,
    connection: "psycopg.Connection[Any]",
    places: Mapping[int, Place],
    since_ns: int = 0,
    patience_s: float = math.inf,
) -> RowsCompared:
    """Compare the rows that a transaction sees with what was told up to places; since_ns: transfers with what was
    booked since then alone. Raises `EngineStopped` while the relay has entries to put in order, and where a group tells
    nothing more for `patience_s`, and `Fault`."""
    (late,) = connection.execute("SELECT count(*) FROM late_entries").fetchone() or (0,)
    if late:
        words = f"the entries of {late} accounts are yet to be put in order"
        raise EngineStopped(ExitCode.REFUSED, f"{words}: compare again once the relay has caught up")
    told = amiss = expired = 0
    shown = list[RowAmiss]()
    end = {group: place.position for group, place in places.items()}
    kinds = [*TRANSFER_KINDS, EventKind.EXPIRE, EventKind.CREATE_ACCOUNT]
    with closing(client.event_batches(since_ns, kinds=kinds, wait_s=patience_s)) as batches:
        for batch in until(batches, end, patience_s, "not all was compared"):
            carried = [event for event in batch if event.position < end.get(batch.group, 0)]
            events = [event for event in carried if event.kind is not EventKind.CREATE_ACCOUNT]
            created = [event for event in carried if event.kind is EventKind.CREATE_ACCOUNT]
            transfers = [event for event in events if event.kind is not EventKind.EXPIRE]
            for one in (*_differing(connection, events), *_made_otherwise(connection, created)):
                amiss += 1
                shown += [one] if len(shown) < SHOWN_MAX else []
            told, expired = told + len(transfers), expired + len(events) - len(transfers)
    (counts,) = connection.execute(COUNTS, [moment(since_ns or 1)] * 2).fetchall()
    for what, count, due in zip(("transfers", "expired reservations"), counts, (told, expired), strict=True):
        if count > due:
            amiss += count - due
            shown.append(RowAmiss(IdBytes(bytes(16)), what, str(count), str(due)))
    for query in (ENTRIES_AMISS, LINES_AMISS, SUMS_AMISS):
        found = connection.execute(f"SELECT count(*) OVER (), * FROM ({query}) AS amiss LIMIT {SHOWN_MAX}").fetchall()
        amiss += found[0][0] if found else 0
        shown += [RowAmiss(IdBytes(id.bytes), *texts) for _, id, *texts in found]
    return RowsCompared(told, amiss, shown[:SHOWN_MAX])


def _differing(connection: "psycopg.Connection[Any]", events: Iterable[Event]) -> Iterable[RowAmiss]:
    """Yield what is not the same of the transfers that events tell of, and of reservations that expired."""
    named = {event.id for event in events}
    with connection.cursor(binary=True) as cursor:
        cursor.adapters.register_loader("uuid", IdLoader)
        columns = sql.SQL(", ").join(map(sql.Identifier, (*COLUMNS, "expired_at")))
        cursor.execute(sql.SQL("SELECT {} FROM transfers WHERE id = ANY(%b)").format(columns), [as_ids(named)])
        rows: dict[bytes, list[tuple[Any, ...]]] = {}
        for row in cursor:
            rows.setdefault(row[0], []).append(row)
    for event in events:
        row = _row_of(event, rows.get(event.id, []))
        due: tuple[Any, ...] = transfer_row(event)
        if row is not None and event.kind is EventKind.EXPIRE:
            row, due = row[-1:], (moment(event.timestamp),)
        if row is None:
            yield RowAmiss(event.id, "transfer", MISSING, THERE)
        elif row[: len(due)] != due:
            names = COLUMNS if len(due) > 1 else ("expired_at",)
            at = next(at for at, (copied, told) in enumerate(zip(row, due, strict=False)) if copied != told)
            yield RowAmiss(event.id, names[at].replace("_", " "), str(row[at]), str(due[at]))


def _made_otherwise(connection: "psycopg.Connection[Any]", created: list[Event]) -> Iterable[RowAmiss]:
    """Yield what is not the same of what accounts have for ever. One that is missing is found with the balances."""
    copied, told = accounts_in(connection, (one.id for one in created)) if created else {}, Rows({}, {})
    for event in created:
        told.take(event)
        for name in FOR_EVER if event.id in copied else ():
            here, due = getattr(copied[event.id], name), getattr(told.accounts[event.id], name)
            if here != due:
                yield RowAmiss(event.id, name.replace("_", " "), str(here), str(due))


def _row_of(event: Event, rows: Iterable[tuple[Any, ...]]) -> tuple[Any, ...] | None:
    """Return the row of an event among those of its id: callers may have given that to payments of two groups, and of a
    reservation another group may tell the end."""
    return max(rows, key=lambda row: (row[GROUP] == event.group, row[PAYER] == event.debit), default=None)


NOTHING: Final = "nothing was compared"
PAGE_ACCOUNTS: Final = 8190
SUSPECTS_MAX: Final = 100_000
"""If more accounts differ at first, the copy is too far behind to be compared within reason."""
OWN_FLAGS: Final = AccountFlag.TRANSIT | AccountFlag.BUCKET | AccountFlag.SHARE
"""Those that the engine gives by itself, and tells nobody of."""


class Shown(NamedTuple):
    """What both sides know of an account; amounts in minor units."""

    ledger: int
    code: int
    flags: AccountFlag
    overdraft_limit: int
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int
    name_and_limits: str | None
    """None where the copy has yet to ask for them."""


def is_same(copy: Shown | None, engine: Shown | None) -> bool:
    """Whether all that the copy has of an account is as the engine says."""
    if copy is not None and engine is not None and copy.name_and_limits is None:
        return copy[:-1] == engine[:-1]
    return copy == engine


class Difference(NamedTuple):
    """An account that is not the same on both sides."""

    account: IdBytes
    copy: Shown | None
    """None: it is missing there."""
    engine: Shown | None


class Compared(NamedTuple):
    """What a comparison found."""

    accounts: int
    """Of the engine."""
    as_of: int
    """When the copy's last event was booked, nanoseconds UTC."""
    differences: list[Difference]
    moving: list[IdBytes]
    """Accounts to which something happened whenever they were looked at."""
    rows: RowsCompared


def compare(client: Client, url: str, schema: str, patience_s: float, since_ns: int = 0) -> Compared:
    """Compare all there is, but transfers since a time alone. Raises `EngineStopped`, and `Fault` where the engine does
    not answer."""
    try:
        with closing(connect(target_of(url))) as connection:
            connection.prepare_threshold = None  # a pool may hand the connection on, with all that was prepared
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            connection.execute("SELECT set_config('search_path', quote_ident(%s), true)", [schema])
            (cursor,) = connection.execute("SELECT cursor FROM relay").fetchone() or (None,)
            if cursor is None:
                raise EngineStopped(
                    ExitCode.REFUSED, f"nothing was carried into schema {schema} yet: run the relay first"
                )
            return _Comparison(client, connection, cursor).run(patience_s, since_ns)
    except SinkAway as away:
        raise EngineStopped(ExitCode.UNREACHABLE, f"{NOTHING}: {away}") from away
    except psycopg.Error as error:
        if is_lost(error):
            words = f"not all was compared: the connection to PostgreSQL was lost: {first_line(error)}"
            raise EngineStopped(ExitCode.UNREACHABLE, words) from error
        words = f"schema {schema} is no copy of this version's relay: {first_line(error)}"
        raise EngineStopped(ExitCode.REFUSED, words) from error


class _Comparison:
    """One comparison: the copy's rows, and what they become by the events since."""

    def __init__(self, client: Client, connection: "psycopg.Connection[Any]", cursor: str) -> None:
        self._client, self._connection, self._cursor = client, connection, cursor
        self._rows = Rows({}, {})
        self._accounts = 0

    def run(self, patience_s: float, since_ns: int) -> Compared:
        require_same_history(self._client, self._cursor, patience_s, NOTHING)
        until_s, differences = monotonic() + patience_s, list[Difference]()
        suspects = self._suspects()
        self._rows.accounts |= accounts_in(self._connection, suspects)
        with closing(self._client.event_batches(self._cursor, wait_s=patience_s)) as batches:
            positions = dict[int, int]()
            while suspects:
                touched = self._go_on(batches, positions, self._end(patience_s))
                differences += [
                    Difference(IdBytes(one), self._copied(one), engine)
                    for one, engine in suspects.items()
                    if one not in touched
                ]
                asked = self._asked(suspects.keys() & touched)
                suspects = {one: engine for one, engine in asked.items() if not is_same(self._copied(one), engine)}
                if monotonic() > until_s:
                    break
        rows = compare_rows(self._client, self._connection, places_of(self._cursor), since_ns, patience_s)
        ledgers = [*self._ledgers_amiss()]
        rows = rows._replace(amiss=rows.amiss + len(ledgers), shown=[*ledgers, *rows.shown][:SHOWN_MAX])
        as_of = max((place.time for place in places_of(self._cursor).values()), default=0)
        return Compared(self._accounts, as_of, sorted(differences), sorted(map(IdBytes, suspects)), rows)

    def _ledgers_amiss(self) -> Iterator[RowAmiss]:
        """Yield those that are not the engine's: by their scales the views make whole units."""
        ledgers = self._client.ledgers()
        for copied in self._connection.execute("SELECT ledger, code, scale FROM ledgers"):
            if copied != (known := tuple(ledgers.get(copied[0], ()))):
                yield RowAmiss(IdBytes(bytes(16)), "ledger", str(copied), str(known) if known else MISSING)

    def _suspects(self) -> dict[bytes, Shown | None]:
        """Return what the engine says of the accounts that are not the same in the copy's rows."""
        found, suspects, copied = self._client.find_accounts(with_kept=True), dict[bytes, Shown | None](), 0
        while page := list(islice(found, PAGE_ACCOUNTS)):
            rows = accounts_in(self._connection, (one.id for one in page))
            self._accounts, copied = self._accounts + len(page), copied + len(rows)
            told = {bytes(one.id): _of_engine(one) for one in page}
            suspects |= {one: engine for one, engine in told.items() if not is_same(_of_row(rows.get(one)), engine)}
            if len(suspects) > SUSPECTS_MAX:
                words = f"more than {SUSPECTS_MAX} accounts have moved since the copy's place"
                raise EngineStopped(ExitCode.REFUSED, f"{words}: compare them once the relay has caught up")
        (count,) = self._connection.execute("SELECT count(*) FROM accounts").fetchone() or (0,)
        if count > copied:
            ids = (IdBytes(one.bytes) for (one,) in self._connection.execute("SELECT id FROM accounts"))
            while some := list(islice(ids, PAGE_ACCOUNTS)):
                suspects |= {one: engine for one, engine in self._asked(some).items() if engine is None}
        return suspects

    def _end(self, patience_s: float) -> dict[int, int]:
        """Return the position that each group has reached."""
        end = end_of(self._client, patience_s, NOTHING)
        added = end.keys() - places_of(self._cursor).keys()
        if added:
            words = f"the copy knows nothing of group {min(added)}, which was added"
            raise EngineStopped(ExitCode.REFUSED, f"{words}: run the relay, then compare again")
        return end

    def _go_on(self, batches: Iterator[EventBatch], positions: dict[int, int], end: Mapping[int, int]) -> set[bytes]:
        """Count the events up to `end`; return the accounts that they name."""
        touched = set[bytes]()
        while any(positions.get(group, -1) < at for group, at in end.items()):
            batch = next(batches)
            positions |= {group: place.position for group, place in batch.places.items()}
            events = list(batch)
            self._rows.know(rows_named(self._connection, events))
            for event in events:
                self._rows.take(event)
                touched |= _named_in(event)
            self._rows.transfers.clear()
            self._rows.entries.clear()
            self._rows.late.clear()
        return touched

    def _asked(self, ids: Iterable[bytes]) -> dict[bytes, Shown | None]:
        """Return what the engine says of accounts now."""
        asked, found = iter(ids), dict[bytes, Shown | None]()
        while page := list(islice(asked, PAGE_ACCOUNTS)):
            states = self._client.accounts(page)
            found |= {
                one: None if state is None else _of_engine(state) for one, state in zip(page, states, strict=True)
            }
        return found

    def _copied(self, account: bytes) -> Shown | None:
        return _of_row(self._rows.accounts.get(account))


def _named_in(event: Event) -> set[bytes]:
    if event.kind is EventKind.CREATE_ACCOUNT:
        return {event.id}
    return {event.debit, event.credit}


def _of_engine(state: AccountState) -> Shown:
    own = state.ledger, state.code, state.flags & ~OWN_FLAGS, state.overdraft_limit
    return Shown(*own, *state.balance[:4], _said(asked_of(state)))


def _of_row(held: Held | None) -> Shown | None:
    if held is None:
        return None
    own = held.ledger, held.code, held.flags & ~OWN_FLAGS, held.overdraft_limit
    sums = held.debits_posted, held.credits_posted, held.debits_reserved, held.credits_reserved
    return Shown(*own, *sums, None if held.asked[0] is None else _said(held.asked))


def _said(asked: Iterable[object]) -> str:
    return ", ".join(f"{column} {value}" for column, value in zip(ASKED, asked, strict=True) if value not in (None, ""))
