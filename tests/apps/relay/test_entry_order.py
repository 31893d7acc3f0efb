"""Tests that entries in PostgreSQL are in statement order, regardless of the order in which groups publish events."""

import itertools
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

from apps.relay import entry_order
from apps.relay import runner as merging
from apps.relay.postgres import PostgresSink, connect, parse_connection_url
from apps.relay.postgres_check import compare_rows
from apps.relay.postgres_tables import MIGRATIONS
from apps.relay.runner import Relay
from postingengine import Account, AccountFlag, Client, EventBatch, EventKind, Flag, IdBytes, id_of_name
from postingengine.common.rows import EVENT_RECORD
from postingengine.events import Place, cursor_of
from postingengine.testing import Engine
from postingengine.v1.event_pb2 import GroupPosition, SubscribeResponse
from tests.support.servers.postgres_server import PostgresServer, postgres_server

GROUPS = 2
CUSTOMERS = 8


@pytest.fixture(scope="module")
def database() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    """Two groups, between whose accounts money went to and fro."""
    with Engine(groups=GROUPS) as engine, engine.client() as client:
        bank, limited = id_of_name("bank"), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        client.create_account(Account(bank, 1))
        for number in range(CUSTOMERS):
            customer = id_of_name(f"customer {number}")  # Random ids could all be in the bank's group.
            client.create_account(Account(customer, 1, flags=limited))
            for _ in range(3):
                client.post(bank, customer, 100, ledger=1)
                held = client.reserve(customer, bank, 60, ledger=1)
                client.commit(held.id, customer, bank, 60, ledger=1)
                client.post(customer, bank, 40, ledger=1)
        yield client


def told(client: Client) -> list[list[EventBatch]]:
    """All that happened until now, by group, in small batches."""
    with closing(client.event_batches(None)) as batches:
        end = next(batches).places
    found = list[list[EventBatch]]()
    for group, place in end.items():
        found.append([])
        with closing(client.event_batches(0, groups=[group])) as batches:
            for batch in batches:
                found[-1] += [batch] if batch else []
                if batch.places[group].position >= place.position:
                    break
    return found


def written(client: Client, database: PostgresServer, schema: str, batches: list[EventBatch]) -> None:
    with closing(PostgresSink(database.url, schema, client)) as sink:
        sink.open()
        for batch in batches:
            sink.write(batch)
        sink.finish()


def entries(database: PostgresServer, schema: str) -> dict[IdBytes, list[Any]]:
    """Of each account: number, transfer, side, amount and running balance."""
    rows = database.rows(
        f"SELECT account, number, transfer_id, side, amount, running_balance FROM {schema}.entries ORDER BY 1, 2"
    )
    return {IdBytes(id.bytes): [row[1:] for row in some] for id, some in itertools.groupby(rows, lambda row: row[0])}


def stated(client: Client, accounts: Iterator[IdBytes]) -> dict[IdBytes, list[Any]]:
    """The same as the engine's statements have it."""
    return {
        id: [
            (number, one.transfer_id.uuid, one.side.name, one.amount, one.running_balance)
            for number, one in enumerate(client.statement(id), 1)
        ]
        for id in accounts
    }


@pytest.mark.long
@pytest.mark.parametrize("is_dear", [False, True], ids=["at once", "now and then"])
def test_copied_entries_match_statements_whichever_group_publishes_first(
    client: Client, database: PostgresServer, monkeypatch: pytest.MonkeyPatch, *, is_dear: bool
) -> None:
    if is_dear:  # so that nothing is put in order before the end
        monkeypatch.setattr(entry_order, "FAST_REORDER_S_MAX", -1.0)
        monkeypatch.setattr(entry_order, "REORDER_PAUSE_FACTOR", 1e9)
    by_group = told(client)
    assert all(by_group)
    copies = list[dict[IdBytes, list[Any]]]()
    for number, groups in enumerate((by_group, by_group[::-1])):
        schema = f"copy_{number}_{int(is_dear)}"
        written(client, database, schema, [batch for group in groups for batch in group])
        copies.append(entries(database, schema))
        assert not database.rows(f"SELECT * FROM {schema}.late_entries")
    assert copies[0] == copies[1] == stated(client, iter(copies[0]))
    assert len(copies[0]) == CUSTOMERS + 1


