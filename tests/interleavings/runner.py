"""Runs one scenario on a new simulated cluster, audits the cluster afterwards, and returns the history."""

import asyncio
import math
import random
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, lru_cache, partial
from types import ModuleType
from typing import Final
from unittest import mock

from chaos.generator.operations import legs_of
from engine.exit_codes import EngineStopped
from tests.equality import cluster as simulated
from tests.equality.acts import Batch, Open, Opening, Read, Statement, Transfer, Wait
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster
from tests.interleavings.caller import Caller
from tests.interleavings.history import FAULT, History, Request
from tests.interleavings.model import ID_REUSED, POSTED, has_open_amount
from tests.interleavings.scenario import Action, Command, Interruption, Operation, Scenario, Until
from tests.interleavings.scheduler import Scheduler
from tests.simulation.groups.layout import owners
from tests.simulation.groups.virtual_time import VirtualClock

TRAILING_CALLS_S: Final = 0.03
"""How long a trap stays armed after the response, because a router sends its last commits in the background."""
BLOCKED_RIVAL_S: Final = 2.0
"""An interruption ends after a rival has waited this long, because the rival may need the interrupted operation."""
SETTLE_S_MAX: Final = 8.0
"""The time within which every cross-group transaction must end after the last request."""
VIEW_ROWS: Final = 1024
"""The capacity of the in-memory statement index, which exceeds the journal of any scenario."""

_cached_config = lru_cache(maxsize=4)(simulated.config_of)


def run_scenario(scenario: Scenario, seed: int) -> History:
    """Run a scenario whose interruptions all have a position. `seed` determines the delays of all messages."""
    history = History(scenario)
    with _cheap_processes(), simulated.cluster(seed, scenario.layout()) as cluster, _deterministic(cluster, seed):
        cluster.loop.run_until_complete(_Run(cluster, history).play())
        history.errors += [("uncaught exception", repr(error)) for error in cluster.raised]
        try:
            if not history.errors:
                cluster.judge_again()
        except EngineStopped as error:
            history.errors.append(("journal differs from the model", str(error)))
    return history


@contextmanager
def _cheap_processes() -> Iterator[None]:
    """Leave out the work of starting a server that no response depends on."""
    replacements = {
        "tests.equality.cluster.config_of": _cached_config,
        # A store's memory map is needed only to prefetch and release pages.
        "engine.storage.read_ahead.find_mapped_range": lambda _: (0, 0),
        "engine.storage.store.find_mapped_range": lambda _: (0, 0),
        "engine.service.reading.statements.Views": partial(simulated.StepwiseViews, run_rows=VIEW_ROWS),
        "engine.core.model.model.list_slot_owners": owners,
        "engine.core.reshard_history.list_slot_owners": owners,
    }
    with ExitStack() as patches:
        for target, replacement in replacements.items():
            patches.enter_context(mock.patch(target, replacement))
        yield


@cache
def _list_clocked_modules() -> list[ModuleType]:
    """Return the router's modules that read the real clock."""
    modules = (module for name, module in list(sys.modules.items()) if name.startswith("router."))
    return [module for module in modules if getattr(module, "time", None) is time]


@contextmanager
def _deterministic(cluster: Cluster, seed: int) -> Iterator[None]:
    """Replace the routers' remaining real clocks and the source of random ids."""
    random_bytes = random.Random(seed).randbytes
    with ExitStack() as patches:
        for module in _list_clocked_modules():
            patches.enter_context(mock.patch.object(module, "time", VirtualClock(cluster.loop)))
        patches.enter_context(mock.patch("secrets.token_bytes", random_bytes))
        patches.enter_context(mock.patch("os.urandom", random_bytes))
        yield


