"""Callers that resend their ids through the gateway lose and double nothing, whichever process fails."""

import asyncio
import itertools
import os
import random
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from decimal import Decimal
from typing import Any, Final

import httpx
import pytest

from engine.config import load_config
from engine.rpc.grpc.server import LEADS
from operations.common.connection import check_health
from operations.common.values import id_of_name
from postingengine.testing import executable
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, GatewayCluster, gateway_cluster, read_events, wait_for
from tests.support.clusters.placement import build_locator
from tests.support.ports import free_address

pytestmark = pytest.mark.long

SEED: Final = 7
CALLERS: Final = 12
ACCOUNTS: Final = [f"name:account-{number}" for number in range(16)]
PAYMENTS_BETWEEN_KILLS: Final = 60
RESEND_PAUSE_S: Final = 0.1


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayCluster]:
    with gateway_cluster(tmp_path_factory.mktemp("killed"), "--groups", "2", "--replicas", "3") as running_cluster:
        with running_cluster.connect() as http:
            for id in ACCOUNTS:
                resend_until_final(http, "/v1/accounts", {"id": id, "ledger": "EUR"})
        yield running_cluster


def resend_until_final(http: httpx.Client, path: str, body: object) -> tuple[Any, int]:
    """Return the response of a request that took effect, and how often the request had to be resent."""
    deadline_s = time.monotonic() + WAIT_S_MAX
    for resends in itertools.count():
        with suppress(httpx.TransportError):
            response = http.post(path, json=body)
            if response.status_code not in (429, 503, 504):
                assert response.status_code == 201, response.text
                return response.json(), resends
        assert time.monotonic() < deadline_s
        time.sleep(RESEND_PAUSE_S)
    raise AssertionError("unreachable")


def kill_leader(cluster: GatewayCluster, group: int) -> None:
    def kill() -> bool:
        for node in cluster.state()["nodes"]:
            if node["group"] == group and node["pid"] and asyncio.run(check_health(node["address"], None, LEADS)):
                os.kill(node["pid"], signal.SIGKILL)
                return True
        return False

    wait_for(kill)


class Load:
    """Callers that pay until they are stopped, and a subscriber that resumes after every interruption."""

    def __init__(self, cluster: GatewayCluster) -> None:
        self.cluster, self.stop_paying, self.stop_reading = cluster, threading.Event(), threading.Event()
        self.receipts: list[dict[str, Any]] = []
        self.resends: list[int] = []
        self.event_ids: list[str] = []

    def pay(self, caller: int) -> None:
        rng, numbers = random.Random(SEED + caller), itertools.count()

        def new_payment() -> dict[str, str]:
            debit, credit = rng.sample(ACCOUNTS, 2)
            id, amount = f"name:{caller}-{next(numbers)}", f"{rng.randrange(100)}.{rng.randrange(1, 100):02}"
            return {"id": id, "debit": debit, "credit": credit, "amount": amount, "ledger": "EUR"}

        with self.cluster.connect() as http:
            while not self.stop_paying.is_set():
                payment = new_payment()
                receipt, resends = resend_until_final(http, "/v1/transfers", payment)
                self.receipts.append(payment | {"id": receipt["id"]})
                self.resends.append(resends)

    def subscribe(self) -> None:
        url, cursor = "/v1/events?from=1970-01-01T00:00:00Z&kind=post&duration_s=2", ""
        with self.cluster.connect() as http:
            while not self.stop_reading.wait(RESEND_PAUSE_S):
                with (
                    suppress(httpx.TransportError),
                    http.stream("GET", url, headers={"Last-Event-ID": cursor}) as stream,
                ):
                    for event in read_events(stream):
                        self.event_ids.append(event["id"])
                        cursor = event["cursor"]