def test_buffered_event_batches_are_redelivered_after_a_write_failure(
    client: Client, database: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merging, "FULL_BATCH_EVENTS", 1)
    monkeypatch.setattr(merging, "MERGED_BATCHES_MAX", GROUPS)
    with closing(client.event_batches(0)) as batches:
        some = list(itertools.islice((batch for batch in batches if batch), GROUPS))
    with closing(PostgresSink(database.url, "held", client)) as sink:
        sink.open()
        for batch in some:
            sink.write(batch)
        assert sink.has_buffered_events, "one group is ahead of the other"
    written_first = database.rows("SELECT count(*) FROM held.transfers")[0][0]
    assert written_first
    Relay(client, lambda _: "bank", PostgresSink(database.url, "held", client), 0, print).run(once=True, timeout_s=20)
    assert database.rows("SELECT count(*) FROM held.transfers") == [(CUSTOMERS * 3 * 4,)]
    copied = entries(database, "held")
    assert copied == stated(client, iter(copied))
    assert written_first < CUSTOMERS * 3 * 4


ALTERED = {
    "DELETE FROM transfers WHERE id IN (SELECT id FROM transfers WHERE kind = 'POST' LIMIT 1)": "transfer",
    "DELETE FROM transfers WHERE id IN (SELECT id FROM transfers WHERE kind = 'RESERVE' LIMIT 1)": "transfer",
    "UPDATE transfers SET code = 9 WHERE id IN (SELECT id FROM transfers LIMIT 1)": "code",
    "INSERT INTO transfers SELECT (jsonb_populate_record(one, jsonb_build_object('id', gen_random_uuid()))).*"
    " FROM transfers AS one WHERE kind = 'RESERVE' LIMIT 1": "transfers",
    "UPDATE transfers SET remaining = 1 WHERE kind = 'RESERVE'": "entries, and reserved",
    "UPDATE transfers SET expired_at = now() WHERE kind = 'RESERVE'": "expired reservations",
    "UPDATE entries SET running_balance = running_balance + 1 WHERE number = 1": "running balance of entry 1",
    "UPDATE entries SET effective_at = now() WHERE number = 2 AND side = 'DEBIT'": "debit entry",
    "UPDATE entries SET timestamp_ns = 1 WHERE number = 3": "time of entry 3",
    "DELETE FROM entries WHERE number = 4 AND side = 'CREDIT'": "credit entry",
    "UPDATE entries SET number = number + 1000 WHERE number > 5": "number",
}
"""What somebody does, and what is found amiss, among others."""


@pytest.mark.long
def test_comparison_detects_each_altered_database_row(client: Client, database: PostgresServer) -> None:
    by_group = told(client)
    written(client, database, "sound", [batch for group in by_group for batch in group])
    until = {group: place for one in by_group for group, place in one[-1].places.items()}
    with closing(connect(parse_connection_url(database.url))) as connection:
        connection.execute("SET search_path TO sound")
        found = compare_rows(client, connection, until)
        assert (found.transfers, found.mismatch_count, found.mismatches) == (CUSTOMERS * 3 * 4, 0, [])
        for statement, what in ALTERED.items():
            with connection.transaction(force_rollback=True):
                connection.execute(statement)  # type: ignore[arg-type]
                found = compare_rows(client, connection, until)
                assert what in {one.what for one in found.mismatches}, (statement, found)
                assert found.mismatch_count >= len(found.mismatches)


def event(group: int, position: int, kind: EventKind, id: int, accounts: tuple[int, int], **said: int) -> EventBatch:
    """One event by itself, by small numbers."""
    ids = [number.to_bytes(16, "big") for number in (id, *accounts, said.get("followed", 0), 0)]
    times = 0, 1_700_000_000_000_000_000 + 1000 * position + group
    amount, flags = said.get("amount", 0), said.get("flags", 0)
    packed = EVENT_RECORD.pack(*ids[:3], amount, 0, *ids[3:], *times, 1, 0, 0, kind, flags, 1, 0)
    place = GroupPosition(group=group, position=position + 1, time=times[1])
    positions = position.to_bytes(8, "little")
    return EventBatch(SubscribeResponse(group=group, positions=positions, next=[place]), packed, {})