class _Run:
    """The callers and the scheduler of one run."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._loop, self._history = cluster.loop, history
        self._scheduler, self._caller = Scheduler(cluster), Caller(cluster, history)

    async def play(self) -> None:
        await self._scheduler.start_cluster()
        for operation in self._history.scenario.operations:
            if operation.interruption is None:
                await self._caller.complete(self._begin(operation))
            else:
                await self._interrupt(operation, operation.interruption)
            if not all(request.is_finished for request in self._history.requests):
                return
        await self._audit()

    def _begin(self, operation: Operation, *, is_rival: bool = False, is_audit: bool = False) -> Request:
        request = Request(operation, self._loop.time(), is_rival=is_rival, is_audit=is_audit)
        self._history.requests.append(request)
        return request

    async def _interrupt(self, operation: Operation, interruption: Interruption) -> None:
        """Run an operation with its interruption. If it makes too few calls, the rivals run after it."""
        assert interruption.call_number is not None
        trap = self._scheduler.arm(interruption.action, interruption.call_number)
        request = self._begin(operation)
        may_retry = trap.released if interruption.action is Action.KILL else None
        sending = asyncio.create_task(self._caller.complete(request, may_retry))
        sprung = asyncio.create_task(trap.sprung.wait())
        # A caller that waits for `may_retry` needs the timeout if its first attempt failed without the trap.
        timeout_s = None if isinstance(operation.command, Until | Wait) else 2 * BLOCKED_RIVAL_S
        await asyncio.wait([sending, sprung], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([sprung], timeout=TRAILING_CALLS_S)
        sprung.cancel()
        if trap.sprung.is_set():
            request.interrupted_call = str(trap)
            request.calm_s = math.inf  # The caller keeps retrying for as long as the interruption lasts.
            await self._scheduler.strike(trap)
        else:
            await self._scheduler.release(trap)

        affected = [request]

        async def end_interruption() -> None:
            if not trap.released.is_set():
                for affected_request in affected:
                    affected_request.calm_s = self._loop.time()
                await self._scheduler.release(trap)

        for rival in interruption.rivals:
            affected.append(self._begin(rival, is_rival=True))
            rival_sending = asyncio.create_task(self._caller.complete(affected[-1]))
            if not isinstance(rival.command, Until | Wait):
                await asyncio.wait([rival_sending], timeout=BLOCKED_RIVAL_S)
                if not rival_sending.done():
                    await end_interruption()
            await rival_sending
        await end_interruption()
        await sending

    async def _audit(self) -> None:
        """Read the final state, then check that nothing stays open and that every outcome is permanent."""
        commands = list(self._history.scenario.commands())
        accounts = [command.name for command in commands if isinstance(command, Opening)]
        ids = [leg.id for command in commands for leg in legs_of(command)]
        uncertain = [request for request in self._history.requests if request.interrupted_call]
        last_ids = [leg.id for request in uncertain for leg in legs_of(request.operation.command)[-1:]]
        reads: list[Command] = [Transfer(name) for name in last_ids if ids.count(name) == 1]
        reads += [Read(name) for name in accounts]
        reads += [Statement(name) for name in sorted(self._history.split_accounts(self._history.requests[-1]))]
        for index, read in enumerate(reads):
            await self._caller.complete(self._begin(Operation(read, (ROUTER, OTHER_ROUTER)[index % 2]), is_audit=True))
        await self._wait_until_settled()
        for request in uncertain:
            await self._resend(request)
        await self._add_moved_amounts()
        self._extend_conflicts()

    async def _wait_until_settled(self) -> None:
        deadline_s = self._loop.time() + SETTLE_S_MAX
        while True:
            (listing,) = await self._caller.attempt(Open(), ROUTER)
            if not listing:
                return
            if self._loop.time() > deadline_s:
                self._history.errors.append(("transaction stays open", f"the open list still shows {listing}"))
                return
            await asyncio.sleep(0.5)

    async def _resend(self, request: Request) -> None:
        """Send the chains that have an outcome through the other router, which must return the same outcomes."""
        steps = [step for step in request.steps if step.chain and not step.response.startswith(FAULT)]
        if not steps:
            return
        router = OTHER_ROUTER if request.operation.router == ROUTER else ROUTER
        repeated = self._begin(Operation(Batch(tuple(step.chain for step in steps)), router), is_audit=True)
        await self._caller.complete(repeated)
        for step, repeated_step in zip(steps, repeated.steps, strict=False):
            if repeated.is_finished and repeated_step.response != step.response:
                description = f"`{step}` got {step.response}, and at the end {repeated_step.response}"
                self._history.errors.append(("outcome changed", description))
        repeated.steps = []

    async def _add_moved_amounts(self) -> None:
        """Complete the responses of transfers with an open amount, because only a read reports that amount."""
        for step in self._history.steps:
            if step.response == POSTED and len(step.chain) == 1 and has_open_amount(step.chain[0]):
                (step.response,) = await self._caller.attempt(Transfer(step.chain[0].id), ROUTER)

    def _extend_conflicts(self) -> None:
        """Let a conflict take effect as late as the transfer that claimed its id, which may still have been pending.

        A conflict moves nothing, and only promises that the id belongs to another transfer.
        """
        steps = self._history.steps if self._history.scenario.unique_ids else []
        for step in (step for step in steps if step.response.startswith(ID_REUSED)):
            rivals = (other for other in steps if other.request.overlaps(step.request))
            holders = (other for other in rivals if step.chain[0].id in {leg.id for leg in other.chain})
            step.end_s = max((step.end_s, *(holder.end_s for holder in holders)))
