"""Injects random faults and repairs into the multi-group simulation."""

import asyncio
from typing import Any

import msgspec

from engine import failpoints
from engine.config import initial_settings
from engine.core.formats.log_record import RecordKind
from engine.core.settings import encode_settings
from engine.failpoints import Failpoint
from tests.simulation.groups.plan import ACTIONS
from tests.simulation.groups.raft_group import RaftGroup
from tests.simulation.groups.world import ROUTERS, World, name_of


class Misfortunes:
    """Applies random faults and repairs, weighted according to the seed's plan."""

    def __init__(self, world: World) -> None:
        """Attach the fault injector to a simulated cluster."""
        self.world, self.rng = world, world.rng
        self._epoch = 2

    async def act(self) -> None:
        """Apply one random fault or repair."""
        await getattr(self, f"_{self._act_name()}")(self.rng.choice(self.world.groups))

    def _act_name(self) -> str:
        weights = self.world.plan.weights
        return self.rng.choices(list(ACTIONS), weights)[0] if any(weights) else "restart"

    async def add(self, group: int, chaos_s: float) -> None:
        """Start a new group during the fault phase, and inject faults just as its cutover begins."""
        world, rng, source = self.world, self.rng, group - self.world.new[0]
        await asyncio.sleep(rng.uniform(0.0, chaos_s / 2))
        for node in world.replicas(group):
            if not node.alive:
                world.note(f"{node.address} starts, and takes over a half of group {source}")
                await node.start()
        for _ in range(rng.choice((0, 1, 1, 3))):
            while not self._moves_accounts(source):
                await asyncio.sleep(0.001)
            await asyncio.sleep(rng.choice((0.0, 0.002, 0.01)) * rng.random())
            befall = rng.choice(
                (self._crash_machine, self._crash_leader, self._isolate_leader, self._hand_over, self._cut)
            )
            world.note(f"{befall.__name__[1:]} while accounts move")
            await befall(rng.choice((source, group, *world.groups)))
            await asyncio.sleep(0.1)

    def _moves_accounts(self, source: int) -> bool:
        """Return whether the source group has paused cross-group transactions for a cutover."""
        leader = self.world.leader(source)
        return leader is not None and leader.replica is not None and leader.replica.cross_group_pause.is_active

    async def _crash_leader(self, group: int) -> None:
        leader = self.world.leader(group)
        if leader is not None:
            self.world.kill(leader)

    async def _crash_machine(self, group: int) -> None:
        """Crash the machine of a group's leader, which hosts one replica of every group."""
        leader = self.world.leader(group)
        for node in self.world.nodes:
            if leader is not None and node.name == leader.name:
                self.world.kill(node)

    async def _crash_replica(self, group: int) -> None:
        self.world.kill(self.rng.choice(self.world.replicas(group)))

    async def _crash_group(self, group: int) -> None:
        for node in self.world.replicas(group):
            self.world.kill(node)

    async def _crash_router(self, _: int) -> None:
        self.world.kill(self.rng.choice(self.world.routers))

    async def _failpoint(self, _: int) -> None:
        """Arm a random failpoint, which crashes a process that reaches it next or a few passes later."""
        points = [point for point in Failpoint if not point.startswith(("cold", "pack"))]
        failpoints.armed = self.rng.choice(points)
        failpoints.passes_left = self.rng.choice((0, 0, 1, 3))

    async def _isolate_leader(self, group: int) -> None:
        world = self.world
        leader = world.leader(group)
        if leader is not None:
            world.note(f"{leader.address} is isolated within its group")
            world.logs[group].isolate(leader.name)

    async def _hand_over(self, group: int) -> None:
        leader = self.world.leader(group)
        if leader is not None and leader.replica is not None:
            leader.replica.log.transfer_leadership()

    async def _cut(self, group: int) -> None:
        """Block one direction of traffic between a group and a router or another group's node."""
        world = self.world
        others = [node.address for node in world.replicas(group)]
        start = self.rng.choice([*ROUTERS, *(node.address for node in world.nodes if node.group != group)])
        pairs = [(start, address) for address in others]
        if self.rng.random() < 0.5:
            pairs = [(end, begin) for begin, end in pairs]
        world.note(f"cut {pairs[0]} and so on")
        world.wire.cut.update(pairs)

    async def _mend(self, _: int) -> None:
        self.mend()

    def mend(self) -> None:
        """Remove all network partitions."""
        world = self.world
        world.wire.cut.clear()
        for log in world.logs:
            log.heal()
            if isinstance(log, RaftGroup) and not world.peace:
                log.rough(world.plan.weather.lost / 2, world.plan.weather.twice / 2)

    async def _restart(self, _: int) -> None:
        for place in self.world.places.values():
            if not place.alive and self.rng.random() < 0.6:
                self.world.note(f"{name_of(place)} starts")
                await place.start()

    async def _slow(self, group: int) -> None:
        node = self.rng.choice(self.world.replicas(group))
        if node.replica is not None:
            applier: Any = node.replica.applier
            applier.turn_s_max = self.rng.choice((0.002, 0.03, 0.2))

    async def _skew(self, group: int) -> None:
        self.rng.choice(self.world.replicas(group)).skew_s = self.rng.uniform(-0.3, 0.3)

    async def _settings(self, _: int) -> None:
        """Advance the placement epoch in each group, unless a new group will advance it through a cutover."""
        if self.world.new:
            return
        self._epoch += 1
        self.log_settings()

    def log_settings(self) -> None:
        """Make each group that has a leader log the current placement."""
        world = self.world
        settings = msgspec.structs.replace(initial_settings(world.config), placement_epoch=self._epoch)
        for group in world.groups:
            leader = world.leader(group)
            if leader is not None and leader.replica is not None and world.book_settings(group) is not None:
                leader.replica.pipeline.propose_without_rows(RecordKind.SETTINGS, encode_settings(settings))
