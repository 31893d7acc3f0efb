"""Tests that relays survive process kills under load.

PostgreSQL must hold each transfer once and match the engine's balances, and a broker must receive every transfer in
order.
"""

import itertools
import json
import os
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from postingengine import Account, Client, new_id
from postingengine.testing import Engine, executable
from tests.support.servers.nats_server import NatsServer
from tests.support.servers.postgres_server import PostgresServer, postgres_server

pytestmark = pytest.mark.long

WAIT_S_MAX = 120.0
ACCOUNTS = 12
TRANSFERS_BETWEEN = 100
"""That reach the database after each kill."""
AT_LENGTH = "AT_LENGTH" in os.environ
LASTS_S = float(os.environ.get("RELAY_KILLS_S", "600" if AT_LENGTH else "0"))
"""Each part is killed once, and again in turn for so long."""
SUBJECT = "bank"


@pytest.fixture
def database() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[NatsServer]:
    server = NatsServer(tmp_path / "nats")
    server.folder.mkdir()
    server.start()
    server.add(SUBJECT)
    yield server
    server.stop()


class Load:
    """Pays, reserves and commits between accounts of all groups, from a thread of its own, until the block ends."""

    def __init__(self, client: Client) -> None:
        self.client, self.accounts, self.posted = client, [new_id() for _ in range(ACCOUNTS)], set[bytes]()
        self._is_over, self._thread = threading.Event(), threading.Thread(target=self._run)

    def __enter__(self) -> Load:
        self.client.create_accounts([Account(one, 1) for one in self.accounts])
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        while not self._is_over.is_set():
            number += 1
            pair = self.accounts[number % ACCOUNTS], self.accounts[number * 5 % ACCOUNTS - 1]
            if pair[0] == pair[1]:
                continue
            held = self.client.reserve(*pair, 10, ledger=1)
            ended = self.client.commit(held.id, *pair, 7, ledger=1) if number % 2 else held
            paid = self.client.post(*pair, number, ledger=1)
            assert held.posted and ended.posted and paid.posted
            self.posted |= {held.id, ended.id, paid.id}


class Relays:
    """Two relays into each sink; what they say goes to a file."""

    def __init__(self, engine: Engine, sinks: list[list[str]], said: Path) -> None:
        asked = [executable(), "relay"]
        self.commands = [[*asked, *sink, "--server", engine.address] for sink in sinks for _ in range(2)]
        self.said = said
        self.running = [self._start(command) for command in self.commands]

    def _start(self, command: list[str]) -> subprocess.Popen[bytes]:
        with self.said.open("ab") as said:
            return subprocess.Popen(command, stdout=said, stderr=said)

    def kill(self, number: int) -> None:
        """Kill one in the midst of whatever it does, and start it again."""
        number %= len(self.running)
        self.running[number].kill()
        self.running[number].wait()
        self.running[number] = self._start(self.commands[number])

    def stop(self) -> list[int]:
        for one in self.running:
            one.terminate()
        return [one.wait(WAIT_S_MAX) for one in self.running]


def until(holds: Callable[[], bool], relays: Relays) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not holds():
        assert time.monotonic() < deadline_s, relays.said.read_text()
        time.sleep(0.05)


def leaders(engine: Engine) -> list[int]:
    """Return the processes of this engine's replicas that lead, whether `up` has started them once or again."""
    asked = [executable(), "describe", "--json", "--server", engine.address]
    shown = json.loads(subprocess.run(asked, capture_output=True, check=False).stdout)
    leading = [f"--group {one['group']} --replica {one['leader']}" for one in shown["groups"]]
    assert engine._folder is not None
    own, found = f"node --config {engine._folder.name}/", list[int]()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
            if own in words and any(one in words for one in leading):
                found.append(int(path.parent.name))
    return found


def test_relay_stores_each_transfer_exactly_once_despite_process_kills(
    database: PostgresServer, broker: NatsServer, tmp_path: Path
) -> None:
    def count() -> int:
        (row,) = database.rows("SELECT to_regclass('posting_engine.transfers')")
        return database.rows("SELECT count(*) FROM posting_engine.transfers")[0][0] if row[0] else 0

    def go_on() -> None:
        enough = count() + TRANSFERS_BETWEEN
        until(lambda: count() >= enough, relays)

    with Engine(groups=2, replicas=3 if AT_LENGTH else 1) as engine:
        client = engine.client(timeout_s=WAIT_S_MAX)
        sinks = [["postgres", database.url], ["nats", broker.url, "--subject", SUBJECT, "--from", "2020-01-01"]]
        relays, began_s = Relays(engine, sinks, tmp_path / "relays.txt"), time.monotonic()
        try:
            with Load(client) as load:
                go_on()
                for number in itertools.count():
                    relays.kill(number)
                    go_on()
                    for server in (database, broker):
                        server.crash()
                        server.start()
                        go_on()
                    nodes = leaders(engine)
                    os.kill(nodes[number % len(nodes)], signal.SIGKILL)
                    go_on()
                    if number and time.monotonic() - began_s >= LASTS_S:
                        break
            until(lambda: count() >= len(load.posted), relays)
        finally:
            codes = relays.stop()
        assert codes == [0] * len(codes), relays.said.read_text()
        subprocess.run([*relays.commands[-1], "--once"], check=True, timeout=WAIT_S_MAX)
        compared = [executable(), "relay", "compare", database.url, "--server", engine.address]
        told = subprocess.run(compared, capture_output=True, text=True, check=False, timeout=WAIT_S_MAX)
        assert told.stdout.startswith(f"All {ACCOUNTS} accounts are equal"), told.stderr

        assert {id.bytes for (id,) in database.rows("SELECT id FROM posting_engine.transfers")} == load.posted
        places = "SELECT group_number, position FROM posting_engine.transfers GROUP BY 1, 2 HAVING count(*) > 1"
        assert not database.rows(places)
        sums = "debits_posted, credits_posted, debits_reserved, credits_reserved, balance"
        found = {id: sums for id, *sums in database.rows(f"SELECT id, {sums} FROM posting_engine.accounts")}
        assert found == {id: list(client.balance(id)[:5]) for id in load.accounts}
        lines = "SELECT number, transfer_id, side, amount, running_balance FROM posting_engine.entries"
        for id in load.accounts:
            stated = [
                (number, one.transfer_id.uuid, one.side.name, one.amount, one.running_balance)
                for number, one in enumerate(client.statement(id), 1)
            ]
            assert database.rows(f"{lines} WHERE account = '{id}' ORDER BY number") == stated
        _check_order(broker, load)


def _check_order(broker: NatsServer, load: Load) -> None:
    """A broker has each transfer; a group's in the order of its journal, but for what came again."""
    first = dict[str, dict[str, Any]]()
    for _, event in broker.told(SUBJECT):
        first.setdefault(event["id"], event["data"])
    told = [one for one in first.values() if one["kind"] in ("POST", "RESERVE", "COMMIT")]
    assert {uuid.UUID(one["id"]).bytes for one in told} == load.posted
    assert len(told) == len(load.posted)
    for group in {one["group"] for one in told}:
        positions = [int(one["position"]) for one in told if one["group"] == group]
        assert positions == sorted(positions)
