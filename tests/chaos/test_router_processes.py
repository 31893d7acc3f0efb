"""Tests a router with several worker processes, and the clients that spread their load over them."""

import asyncio
import json
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from engine.config import load_config, split_address
from engine.exit_codes import ExitCode
from engine.process.new_groups import groups_health_name
from operations.common.connection import wait_until_serving
from postingengine import Account, AsyncClient, Transfer, new_id
from tests.support.processes.cluster import Cluster, run

pytestmark = pytest.mark.long

WORKERS = 3
WAIT_S_MAX = 120.0
CALLERS = 6
ACCOUNTS = [bytes([number]) * 16 for number in range(1, 9)]


def set_processes(cluster: Cluster, processes: int) -> None:
    cluster.config["routers"][0]["processes"] = processes
    cluster.path.write_bytes(msgspec.yaml.encode(cluster.config))


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Start a cluster whose first router has several workers. The parameter overrides the cluster's options."""
    options = {"groups": 2, "routers": 1, **getattr(request, "param", {})}
    security = options.pop("security", None)
    cluster = Cluster(tmp_path, replicas=1, **options)
    if security is not None:
        cluster.config["security"] = security
    set_processes(cluster, WORKERS)
    if security is not None:
        assert run("certs", "--folder", str(tmp_path)).returncode == 0
    try:
        cluster.start(*cluster.nodes, *cluster.routers)
        for name in cluster.running:
            cluster.until_serving(name)
        yield cluster
    finally:
        cluster.close()


def connect(cluster: Cluster) -> AsyncClient:
    folder = cluster.folder / "certificates"
    files = {"ca": "ca.pem", "cert": "client-operator.pem", "key": "client-operator.key"}
    tls: dict[str, Any] = {key: folder / name for key, name in files.items() if "security" in cluster.config}
    return AsyncClient([cluster.address_of(name) for name in cluster.routers], timeout_s=WAIT_S_MAX, **tls)


def find_children(cluster: Cluster) -> dict[str, int]:
    """Return the pids of the first router's live children by role, such as "worker 0"."""
    children = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            title = (folder / "cmdline").read_text().rstrip("\0 ")
            if parent == cluster.running["router"].pid and title.endswith(")"):
                children[title.rpartition("(")[2][:-1]] = int(folder.name)
    return children


def count_linked_workers(client: AsyncClient) -> int:
    """Return the number of workers to which the client has an open binary transport connection."""
    return sum(not link._is_lost for link in client._get_loop_state().endpoints.current.links_by_process.values())


