"""Reads the earlier history of accounts that have joined the owners of a PostgreSQL mirror.

A stream by owner omits the events of an account that had no owner when the router read them. A mirror that continued
with the update that gives the account its owner would start that account's balance from zero.

1. Before the relay writes such an update, it reads the account's events up to the stored cursor.
2. It applies the events that the tables do not have yet, and leaves the cursor unchanged.
3. It opens the stream again at that cursor, because the router may have dropped later events too.

Step 2 can be repeated after a crash, because it skips stored transfers, and replays all changes of an account.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import batched
from typing import Any, Final

import psycopg

from apps.relay.rows import TRANSFER_KINDS, is_refusal
from apps.relay.runner import SinkUnavailable
from engine.exit_codes import EngineStopped
from operations.common.event_stream import read_batches_until
from postingengine import Client, Event
from postingengine.events import places_of

FILTER_ACCOUNTS_MAX: Final = 1024
READ_TIMEOUT_S: Final = 60.0
SELECT_INCOMPLETE_ACCOUNTS_SQL: Final = "SELECT id FROM accounts WHERE created_at IS NULL AND version > 0"
"""Selects the accounts with an update but no creation, which have joined the mirror without their history."""
_SELECT_STORED_SQL: Final = """
    SELECT group_number, "position" FROM transfers WHERE id = ANY(%b)
    UNION ALL SELECT group_number, "position" FROM refusals
    WHERE (group_number, "position") IN (SELECT * FROM unnest(%s::integer[], %s::bigint[]))
"""


def read_history(client: Client, accounts: Sequence[bytes], cursor: str, *, refusals: bool) -> Iterator[list[Event]]:
    """Yield the events of some accounts before a cursor, in batches. Raises `Fault` or `SinkUnavailable`."""
    end = {group: place.position for group, place in places_of(cursor).items()}
    for part in batched(accounts, FILTER_ACCOUNTS_MAX, strict=False):
        with closing(client.event_batches(0, accounts=part, refusals=refusals, wait_s=READ_TIMEOUT_S)) as batches:
            try:
                for batch in read_batches_until(batches, end, READ_TIMEOUT_S, "an account's history is incomplete"):
                    if events := [event for event in batch if event.position < end.get(event.group, 0)]:
                        yield events
            except EngineStopped as error:
                raise SinkUnavailable(str(error)) from error


def omit_stored(connection: psycopg.Connection[Any], events: list[Event]) -> list[Event]:
    """Return the events without the transfers and refusals that already have a row."""
    refusals = [event for event in events if is_refusal(event)]
    ids = [event.id for event in events if event.kind in TRANSFER_KINDS]
    parameters = [ids, [event.group for event in refusals], [event.position for event in refusals]]
    stored = set(connection.execute(_SELECT_STORED_SQL, parameters))
    return [event for event in events if (event.group, event.position) not in stored]