def test_transfers_with_the_same_id_in_two_groups_are_both_copied(client: Client, database: PostgresServer) -> None:
    same, here, there = 7, (101, 102), (201, 202)
    history = [
        event(0, 0, EventKind.RESERVE, same, here, amount=50),
        event(1, 0, EventKind.RESERVE, same, there, amount=70),
        event(0, 1, EventKind.COMMIT, 8, here, amount=20, followed=same, flags=Flag.KEEP_REST),
        event(1, 1, EventKind.COMMIT, 9, there, amount=30, followed=same, flags=Flag.KEEP_REST),
        event(0, 2, EventKind.POST, 10, here, amount=1),
        event(1, 2, EventKind.POST, 10, there, amount=2),
        event(1, 3, EventKind.EXPIRE, same, there, amount=40),
        event(2, 0, EventKind.COMMIT, 11, here, amount=25, followed=same, flags=Flag.KEEP_REST),  # it was added
    ]
    for first, last in ((0, 2), (2, 8)):
        written(client, database, "reused", history[first:last])
    held = "SELECT group_number, remaining, expired_at IS NULL FROM reused.transfers WHERE kind = 'RESERVE' ORDER BY 1"
    assert database.rows(held) == [(0, 5, True), (1, 0, False)]
    until = {one.group: one.places[one.group] for one in history}

    class Telling:
        def event_batches(self, *_: object, **__: object) -> Iterator[EventBatch]:
            known = dict.fromkeys(until, Place(0, 0))  # each group that is followed is named at first
            for one in history:
                known |= one.places
                one.places = known
                yield one

    with closing(connect(parse_connection_url(database.url))) as connection:
        connection.execute("SET search_path TO reused")
        assert compare_rows(cast(Any, Telling()), connection, until)[:2] == (7, 0)


def test_comparison_with_a_start_time_skips_earlier_transfers(client: Client, database: PostgresServer) -> None:
    by_group = told(client)
    written(client, database, "recent", [batch for group in by_group for batch in group])
    until = {group: place for one in by_group for group, place in one[-1].places.items()}
    with closing(connect(parse_connection_url(database.url))) as connection:
        connection.execute("SET search_path TO recent")
        ((middle,),) = connection.execute('SELECT "timestamp" FROM transfers ORDER BY 1 OFFSET 50 LIMIT 1').fetchall()
        since_ns = (middle - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1) * 1000
        ((later,),) = connection.execute('SELECT count(*) FROM transfers WHERE "timestamp" >= %s', [middle]).fetchall()
        assert compare_rows(client, connection, until, since_ns)[:2] == (later, 0)
        assert 0 < later < CUSTOMERS * 3 * 4
        connection.execute("UPDATE transfers SET code = 9")
        assert compare_rows(client, connection, until, since_ns).mismatch_count == later


@pytest.mark.long
def test_migration_reorders_entries_that_were_numbered_by_arrival(
    client: Client, database: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    by_group = told(client)
    with monkeypatch.context() as patched:
        patched.setattr(entry_order.EntryReorderer, "reorder", lambda *_, **__: None)
        written(client, database, "earlier", [batch for group in by_group[::-1] for batch in group])
    sound = stated(client, iter(entries(database, "earlier")))
    assert entries(database, "earlier") != sound
    end = cursor_of({group: place for one in by_group for group, place in one[-1].places.items()})
    with database.connect() as connection:
        connection.execute("SET search_path TO earlier")
        connection.execute("ALTER TABLE relay DROP untimed_until")
        connection.execute("ALTER TABLE entries DROP timestamp_ns CASCADE")  # and a view, which came later
        connection.execute("ALTER TABLE accounts DROP last_entry_ns")
        connection.execute("DROP TABLE late_entries")
        connection.execute("UPDATE relay SET version = 5, cursor = %s", [end])
    written(client, database, "earlier", [])
    assert entries(database, "earlier") == sound
    assert database.rows("SELECT version, untimed_until FROM earlier.relay") == [(len(MIGRATIONS), None)]
    last = "SELECT max(timestamp_ns) FROM earlier.entries WHERE account = id"
    assert not database.rows(f"SELECT id FROM earlier.accounts WHERE last_entry_ns IS DISTINCT FROM ({last})")