def is_running(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


async def scrape(cluster: Cluster, name: str, router: int = 0) -> list[float]:
    """Return the values of all series of a router's metric, except those of outcomes that have not occurred."""
    tls = None
    if "security" in cluster.config:
        credentials = connect(cluster)._credentials
        tls = credentials and credentials.tls
    reader, writer = await asyncio.open_connection(
        *split_address(cluster.config["routers"][router]["metrics"]), ssl=tls
    )
    writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
    body = (await reader.read()).decode().partition("\r\n\r\n")[2]
    writer.close()
    samples = (sample for family in text_string_to_metric_families(body) for sample in family.samples)
    samples = (sample for sample in samples if sample.value or "outcome" not in sample.labels)
    return [sample.value for sample in samples if sample.name.removeprefix("posting_engine_") == name]


async def wait_until(condition: Callable[[], Awaitable[object] | bool]) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not (result if isinstance(result := condition(), bool) else await result):
            await asyncio.sleep(0.05)


class Load:
    """Callers that each keep posting batches of one-cent payments from the first account to the others."""

    def __init__(self, client: AsyncClient, batch_transfers: int = 14) -> None:
        self._client, self._batch_transfers = client, batch_transfers
        self.posted = 0
        self._is_stopping = False

    async def __aenter__(self) -> Load:
        (await self._client.create_accounts(Account(account, 1) for account in ACCOUNTS)).results()
        self._callers = asyncio.gather(*(self._post() for _ in range(CALLERS)))
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop, and check that every acknowledged payment was posted exactly once."""
        self._is_stopping = True
        await self._callers
        payer, *payees = [(await self._client.balance(account)).posted for account in ACCOUNTS]
        assert (abs(payer), abs(sum(payees))) == (self.posted, self.posted)

    async def advance(self) -> None:
        """Wait until more batches have been posted."""
        target = self.posted + 30 * self._batch_transfers
        await wait_until(lambda: self.posted >= target or self._callers.done())

    async def _post(self) -> None:
        while not self._is_stopping:
            payees = (ACCOUNTS[1 + index % 7] for index in range(self._batch_transfers))
            results = await self._client.post_batch(
                [Transfer(ACCOUNTS[0], payee, 1, 1, id=new_id()) for payee in payees]
            )
            assert all(result.posted for result in results.results())
            self.posted += self._batch_transfers


async def wait_until_all_workers_serve(cluster: Cluster, workers: int = WORKERS, requests: int = 20) -> None:
    before = await scrape(cluster, "router_worker_requests_total")

    async def have_all_served() -> bool:
        now = await scrape(cluster, "router_worker_requests_total")
        return len(now) == workers and all(new - old >= requests for new, old in zip(now, before, strict=True))

    await wait_until(have_all_served)


@pytest.mark.parametrize(
    "cluster", [{}, {"security": {}}, {"security": {"plain": "accepted"}}], ids=["plain", "tls", "mixed"], indirect=True
)
async def test_one_client_reaches_every_worker_over_the_binary_transport(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        await wait_until(lambda: count_linked_workers(client) == WORKERS)
        await wait_until_all_workers_serve(cluster)
    assert await scrape(cluster, "router_transfers_total") == [load.posted]
    assert await scrape(cluster, "router_workers") == [WORKERS]
    assert len(await scrape(cluster, "process_cpu_seconds_total")) == 1


@pytest.mark.parametrize("cluster", [{"groups": 1, "routers": 2}], indirect=True)
async def test_with_one_group_large_batches_use_all_routers_and_small_posts_bypass_them(cluster: Cluster) -> None:
    async def count_router_transfers() -> float:
        return sum(
            [*await scrape(cluster, "router_transfers_total"), *await scrape(cluster, "router_transfers_total", 1)]
        )

    async def posts_bypass_routers() -> bool:
        before = await count_router_transfers()
        for _ in range(10):
            await asyncio.gather(
                *(client.post_batch([Transfer(ACCOUNTS[0], ACCOUNTS[1], 1, 1)]) for _ in range(CALLERS))
            )
        return await count_router_transfers() == before

    async with connect(cluster) as client:
        async with Load(client, batch_transfers=1100):
            await wait_until_all_workers_serve(cluster, requests=3)
            await wait_until(lambda: scrape(cluster, "router_transfers_total", router=1))
        await wait_until(posts_bypass_routers)


async def test_killed_router_workers_are_restarted_and_no_transfer_is_lost_or_duplicated(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        for number in range(WORKERS):
            await wait_until_all_workers_serve(cluster)
            posted_before = await scrape(cluster, "router_transfers_total")
            os.kill(find_children(cluster)[f"worker {number}"], signal.SIGKILL)
            await load.advance()
            assert await scrape(cluster, "router_transfers_total") >= posted_before
        await wait_until_all_workers_serve(cluster)
    assert await scrape(cluster, "router_worker_restarts_total") == [WORKERS]
    lines = [json.loads(line) for line in cluster.output("router").splitlines() if line.startswith("{")]
    assert {line.get("worker") for line in lines} == {None, "metrics", *range(WORKERS)}


async def test_client_reconnects_to_a_router_worker_after_its_delayed_restart(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        await wait_until(lambda: count_linked_workers(client) == WORKERS)
        pid, supervisor = find_children(cluster)["worker 1"], cluster.running["router"]
        supervisor.send_signal(signal.SIGSTOP)
        os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: count_linked_workers(client) < WORKERS)
        for _ in range(10):
            await load.advance()
        supervisor.send_signal(signal.SIGCONT)
        await wait_until(lambda: count_linked_workers(client) == WORKERS)


async def test_frozen_router_worker_does_not_block_posts_and_is_replaced(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        await wait_until_all_workers_serve(cluster)
        stuck_pid = find_children(cluster)["worker 1"]
        os.kill(stuck_pid, signal.SIGSTOP)
        await load.advance()
        assert await scrape(cluster, "router_transfers_total")
    await wait_until(lambda: find_children(cluster).get("worker 1", stuck_pid) != stuck_pid)
    assert "worker 1 has been unresponsive" in cluster.output("router")


async def test_no_process_outlives_a_supervisor_that_is_stopped_or_killed(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        for stop_signal, status in ((signal.SIGTERM, ExitCode.OK), (signal.SIGKILL, -signal.SIGKILL)):
            await load.advance()
            children, supervisor = find_children(cluster), cluster.running["router"]
            assert len(children) == WORKERS + 1
            supervisor.send_signal(stop_signal)
            assert await asyncio.to_thread(supervisor.wait, WAIT_S_MAX) == status
            await wait_until(lambda: not any(map(is_running, children.values())))  # noqa: B023
            cluster.start("router")
        await load.advance()


def test_second_router_on_the_same_port_and_takeover_of_a_worker_process_are_refused(cluster: Cluster) -> None:
    command = ("router", "--config", str(cluster.path))
    for processes in ("1", "2"):
        assert run(*command, "--processes", processes).returncode == ExitCode.ADDRESS_IN_USE
    refused = run(*command, "--after", str(find_children(cluster)["worker 0"]))
    assert refused.returncode == ExitCode.USAGE and "give the process id of its parent" in refused.stderr


async def test_a_hot_restart_changes_the_number_of_processes_without_refusing_a_connection(cluster: Cluster) -> None:
    async with connect(cluster) as client, Load(client) as load:
        for processes in (2, 1, WORKERS):
            set_processes(cluster, processes)
            takeover = asyncio.ensure_future(asyncio.to_thread(cluster.follow, "router"))
            while not takeover.done():
                socket.create_connection(split_address(cluster.router), WAIT_S_MAX).close()
                await asyncio.sleep(0.01)
            assert takeover.result() == ExitCode.OK
            await load.advance()
            if processes > 1:
                await wait_until_all_workers_serve(cluster, processes)


async def test_one_sigusr1_makes_every_router_worker_load_an_added_group(cluster: Cluster) -> None:
    await asyncio.wait_for(wait_until_serving(cluster.router, None), WAIT_S_MAX)
    cluster.name_group(replicas=1, splits=0)
    cluster.running["router"].send_signal(signal.SIGUSR1)
    condition = groups_health_name(load_config(cluster.path))
    await asyncio.wait_for(wait_until_serving(cluster.router, None, condition), WAIT_S_MAX)
    await wait_until(lambda: cluster.output("router").count("loaded new group 2") == WORKERS)


def test_a_worker_that_cannot_start_ends_the_router_with_its_exit_code(tmp_path: Path) -> None:
    assert run("init", "--folder", str(tmp_path), "--router-processes", "2").returncode == 0
    path = tmp_path / "cluster.yml"
    assert load_config(path).routers[0].processes == 2
    path.write_text(path.read_text() + "security: {}\n")
    failed = run("router", "--config", str(path))
    assert failed.returncode == ExitCode.CONFIG_INVALID and "the router cannot start" in failed.stderr
