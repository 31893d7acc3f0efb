"""A slow or unresponsive group or router delays only the callers that need it, although all of them share rounds.

Each router has one client, so the client's concurrent callers share batches, tables and log records. *Near* callers
need only the groups 0 and 1. *Far* callers need group 2 as participant, as coordinator, or only for a claim. The tests
compare the callers' progress, and never measure a time.
"""

import asyncio
import itertools
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Final, NamedTuple
from uuid import UUID

import pytest

from chaos.commands.simulated_hosts import simulate_hosts
from chaos.fault_injection.delays import DelayTable
from engine.config import load_config
from postingengine import Account, AsyncClient, Transfer, id_of_name
from tests.support.processes.cluster import Cluster, run, started
from tests.support.processes.forked_servers import Forked

pytestmark = pytest.mark.long

GROUPS: Final = range(3)
FAR_GROUP: Final = 2
WAIT_S_MAX: Final = 60.0
CALL_TIMEOUT_S: Final = 10 * WAIT_S_MAX
"""No call times out during a test, because a timeout would free a round that waits for the wrong group."""
ROUND_TRIPS_S: Final = (0.2, 0.2, 0.3, 0.6, 1.2, 2.4, 3.6)
"""The round trips to the distant group. A test goes on to the next only if the machine is too slow to show a lead."""
OVERTAKING_FLOWS: Final = 4
"""So many near flows need more rounds than a far payment, so they overtake it only if the rounds do not wait."""
DETECTION_S: Final = 1.5
"""After this time, routers and clients treat a process as unresponsive, and send their work in other ways."""
_NUMBERS: Final = itertools.count()


class Route(NamedTuple):
    """The groups of a caller's accounts, and the group that claims its transfers' ids."""

    payer: int
    shop: int
    claim: int


NEAR_ROUTES: Final = [Route(*groups) for groups in itertools.product((0, 1), repeat=3)]
FAR_ROUTES: Final = [Route(0, 2, 0), Route(2, 1, 1), Route(0, 1, 2), Route(1, 2, 2)]


class ProxiedCluster(Cluster):
    """A cluster whose routers reach the replicas through a proxy that can delay their traffic."""

    delays: DelayTable

    def start_process(
        self, name: str, arguments: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes] | Forked:
        if name not in self.routers:
            return super().start_process(name, arguments, environment)
        layout, host = self.folder / "host-layout.json", f"router {self.routers.index(name)}"
        launcher = (sys.executable, "-m", "chaos.commands.host_launcher", str(layout), host)
        return started(arguments, self.folder / f"{name}.txt", environment, launcher)

    def set_distance(self, group: int, round_trip_s: float) -> None:
        """Delay the responses of a group to the routers."""
        replicas = [host for host in self.delays.hosts if host.startswith(f"node {group}/")]
        routers = [host for host in self.delays.hosts if host.startswith("router")]
        self.delays.set_network_delay(replicas, routers, round_trip_s)

    def send_signal(self, names: Sequence[str], number: signal.Signals) -> None:
        for name in names:
            self.running[name].send_signal(number)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    """Run three groups of three replicas and two routers, and compare the replicas' state hashes after all tests."""
    cluster = ProxiedCluster(tmp_path_factory.mktemp("cluster"), groups=len(GROUPS), routers=2, unique_ids=True)
    with simulate_hosts(load_config(cluster.path), cluster.folder) as hosts:
        cluster.delays = hosts.delays
        try:
            cluster.start(*cluster.routers, *cluster.nodes)
            for name in cluster.running:
                cluster.until_serving(name)
            yield cluster
            cluster.until_level()
            cluster.stop(*cluster.running)
            for group in GROUPS:
                assert len(cluster.heads(group, outcomes=False)) == 1
        finally:
            cluster.close()


