"""The order of an account's entries in PostgreSQL: that of booking, as in its statements.

Groups tell their events each in its own order, and one may be a little behind another one. So an entry may be booked
before others that are there already: it is appended, and then put in its place, with the numbers and the running
balances of those behind it, in the same transaction. Only where that takes much of the time, as while a relay catches
up with years, it is done now and then, and at the end.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from time import monotonic
from typing import Any, Final

import numpy as np
import psycopg

from engine.core.records import ID, TIMESTAMP, as_words
from postingengine import Client, EventKind, IdBytes
from postingengine.events import places_of

CHEAP_S: Final = 0.1
"""What takes no longer is done at once."""
REST: Final = 9
"""So much longer than the last time it waits otherwise."""
FEW: Final = 1000
"""Accounts, each of which is looked up by itself."""
ADD_LATE: Final = """
    INSERT INTO late_entries (account, since_ns) SELECT * FROM unnest(%b::uuid[], %b::bigint[])
    ON CONFLICT (account) DO UPDATE SET since_ns = least(late_entries.since_ns, excluded.since_ns)
"""
NUMBER: Final = """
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
"""Below zero: no two entries may have one number, not even for a moment."""
TURN: Final = """
    UPDATE entries SET number = -number FROM unnest(%b::uuid[]) AS late(account)
    WHERE entries.account = late.account AND number < 0
"""


class EntryOrder:
    """Keeps entries in order, over one connection."""

    def __init__(self, connection: "psycopg.Connection[Any]") -> None:
        """A relay before may have left some to do."""
        self._connection = connection
        self._is_left = self._has_late()
        self._due_s = 0.0

    def keep(self, late: Mapping[bytes, int], *, at_once: bool = False) -> None:
        """Put entries in order that were appended late: by account, when the first of them was booked. Within the
        transaction that appended them; the connection ends with one that fails."""
        if not (late or self._is_left):
            return
        connection, began_s = self._connection, monotonic()
        if self._is_left or (began_s < self._due_s and not at_once):
            connection.execute(ADD_LATE, [*_columns(late)])
            self._is_left = True
            if began_s < self._due_s and not at_once:
                return
            late = {id.bytes: since_ns for id, since_ns in connection.execute("DELETE FROM late_entries RETURNING *")}
        put_in_order(connection, late)
        self._is_left, took_s = False, monotonic() - began_s
        self._due_s = monotonic() + (REST * took_s if took_s > CHEAP_S else 0)

    def _has_late(self) -> bool:
        return self._connection.execute("SELECT FROM late_entries LIMIT 1").fetchone() is not None


def put_in_order(connection: "psycopg.Connection[Any]", late: Mapping[bytes, int]) -> None:
    """Number the entries of accounts anew, from those on that were booked at a time, and add their balances up."""
    accounts, since_ns = _columns(late)
    # The planner does not know how few rows it is about, and would read all of a large table.
    connection.execute("SELECT set_config('enable_seqscan', %s, true)", ["off" if len(late) <= FEW else "on"])
    connection.execute(NUMBER, [accounts, since_ns])
    connection.execute(TURN, [accounts])


def add_times(connection: "psycopg.Connection[Any]", client: Client) -> None:
    """Put entries that an earlier version wrote, and numbered as they came, in order, if there are any: the engine
    tells again when each was booked. Raises `Fault`."""
    (until,) = connection.execute("SELECT untimed_until FROM relay").fetchone() or (None,)
    if until is None:
        return
    with connection.transaction():
        connection.execute("CREATE TEMPORARY TABLE booked (id uuid, time_ns bigint) ON COMMIT DROP")
        with connection.cursor() as cursor, cursor.copy("COPY booked FROM STDIN (FORMAT BINARY)") as copy:
            copy.set_types(["uuid", "bigint"])
            for row in _times_until(client, until):
                copy.write_row(row)
        connection.execute("UPDATE entries SET timestamp_ns = time_ns FROM booked WHERE transfer_id = id")
        connection.execute(
            "UPDATE accounts SET last_entry_ns = last FROM"
            " (SELECT account, max(timestamp_ns) AS last FROM entries GROUP BY account) AS found WHERE id = account"
        )
        accounts = connection.execute("SELECT id FROM accounts WHERE entries > 0")
        put_in_order(connection, {id.bytes: 0 for (id,) in accounts})
        connection.execute("UPDATE relay SET untimed_until = NULL")


def _times_until(client: Client, cursor: str) -> Iterator[tuple[IdBytes, int]]:
    """Yield the transfers that moved money up to a place, and when they were booked."""
    end, kinds = places_of(cursor), [EventKind.POST, EventKind.COMMIT, EventKind.REVERSE]
    with closing(client.event_batches(cursor)) as known:
        next(known)  # a place of another history is refused
    with closing(client.event_batches(0, kinds=kinds)) as batches:
        for batch in batches:
            rows, positions = as_words(batch.packed), np.array(batch.positions, np.uint64)
            rows = rows[positions < end[batch.group].position] if batch.group in end else rows[:0]
            ids = np.ascontiguousarray(rows[:, ID : ID + 2]).tobytes()
            for at, time_ns in enumerate(rows[:, TIMESTAMP].tolist()):
                yield IdBytes(ids[at * 16 : at * 16 + 16]), time_ns
            if all(group in batch.places and batch.places[group].position >= at.position for group, at in end.items()):
                return


def _columns(late: Mapping[bytes, int]) -> tuple[list[IdBytes], list[int]]:
    return [IdBytes(one) for one in late], list(late.values())
