"""Simulates a group whose machines' clocks jump by hours and are corrected again while reservations expire.

The replicas are real, each with its own log, state machine and clocks, and run in virtual time. Expiry times are
checked against the true time, which no replica can see.
"""

import asyncio
import contextlib
import os
import random
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from engine.config import replica_config
from engine.core.formats.records import Kind, as_words
from engine.exit_codes import EngineStopped
from engine.replication.raft.log import RaftLog
from engine.rpc.faults import CallFailed
from engine.service.clocks.clock import GroupClock
from engine.service.clocks.shared_time import CATCH_UP_RATE, CLOCK_SKEW_NS_MAX, NORMAL_RATE, SLOW_DOWN_RATE
from engine.service.pipeline.write import Caller
from engine.service.replica_identity import ReplicaIdentity
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from tests.simulation.groups.applying import SimulatedApplier
from tests.simulation.groups.layout import CLUSTER_ID, configs
from tests.simulation.groups.node import STORE, SimulatedReplica
from tests.simulation.groups.process import Died, Process, own_tasks
from tests.simulation.groups.raft_group import RaftGroup
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.history import Violation
from tests.simulation.rng import obsessions
from tests.simulation.virtual_loop import VirtualLoop
from tests.support.core.protocol_rows import row

NS = 10**9
DIFFERENCE_S = CLOCK_SKEW_NS_MAX / NS
HOUR_S = 3600.0
MONTH_S = 30 * 24 * HOUR_S
ACTIONS = {
    "one_jumps": 20,
    "leader_jumps": 20,
    "all_jump": 6,
    "one_is_set_right": 20,
    "all_are_set_right": 6,
    "one_steps": 10,
    "one_restarts": 10,
    "one_is_away": 6,
    "leader_hands_over": 4,
    "group_rests": 4,
}
"""The possible faults and repairs, with their relative weights."""
ACT_EVERY_S = 8.0
CHAOS_S = 120.0
HOLD_S = (20, 90)
"""The range of reservation timeouts, in seconds."""
ANSWER_S_MAX = 8.0
"""The time within which a group must respond while a quorum of its replicas is up."""
LATE_S = 1.0
"""The allowed delay from a reservation's deadline to the log record that expires it."""
IDENTITY = Caller("simulation", 1)


class Hold(NamedTuple):
    """A reservation's request time, response time and timeout, in seconds of true time."""

    asked_s: float
    answered_s: float
    timeout_s: int


class Machine:
    """The simulated machine of one replica, whose clocks and disk survive process restarts."""

    def __init__(self, name: str, world: World) -> None:
        self.name, self.world, self.loop = name, world, world.loop
        self.wrong_s = 0.0
        """How many seconds the machine's clock is ahead of the true time."""
        self.booted_ns = world.rng.randrange(1, 10**15)
        self.process: Process | None = None
        self.replica: SimulatedReplica | None = None
        self._close: Callable[[], None] = lambda: None

    def wall_ns(self) -> int:
        return BEGIN_NS + int((self.loop.time() + self.wrong_s) * NS)

    def steady_ns(self) -> int:
        return self.booted_ns + int(self.loop.time() * NS)

    @property
    def leads(self) -> bool:
        return self.replica is not None and self.replica.is_leader

    async def start(self) -> None:
        process = self.process = Process(self.name, self.loop)
        await process.spawn(self._run())

    async def _run(self) -> None:
        world, place = (
            self.world,
            ReplicaIdentity(self.world.config, 0, replica_config(self.world.config, 0, self.name)),
        )
        folder = open_folder(world.folder / self.name, FolderIdentity(CLUSTER_ID, 0, self.name))
        machine, _ = open_state_machine(folder, 0, STORE)
        self._close = lambda: (machine.abandon(), folder.close())  # type: ignore[func-returns-value]
        clock = GroupClock(self.wall_ns, steady_ns=self.steady_ns, replicas=len(world.machines))
        log: RaftLog = world.group.make(self.name, CLUSTER_ID, world.stopped)
        log._machine = log._machine._replace(clock=clock)
        process = self.process

        def watch(rows: Any) -> None:
            if process is not None:
                process.rows = rows

        self.replica = SimulatedReplica(place, machine, log, failed=world.stopped, clock=clock)
        machine.on_rows[:] = [watch]
        await self.replica.start()

    def crash(self) -> None:
        process, self.process, self.replica = self.process, None, None
        if process is not None:
            process.end()
            self.world.group.ended(self.name)
            self._close()


