"""Tests that a PostgreSQL mirror for an owner gets the whole history of an account that joins that owner."""

from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from apps.relay.postgres import PostgresSink
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped
from postingengine import Account, Client, new_id
from postingengine.testing import Engine
from tests.support.servers.postgres_server import PostgresServer, postgres_server


@pytest.fixture(scope="module")
def database() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


class Mirror:
    """The mirror of a new owner, which has a shop. Ann has no owner yet, and has paid that shop and a bank."""

    def __init__(self, engine: Engine, client: Client, database: PostgresServer) -> None:
        self.engine, self.client, self.database, self.owner = engine, client, database, f"o{new_id().hex}"
        self.bank, self.ann, self.shop = new_id(), new_id(), new_id()
        accounts = Account(self.bank, 1), Account(self.ann, 1, code=7), Account(self.shop, 1, owner=self.owner)
        client.create_accounts(accounts).results()
        assert client.post(self.bank, self.ann, 10_000, ledger=1).posted
        assert client.post(self.ann, self.shop, 3000, ledger=1).posted
        assert not client.post(self.ann, new_id(), 1, ledger=1).posted
        self.reservation = client.reserve(self.ann, self.bank, 500, ledger=1).id
        self.relay()

    def run(self, *arguments: str) -> None:
        result = CliRunner().invoke(command, [*arguments, "--server", self.engine.address], catch_exceptions=False)
        assert result.exit_code == 0, result.output

    def relay(self, *options: str, refusals: bool = True) -> None:
        options = "--schema", self.owner, "--owner", self.owner, "--once", *["--refusals"] * refusals, *options
        self.run("relay", "postgres", self.database.url, *options)

    def join(self) -> None:
        self.run("accounts", "update", str(self.ann), "--owner", self.owner)

    def require_complete(self) -> None:
        query = f"SELECT balance, debits_reserved, code FROM {self.owner}.accounts WHERE id = '{self.ann}'"
        balance = self.client.balance(self.ann)
        assert self.database.rows(query) == [(balance.posted, balance.debits_reserved, 7)]
        assert self.database.rows(f"SELECT count(*) FROM {self.owner}.refusals") == [(1,)]
        self.run("relay", "compare", self.database.url, "--schema", self.owner, "--owner", self.owner)


@pytest.fixture
def mirror(posting_engine: Engine, database: PostgresServer) -> Iterator[Mirror]:
    with posting_engine.client() as client:
        yield Mirror(posting_engine, client, database)


@pytest.mark.long
@pytest.mark.parametrize("commits_first", [False, True])
def test_mirror_copies_the_history_of_a_joined_account_once(mirror: Mirror, commits_first: bool) -> None:
    def commit() -> None:
        assert mirror.client.commit(mirror.reservation, mirror.ann, mirror.bank, 200, ledger=1).posted

    for step in (commit, mirror.join) if commits_first else (mirror.join, commit):
        step()
    mirror.relay()
    mirror.require_complete()


@pytest.mark.long
def test_mirror_that_an_earlier_release_left_incomplete_is_repaired(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror.join()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(PostgresSink, "_complete_accounts", lambda *_: None)
        mirror.relay()
    with pytest.raises(AssertionError):
        mirror.require_complete()
    mirror.relay()
    mirror.require_complete()


@pytest.mark.long
def test_mirror_never_changes_its_owners_and_changes_its_filter_only_on_request(mirror: Mirror) -> None:
    with pytest.raises(EngineStopped, match="mirrors other owners"):
        mirror.relay("--owner", "second", "--rebind")
    with pytest.raises(EngineStopped, match="belongs to another filter"):
        mirror.relay(refusals=False)
    mirror.relay("--rebind", refusals=False)
    mirror.relay(refusals=False)