class Caller:
    """Repeats flows between accounts of its own, one after the other, and tracks the balances that must result."""

    def __init__(self, client: AsyncClient, route: Route, keys: Mapping[int, str]) -> None:
        self.client, self.route, self._keys = client, route, keys
        self.payer, self.shop, self.fees = map(self._create_id, (route.payer, route.shop, route.payer))
        self.balances = Counter(dict.fromkeys((self.payer, self.shop, self.fees), 0))
        self.finished_count, self.is_stopping = 0, False

    async def run(self) -> None:
        is_far = FAR_GROUP in self.route
        flows = [self._pay] if is_far else [self._pay, self._refund_sale, self._capture, self._read]
        # The callers begin with different flows, so that each batch mixes them.
        for flow in itertools.islice(itertools.cycle(flows), sum(self.route), None):
            if self.is_stopping:
                return
            await flow()
            self.finished_count += 1

    def _create_id(self, group: int) -> UUID:
        return id_of_name(str(next(_NUMBERS)), key=self._keys[group])

    def _build_transfer(self, debit: UUID, credit: UUID, amount: int) -> Transfer:
        return Transfer(debit, credit, amount, 1, id=self._create_id(self.route.claim))

    def _book(self, debit: UUID, credit: UUID, amount: int) -> None:
        self.balances[debit] -= amount
        self.balances[credit] += amount

    async def _pay(self) -> None:
        result = await self.client.post(self.payer, self.shop, 7, ledger=1, id=self._create_id(self.route.claim))
        assert result.posted
        self._book(self.payer, self.shop, 7)

    async def _refund_sale(self) -> None:
        sale, fee = self._build_transfer(self.payer, self.shop, 100), self._build_transfer(self.shop, self.fees, 3)
        refund = [leg.reverse(part, id=self._create_id(self.route.claim)) for leg, part in ((fee, 1), (sale, 40))]
        for chain in ([sale, fee], refund):
            assert all(result.posted for result in await self.client.post_chain(chain))
        self._book(self.payer, self.shop, 60)
        self._book(self.shop, self.fees, 2)

    async def _capture(self) -> None:
        hold, capture = self._create_id(self.route.claim), self._create_id(self.route.claim)
        assert (await self.client.reserve(self.payer, self.shop, 20, ledger=1, id=hold, expires_after_s=3600)).posted
        assert (await self.client.commit(hold, self.payer, self.shop, 11, ledger=1, id=capture)).posted
        self._book(self.payer, self.shop, 11)

    async def _read(self) -> None:
        assert (await self.client.balance(self.payer)).posted == self.balances[self.payer]

    async def check_balances(self) -> None:
        assert [balance.posted for balance in await self.client.balances(self.balances)] == [*self.balances.values()]


class Load:
    """The running callers of both routers."""

    def __init__(self, callers_by_router: Sequence[Sequence[Caller]]) -> None:
        self.callers_by_router = callers_by_router
        self.callers = [caller for callers in callers_by_router for caller in callers]
        self.near = [caller for caller in self.callers if FAR_GROUP not in caller.route]
        self.far = [caller for caller in self.callers if FAR_GROUP in caller.route]
        self.running = asyncio.gather(*(caller.run() for caller in self.callers))

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            while not condition():
                if self.running.done():
                    self.running.result()
                await asyncio.sleep(0.005)

    async def advance(self, callers: Sequence[Caller], flow_count: int = OVERTAKING_FLOWS) -> None:
        """Wait until each of these callers has finished more flows."""
        before = count_flows(callers)
        await self.wait_until(lambda: min(count_flows_since(callers, before)) >= flow_count)

    async def is_overtaken(self, slow: Caller, fast: Sequence[Caller]) -> bool:
        """Return whether every fast caller finishes several flows during the slow caller's next flow."""
        await self.advance([slow], 1)
        slow_count, before = slow.finished_count, count_flows(fast)
        await self.wait_until(
            lambda: slow.finished_count > slow_count or min(count_flows_since(fast, before)) >= OVERTAKING_FLOWS
        )
        return slow.finished_count == slow_count

    async def check_only_blocked_callers_wait(self, others: Sequence[Caller], blocked: Sequence[Caller]) -> None:
        """Check that the other callers keep finishing, both before and after the failure has been detected."""
        before = count_flows(blocked)
        await self.advance(others)
        await asyncio.sleep(DETECTION_S)
        await self.advance(others)
        # The response to one call may have been under way.
        assert max(count_flows_since(blocked, before)) <= 1

    async def stop(self) -> None:
        for caller in self.callers:
            caller.is_stopping = True
        await asyncio.wait_for(self.running, WAIT_S_MAX)