class World:
    """A simulated group with its client and the expiry checks, which raise `Violation`."""

    def __init__(self, seed: int, loop: VirtualLoop, folder: Path, members: tuple[str, ...]) -> None:
        self.rng, self.loop, self.folder = random.Random(seed), loop, folder
        self.config, _ = configs(1, members)
        self.group = RaftGroup(0, members, loop, self.rng)
        self.group.failed = self.failed
        self.machines: dict[str, Machine] = {}
        self.machines.update({name: Machine(name, self) for name in members})
        self.holds: dict[bytes, Hold] = {}
        self.ended_s: dict[bytes, float] = {}
        """The true time at which each reservation expired."""
        self.most_are_wrong = False
        """Whether at least half of the clocks were ever wrong at once, which weakens the guarantees."""
        self.failure: BaseException | None = None
        self.events: list[str] = []
        self._number = 0
        loop.set_exception_handler(lambda _, context: self.failed(context.get("exception")))

    # Simulation events.

    def note(self, event: str) -> None:
        self.events.append(f"{self.loop.time():9.3f} {event}")

    def failed(self, error: BaseException | None) -> None:
        if self.failure is None and error is not None and not isinstance(error, Died | asyncio.CancelledError):
            self.failure = error

    def stopped(self, stopped: EngineStopped) -> None:
        self.failed(stopped)

    def applied(self, process: Process, _: Any, __: Any, ___: Any) -> None:
        """Record the expiries in an applied record. The first replica to apply it determines their time."""
        rows = process.rows
        for expired in rows[(rows[:, 15] >> np.uint64(16)) & np.uint64(0xFF) == Kind.EXPIRE]:
            self.ended_s.setdefault(expired[:2].tobytes(), self.loop.time())

    def set_clock(self, machine: Machine, wrong_s: float) -> None:
        machine.wrong_s = wrong_s
        self.note(f"the clock of {machine.name} is {wrong_s:+.0f} s wrong")
        wrong = sum(abs(one.wrong_s) > DIFFERENCE_S / 2 for one in self.machines.values())
        self.most_are_wrong |= 2 * wrong >= len(self.machines)

    def leader(self) -> Machine | None:
        return next((one for one in self.machines.values() if one.leads), None)

    def check(self) -> None:
        if self.failure is not None:
            raise Violation(f"STOPPED: {type(self.failure).__name__}: {self.failure}") from self.failure

    # The client.

    async def post(self, data: bytes) -> None:
        """Retry a post until a leader responds. Raises `Violation` if none does in time."""
        asked_s = self.loop.time()
        while self.loop.time() < asked_s + ANSWER_S_MAX:
            leader = self.leader()
            if leader is not None and leader.replica is not None:
                with contextlib.suppress(CallFailed):
                    submission = await leader.replica.post(as_words(data), IDENTITY, self.loop.time() + 1.0)
                    if not submission.missing:
                        return
            await asyncio.sleep(0.05)
            self.check()
        raise Violation(f"SERVING: no answer within {ANSWER_S_MAX:.0f} s")

    async def begin(self) -> None:
        await asyncio.gather(*(machine.start() for machine in self.machines.values()))
        kind = Kind.CREATE_ACCOUNT
        await self.post(b"".join(row(name, debit="", credit="", amount=0, code=1, kind=kind) for name in ("a", "b")))

    async def hold(self) -> None:
        """Create a reservation with a random timeout."""
        self._number += 1
        name, timeout_s = f"h{self._number}", self.rng.randint(*HOLD_S)
        asked_s = self.loop.time()
        await self.post(row(name, debit="a", credit="b", amount=1, kind=Kind.RESERVE, timeout_s=timeout_s))
        self.holds[name.encode().ljust(16, b"\0")] = Hold(asked_s, self.loop.time(), timeout_s)

    async def post_something(self) -> None:
        """Post a transfer, to wait until a leader responds."""
        self._number += 1
        await self.post(row(f"p{self._number}", debit="a", credit="b", amount=1))

    async def hold_for_ever(self) -> None:
        while True:
            await self.hold()
            await asyncio.sleep(self.rng.expovariate(1 / 2.0))

    # The checks.

    def judge(self, *, slowest_s: float) -> None:
        """Check that no reservation expired too early, or more than `slowest_s` after its timeout."""
        for identity, hold in self.holds.items():
            ended_s, name = self.ended_s.get(identity), identity.rstrip(b"\0").decode()
            least_s = hold.timeout_s * (NORMAL_RATE / CATCH_UP_RATE if self.most_are_wrong else 1.0) - DIFFERENCE_S
            if ended_s is not None and ended_s - hold.answered_s < least_s - LATE_S:
                lasted_s = ended_s - hold.answered_s
                raise Violation(f"EARLY: {name}, a reservation of {hold.timeout_s} s, ended after {lasted_s:.1f} s")
            most_s = hold.timeout_s + slowest_s
            if (ended_s or self.loop.time()) - hold.asked_s > most_s + LATE_S:
                raise Violation(f"LATE: {name}, a reservation of {hold.timeout_s} s, did not end within {most_s:.1f} s")


