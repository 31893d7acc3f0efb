"""Copies the annotations that this group has decided to the other groups that show their transfers."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from engine.core.annotations import TRANSFER_KEY_BYTES, AnnotationState, Delivery, StateCopy, Target
from engine.core.formats.records import RECORD_BYTES, as_words
from engine.core.ledger_state import LedgerState
from engine.rpc.faults import CallFailed, Fault
from engine.service.annotations.annotation_log import AnnotationLog
from engine.service.background_tasks import start_background_task
from engine.service.pipeline.write import Caller
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)

PASS_INTERVAL_S: Final = 0.5
"""The pause before each pass over the undelivered states, in which their own calls usually deliver them."""
STEP_STATES_MAX: Final = 256
STEP_TIMEOUT_S: Final = 5.0
CONFIRMED_STATES_MAX: Final = 1 << 16


def list_copy_groups(ledger_state: LedgerState, target: Target, *, is_redacted: bool) -> set[int]:
    """Return the other groups that need a transfer's state under the current placement.

    Annotations go to the groups that list the transfer for one of its accounts. A redaction goes to all groups, because
    every participant of a chain stores all legs, and a new group inherits the whole journal of its source.
    """
    groups = {slots.group for slots in ledger_state.settings.slots} if ledger_state.settings else set()
    if target.sides and not is_redacted:
        sides = np.array([target.sides], np.uint16)
        if ledger_state.reshard_view is not None:
            row = as_words(bytearray(target.key + bytes(RECORD_BYTES - TRANSFER_KEY_BYTES)))
            sides = ledger_state.reshard_view.remap_sides(row, np.array([target.position], np.uint64), sides)
        groups.intersection_update(sides[0].tolist())
    return groups - {ledger_state.group}


class AnnotationCopier:
    """Delivers states for calls, and in the background after a failure. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, log: AnnotationLog) -> None:
        self._replica, self._log = replica, log
        self._confirmed_versions: dict[bytes, int] = {}
        """The versions that all groups have confirmed since their last `Delivery`, by transfer key."""
        self._task: asyncio.Task[None] | None = None

    def check(self) -> None:
        """Start the background work if this replica leads a group with undelivered states."""
        if self._has_work() and (self._task is None or self._task.done()):
            self._task = start_background_task(self._run(), "copying annotations to other groups")

    def stop(self) -> None:
        """Cancel the background work."""
        if self._task is not None:
            self._task.cancel()

    async def deliver(self, states: Iterable[AnnotationState], deadline_s: float) -> dict[int, int | Fault]:
        """Send states to the groups that need them, and return each of those groups' log index or fault."""
        ledger_state = self._replica.machine.ledger_state
        # The apply thread may adopt a cutover meanwhile, so the epoch and the groups are read in one job.
        epoch, routes = await self._replica.applier.run(
            lambda: (
                self._replica.placement_epoch,
                [
                    (state, list_copy_groups(ledger_state, state.target, is_redacted=state.is_redacted))
                    for state in states
                ],
            )
        )
        copies = defaultdict[int, list[StateCopy]](list)
        for state, groups in routes:
            for group in sorted(groups):
                copies[group].append(StateCopy(state))
        responses = await self._log.send(copies, epoch, deadline_s)
        failed_groups = {group for group, response in responses.items() if isinstance(response, Fault)}
        if len(self._confirmed_versions) >= CONFIRMED_STATES_MAX:
            self._confirmed_versions.clear()
        for state, groups in routes:
            if groups.isdisjoint(failed_groups):
                self._confirmed_versions[state.target.key] = state.version
        return {group: result if isinstance(result, Fault) else result.log_index for group, result in responses.items()}

    def _has_work(self) -> bool:
        replica = self._replica
        return replica.machine.store.annotations.may_have_undelivered and replica.is_leader and not replica.is_stopping

    async def _run(self) -> None:
        while self._has_work():
            await asyncio.sleep(PASS_INTERVAL_S)
            with suppress(CallFailed):  # The next pass, or the next leader, repeats the work.
                after_key = b""
                while self._has_work() and (states := await self._list_undelivered(after_key)):
                    await self._finish(states)
                    after_key = states[-1].target.key

    async def _list_undelivered(self, after_key: bytes) -> list[AnnotationState]:
        machine = self._replica.machine
        return await self._replica.applier.run(
            lambda: machine.store.annotations.list_undelivered(after_key, STEP_STATES_MAX)
        )

    async def _finish(self, states: Sequence[AnnotationState]) -> None:
        """Deliver the states that no call has delivered, and log the deliveries. Raises `CallFailed`."""
        loop, confirmed, group = asyncio.get_running_loop(), self._confirmed_versions, self._replica.identity.group
        # A new group inherits the marks of its source group, which delivers those states itself.
        confirmed.update((state.target.key, state.version) for state in states if state.target.coordinator != group)
        missing = [state for state in states if confirmed.get(state.target.key) != state.version]
        for result in (await self.deliver(missing, loop.time() + STEP_TIMEOUT_S)).values():
            if isinstance(result, Fault):
                LOG.debug("annotations will be copied later: %s", result.message)
        deliveries = [
            Delivery(state.target.key, state.version)
            for state in states
            if confirmed.get(state.target.key) == state.version
        ]
        for delivery in deliveries:
            del confirmed[delivery.key]
        await self._log.log(deliveries, Caller("", 1), loop.time() + STEP_TIMEOUT_S)