def count_flows(callers: Sequence[Caller]) -> list[int]:
    return [caller.finished_count for caller in callers]


def count_flows_since(callers: Sequence[Caller], before: Sequence[int]) -> list[int]:
    return [caller.finished_count - count for caller, count in zip(callers, before, strict=True)]


async def find_placement_keys(client: AsyncClient) -> dict[int, str]:
    """Return a placement key of each group."""
    keys = [f"key {number}" for number in range(32)]
    results = await client.create_accounts(Account(id_of_name("probe", key=key), 1) for key in keys)
    return {result.group: key for key, result in zip(keys, results.results(), strict=True)}


@pytest.fixture
async def load(cluster: ProxiedCluster) -> AsyncIterator[Load]:
    """Run near and far callers on both routers. After the test, all of them must continue, and the books must agree."""
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(cluster.address_of(name), timeout_s=CALL_TIMEOUT_S))
            for name in cluster.routers
        ]
        keys = await find_placement_keys(clients[0])
        callers = [[Caller(client, route, keys) for route in NEAR_ROUTES * 2 + FAR_ROUTES] for client in clients]
        accounts = [Account(account, 1) for caller in itertools.chain(*callers) for account in caller.balances]
        (await clients[0].create_accounts(accounts)).results()
        load = Load(callers)
        stack.callback(load.running.cancel)
        await load.advance(load.callers, 2)
        yield load
        await load.advance(load.callers, 2)
        await load.stop()
        await asyncio.gather(*(caller.check_balances() for caller in load.callers))
    for command in ("audit", "reconcile"):
        checked = run(command, "--server", cluster.router)
        assert checked.returncode == 0, checked.stdout + checked.stderr


async def test_a_distant_group_delays_only_the_callers_that_need_it(cluster: ProxiedCluster, load: Load) -> None:
    not_overtaken = load.far
    try:
        for round_trip_s in ROUND_TRIPS_S:
            cluster.set_distance(FAR_GROUP, round_trip_s)
            checks = await asyncio.gather(*(load.is_overtaken(caller, load.near) for caller in not_overtaken))
            not_overtaken = [caller for caller, is_done in zip(not_overtaken, checks, strict=True) if not is_done]
        assert [caller.route for caller in not_overtaken] == []
    finally:
        cluster.set_distance(FAR_GROUP, 0.0)


async def test_a_frozen_group_blocks_only_the_callers_that_need_it(cluster: ProxiedCluster, load: Load) -> None:
    cluster.send_signal(replicas := cluster.replicas_of(FAR_GROUP), signal.SIGSTOP)
    try:
        await load.check_only_blocked_callers_wait(load.near, load.far)
    finally:
        cluster.send_signal(replicas, signal.SIGCONT)


async def test_a_killed_group_blocks_only_the_callers_that_need_it(cluster: ProxiedCluster, load: Load) -> None:
    cluster.kill(*(replicas := cluster.replicas_of(FAR_GROUP)))
    try:
        await load.check_only_blocked_callers_wait(load.near, load.far)
    finally:
        cluster.start(*replicas)


def select_blocked_by_second_router(load: Load) -> list[Caller]:
    """Return the second router's callers that only pay between groups, which no client can do without a router."""
    return [caller for caller in load.callers_by_router[1] if caller in load.far]


async def test_no_leader_waits_for_the_rounds_of_a_frozen_router(cluster: ProxiedCluster, load: Load) -> None:
    cluster.send_signal(["router1"], signal.SIGSTOP)
    try:
        await load.check_only_blocked_callers_wait(load.callers_by_router[0], select_blocked_by_second_router(load))
    finally:
        cluster.send_signal(["router1"], signal.SIGCONT)


async def test_no_leader_waits_for_the_rounds_of_a_killed_router(cluster: ProxiedCluster, load: Load) -> None:
    cluster.kill("router1")
    try:
        await load.check_only_blocked_callers_wait(load.callers_by_router[0], select_blocked_by_second_router(load))
    finally:
        cluster.start("router1")