class Misfortunes:
    """Injects clock jumps, restarts, partitions and leader changes."""

    def __init__(self, world: World, *, at_most_a_minority: bool) -> None:
        self.world, self.rng = world, world.rng
        self.machines = list(world.machines.values())
        self._wrong_max = (len(self.machines) - 1) // 2 if at_most_a_minority else len(self.machines)
        self._weights = obsessions(self.rng, ACTIONS)

    async def act(self) -> None:
        action = self.rng.choices(list(ACTIONS), self._weights)[0] if any(self._weights) else "leader_jumps"
        await getattr(self, f"_{action}")()

    def _jump_s(self) -> float:
        return self.rng.choice((-1, 1)) * self.rng.choice((60.0, HOUR_S, 5 * HOUR_S, 72 * HOUR_S))

    def _jump(self, machine: Machine) -> None:
        wrong = [one for one in self.machines if one.wrong_s and one is not machine]
        if len(wrong) < self._wrong_max:
            self.world.set_clock(machine, machine.wrong_s + self._jump_s())

    async def _one_jumps(self) -> None:
        self._jump(self.rng.choice(self.machines))

    async def _leader_jumps(self) -> None:
        leader = self.world.leader()
        if leader is not None:
            self._jump(leader)

    async def _all_jump(self) -> None:
        if self._wrong_max == len(self.machines):
            jump_s = self._jump_s()
            for machine in self.machines:
                self.world.set_clock(machine, machine.wrong_s + jump_s)

    async def _one_is_set_right(self) -> None:
        self.world.set_clock(self.rng.choice(self.machines), 0.0)

    async def _all_are_set_right(self) -> None:
        for machine in self.machines:
            self.world.set_clock(machine, 0.0)

    async def _one_steps(self) -> None:
        """Step a clock by a few seconds and soon correct it, as NTP might."""
        machine = self.rng.choice(self.machines)
        if not machine.wrong_s:
            self.world.set_clock(machine, self.rng.uniform(-4.0, 4.0))
            await asyncio.sleep(self.rng.uniform(0.0, 3.0))
            self.world.set_clock(machine, 0.0)

    async def _one_restarts(self) -> None:
        """Restart a replica, possibly changing its clock while it is down."""
        machine = self.rng.choice(self.machines)
        self.world.note(f"{machine.name} restarts")
        machine.crash()
        if self.rng.random() < 0.6:
            self._jump(machine)
        await asyncio.sleep(self.rng.uniform(0.0, 2.0))
        await machine.start()

    async def _one_is_away(self) -> None:
        machine = self.rng.choice(self.machines)
        self.world.note(f"{machine.name} cannot be reached")
        self.world.group.isolate(machine.name)
        await asyncio.sleep(self.rng.uniform(1.0, 15.0))
        self.world.group.heal()

    async def _leader_hands_over(self) -> None:
        leader = self.world.leader()
        if leader is not None and leader.replica is not None:
            await leader.replica.transfer_leadership()

    async def _group_rests(self) -> None:
        """Inject no faults for a while."""
        await asyncio.sleep(self.rng.uniform(5.0, 15.0))


@contextlib.contextmanager
def clocked_world(seed: int, members: tuple[str, ...] = ("a", "b", "c")) -> Iterator[World]:
    """Yield a fresh clock simulation, and tear it down when the block exits."""
    loop = VirtualLoop()
    loop.set_task_factory(own_tasks)  # type: ignore[arg-type]
    asyncio.set_event_loop(loop)
    shared = Path("/dev/shm")
    folder = Path(tempfile.mkdtemp(prefix="clocks-", dir=shared if os.access(shared, os.W_OK) else None))
    world = World(seed, loop, folder, members)

    class Applier(SimulatedApplier):
        rng = world.rng
        watched = staticmethod(world.applied)  # type: ignore[assignment]

    try:
        with mock.patch("engine.service.replica_core.Applier", Applier):
            yield world
    except Violation as violation:
        violation.history = world  # type: ignore[attr-defined]
        raise
    finally:
        loop.set_exception_handler(lambda *_: None)
        for machine in world.machines.values():
            machine.crash()
        for task in asyncio.all_tasks(loop):
            task.cancel()
        loop.run_until_complete(asyncio.sleep(0))
        asyncio.set_event_loop(None)
        loop.close()
        shutil.rmtree(folder, ignore_errors=True)


async def story(world: World, seconds: float) -> None:
    """Create reservations under jumping clocks, then correct all clocks and check the expiries."""
    minority = world.rng.random() < 0.7
    misfortunes = Misfortunes(world, at_most_a_minority=minority)
    await world.begin()
    client = world.loop.create_task(world.hold_for_ever())
    until_s = world.loop.time() + seconds
    while world.loop.time() < until_s:
        await asyncio.sleep(world.rng.expovariate(1 / ACT_EVERY_S))
        await misfortunes.act()
        world.check()
        if client.done():
            client.result()
    client.cancel()
    await misfortunes._all_are_set_right()
    # Time runs at half speed while the clocks are behind, and may have drifted as much before.
    slow = NORMAL_RATE / SLOW_DOWN_RATE - 1
    await asyncio.sleep(HOLD_S[1] * (1 + slow) + DIFFERENCE_S)
    world.check()
    world.judge(slowest_s=DIFFERENCE_S if minority else HOLD_S[1] * slow + seconds)


def run_seed(seed: int, seconds: float = CHAOS_S) -> World:
    """Run one seed. Raises `Violation` with the simulation state in its `history` attribute."""
    with clocked_world(seed) as world:
        world.loop.run_until_complete(story(world, seconds))
    return world
