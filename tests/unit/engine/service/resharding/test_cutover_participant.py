"""Tests that a cutover continues after its caller times out, and that only the source group can declare it failed."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from engine.core.bounds import SLOTS
from engine.core.reshard_history import reassign_slots
from engine.core.settings import Settings, SlotCutover, SlotRange
from engine.core.settings_change import AwaitCutover, MoveSlots, PendingCutover, SettingsChange
from engine.rpc.faults import CallFailed, Fault, outcome_unknown, overloaded
from engine.service.pipeline.cross_group_pause import CrossGroupPause
from engine.service.resharding.cutover_driver import CutoverDriver
from engine.service.resharding.cutover_participant import log_cutover

CUT = SlotCutover(0, 1, ((2048, 4095),))
BEFORE = Settings(cluster_id="", hash_seed=0, ledgers=(), slots=(SlotRange(0, 0, SLOTS - 1),))


class Leader:
    """A replica whose log takes a change once it is let."""

    is_leader, identity, fetch_transit_report = True, SimpleNamespace(group=0), None

    def __init__(self) -> None:
        self.now, self.asked, self.takes = BEFORE, 0, asyncio.Event()
        self.pipeline = self
        self.log = SimpleNamespace(barrier=lambda _: None)
        self.ledger_state = SimpleNamespace(
            group=0, settings=None, open_transaction_count=0, pending_cutover=PendingCutover(CUT.group, 0, 7)
        )
        self.applier = self.machine = self
        groups = [SimpleNamespace(group=group, splits=source) for group, source in ((0, None), (1, 0), (2, 1))]
        myself: Any = self
        self.cross_group_pause = CrossGroupPause(myself, myself, cast(Any, SimpleNamespace(groups=groups)), ())

    def require_leader(self) -> None:
        pass

    def settings(self) -> Settings:
        return self.now

    def now_ns(self) -> int:
        return 1 << 62

    async def run(self, job: Callable[[], Any]) -> Any:
        return job()

    async def replace_placement(self, *_: object) -> None:
        self.asked += 1
        await self.takes.wait()
        self.now = msgspec.structs.replace(BEFORE, slots=reassign_slots(BEFORE, CUT), cuts=(CUT,), placement_epoch=2)


async def test_retried_cutover_request_joins_the_cutover_in_progress() -> None:
    leader: Any = Leader()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log_cutover(leader, MoveSlots(CUT), ""), 0.01)
    leader.takes.set()
    await log_cutover(leader, MoveSlots(CUT), "")
    assert leader.asked == 1
    assert leader.now.cuts == (CUT,)


async def test_cutover_is_rejected_until_the_preceding_cutover_is_logged() -> None:
    leader: Any = Leader()
    leader.takes.set()
    following = MoveSlots(SlotCutover(1, 2, ((3072, 4095),), position=250))
    with pytest.raises(CallFailed, match="added earlier; retry"):
        await log_cutover(leader, following, "")
    await log_cutover(leader, MoveSlots(CUT), "")
    await log_cutover(leader, MoveSlots(CUT), "")
    assert leader.asked == 1


async def test_cutover_is_rejected_unless_it_matches_the_announced_attempt() -> None:
    leader: Any = Leader()
    leader.takes.set()
    for awaited, attempt_ns in ((None, 0), (PendingCutover(2, 0, 7), 7), (PendingCutover(CUT.group, 0, 8), 7)):
        leader.ledger_state.pending_cutover = awaited
        with pytest.raises(CallFailed, match="must start another attempt"):
            await log_cutover(leader, MoveSlots(CUT), "", attempt_ns=attempt_ns)
    assert not leader.asked
    await log_cutover(leader, MoveSlots(CUT), "", attempt_ns=8)
    assert leader.asked


async def test_different_cutover_is_rejected_while_one_is_in_progress() -> None:
    leader: Any = Leader()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(log_cutover(leader, MoveSlots(CUT), ""), 0.01)
    with pytest.raises(CallFailed, match="different new group; retry shortly"):
        await log_cutover(leader, MoveSlots(SlotCutover(0, 2, ((1024, 2047),))), "")
    leader.takes.set()
    await log_cutover(leader, MoveSlots(CUT), "")


@pytest.mark.parametrize("is_sure", [True, False])
async def test_cutover_with_an_unknown_outcome_is_not_announced_as_cancelled(is_sure: bool) -> None:
    settings = msgspec.structs.replace(BEFORE, slots=(SlotRange(0, 0, 4000), SlotRange(2, 4001, SLOTS - 1)))
    asked, told_over = list[int](), list[int]()

    async def tell(group: int, change: SettingsChange, _: float) -> Fault | None:
        if isinstance(change, MoveSlots):
            asked.append(group)
            return outcome_unknown("no answer before the deadline")
        if isinstance(change, AwaitCutover) and change.is_over and asked:
            told_over.append(group)
            return None if is_sure or group else overloaded("accounts are just moving")
        return None

    async def run(_: object) -> SlotCutover:
        return CUT

    machine = SimpleNamespace(ledger_state=SimpleNamespace(settings=settings), applied_index=0)
    identity = SimpleNamespace(group=1, config=SimpleNamespace(groups=[SimpleNamespace(group=1, share=None)]))
    replica: Any = SimpleNamespace(identity=identity, machine=machine, applier=SimpleNamespace(run=run))
    assert not await CutoverDriver(replica, 0, None, tell)._attempt_cutover()
    assert told_over == ([0, 2] if is_sure else [0])
