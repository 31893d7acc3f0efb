"""Tests what each relay does after a redaction, if it has already delivered the texts."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from apps.relay.state import open_dead_letters, read_dead_letters
from engine.exit_codes import ExitCode
from postingengine import Account, Client, new_id
from tests.support.apps.relay_targets import FROM_START, RelayTargets, relay, relay_targets
from tests.support.processes.cluster import START_S_MAX, Cluster, run
from tests.support.servers.webhook_receiver import receiving

TEXTS: dict[str, Any] = {"description": "Dana Roe", "metadata": {"name": "Dana Roe"}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), replicas=1, groups=2)) as cluster:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        yield cluster.router


@pytest.fixture(scope="module")
def targets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayTargets]:
    with relay_targets(tmp_path_factory.mktemp("relays") / "targets") as running:
        yield running


class Customer:
    """An account and two payments with the same texts. `redact` leaves the payment `kept` alone."""

    def __init__(self, server: str) -> None:
        self._server, self.account, bank, shop = server, new_id(), new_id(), new_id()
        with Client(server, timeout_s=START_S_MAX) as client:
            own_account = Account(self.account, 1, debit_block="Dana Roe", **TEXTS)
            client.create_accounts([own_account, Account(bank, 1), Account(shop, 1)]).results()
            self.paid, self.kept = (client.post(bank, shop, 1, ledger=1, reference="o-1", **TEXTS).id for _ in range(2))
        self.filters = [f"--account={account}" for account in (self.account, shop)]

    def redact(self) -> None:
        with Client(self._server, timeout_s=START_S_MAX) as client:
            assert client.update_account(client.account(self.account).changed(closed=True, redact=True)).posted
            assert client.redact_transfer(self.paid).applied


@pytest.mark.long
def test_postgres_clears_only_the_redacted_texts_and_compare_knows_when(server: str, targets: RelayTargets) -> None:
    def compare() -> int:
        return run("relay", "compare", targets.database.url, "--schema", "mirror", "--server", server).returncode

    def read_texts() -> list[tuple[Any, ...]]:
        rows = {row.get("id"): row for row in targets.postgres(server, "mirror")}
        ids = customer.account, customer.paid, customer.kept
        return [tuple(rows[str(id)][name] for name in (*TEXTS, "reference_text")) for id in ids]

    customer = Customer(server)
    assert read_texts() == [(*TEXTS.values(), reference) for reference in (None, "o-1", "o-1")]
    customer.redact()
    assert compare() == ExitCode.OK, "a mirror that has not reached the redaction is correct"
    assert read_texts() == [(None, None, None), (None, None, "o-1"), (*TEXTS.values(), "o-1")]
    assert compare() == ExitCode.OK
    with targets.database.connect() as connection:
        connection.execute(f"UPDATE mirror.transfers SET description = 'Dana Roe' WHERE id = '{customer.paid}'")
    assert compare() == ExitCode.CHECK_FAILED


@pytest.mark.long
@pytest.mark.parametrize("kind", ["webhook", "kafka", "nats"])
def test_consumers_get_events_that_name_what_to_clear(server: str, targets: RelayTargets, kind: str) -> None:
    customer, read = Customer(server), getattr(targets, kind)
    seen = {envelope["id"] for envelope in read(server, kind, *customer.filters)}
    customer.redact()
    envelopes = [envelope for envelope in read(server, kind, *customer.filters) if envelope["id"] not in seen]
    assert sorted(
        (envelope["type"], envelope["subject"], envelope["data"].get("redacted")) for envelope in envelopes
    ) == [
        *[("postingengine.v1.redact", str(customer.paid), None)] * 2,
        ("postingengine.v1.update_account", str(customer.account), True),
    ]


@pytest.mark.long
def test_parquet_lists_the_redactions_in_a_table(server: str, targets: RelayTargets) -> None:
    customer = Customer(server)
    seen = {row["event_id"] for row in targets.parquet(server, "files")}
    customer.redact()
    rows = [row for row in targets.parquet(server, "files") if row["event_id"] not in seen]
    assert sorted((row["table"], row["kind"], row.get("id") or row["account"]) for row in rows) == [
        ("accounts", "UPDATE_ACCOUNT", str(customer.account)),
        *[("redactions", "REDACT", str(customer.paid))] * 2,
        ("redactions", "UPDATE_ACCOUNT", str(customer.account)),
    ]


@pytest.mark.long
def test_dead_letters_become_the_events_that_a_later_relay_delivers(
    server: str, targets: RelayTargets, tmp_path: Path
) -> None:
    customer, state = Customer(server), tmp_path / "state"
    with Client(server, timeout_s=START_S_MAX) as client:
        assert client.annotate(customer.paid, {"note": "Dana's note"}).applied
    kinds = [f"--kind={kind}" for kind in ("create-account", "update-account", "post", "annotate", "redact")]
    with receiving(tmp_path / "secret") as receiver:
        receiver.answer = lambda _: 500
        files = "--state", state, "--secret", receiver.secret
        arguments = "webhook", receiver.url, *files, *FROM_START, "--attempts=1", *customer.filters, *kinds
        relay(server, *arguments, exit_code=ExitCode.INCOMPLETE)
        assert b"Dana's note" in state.read_bytes()
        customer.redact()
        relay(server, *arguments, exit_code=ExitCode.INCOMPLETE)
    assert b"Dana's note" not in state.read_bytes()
    with open_dead_letters(state) as database:
        letters = {letter.id: json.loads(letter.body) for letter in read_dead_letters(database)}
    assert letters == {
        envelope["id"]: envelope for envelope in targets.webhook(server, "later", *customer.filters, *kinds)
    }
    assert [letter["subject"] for letter in letters.values() if "Dana" in str(letter)] == [str(customer.kept)]
