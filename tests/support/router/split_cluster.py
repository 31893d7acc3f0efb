"""A simulated cluster for tests of split accounts, with retrying callers and control over the order of calls.

The routers run their map refresh and their maintenance, as deployed routers do. Operations are written in the notation
of `tests.equality.acts`. All times are virtual.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from engine.core.cross_group.states import Step
from engine.core.split.buckets import BucketReport
from engine.core.split.pools import AccountSide
from engine.rpc.tcp_transport.frames import Metadata
from engine.service.recall.rounds import Rounds
from router.split.buckets import BucketManager
from router.split.maintenance import SplitMaintenance
from router.split.splitting import AccountSplitter
from tests.equality.acts import read_lines
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, Layout, cluster
from tests.equality.play import LATE, Player, id_of
from tests.simulation.groups.node import Node, RouterNode
from tests.support.router.step_requests import list_records

NO_ANSWER: Final = "no answer"
"""Starts a response that is a fault instead of an outcome."""
ATTEMPTS_MAX: Final = 12
RETRY_PAUSE_S: Final = 0.05
CALL_TIMEOUT_S: Final = 10.0


class Call(NamedTuple):
    """One call on the simulated network."""

    caller: str
    address: str
    method: str
    request: bytes

    def is_method(self, name: str) -> bool:
        """Return whether the call is for this RPC."""
        return self.method.rpartition("/")[2] == name

    def has_step(self, step: Step, transfer: str) -> bool:
        """Return whether the call carries this step of the transaction that starts with `transfer`."""
        if not self.is_method("Step"):
            return False
        steps = [entry for record in list_records(self.request) for entry in record.steps]
        return any(entry["step"] == step and entry["chain_id"].tobytes() == id_of(transfer) for entry in steps)


class SplitCluster:
    """A running cluster with two routers, `ROUTER` and `OTHER_ROUTER`."""

    def __init__(self, simulated: Cluster) -> None:
        self.simulated = simulated
        self._player = Player(simulated)
        self._routers = {router.name: router for router in simulated.routers}
        self.unfired_hooks = 0

    async def start(self, history: str) -> None:
        """Start all processes and play the history, each line of which must succeed."""
        await self.simulated.start()
        for router in self.simulated.routers:
            _start_background_work(router)
        await asyncio.sleep(RETRY_PAUSE_S)  # Both routers read the map before any account is split.
        for response in await self._player.play_on(read_lines(history)):
            for outcome in response.removesuffix(LATE).split(", "):
                assert outcome in ("", "ACCOUNT_CREATED", "ACCOUNT_UPDATED", "POSTED"), response

    async def send(self, line: str, router: str = ROUTER) -> str:
        """Send one operation once and return the response."""
        (parsed,) = read_lines(line)
        return (await self._player._timed(parsed.act, router)).removesuffix(LATE)

    async def send_with_retries(self, line: str, router: str = ROUTER) -> str:
        """Send one operation until it has an outcome, and return that outcome or the last fault."""
        for _ in range(ATTEMPTS_MAX):
            response = await self.send(line, router)
            if NO_ANSWER not in response:
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        return response.replace(" replayed", "")

    def before(self, matches: Callable[[Call], bool], action: Callable[[], Awaitable[object]]) -> None:
        """Hold back the first matching call until `action` has finished. The test fails if no call matches."""
        wire, is_armed = self.simulated.wire, True
        deliver = wire.call
        self.unfired_hooks += 1

        async def intercept(
            caller: str, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
        ) -> bytes:
            nonlocal is_armed
            if is_armed and matches(Call(caller, address, method, request)):
                is_armed = False
                self.unfired_hooks -= 1
                await action()
            return await deliver(caller, address, method, request, timeout_s, metadata)

        wire.call = intercept  # type: ignore[method-assign]

    def crash_router_before(self, matches: Callable[[Call], bool]) -> None:
        """Kill `ROUTER` instead of delivering its first matching call."""

        async def crash() -> None:
            self._routers[ROUTER].crash()
            await asyncio.sleep(CALL_TIMEOUT_S)  # The crash cancels this task.

        self.before(lambda call: call.caller == ROUTER and matches(call), crash)

    def buckets(self, router: str = OTHER_ROUTER) -> BucketManager:
        """Return a router's access to the buckets."""
        return _buckets_of(self._routers[router])

    async def drain_commits(self, router: str = OTHER_ROUTER) -> None:
        """Wait until a router has sent the final steps of its transactions."""
        posting = self._routers[router].posting
        assert posting is not None
        await posting.background.drain()

    def count_rounds(self) -> int:
        """Return how many rounds of recalls the leaders have run."""
        return sum(rounds_of(node).round_count for node in self.simulated.nodes if node.replica is not None)

    def count_moves(self) -> int:
        """Return how many moves between buckets the leaders have posted."""
        return sum(rounds_of(node).peers.move_count for node in self.simulated.nodes if node.replica is not None)

    async def move(self, account: str, source: int, destination: int, side: AccountSide, amount: int) -> bool:
        """Have the destination's leader move money between two buckets, and return whether it did."""
        reports, node = await self.read_buckets(account), self.simulated.nodes[destination]
        assert node.process is not None

        async def run_in_node() -> bool:
            return await rounds_of(node).peers.start_move(reports[source], reports[destination], side, amount)

        is_posted: bool = await node.process.spawn(run_in_node())
        return is_posted

    def deadline_s(self) -> float:
        """Return the deadline for a call that starts now."""
        return self.simulated.loop.time() + CALL_TIMEOUT_S

    async def read_buckets(self, account: str) -> dict[int, BucketReport]:
        """Read every bucket of a split account."""
        return await self.buckets().read_all_buckets(id_of(account), self.deadline_s(), b"")


def run_scenario[T](
    homes: dict[str, int],
    history: str,
    scenario: Callable[[SplitCluster], Awaitable[T]],
    grows: tuple[int, ...] = (),
    *,
    unique_ids: bool = False,
) -> T:
    """Run a scenario after a history, verify every journal, and return the scenario's result.

    homes: each account's home group. grows and unique_ids: see `Layout`.
    """
    layout = Layout(max(homes.values()) + 1, tuple(homes.items()), grows, unique_ids)
    with cluster(1, layout) as simulated:
        running = SplitCluster(simulated)
        simulated.loop.run_until_complete(running.start(history))
        result = simulated.loop.run_until_complete(scenario(running))
        if running.unfired_hooks or simulated.raised:
            # This is no AssertionError, because an expected failure must not hide a scenario that went wrong.
            raise RuntimeError(f"{running.unfired_hooks} hooks matched no call; uncaught errors: {simulated.raised}")
        simulated.judge_again()
    return result


def rounds_of(node: Node) -> Rounds:
    """Return the recalls of a running node."""
    assert node.replica is not None and node.replica.recalls.rounds is not None
    return node.replica.recalls.rounds


def _buckets_of(router: RouterNode) -> BucketManager:
    assert router.posting is not None
    return router.posting.buckets


def _start_background_work(router: RouterNode) -> None:
    assert router.process is not None
    buckets = _buckets_of(router)
    directory = buckets._directory
    maintenance = SplitMaintenance(directory, buckets, AccountSplitter(directory, router.config.limits, buckets))
    router.process.spawn(buckets.refresh_periodically())
    router.process.spawn(maintenance.run())
