"""Runs one seed of the multi-group simulation: random load and faults, followed by recovery and verification."""

import asyncio
import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import grpc

from engine import failpoints, short_path
from engine.core.formats.records import AccountFlag
from postingengine.v1.account_pb2 import Account
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, CreateAccountsResponse
from tests.simulation.groups.applying import SimulatedApplier
from tests.simulation.groups.clients import Clients
from tests.simulation.groups.layout import flags, id_of, owners
from tests.simulation.groups.misfortunes import Misfortunes
from tests.simulation.groups.node import Node, RouterNode
from tests.simulation.groups.peace import CALM_S_MAX, Peace
from tests.simulation.groups.plan import Shape, Story
from tests.simulation.groups.process import own_tasks
from tests.simulation.groups.truth import require
from tests.simulation.groups.virtual_time import virtual_time
from tests.simulation.groups.wire import CLIENTS, SimulatedClient
from tests.simulation.groups.workload import FUNDS
from tests.simulation.groups.world import ROUTERS, World
from tests.simulation.history import Violation
from tests.simulation.virtual_loop import VirtualLoop
from tests.support.core.protocol_rows import row

FEW_TRANSACTIONS_MAX = 1
"""Replaces the routers' constant of the same name in every simulated cluster."""
SERVICE = "/postingengine.v1.PostingService/"
RAFT_EVERY = 10
"""Seeds that are a multiple of this number use real Raft logs."""
GROWS_EVERY = 3
"""Seeds that are a multiple of this number add a group during the run."""
UPGRADES_EVERY = 7
"""In seeds that are a multiple of this number, one group does not accept runs yet."""
CHAOS_S = 2.0
STORY_S_MAX = 600.0
"""The limit on a run's virtual duration, far above every deadline within the run."""
SLOT_USERS = ("engine.core.settings", "engine.core.ledger_state", "router.directory")


class Scenario:
    """One multi-group simulation run on a virtual loop, which raises `Violation` on failure."""

    def __init__(self, world: World, chaos_s: float, focus: str | None) -> None:
        """Set up the clients, the fault injector and the final phase, without starting them."""
        self.world, self.rng, self._chaos_s = world, world.rng, chaos_s
        self._misfortunes, self._clients = Misfortunes(world), Clients(world, focus)
        self._peace = Peace(world, self._misfortunes, self._clients)

    async def run(self) -> None:
        """Start the cluster, inject faults under load, repair the faults and verify the result."""
        world = self.world
        await self._begin()
        world.wire.weather = world.plan.weather
        others = [world.loop.create_task(self._clients.ask_for_ever()) for _ in range(world.plan.clients)]
        others += [world.loop.create_task(self._misfortunes.add(group, self._chaos_s)) for group in world.new]
        end_s = world.loop.time() + self._chaos_s
        while world.loop.time() < end_s:
            await asyncio.sleep(self.rng.expovariate(1 / world.plan.act_every_s))
            await self._misfortunes.act()
            world.check()
        for one in others:
            one.cancel()
        world.story.grown = sum(not self._is_awaited(group) for group in world.new)
        await self._peace.make()
        await self._peace.judge()
        world.story.indexes, world.story.steps = world.truth.indexes, sum(world.truth.steps.values())
        world.story.run_counts = world.truth.run_counts

    def _is_awaited(self, group: int) -> bool:
        """Whether a new group has no accounts yet."""
        return group not in self.world.truth.homes.values()

    async def _begin(self) -> None:
        world = self.world
        begun = [one for one in world.groups if one not in world.new]
        nodes = [one for one in world.nodes if one.group in begun]
        await asyncio.gather(*(one.start() for one in (*nodes, *world.routers)))
        await world.until(lambda: all(world.leader(group) for group in begun), CALM_S_MAX, "no first leaders")
        await world.until(lambda: all(world.book_settings(group) for group in begun), 5.0, "no settings")
        self._misfortunes.log_settings()
        for group, names in enumerate(world.accounts):
            await self._create(group, names)
        await asyncio.sleep(0.3)
        funds = [
            row(f"f{name}", debit=names[-1], credit=name, amount=FUNDS)
            for names in world.accounts
            for name in names[:-1]
        ]
        while await self._clients.post(self.rng.choice(ROUTERS), funds, 2.0):
            await asyncio.sleep(0.2)

    async def _create(self, group: int, names: list[str]) -> None:
        limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        request = CreateAccountsRequest(
            accounts=[
                Account(id=id_of(name), ledger=1, code=1, flags=flags(limited) if name != names[-1] else [])
                for name in names
            ]
        )
        leader = self.world.leader(group)
        assert leader is not None
        arguments = CLIENTS, leader.address, SERVICE + "CreateAccounts", request.SerializeToString(), 2.0, ()
        try:
            data = await self.world.wire.call(*arguments)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.ABORTED:
                raise
            data = await self.world.wire.call(*arguments)  # The first settings have overtaken the request.
        made = CreateAccountsResponse.FromString(data).results
        require(len(made) == len(names), f"group {group} made {len(made)} accounts of {len(names)}")