def test_gateway_payments_post_exactly_once_while_leaders_and_the_gateway_are_killed(cluster: GatewayCluster) -> None:
    load = Load(cluster)
    with ThreadPoolExecutor(CALLERS + 1) as threads:
        payers = [threads.submit(load.pay, caller) for caller in range(CALLERS)]
        subscriber = threads.submit(load.subscribe)

        def wait_for_progress() -> None:
            target = len(load.receipts) + PAYMENTS_BETWEEN_KILLS
            wait_for(lambda: len(load.receipts) >= target or any(payer.done() for payer in payers))

        try:
            for group, kills_both_at_once in ((0, False), (1, True), (0, True)):
                wait_for_progress()
                kill_leader(cluster, group)
                if not kills_both_at_once:
                    wait_for_progress()
                os.kill(cluster.state()["gateway"]["pid"], signal.SIGKILL)
            wait_for_progress()
            load.stop_paying.set()
            for payer in payers:
                payer.result()
            wait_for(lambda: {receipt["id"] for receipt in load.receipts} <= {*load.event_ids} or subscriber.done())
        finally:
            load.stop_paying.set()
            load.stop_reading.set()
        subscriber.result()

    assert cluster.state()["gateway"]["restarts"] == 3
    assert any(load.resends)
    assert Counter(load.event_ids) == Counter(receipt["id"] for receipt in load.receipts)
    expected = dict.fromkeys(ACCOUNTS, Decimal(0))
    for receipt in load.receipts:
        expected[receipt["debit"]] -= Decimal(receipt["amount"])
        expected[receipt["credit"]] += Decimal(receipt["amount"])
    with cluster.connect() as http:
        assert {id: Decimal(http.get(f"/v1/accounts/{id}").json()["balance"]) for id in ACCOUNTS} == expected


@contextmanager
def suspended_nodes(cluster: GatewayCluster) -> Iterator[None]:
    wait_for(lambda: all(node["pid"] for node in cluster.state()["nodes"]))
    pids = [node["pid"] for node in cluster.state()["nodes"]]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def find_transfer_id(cluster: GatewayCluster, is_in_payers_group: bool) -> str:
    """Return a named id whose home is, or is not, the payer's group."""
    locate = build_locator(load_config(cluster.folder / "cluster.yml"))
    payers_group, names = locate(id_of_name("payer")), (f"order-{number}" for number in itertools.count())
    return next(f"name:{name}" for name in names if (locate(id_of_name(name)) == payers_group) == is_in_payers_group)


@pytest.mark.parametrize(
    ("option", "needs_claim"),
    [("--no-unique-ids", False), ("--unique-ids", False), ("--unique-ids", True)],
    ids=["transfer sent", "transfer sent as its own claim", "claim sent"],
)
def test_gateway_advises_a_same_id_retry_while_nodes_hang_and_the_retry_posts_once(tmp_path, option, needs_claim):
    """A transfer whose id belongs to another group is sent after its claim, so the router knows that nothing posted."""
    with gateway_cluster(tmp_path, "--groups", "2", "--replicas", "1", option) as cluster:
        with cluster.connect() as http:
            for id in ("name:payer", "name:payee"):
                resend_until_final(http, "/v1/accounts", {"id": id, "ledger": "EUR"})
        transfer_id = find_transfer_id(cluster, is_in_payers_group=not needs_claim)
        retry_after_hang(cluster, transfer_id, is_outcome_unknown=not needs_claim)


def retry_after_hang(cluster: GatewayCluster, transfer_id: str, is_outcome_unknown: bool) -> None:
    payment, address = {"debit": "name:payer", "credit": "name:payee", "amount": "1", "ledger": "EUR"}, free_address()
    command = [executable(), "gateway", "--folder", str(cluster.folder), "--listen", address, "--deadline", "1"]
    with (
        subprocess.Popen(command, stdout=subprocess.DEVNULL) as gateway,
        httpx.Client(base_url=f"http://{address}", timeout=WAIT_S_MAX, trust_env=False) as http,
    ):
        try:
            resend_until_final(http, "/v1/transfers", {"id": "name:before", **payment})
            with suspended_nodes(cluster):
                single = http.post("/v1/transfers", json={"id": transfer_id, **payment})
                batch = http.post("/v1/batches", json={"transfers": [{"id": transfer_id, **payment}]})
            for response in (single, batch):
                assert response.status_code in (503, 504)
                assert response.json()["retryable"]
                assert "same id" in response.json()["detail"]
                assert response.headers["retry-after"]
            assert single.json()["outcome_unknown"] == is_outcome_unknown
            receipt, _ = resend_until_final(http, "/v1/transfers", {"id": transfer_id, **payment})
            assert receipt["id"] == single.json()["id"] if is_outcome_unknown else not receipt["replayed"]
        finally:
            gateway.terminate()
    assert gateway.returncode == 0
    with cluster.connect() as http:
        assert http.get("/v1/accounts/name:payee").json()["balance"] == "2.00"
