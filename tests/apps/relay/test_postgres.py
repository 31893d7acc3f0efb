"""Tests that `posting-engine relay postgres` produces a copy that matches the engine's data."""

import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from click.testing import CliRunner, Result

from apps.relay import postgres_tables
from apps.relay.postgres import SESSION_KEEPALIVE_SQL, TCP_USER_TIMEOUT_MS, PostgresSink, connect, parse_connection_url
from apps.relay.runner import SinkUnavailable
from bench.postgres_server import non_root_prefix
from cli.main import posting_engine as posting_engine_command
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.extras import install_command
from postingengine import (
    NO_LIMIT,
    Account,
    AccountFlag,
    AccountUpdate,
    Client,
    EventKind,
    Flag,
    Limits,
    Transfer,
    new_id,
)
from postingengine.testing import Engine, executable
from postingengine.v1.admin_service_pb2 import BusinessDay
from tests.support.ports import free_address
from tests.support.servers.postgres_server import PASSWORD, PostgresServer, postgres_server

WAIT_S_MAX = 60.0


@pytest.fixture(scope="module")
def database() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


def relay_once(engine: Engine, url: str, *options: str) -> Result:
    asked = ["relay", "postgres", url, "--once", "--server", engine.address, *options]
    done = CliRunner().invoke(posting_engine_command, asked, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


def balances(client: Client, database: PostgresServer, schema: str) -> int:
    """Compare all accounts of a schema with the engine; how many there are."""
    sums = "debits_posted, credits_posted, debits_reserved, credits_reserved"
    rows = database.rows(f"SELECT id, {sums}, balance FROM {schema}.accounts")
    for id, *found in rows:
        assert found == list(client.balance(id)[:5]), id
    return len(rows)


@pytest.mark.long
def test_copied_balances_reservations_and_statements_match_the_engine(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client = posting_engine.client()
    alice, shop, large = new_id(), new_id(), new_id()
    invoice = new_id()
    limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    client.create_accounts(
        [Account(alice, 1, 7, limited, 5000, reference=invoice), Account(shop, 1), Account(large, 1)]
    )
    paid = client.post(alice, shop, 1250, ledger=1, reference=invoice, code=3)
    kept, ended = (client.reserve(alice, shop, 1000, ledger=1) for _ in range(2))
    client.commit(kept.id, alice, shop, 300, ledger=1, keep_rest=True)
    client.adjust(kept.id, alice, shop, 1500, ledger=1)
    relay_once(posting_engine, database.url, "--schema", "books")
    client.adjust(kept.id, alice, shop, 1200, ledger=1)
    client.commit(ended.id, alice, shop, 400, ledger=1)
    client.reverse(paid.id, alice, shop, 250, ledger=1)
    client.post(large, shop, (1 << 126) + 1, ledger=1)
    client.update_account(AccountUpdate(alice, 1, expected_version=1, overdraft_limit=6000, frozen=True))
    relay_once(posting_engine, database.url, "--schema", "books")
    relay_once(posting_engine, database.url, "--schema", "books")

    assert balances(client, database, "books") >= 3
    columns = "ledger, code, flags, overdraft_limit, reference, version"
    account = database.rows(f"SELECT {columns} FROM books.accounts WHERE id = '{alice}'")
    assert account == [(1, 7, [limited.name, "FROZEN"], 6000, invoice, 2)]
    holds = f"SELECT amount, remaining FROM books.transfers WHERE id IN ('{kept.id}', '{ended.id}') ORDER BY remaining"
    assert database.rows(holds) == [(1000, 0), (1000, 900)]
    columns = "transfer_id, amount, running_balance, counter_account"
    entries = f"SELECT {columns} FROM books.entries WHERE account = '{alice}' ORDER BY number"
    told = [(one.transfer_id, one.amount, one.running_balance, one.counter_account) for one in client.statement(alice)]
    assert database.rows(entries) == told
    assert database.rows("SELECT ledger, code, scale FROM books.ledgers ORDER BY 1") == [(1, "EUR", 2), (2, "USD", 2)]


@pytest.mark.long
def test_refusals_are_copied_only_when_enabled_and_do_not_affect_balances(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (alice, shop) = posting_engine.client(), (new_id(), new_id())
    client.create_accounts([Account(alice, 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS), Account(shop, 1)])
    client.post(shop, alice, 100, ledger=1)
    held = client.reserve(alice, shop, 60, ledger=1)
    refused = [
        client.post(alice, shop, 41, ledger=1, reference="card 1", description="shoes"),
        client.reserve(alice, shop, 42, ledger=1),
        client.commit(new_id(), alice, shop, ledger=1),
        client.post(new_id(), shop, 43, ledger=1),
    ]
    client.create_account(Account(new_id(), 99))  # refused, and no transfer
    client.commit(held.id, alice, shop, 50, ledger=1)
    relay_once(posting_engine, database.url, "--schema", "declined", "--refusals")
    relay_once(posting_engine, database.url, "--schema", "unasked")
    query = "SELECT id, outcome, requested FROM declined.refusals WHERE credit_account = %s ORDER BY position"
    with database.connect() as connection:
        rows = connection.execute(query, [shop]).fetchall()
    amounts = 41, 42, None, 43
    assert rows == [(one.id.uuid, one.outcome.name, at) for one, at in zip(refused, amounts, strict=True)]
    texts = "SELECT reference_text, description, kind FROM declined.refusals WHERE requested = 41"
    assert ("card 1", "shoes", "POST") in database.rows(texts)
    assert database.rows("SELECT count(*) FROM unasked.refusals") == [(0,)]
    assert balances(client, database, "declined") >= 2
    for schema in ("declined", "unasked"):
        found, code = compared(posting_engine, database.url, schema)
        assert (found["different"], found["different_rows"], code) == (0, 0, ExitCode.OK)


@pytest.mark.long
def test_expired_reservation_is_copied_with_zero_remaining_and_its_expiry_time(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client = posting_engine.client()
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    lasting = client.reserve(alice, shop, 5, ledger=1)
    held = client.reserve(alice, shop, 40, ledger=1, expires_after_s=1)
    (expired,) = itertools.islice(client.events(0, accounts=[alice], kinds=[EventKind.EXPIRE]), 1)
    assert expired.id == held.id
    relay_once(posting_engine, database.url, "--schema", "expiring")
    assert balances(client, database, "expiring") >= 2
    rows = f"SELECT id, remaining, expired_at FROM expiring.transfers WHERE debit_account = '{alice}' ORDER BY position"
    assert database.rows(rows) == [(lasting.id, 5, None), (held.id, 0, expired.booked_at)]


def test_missing_library_error_shows_the_install_command_for_its_extra(
    posting_engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    for sink, library, extra in (("postgres", "psycopg", "relay"), ("kafka", "confluent_kafka", "kafka")):
        monkeypatch.delitem(sys.modules, f"apps.relay.{sink}", raising=False)
        monkeypatch.setitem(sys.modules, library, None)
        done = CliRunner().invoke(posting_engine_command, ["relay", sink, "there", "--server", posting_engine.address])
        assert str(done.exception).startswith(f"{library} is not installed")
        assert install_command(extra) in str(done.exception)


def said_by(engine: Engine, url: str, *options: str) -> str:
    """Run a relay until it says why it waits; then end it."""
    command = [executable(), "relay", "postgres", url, "--server", engine.address, *options]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        line = next(line for line in process.stderr if "; retrying" in line)
        process.terminate()
        assert process.wait(WAIT_S_MAX) == 0
    return line


@pytest.mark.long
def test_connection_and_schema_errors_are_reported_briefly_and_retried(
    clean_posting_engine: Engine, database: PostgresServer
) -> None:
    wrong = database.url.replace("books:", "books:not")
    assert 'password authentication failed for user "books"; retrying' in said_by(clean_posting_engine, wrong)
    nobody = f"postgresql://books@{free_address()}/postgres"
    assert "Connection refused" in said_by(clean_posting_engine, nobody)

    relay_once(clean_posting_engine, database.url, "--schema", "altered")
    with database.connect() as connection, clean_posting_engine.client() as client:
        connection.execute("ALTER TABLE altered.entries RENAME amount TO value")
        alice, shop = new_id(), new_id()
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        client.post(alice, shop, 5, ledger=1)
        said = said_by(clean_posting_engine, database.url, "--schema", "altered")
        assert (
            "column amount of table altered.entries is missing, but was created as numeric: restore the column" in said
        )
        connection.execute("ALTER TABLE altered.entries RENAME value TO amount")
        connection.execute("ALTER TABLE altered.entries ADD note text")
        relay_once(clean_posting_engine, database.url, "--schema", "altered")
        assert balances(client, database, "altered") >= 2

        with connection.transaction():
            lock = "SELECT pg_advisory_xact_lock(hashtextextended('posting-engine relay altered', 0))"
            connection.execute(lock)
            assert "another relay is writing" in said_by(clean_posting_engine, database.url, "--schema", "altered")
        connection.execute("UPDATE altered.relay SET version = 99")
        assert "from a newer posting-engine" in said_by(clean_posting_engine, database.url, "--schema", "altered")


@pytest.mark.long
def test_write_rejected_by_the_database_is_retried_and_counted_once(
    posting_engine: Engine, database: PostgresServer
) -> None:
    relay_once(posting_engine, database.url, "--schema", "refusing")
    with database.connect() as connection, posting_engine.client() as client:
        alice, shop = new_id(), new_id()
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        connection.execute("ALTER TABLE refusing.entries ADD CONSTRAINT none CHECK (amount <> 77) NOT VALID")
        for amount in (76, 77, 78):
            client.post(alice, shop, amount, ledger=1)
        said = said_by(posting_engine, database.url, "--schema", "refusing")
        assert 'violates check constraint "none"; check' in said and "; retrying" in said
        connection.execute("ALTER TABLE refusing.entries DROP CONSTRAINT none")
        relay_once(posting_engine, database.url, "--schema", "refusing")
        assert balances(client, database, "refusing") >= 2
        running = f"SELECT running_balance FROM refusing.entries WHERE account = '{shop}' ORDER BY number"
        assert database.rows(running) == [(76,), (153,), (231,)]


@pytest.mark.long
def test_relay_exits_on_a_mismatched_cursor_or_an_invalid_url(posting_engine: Engine, database: PostgresServer) -> None:
    relay_once(posting_engine, database.url, "--schema", "other")
    with database.connect() as connection:
        connection.execute("UPDATE other.relay SET cursor = '0:1:12345'")
    asked = ["relay", "postgres", database.url, "--server", posting_engine.address, "--schema", "other"]
    done = CliRunner().invoke(posting_engine_command, asked)
    assert isinstance(done.exception, EngineStopped)
    assert "does not match the history" in str(done.exception)
    assert "to start again, use a new schema" in str(done.exception)
    no_url = CliRunner().invoke(posting_engine_command, ["relay", "postgres", "books", *asked[3:]])
    assert "write postgresql://" in str(no_url.exception)


@pytest.mark.parametrize("what", ["postgres", "compare"])
def test_empty_schema_name_is_a_usage_error(what: str) -> None:
    done = CliRunner().invoke(posting_engine_command, ["relay", what, "postgresql://127.0.0.1:1/books", "--schema", ""])
    assert done.exit_code == ExitCode.USAGE
    assert "this option's value is empty; give a name, such as posting_engine" in done.output


@pytest.mark.long
@pytest.mark.money
def test_one_shot_postgres_relay_fails_if_it_cannot_start_by_the_deadline(
    posting_engine: Engine, database: PostgresServer
) -> None:
    def refusal(url: str) -> str:
        asked = ["relay", "postgres", url, "--once", "--deadline", "0.5", "--schema", "busy"]
        done = CliRunner().invoke(posting_engine_command, [*asked, "--server", posting_engine.address])
        assert isinstance(done.exception, EngineStopped), done.output
        assert done.exception.code == ExitCode.UNREACHABLE
        return str(done.exception)

    said = refusal(database.url.rpartition("/")[0] + "/nowhere")
    assert said.startswith("no events were relayed: cannot connect to PostgreSQL: ")
    assert 'database "nowhere" does not exist' in said
    with database.connect() as connection, connection.transaction():
        connection.execute("SELECT pg_advisory_xact_lock(hashtextextended('posting-engine relay busy', 0))")
        assert "another relay is writing to schema busy" in refusal(database.url)


@pytest.mark.long
def test_reference_text_and_description_are_copied_to_their_own_columns(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, alice, shop = posting_engine.client(), new_id(), new_id()
    client.create_accounts([Account(alice, 1, reference="customer 7", description="Zoë"), Account(shop, 1)])
    ids = [client.post(alice, shop, 1, ledger=1, description=text).id.uuid for text in ("rent 💶", "")]
    for _ in range(2):  # what was read again is written again
        client.post(alice, shop, 1, ledger=1)
        relay_once(posting_engine, database.url, "--schema", "texts")
    told = [(one, *database.rows(f"SELECT description FROM texts.transfers WHERE id = '{one}'")) for one in ids]
    assert told == [(ids[0], ("rent 💶",)), (ids[1], (None,))]
    found = database.rows(f"SELECT reference_text, description, entries FROM texts.accounts WHERE id = '{alice}'")
    assert found == [("customer 7", "Zoë", 4)]


@pytest.mark.long
def test_metadata_is_searchable_and_follows_account_updates(posting_engine: Engine, database: PostgresServer) -> None:
    client, alice, shop = posting_engine.client(), new_id(), new_id()
    pairs = {"order": str(alice), "note'); --": 'a "quote", a \\ and 💶'}
    client.create_accounts([Account(one, 1, description="old", metadata={"tier": "silver"}) for one in (alice, shop)])
    paid, refused = (client.post(alice, shop, 1, ledger=ledger, metadata=pairs).id.uuid for ledger in (1, 2))
    relay_once(posting_engine, database.url, "--schema", "pairs", "--refusals")
    client.update_account(client.account(alice).changed(description="new", debit_limits=Limits(5)))
    client.update_account(client.account(shop).changed(metadata={}))
    relay_once(posting_engine, database.url, "--schema", "pairs", "--refusals")
    for table, id in (("transfers", paid), ("refusals", refused)):
        query = f"""SELECT id, metadata FROM pairs.{table} WHERE metadata @> '{{"order": "{alice}"}}'"""
        assert database.rows(query) == [(id, pairs)]
    texts = f"SELECT description, metadata FROM pairs.accounts WHERE id IN ('{alice}', '{shop}') ORDER BY description"
    assert database.rows(texts) == [("new", {"tier": "silver"}), ("old", None)]
    assert compared(posting_engine, database.url, "pairs")[1] == ExitCode.OK
    with database.connect() as connection:
        connection.execute(f"UPDATE pairs.accounts SET metadata = NULL WHERE id = '{alice}'")
        connection.execute(f"UPDATE pairs.accounts SET description = 'other' WHERE id = '{shop}'")
        connection.execute(f"UPDATE pairs.transfers SET metadata = NULL WHERE id = '{paid}'")
    found, _ = compared(posting_engine, database.url, "pairs")
    assert (found["different"], found["different_rows"]) == (2, 1)


@pytest.mark.long
def test_controls_follow_account_updates_and_a_redaction_clears_the_texts(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, ida, jan, rule = posting_engine.client(), new_id(), new_id(), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    texts: dict[str, Any] = {"name": "Name", "description": "Text", "metadata": {"tier": "gold"}}
    client.create_accounts([Account(id, 1, credit_block="Case 1", balance_max=500, **texts) for id in (ida, jan)])
    relay_once(posting_engine, database.url, "--schema", "controls")
    client.update_account(client.account(ida).changed(debit_block="Case 2", credit_block="", add_balance_limit=rule))
    client.update_account(client.account(jan).changed(balance_max=NO_LIMIT))
    client.update_account(client.account(jan).changed(closed=True, redact=True))
    relay_once(posting_engine, database.url, "--schema", "controls")
    columns = "debit_block, credit_block, balance_max, flags, name, description, metadata"
    assert [database.rows(f"SELECT {columns} FROM controls.accounts WHERE id = '{id}'") for id in (ida, jan)] == [
        [("Case 2", None, 500, [rule.name], *texts.values())],
        [(None, None, None, ["CLOSED"], "", None, None)],
    ]
    assert compared(posting_engine, database.url, "controls")[1] == ExitCode.OK
    with database.connect() as connection:
        connection.execute(f"UPDATE controls.accounts SET debit_block = NULL WHERE id = '{ida}'")
        connection.execute(f"UPDATE controls.accounts SET balance_max = 7 WHERE id = '{jan}'")
    assert compared(posting_engine, database.url, "controls")[0]["different"] == 2


@pytest.mark.long
def test_account_names_and_renames_are_copied(posting_engine: Engine, database: PostgresServer) -> None:
    client, (alice, shop) = posting_engine.client(), (new_id(), new_id())
    client.create_accounts([Account(alice, 1, name="alice"), Account(shop, 1)])
    relay_once(posting_engine, database.url, "--schema", "named")
    named = f"SELECT name FROM named.accounts WHERE id IN ('{alice}', '{shop}') ORDER BY name"
    assert database.rows(named) == [("",), ("alice",)]
    client.update_account(AccountUpdate(alice, 1, expected_version=1, name="Alice B."))
    relay_once(posting_engine, database.url, "--schema", "named")
    assert database.rows(named) == [("",), ("Alice B.",)]


@pytest.mark.long
def test_velocity_limits_are_copied_and_backfilled_for_existing_accounts(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, card = posting_engine.client(), new_id()
    client.create_account(Account(card, 1, debit_limits=Limits(1, 2, 10**30), credit_limits=Limits(day_max=0)))
    columns = [f"{side}_{span}" for side in ("debit", "credit") for span in Limits._fields]
    limits = f"SELECT {', '.join(columns)} FROM limited.accounts WHERE id = '{card}'"
    relay_once(posting_engine, database.url, "--schema", "limited")
    with database.connect() as connection:
        connection.execute(f"ALTER TABLE limited.accounts DROP {', DROP '.join(columns)}")
        connection.execute("UPDATE limited.relay SET version = 12")
    relay_once(posting_engine, database.url, "--schema", "limited")
    assert database.rows(limits) == [(1, 2, 10**30, None, 0, None)]
    client.update_account(client.account(card).changed(debit_limits=Limits(NO_LIMIT, 7)))
    relay_once(posting_engine, database.url, "--schema", "limited")
    assert database.rows(limits) == [(None, 7, 10**30, None, 0, None)]


@pytest.mark.long
def test_ledger_missing_from_a_stale_response_is_copied_on_the_next_write(
    posting_engine: Engine, database: PostgresServer
) -> None:
    with posting_engine.client() as client, closing(client.event_batches()) as batches:
        next(batches)
        client.create_account(Account(new_id(), 2))
        told, ledgers = next(one for one in batches if one), client.ledgers()
    answers = iter([{1: ledgers[1]}, ledgers])
    asked: Any = SimpleNamespace(ledgers=lambda: next(answers))
    with closing(PostgresSink(database.url, "late", asked)) as sink:
        sink.open()
        assert database.rows("SELECT ledger FROM late.ledgers") == [(1,)]
        sink.write(told)
    assert database.rows("SELECT ledger FROM late.ledgers ORDER BY 1") == [(1,), (2,)]


def database_in(database: PostgresServer, encoding: str) -> str:
    """Make a database with an encoding of its own; its URL."""
    with database.connect() as connection:
        connection.execute(f"CREATE DATABASE in_{encoding} ENCODING '{encoding}' TEMPLATE template0")
    return f"{database.url.rpartition('/')[0]}/in_{encoding.lower()}"


@pytest.mark.long
def test_sql_ascii_database_works_and_latin1_reports_unencodable_text(
    posting_engine: Engine, database: PostgresServer
) -> None:
    """Debian makes SQL_ASCII ones on machines without a locale."""
    client, alice, shop = posting_engine.client(), new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    url = database_in(database, "SQL_ASCII")
    for text in ("Zoë", "rent 💶"):
        client.post(alice, shop, 1, ledger=1, description=text, metadata={"note": text})
        relay_once(posting_engine, url)
    with psycopg.connect(url, client_encoding="UTF8") as connection:
        told = "SELECT description FROM posting_engine.transfers WHERE debit_account = %s ORDER BY position"
        assert connection.execute(told, [alice.bytes.hex()]).fetchall() == [("Zoë",), ("rent 💶",)]
    said, code = compared(posting_engine, url, "posting_engine")
    assert code == ExitCode.OK, said
    said = said_by(posting_engine, database_in(database, "LATIN1"))
    assert "has no equivalent" in said
    assert "WITH ENCODING 'UTF8'" in said


def test_database_connection_sets_tcp_user_timeout_on_both_ends(database: PostgresServer) -> None:
    with closing(connect(parse_connection_url(database.url))) as connection:
        connection.execute(SESSION_KEEPALIVE_SQL)
        with socket.socket(fileno=os.dup(connection.fileno())) as one:
            assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == TCP_USER_TIMEOUT_MS
        assert connection.execute("SHOW tcp_user_timeout").fetchone() == (str(TCP_USER_TIMEOUT_MS),)


@pytest.mark.long
def test_migration_from_the_first_schema_version_preserves_rows(
    posting_engine: Engine, database: PostgresServer
) -> None:
    id = new_id()
    values = f"'{id}', 'POST', '{id}', '{id}', 1, 1, 1, 0, '{{}}', now(), now(), 0, '', 0, 7, 0"
    columns = "id, kind, debit_account, credit_account, amount, requested, ledger, code, flags"
    columns += ', "timestamp", effective_at, timeout_s, asked_by, leg, "group", "position"'
    with database.connect() as connection:
        connection.execute("CREATE SCHEMA first")
        connection.execute("SET search_path TO first")
        connection.execute(postgres_tables.MIGRATIONS[0])
        connection.execute("UPDATE relay SET version = 1")
        connection.execute(f"INSERT INTO transfers ({columns}) VALUES ({values})")
    relay_once(posting_engine, database.url, "--schema", "first")
    assert database.rows(f"SELECT group_number FROM first.transfers WHERE id = '{id}'") == [(7,)]
    with database.connect() as connection:
        connection.execute("SET enable_seqscan = off")
        for table in ("transfers", "accounts"):
            plan = connection.execute(f"EXPLAIN SELECT * FROM first.{table} WHERE reference = '{id}'").fetchall()
            assert f"{table}_reference" in str(plan)


@pytest.mark.long
def test_migration_removes_the_conditions_that_an_earlier_release_delivered(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (alice, shop) = posting_engine.client(), (new_id(), new_id())
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    # Sweeps of an empty account have the entries of conditions, and get their flags below.
    for flags in (Flag.BALANCING_DEBIT, Flag.NONE, Flag.BALANCING_DEBIT, Flag.NONE):
        client.post_chain([Transfer(alice, shop, 5, 1, flags=flags), Transfer(alice, shop, 1, 1)])
    relay_once(posting_engine, database.url, "--schema", "tested")
    with database.connect() as connection:
        connection.execute("SET search_path TO tested")
        connection.execute(
            f"UPDATE transfers SET flags = flags || '{{KEEP_REST}}' WHERE debit_account = '{alice}' AND amount = 0"
        )
        connection.execute(next(text for text in postgres_tables.MIGRATIONS if "WITH conditions" in text))
    client.post(alice, shop, 7, ledger=1)
    relay_once(posting_engine, database.url, "--schema", "tested")
    entries = database.rows(f"SELECT number, running_balance FROM tested.entries WHERE account = '{shop}' ORDER BY 1")
    assert entries == list(enumerate([1, 6, 7, 8, 13, 14, 21], 1))
    assert database.rows(f"SELECT count(*) FROM tested.transfers WHERE debit_account = '{alice}'") == [(7,)]


def compared(engine: Engine, url: str, schema: str, deadline_s: str = "20") -> tuple[Any, int]:
    """Run `relay compare`: what it says, and its exit code."""
    asked = [
        "relay",
        "compare",
        url,
        "--schema",
        schema,
        "--json",
        "--server",
        engine.address,
        "--deadline",
        deadline_s,
    ]
    done = CliRunner().invoke(posting_engine_command, asked, standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, EngineStopped), done.exception
    return json.loads(done.stdout) if done.stdout else str(done.exception), getattr(done.exception, "code", ExitCode.OK)


@pytest.mark.long
def test_postgres_copy_is_compared_with_the_engine_as_of_the_last_relayed_event(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (alice, shop, late) = posting_engine.client(), (new_id(), new_id(), new_id())
    said, code = compared(posting_engine, database.url, "twin")
    assert code == ExitCode.REFUSED and "does not have the tables" in said
    client.create_accounts([Account(alice, 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS), Account(shop, 1)])
    held = client.reserve(shop, alice, 50, ledger=1)
    relay_once(posting_engine, database.url, "--schema", "twin")
    client.create_account(Account(late, 1))  # the copy is behind: no difference
    client.commit(held.id, shop, alice, 20, ledger=1, keep_rest=True)
    client.post(shop, late, 7, ledger=1)
    found, code = compared(posting_engine, database.url, "twin")
    assert (found["differences"], found["moving_accounts"], code) == ([], [], ExitCode.OK)
    nobody: Any = SimpleNamespace(address=free_address())
    said, code = compared(nobody, database.url, "twin", "0.5")
    assert code == ExitCode.UNREACHABLE and said.startswith("the comparison is incomplete: ")
    ((cursor,),) = database.rows("SELECT cursor FROM twin.relay")
    with database.connect() as connection:
        connection.execute("UPDATE twin.relay SET cursor = '7:1:1'")
    said, code = compared(posting_engine, database.url, "twin")
    assert code == ExitCode.REFUSED and "no events from the new group 0" in said
    with database.connect() as connection:
        connection.execute("UPDATE twin.relay SET cursor = %s", [cursor])
    relay_once(posting_engine, database.url, "--schema", "twin")
    ghost, columns = new_id(), "id, ledger, code, flags, overdraft_limit, version, entries"
    sums = "debits_posted, credits_posted, debits_reserved, credits_reserved"
    with database.connect() as connection:
        connection.execute(f"UPDATE twin.accounts SET debits_posted = debits_posted + 1 WHERE id = '{shop}'")
        connection.execute(f"DELETE FROM twin.accounts WHERE id = '{alice}'")
        connection.execute(
            f"INSERT INTO twin.accounts ({columns}, {sums}) VALUES ('{ghost}', 1, 0, '{{}}', 0, 1, 0, 0, 0, 0, 0)"
        )
    client.post(late, shop, 7, ledger=1)  # what happens meanwhile hides nothing
    found, code = compared(posting_engine, database.url, "twin")
    assert (found["different"], code) == (3, ExitCode.CHECK_FAILED)
    differing = {one["account"]: (one["what"], one["copy"], one["engine"]) for one in found["differences"]}
    assert differing == {
        str(shop): ("debits posted", "28", "27"),
        str(alice): ("account", "missing", "there"),
        str(ghost): ("account", "there", "missing"),
    }


def test_postgres_copy_comparison_detects_altered_account_names_and_limits(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (renamed, limited, changed) = posting_engine.client(), (new_id(), new_id(), new_id())
    client.create_accounts(
        [Account(one, 1, name="Zoe", debit_limits=Limits(50)) for one in (renamed, limited, changed)]
    )
    relay_once(posting_engine, database.url, "--schema", "cards")
    client.update_account(client.account(changed).changed(name="Ana"))  # the copy is behind: no difference
    with database.connect() as connection:
        connection.execute(f"UPDATE cards.accounts SET name = 'Bo' WHERE id = '{renamed}'")
        connection.execute(f"UPDATE cards.accounts SET debit_payment_max = 7 WHERE id = '{limited}'")
        connection.execute("UPDATE cards.ledgers SET scale = 3 WHERE ledger = 1")
    found, _ = compared(posting_engine, database.url, "cards")
    assert [(one["copy"], one["engine"]) for one in found["row_differences"]] == [("(1, 'EUR', 3)", "(1, 'EUR', 2)")]
    assert {one["account"]: (one["copy"], one["engine"]) for one in found["differences"]} == {
        str(renamed): ("name Bo, debit_payment_max 50", "name Zoe, debit_payment_max 50"),
        str(limited): ("name Zoe, debit_payment_max 7", "name Zoe, debit_payment_max 50"),
    }


def test_comparison_detects_changes_to_immutable_account_fields(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, account = posting_engine.client(), new_id()
    client.create_account(Account(account, 1, reference="K-1", description="Zoe's"))
    relay_once(posting_engine, database.url, "--schema", "made")
    changes = "description = 'x', reference_text = NULL, reference = NULL, created_at = now(), flags = '{FROZEN}'"
    with database.connect() as connection:
        connection.execute(f"UPDATE made.accounts SET {changes} WHERE id = '{account}'")
    found, _ = compared(posting_engine, database.url, "made")
    what = [one["what"] for one in found["row_differences"]]
    assert what == ["reference", "reference text", "created at"]
    assert [(one["copy"], one["engine"]) for one in found["differences"]] == [("FROZEN", "none"), ("x", "Zoe's")]


def test_postgres_copy_comparison_rejects_a_cursor_that_does_not_match_the_journal(
    posting_engine: Engine, database: PostgresServer
) -> None:
    relay_once(posting_engine, database.url, "--schema", "restored")
    for cursor, words in (("0:1:12345", "does not match the history"), ("0:999999999:12345", "restored from a backup")):
        with database.connect() as connection:
            connection.execute("UPDATE restored.relay SET cursor = %s", [cursor])
        said, code = compared(posting_engine, database.url, "restored")
        assert words in said and "to start again, use a new schema" in said
        assert code == ExitCode.REFUSED


@pytest.mark.long
def test_released_amount_is_copied_and_backfilled_for_older_rows(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (alice, shop) = posting_engine.client(), (new_id(), new_id())
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    for taken in (0, 20):
        held = client.reserve(alice, shop, 50, ledger=1)
        if taken:
            client.commit(held.id, alice, shop, taken, ledger=1, keep_rest=True)
        client.release(held.id, alice, shop, ledger=1)
    amounts = f"SELECT amount FROM freed.transfers WHERE kind = 'RELEASE' AND debit_account = '{alice}' ORDER BY 1"
    relay_once(posting_engine, database.url, "--schema", "freed")
    assert database.rows(amounts) == [(30,), (50,)]
    with database.connect() as connection:
        connection.execute("UPDATE freed.transfers SET amount = 0 WHERE kind = 'RELEASE'")
        connection.execute("UPDATE freed.relay SET version = 4")
    relay_once(posting_engine, database.url, "--schema", "freed")
    assert database.rows(amounts) == [(30,), (50,)]


@pytest.mark.long
def test_older_schema_is_migrated_to_the_current_version(
    clean_posting_engine: Engine, database: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay_once(clean_posting_engine, database.url, "--schema", "earlier")
    later = (*postgres_tables.MIGRATIONS, "ALTER TABLE transfers ADD note text DEFAULT 'new'")
    monkeypatch.setattr(postgres_tables, "MIGRATIONS", later)
    for _ in range(2):
        relay_once(clean_posting_engine, database.url, "--schema", "earlier")
    assert database.rows("SELECT version FROM earlier.relay") == [(len(later),)]
    assert database.rows("SELECT count(*) FROM earlier.transfers WHERE note IS NULL") == [(0,)]


@pytest.mark.long
def test_readable_views_show_signed_major_units_names_and_dates(
    posting_engine: Engine, database: PostgresServer
) -> None:
    client, (alice, shop) = posting_engine.client(), (new_id(), new_id())
    client.create_accounts([Account(alice, "EUR", description="Alice"), Account(shop, "EUR", description="Shop")])
    day = datetime(2026, 12, 22, tzinfo=UTC)
    client.post(alice, shop, Decimal("12.50"), ledger="EUR", reference="invoice 17", effective_at=day)
    client.reserve(alice, shop, Decimal(1), ledger="EUR")
    relay_once(posting_engine, database.url, "--schema", "readable")
    movement = (
        "SELECT day::text, name, amount::text, balance::text, ledger, reference, counter_name FROM readable.movements"
    )
    assert database.rows(f"{movement} WHERE account = '{alice}'") == [
        ("2026-12-22", "Alice", "-12.50", "-12.50", "EUR", "invoice 17", "Shop")
    ]
    balance = "SELECT name, balance::text, reserved::text, ledger FROM readable.balances"
    assert database.rows(f"{balance} WHERE account = '{shop}'") == [("Shop", "12.50", "1.00", "EUR")]


@pytest.mark.long
def test_entry_gets_its_business_day_after_that_day_closes(posting_engine: Engine, database: PostgresServer) -> None:
    with posting_engine.client() as client:
        alice, shop = new_id(), new_id()
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        for amount in range(1, 4):
            client.post(alice, shop, amount, ledger=1)
        relay_once(posting_engine, database.url, "--schema", "days")
        first, second, _ = (entry.timestamp for entry in client.statement(shop))
        closed = [BusinessDay(date="2026-12-18", cut=first), BusinessDay(date="2026-12-21", cut=second)]
        with closing(PostgresSink(database.url, "days", client, lambda: closed)) as sink:
            sink.open()
            assert not database.rows("SELECT FROM days.closed_days"), "the engine may yet refuse the cursor"
            sink.finish()
    told = database.rows(f"SELECT business_day::text FROM days.movements WHERE account = '{shop}' ORDER BY number")
    assert told == [("2026-12-18",), ("2026-12-21",), (None,)]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["transaction", pytest.param("session", marks=pytest.mark.long)])
def test_connection_pooler_allows_one_writer_and_is_left_without_session_state(
    clean_posting_engine: Engine, database: PostgresServer, mode: str
) -> None:
    with pooled(database, mode) as url, clean_posting_engine.client() as client:
        with closing(PostgresSink(url, mode, client)) as other:
            other.open()
            client.create_account(Account(new_id(), 1))
            relay_once(clean_posting_engine, url, "--schema", mode)
            with pytest.raises(SinkUnavailable, match="another writer changed"):
                other.finish()
            other.close()
            with pytest.raises(SinkUnavailable, match="stands by"):
                other.open()
            other.close()
            assert other.open(), "the first one has ended"
        found, code = compared(clean_posting_engine, url, mode)
        assert (found["different"], code) == (0, ExitCode.OK)
        with psycopg.connect(url, autocommit=True) as next_one:
            assert next_one.execute("SHOW search_path").fetchone() == ('"$user", public',)
            assert next_one.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'").fetchone() == (0,)
            assert next_one.execute("SELECT count(*) FROM pg_prepared_statements").fetchone() == (0,)


@contextmanager
def pooled(database: PostgresServer, mode: str) -> Iterator[str]:
    """Run PgBouncer before the database; skips the test where the machine has none."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("pgbouncer is not installed: `make debian` does it")
    folder, port = database.folder, free_address().rpartition(":")[2]
    settings = f"""
        [databases]
        postgres = host=127.0.0.1 port={database.port} dbname=postgres user=books password='{PASSWORD}'
        [pgbouncer]
        listen_addr = 127.0.0.1
        listen_port = {port}
        unix_socket_dir =
        auth_type = any
        pool_mode = {mode}
        default_pool_size = 5
        ignore_startup_parameters = extra_float_digits
    """
    (folder / "pool.ini").write_text("\n".join(line.strip() for line in settings.splitlines()))
    (folder / "pool.ini").chmod(0o644)
    with (folder / "pool.log").open("wb") as log:
        process = subprocess.Popen([*non_root_prefix(folder), program, folder / "pool.ini"], stdout=log, stderr=log)
    url = f"postgresql://books@127.0.0.1:{port}/postgres"
    try:
        until_s = time.monotonic() + WAIT_S_MAX
        while True:
            try:
                psycopg.connect(url, connect_timeout=5).close()
                break
            except psycopg.OperationalError:
                assert process.poll() is None and time.monotonic() < until_s, (folder / "pool.log").read_text()
                time.sleep(0.05)
        yield url
    finally:
        process.terminate()
        process.wait(WAIT_S_MAX)