def shape_of(seed: int, groups: int = 3, focus: str | None = None) -> Shape:
    """Return the default cluster shape for a seed."""
    grows = focus == "growth" or seed % GROWS_EVERY == 0
    return Shape(groups, seed % RAFT_EVERY == 0, focus, grows, seed % UPGRADES_EVERY == 0)


def run_seed(seed: int, chaos_s: float = CHAOS_S, shape: Shape | None = None) -> Story:
    """Run one seed to completion. Raises `Violation` with the run's event log in its `history` attribute."""
    loop = VirtualLoop()
    loop.set_task_factory(own_tasks)  # type: ignore[arg-type]
    asyncio.set_event_loop(loop)
    with _folder(loop) as folder:
        shape = shape or shape_of(seed)
        world = World(seed, loop, folder, shape)
        with _product(world), short_path.using(short_path.RandomSwitch(seed)):
            try:
                loop.run_until_complete(_bounded(Scenario(world, chaos_s, shape.focus)))
            except Violation as violation:
                violation.history = world.story  # type: ignore[attr-defined]
                raise
            finally:
                _end(loop, world)
    return world.story


async def _bounded(scenario: Scenario) -> None:
    """Run a scenario, and report a violation if it does not finish in time."""
    try:
        async with asyncio.timeout(STORY_S_MAX):
            await scenario.run()
    except TimeoutError as error:
        raise Violation(f"the story has not ended after {STORY_S_MAX:.0f} virtual seconds") from error


@contextlib.contextmanager
def _folder(loop: VirtualLoop) -> Iterator[Path]:
    shared = Path("/dev/shm")
    folder = Path(tempfile.mkdtemp(prefix="groups-", dir=shared if os.access(shared, os.W_OK) else None))
    try:
        with virtual_time(loop):
            yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _product(world: World) -> Iterator[None]:
    """Patch the simulated components into the production code."""

    class Client(SimulatedClient):
        wire = world.wire

    class Applier(SimulatedApplier):
        rng = world.rng
        watched = staticmethod(world.watched)  # type: ignore[assignment]

    class Killing:
        getpid = staticmethod(os.getpid)
        kill = staticmethod(world.kill_current)

    with ExitStack() as patches:
        patches.enter_context(mock.patch("engine.rpc.groups.group_client.GroupClient", Client))
        patches.enter_context(mock.patch("engine.service.replica_core.Applier", Applier))
        patches.enter_context(mock.patch("engine.failpoints.os", Killing))
        # The simulated batches are small, and would otherwise rarely travel in rounds.
        patches.enter_context(mock.patch("router.posting.pipeline.FEW_TRANSACTIONS_MAX", FEW_TRANSACTIONS_MAX))
        patches.enter_context(mock.patch("router.posting.rounds.RUN_POSTS_MIN", 2))
        for server in (Node, RouterNode):
            patches.enter_context(mock.patch.object(server, "serves_short_calls", True))
        for user in SLOT_USERS:
            patches.enter_context(mock.patch(f"{user}.list_slot_owners", owners))
        yield


def _end(loop: VirtualLoop, world: World) -> None:
    failpoints.armed = None
    loop.set_exception_handler(lambda *_: None)
    for place in world.places.values():
        place.crash()
    for task in asyncio.all_tasks(loop):
        task.cancel()
    loop.run_until_complete(asyncio.sleep(0))
    asyncio.set_event_loop(None)
    loop.close()
