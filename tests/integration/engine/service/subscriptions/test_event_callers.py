"""Tests that the event of a transfer names its caller, even if a recovery worker has finished the transfer."""

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from engine.core.cross_group.states import Step, StepCommand
from engine.rpc.groups.group_client import CALLER_KEY
from postingengine import AsyncClient, EventKind
from tests.support.service.peer_groups import running


@pytest.mark.parametrize("entries", [False, True])
async def test_event_of_a_recovered_transfer_names_the_caller_of_its_prepare(tmp_path: Path, entries: bool) -> None:
    callers = {1: "client/shop", 2: "client/cards for tests", 3: "x" * 250}
    async with running(tmp_path, courier_grace_ms=50) as groups, AsyncClient(groups.nodes[1].address) as client:
        names = {}
        for number, caller in callers.items():
            prepare = StepCommand(Step.RESERVE, 0, groups.chain(number))
            await groups.send(0, prepare, metadata=((CALLER_KEY, caller),))
        async with asyncio.timeout(60), aclosing(client.events(0, kinds=[EventKind.POST], entries=entries)) as events:
            while len(names) < len(callers):
                event = await anext(events)
                names[event.id[-1] - groups.chain(0).transaction_id[-1]] = event.asked_by
    assert names == callers | {3: ""}, "a name that does not fit next to the worker's name is unknown"
