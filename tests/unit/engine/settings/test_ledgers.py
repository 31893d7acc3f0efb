"""Tests that concurrent ledger changes stay consistent when groups stop responding at any step.

No group may create accounts in a ledger that another group does not know, and retried commands must converge.
"""

import asyncio
import contextlib
from collections.abc import Awaitable
from random import Random
from typing import Final

import pytest

from engine.core.settings import Ledger, Settings, SlotRange
from engine.core.settings_change import apply_settings_change, decode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import CallFailed, Fault, Reason, unavailable
from engine.settings.ledgers import LedgerChanges, ledger_messages, open_ledgers
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, RenameLedgerRequest

GROUPS: Final = 3
SEEDS: Final = 100
CODES: Final = ("GBP", "CHF", "SEK", "XAU")
AWAY: Final = unavailable(Reason.GROUP_UNREACHABLE, "it is away")
FIRST: Final = Settings("0" * 32, 1, (Ledger(1, "EUR", 2),), (SlotRange(0, 0, 4095),))


class Groups:
    """Each group's settings, changed in the order in which requests happen to arrive."""

    def __init__(self, rng: Random, silence: float) -> None:
        self.settings = [FIRST] * GROUPS
        self._rng, self.silence = rng, silence

    async def ask(self, group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
        """Answer, or not, before or after the change was logged."""
        await self._a_while()
        if self._rng.random() < self.silence:
            return AWAY
        if request.change:
            self.settings[group] = (
                apply_settings_change(self.settings[group], decode_change(request.change)) or self.settings[group]
            )
            self.check()
        settings = self.settings[group]
        await self._a_while()
        if self._rng.random() < self.silence:
            return AWAY
        return ChangeLedgersResponse(ledgers=ledger_messages(settings.ledgers), announced=settings.announced)

    def check(self) -> None:
        """What one group makes accounts in every group knows, as the same ledger."""
        for settings in self.settings:
            for ledger in open_ledgers(settings):
                known = [(one.ledger, one.scale) for other in self.settings for one in other.ledgers]
                assert known.count((ledger.ledger, ledger.scale)) == GROUPS, self.settings

    async def _a_while(self) -> None:
        for _ in range(self._rng.randrange(6)):
            await asyncio.sleep(0)

    def changes(self) -> LedgerChanges:
        return LedgerChanges(FIRST.cluster_id, range(GROUPS), self.ask, "")


async def ends(work: Awaitable[object]) -> None:
    """Await a command, which may be refused."""
    with contextlib.suppress(CallFailed):
        await work


async def live(seed: int) -> None:
    """Some commands at once, then those again that finish what was begun."""
    rng = Random(seed)
    groups = Groups(rng, silence=rng.choice([0.0, 0.05, 0.3]))
    added = [AddLedgerRequest(code=rng.choice(CODES), scale=rng.choice([2, 2, 3])) for _ in range(5)]
    renamed = [RenameLedgerRequest(ledger=rng.randint(1, 3), code=rng.choice(["STG", "EUX"])) for _ in range(2)]
    adding = (ends(groups.changes().add(one)) for one in added)
    await asyncio.gather(*adding, *(ends(groups.changes().rename(one)) for one in renamed))
    groups.silence = 0.0
    first = groups.settings[0].ledgers
    for one in first * 2:  # a code may have to be given up first
        await ends(groups.changes().rename(RenameLedgerRequest(ledger=one.ledger, code=one.code)))
    for one in first:
        again = await groups.changes().add(AddLedgerRequest(code=one.code, scale=one.scale))
        assert (again.in_use, again.ledger.ledger) == (True, one.ledger)
    assert {one.ledgers for one in groups.settings} == {first}, seed
    assert not any(one.announced for one in groups.settings)


@pytest.mark.long
@pytest.mark.parametrize("part", range(3))
async def test_ledger_changes_stay_consistent_despite_unresponsive_groups(part: int) -> None:
    for seed in range(part * SEEDS, (part + 1) * SEEDS):
        await live(seed)
