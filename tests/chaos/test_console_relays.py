"""Tests that every relay with default options shows its lag and state in the console, `describe` and the metrics."""

import json
import re
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from postingengine import Account, Client, id_of_name
from tests.support.apps.relay_targets import SILENT, create_topic
from tests.support.browser import NEEDS_CHROMIUM, Window, launch_chromium, start_console
from tests.support.manual.runbook import advised
from tests.support.processes.cluster import START_S_MAX, Cluster, run
from tests.support.servers.nats_server import NatsServer
from tests.support.servers.postgres_server import postgres_server
from tests.support.servers.webhook_receiver import receiving

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]

ACCOUNTS = [id_of_name(f"account {number}") for number in range(8)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with closing(Cluster(tmp_path_factory.mktemp("relays") / "cluster", replicas=1, groups=2)) as made:
        made.start(*made.nodes, "router")
        made.describe()
        with Client(made.router, timeout_s=60) as client:
            client.create_accounts([Account(id, 1) for id in ACCOUNTS])
        yield made


@pytest.fixture(scope="module")
def browser(cluster: Cluster) -> Iterator[tuple[Any, str]]:
    with launch_chromium() as chromium:
        yield chromium, start_console(cluster)


@pytest.fixture
def window(cluster: Cluster, browser: tuple[Any, str]) -> Iterator[Window]:
    with Window(*browser) as opened:
        yield opened
    cluster.kill(*{"relay"} & cluster.running.keys())


def start_relay(cluster: Cluster, *arguments: object) -> None:
    command = ["relay", *map(str, arguments), "--server", cluster.router]
    cluster.running["relay"] = cluster.start_process("relay", command, {})


def pay(cluster: Cluster) -> None:
    with Client(cluster.router, timeout_s=60) as client:
        assert client.post(*ACCOUNTS[:2], 1, ledger=1).posted


def wait_for_row(window: Window, name: str, text: str) -> str:
    return window.reload_until("/subscriptions", text, f"#list tr:has(th:text-matches('^{name}'))")


def read_consumer(cluster: Cluster, name: str) -> dict[str, Any]:
    consumers = json.loads(run("subscriptions", "list", "--json", "--server", cluster.router).stdout)["consumers"]
    (consumer,) = (entry for entry in consumers if entry["subscription"].startswith(name))
    return consumer


def read_metric(cluster: Cluster, metric: str, name: str) -> float:
    """Return the highest value that any replica reports for a subscription."""
    addresses = (replica["metrics_address"] for replica in cluster.described().values())
    text = "".join(urllib.request.urlopen(f"http://{address}/metrics").read().decode() for address in addresses)
    return max(map(float, re.findall(rf'_subscription_{metric}{{subscription="{name}[^"]*"}} (\S+)', text)))


def wait_until_delivered(cluster: Cluster, window: Window, name: str) -> None:
    window.reload_until("/subscriptions", "connected", f"#list tr:has(th:text-matches('^{name}')) .good")
    deadline_s = time.monotonic() + START_S_MAX
    while (consumer := read_consumer(cluster, name))["waiting_ms"] != 0:  # The page may be a poll behind.
        assert time.monotonic() < deadline_s, consumer
        time.sleep(0.2)
    wait_for_row(window, name, "connected none is waiting")


def check_lag(cluster: Cluster, window: Window, name: str, state: str, interrupt: Callable, resume: Callable) -> None:
    """Check a running relay before, during and after an interruption, which shows as `state`."""
    pay(cluster)
    wait_until_delivered(cluster, window, name)
    interrupt()
    before_s = time.time()
    pay(cluster)
    wait_for_row(window, name, " old")
    assert re.search(r"\d+ (s|min) old", wait_for_row(window, name, state))
    waiting_ms = read_consumer(cluster, name)["waiting_ms"]
    assert 0 < waiting_ms / 1000 <= read_metric(cluster, "lag_seconds", name) <= time.time() - before_s, (
        "the age is that of the undelivered event, and not that of the last delivered event"
    )
    window.photograph(f"relay-{name.replace(':', '-')}")
    resume()
    wait_until_delivered(cluster, window, name)


def test_postgres_relay_shows_its_lag_while_its_database_is_down(cluster: Cluster, window: Window) -> None:
    with postgres_server() as database:
        start_relay(cluster, "postgres", database.url)
        check_lag(cluster, window, "relay:postgres:posting_engine", "not delivering", database.crash, database.start)


def test_nats_relay_shows_its_lag_while_its_server_is_down(cluster: Cluster, window: Window, tmp_path: Path) -> None:
    server = NatsServer(tmp_path)
    server.start()
    try:
        with ThreadPoolExecutor(1) as pool:  # The browser occupies this thread's event loop.
            pool.submit(server.add, "posting-engine").result()
        start_relay(cluster, "nats", server.url, "--from", "2020-01-01")
        check_lag(cluster, window, "nats", "not delivering", server.crash, server.start)
    finally:
        server.stop()


def test_kafka_relay_shows_its_lag_after_it_has_died(cluster: Cluster, window: Window) -> None:
    owner = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1}, logger=SILENT)
    (broker,) = owner.list_topics(timeout=START_S_MAX).brokers.values()
    create_topic(brokers := f"{broker.host}:{broker.port}", "posting-engine")

    def start() -> None:
        start_relay(cluster, "kafka", brokers, "--from", "2020-01-01")

    start()
    check_lag(cluster, window, "kafka", "not connected", lambda: cluster.kill("relay"), start)


def test_parquet_relay_is_listed_while_it_collects_events(cluster: Cluster, window: Window, tmp_path: Path) -> None:
    assert run("relay", "parquet", str(tmp_path / "once"), "--once", "--server", cluster.router).returncode == 0
    start_relay(cluster, "parquet", tmp_path / "lake")
    wait_for_row(window, "relay:parquet:lake", " old")
    window.reload_until("/subscriptions", "connected", "#list tr:has-text('relay:parquet:lake') .good")
    assert "relay:parquet:once" not in window.read(), "a single export leaves no subscription behind"


def test_webhook_relay_with_dead_letters_is_not_shown_as_fine(cluster: Cluster, window: Window, tmp_path: Path) -> None:
    with receiving(tmp_path / "secret") as receiver:
        receiver.answer = lambda _: 400
        files = "--state", str(tmp_path / "state"), "--secret", str(receiver.secret)
        start_relay(cluster, "webhook", receiver.url, *files, "--from", "now", "--attempts", "1")
        wait_until_delivered(cluster, window, "relay:webhook")
        pay(cluster)
        assert wait_for_row(window, "relay:webhook", "a dead letter").endswith(" 1")
        assert "has dead letters (1)" in window.read("#strip")
        assert "journal rows behind" in window.read("#list thead").lower()
        assert "has dead letters (1)" in run("describe", "--server", cluster.router).stdout
        listing = run(*advised("RelayFailing"), "--server", cluster.router, "--json").stdout
        assert [
            row["dead_letters"] for row in json.loads(listing)["consumers"] if "webhook" in row["subscription"]
        ] == [1]
        assert read_metric(cluster, "dead_letters", "relay:webhook") == 1
        window.photograph("dead-letters")
        receiver.answer = lambda _: 204
        assert run("relay", "retry", receiver.url, *files).returncode == 0
        wait_until_delivered(cluster, window, "relay:webhook")


def test_relay_that_has_never_reached_its_target_is_listed(cluster: Cluster, window: Window, tmp_path: Path) -> None:
    start_relay(cluster, "nats", NatsServer(tmp_path).url, "--subscription", "unborn", "--from", "now")
    assert "not known" in wait_for_row(window, "unborn", "not delivering")
