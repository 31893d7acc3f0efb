"""Keeps each account's entries in PostgreSQL in booking order, which is the order of its statements.

Each group delivers its events in its own order, and one group may lag behind another. An entry can therefore arrive
after entries that were booked later. The relay appends the late entry and then, in the same transaction, recomputes the
numbers and running balances from that entry on. If reordering is slow, for example while the relay catches up on years
of history, it runs only periodically and at the end.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from time import monotonic
from typing import Any, Final

import numpy as np
import psycopg

from engine.core.formats.records import ID, TIMESTAMP, as_words
from postingengine import Client, EventKind, IdBytes
from postingengine.events import places_of

FAST_REORDER_S_MAX: Final = 0.1
"""If renumbering out-of-order entries in PostgreSQL takes at most this long, the next renumbering is not postponed."""
REORDER_PAUSE_FACTOR: Final = 9
"""After a slow renumbering of out-of-order entries, the next one is postponed by this multiple of its duration."""
INDEX_LOOKUP_ACCOUNTS_MAX: Final = 1000
"""If at most this many accounts have out-of-order entries, PostgreSQL is made to renumber them with index lookups
instead of a table scan.
"""
RECORD_LATE_ENTRIES_SQL: Final = """
    INSERT INTO late_entries (account, since_ns) SELECT * FROM unnest(%b::uuid[], %b::bigint[])
    ON CONFLICT (account) DO UPDATE SET since_ns = least(late_entries.since_ns, excluded.since_ns)
"""
RENUMBER_ENTRIES_SQL: Final = """
    WITH sound AS (
        SELECT late.account, coalesce(last.number, 0) AS number, coalesce(last.running_balance, 0) AS balance
        FROM unnest(%b::uuid[], %b::bigint[]) AS late(account, since_ns) LEFT JOIN LATERAL (
            SELECT number, running_balance FROM entries
            WHERE entries.account = late.account AND timestamp_ns < since_ns ORDER BY number DESC LIMIT 1
        ) AS last ON true
    ), booked AS (
        SELECT entries.account, entries.number AS was, sound.number + row_number() OVER in_order AS number,
            sound.balance + sum(CASE side WHEN 'CREDIT' THEN amount ELSE -amount END) OVER in_order AS balance
        FROM sound JOIN entries ON entries.account = sound.account AND entries.number > sound.number
        WINDOW in_order AS (PARTITION BY entries.account ORDER BY timestamp_ns, transfer_id ROWS UNBOUNDED PRECEDING)
    )
    UPDATE entries SET number = -booked.number, running_balance = booked.balance
    FROM booked WHERE entries.account = booked.account AND entries.number = booked.was
        AND (entries.number, entries.running_balance) IS DISTINCT FROM (booked.number, booked.balance)
"""
"""Recomputes entry numbers and running balances.

It writes the new numbers negated, because two entries must never share a number, even during the update.
"""
RESTORE_NUMBER_SIGNS_SQL: Final = """
    UPDATE entries SET number = -number FROM unnest(%b::uuid[]) AS late(account)
    WHERE entries.account = late.account AND number < 0
