"""Checks a cluster between two rounds of callers, and at the end of a run."""

import asyncio
from collections.abc import Sequence
from itertools import cycle
from typing import Final

from chaos.generator.contests import WALLET_TOTALS
from chaos.generator.operations import Opening, Read, Split, Statement, Transfer, Write
from postingengine.v1.admin_service_pb2 import ListOpenRequest
from tests.checker.caller import read_pages
from tests.checker.history import History, Request, Step, to_command
from tests.checker.recorder import Recorder
from tests.checker.responses import NOT_FOUND
from tests.checker.scenario import Command, Operation
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster

SINGLE_READS_MAX: Final = 5
"""The number of accounts that get a read of their own. Older accounts share one read."""
SETTLE_S_MAX: Final = 8.0
"""The time within which every cross-group transaction must end after the last request."""


class Auditor:
    """Adds its own requests to a history, so that their responses must fit into the serial order too."""

    def __init__(self, cluster: Cluster, history: History, recorder: Recorder) -> None:
        self._cluster, self._history, self._recorder = cluster, history, recorder
        self._routers = cycle((ROUTER, OTHER_ROUTER))
        self._audited_count = 0

    async def audit(self, *, is_last: bool = False) -> None:
        """Read the state, and check that nothing stays open and that outcomes are permanent. Raises `Violation`."""
        requests = self._history.requests[self._audited_count :]
        writes = [request for request in requests if isinstance(request.operation.command, Write)]
        disturbed = [request for request in writes if request.interrupted_call or request.faults]
        if not (disturbed or is_last):
            return
        await self._read_state(disturbed)
        await self._wait_until_settled()
        await self._check_not_logged()
        for request in disturbed:
            router = OTHER_ROUTER if request.operation.router == ROUTER else ROUTER
            for step in request.steps:
                if step.start_s is not None and not isinstance(step.item, Opening):
                    resent = await self._send(to_command(step.item), router)
                    self._recorder.note_response(step, resent.response)
                    step.booked_s = resent.booked_s
                    self._history.requests.pop()
        self._audited_count, self._recorder.has_abandoned_calls = len(self._history.requests), False

    async def _send(self, command: Command, router: str = "") -> Step:
        request = self._recorder.begin(Operation(command, router or next(self._routers)))
        return (await self._recorder.complete(request)).steps[0]

    async def _read_state(self, disturbed: Sequence[Request]) -> None:
        commands = [request.operation.command for request in self._history.requests]
        ids = [leg.id for step in self._history.steps for leg in step.chain]
        last_ids = [leg.id for request in disturbed for step in request.steps for leg in step.chain[-1:]]
        reads: list[Command] = [Transfer(name) for name in last_ids if ids.count(name) == 1]
        names = [command.name for command in commands if isinstance(command, Opening)]
        reads += [*map(Read, names[-SINGLE_READS_MAX:]), *[Read(",".join(names))] * (len(names) > SINGLE_READS_MAX)]
        reads += [Statement(command.name) for command in commands if isinstance(command, Split)]
        reads += [WALLET_TOTALS] * any(getattr(command, "label", "") for command in commands)
        for read in reads:
            await self._send(read)

    async def _wait_until_settled(self) -> None:
        deadline_s = self._cluster.loop.time() + SETTLE_S_MAX
        while chains := await read_pages(self._cluster, ROUTER, ListOpenRequest(), "chains", 0):
            if self._cluster.loop.time() > deadline_s:
                raise Violation("transaction stays open", [chain.id.rstrip(b"\0") for chain in chains])
            await asyncio.sleep(0.5)

    async def _check_not_logged(self) -> None:
        """Look up the transfers that every attempt reported as not logged. For an update, the version shows this."""
        steps = self._history.steps
        ids = {leg.id for step in steps for leg in step.chain}
        ids -= {leg.id for step in steps if step.start_s is not None for leg in step.chain}
        if ids:
            lookup = await self._send(Transfer(",".join(sorted(ids))))
            if stored := set(lookup.response.split("; ")) - {NOT_FOUND}:
                raise Violation("id is stored although it was reported as not logged", sorted(stored))