"""


class EntryReorderer:
    """Restores booking order for account entries that reached PostgreSQL out of order.

    It uses one connection, and postpones the work if it is slow.
    """

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        """Check whether an earlier run of the relay left entries to reorder."""
        self._connection = connection
        self._has_backlog = self._has_late_entries()
        self._next_reorder_s = 0.0

    def reorder(self, late: Mapping[bytes, int], *, immediately: bool = False) -> None:
        """Reorder entries that were appended late, or record them in `late_entries` to be reordered later.

        `late` maps each account to the booking time of its earliest late entry, in nanoseconds. Call this inside the
        transaction that appended the entries. If that transaction fails, the connection must be closed.
        """
        if not (late or self._has_backlog):
            return
        connection, started_s = self._connection, monotonic()
        if self._has_backlog or (started_s < self._next_reorder_s and not immediately):
            connection.execute(RECORD_LATE_ENTRIES_SQL, [*_to_query_arrays(late)])
            self._has_backlog = True
            if started_s < self._next_reorder_s and not immediately:
                return
            late = {id.bytes: since_ns for id, since_ns in connection.execute("DELETE FROM late_entries RETURNING *")}
        renumber_entries(connection, late)
        self._has_backlog, duration_s = False, monotonic() - started_s
        self._next_reorder_s = monotonic() + (
            REORDER_PAUSE_FACTOR * duration_s if duration_s > FAST_REORDER_S_MAX else 0
        )

    def _has_late_entries(self) -> bool:
        return self._connection.execute("SELECT FROM late_entries LIMIT 1").fetchone() is not None


def renumber_entries(connection: psycopg.Connection[Any], late: Mapping[bytes, int]) -> None:
    """Recompute entry numbers and running balances for each account in `late`, from the given booking time on."""
    accounts, since_ns = _to_query_arrays(late)
    # The query planner cannot tell how few rows are affected, and would scan the whole of a large table.
    connection.execute(
        "SELECT set_config('enable_seqscan', %s, true)", ["off" if len(late) <= INDEX_LOOKUP_ACCOUNTS_MAX else "on"]
    )
    connection.execute(RENUMBER_ENTRIES_SQL, [accounts, since_ns])
    connection.execute(RESTORE_NUMBER_SIGNS_SQL, [accounts])


def backfill_booking_times(connection: psycopg.Connection[Any], client: Client) -> None:
    """Add booking times to entries that are numbered in arrival order, and reorder those entries.

    The times come from reading the engine's events again. Does nothing if there are no such entries. Raises `Fault`.
    """
    (untimed_until,) = connection.execute("SELECT untimed_until FROM relay").fetchone() or (None,)
    if untimed_until is None:
        return
    with connection.transaction():
        connection.execute("CREATE TEMPORARY TABLE booked (id uuid, time_ns bigint) ON COMMIT DROP")
        with connection.cursor() as cursor, cursor.copy("COPY booked FROM STDIN (FORMAT BINARY)") as copy:
            copy.set_types(["uuid", "bigint"])
            for row in _read_booking_times(client, untimed_until):
                copy.write_row(row)
        connection.execute("UPDATE entries SET timestamp_ns = time_ns FROM booked WHERE transfer_id = id")
        connection.execute(
            "UPDATE accounts SET last_entry_ns = last FROM"
            " (SELECT account, max(timestamp_ns) AS last FROM entries GROUP BY account) AS found WHERE id = account"
        )
        accounts = connection.execute("SELECT id FROM accounts WHERE entries > 0")
        renumber_entries(connection, {id.bytes: 0 for (id,) in accounts})
        connection.execute("UPDATE relay SET untimed_until = NULL")


def _read_booking_times(client: Client, cursor: str) -> Iterator[tuple[IdBytes, int]]:
    """Yield the id and booking time, in nanoseconds, of each transfer before `cursor` that moved money."""
    end, kinds = places_of(cursor), [EventKind.POST, EventKind.COMMIT, EventKind.REVERSE]
    with closing(client.event_batches(cursor)) as cursor_check:
        next(cursor_check)  # The engine rejects a cursor from a different history here.
    with closing(client.event_batches(0, kinds=kinds)) as batches:
        for batch in batches:
            rows, positions = as_words(batch.packed), np.array(batch.positions, np.uint64)
            rows = rows[positions < end[batch.group].position] if batch.group in end else rows[:0]
            ids = np.ascontiguousarray(rows[:, ID : ID + 2]).tobytes()
            for index, time_ns in enumerate(rows[:, TIMESTAMP].tolist()):
                yield IdBytes(ids[index * 16 : index * 16 + 16]), time_ns
            if all(
                group in batch.places and batch.places[group].position >= end_place.position
                for group, end_place in end.items()
            ):
                return


def _to_query_arrays(late: Mapping[bytes, int]) -> tuple[list[IdBytes], list[int]]:
    return [IdBytes(account) for account in late], list(late.values())
