"""Encrypts the descriptions and metadata of transfers while a leader packs them.

A text is only as durable as its key, so the leader seals only with a key tree that a majority has on disk. It never
logs a plain text, because no erasure could remove it. Payments without texts must not depend on keys.

1. The leader's first text makes it acquire a tree, which usually takes milliseconds.
2. Meanwhile all writes wait before their admission, so that a caller's later batch does not overtake its first.
3. After a failure, or after `HOLD_S_MAX`, the transfers with texts get a retryable fault, and all others continue.
4. The leader keeps trying to store a tree without holding back writes again, and accepts texts after its first success.
"""

import asyncio
import logging
from typing import Final

from engine.messages.texts import Texts
from engine.rpc.faults import CallFailed, Fault, key_not_stored
from engine.service.background_tasks import start_background_task
from engine.service.erasure.key_exchange import KeyExchange
from engine.service.pipeline.texts import TextItems
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.key_tree import KeyTree
from engine.storage.erasure.transfer_sealing import TextSealer, needs_sealing

LOG: Final = logging.getLogger(__name__)

HOLD_S_MAX: Final = 1.0
RETRY_PAUSE_S: Final = 1.0
_STILL_WRITING: Final = key_not_stored("a majority of the group's replicas has not stored the first key yet")


class LeaderSealer:
    """Implements `engine.service.pipeline.texts.Sealer`. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, exchange: KeyExchange) -> None:
        self._replica, self._exchange, self._loop = replica, exchange, asyncio.get_running_loop()
        self._sealer: TextSealer | None = None
        self._checked_tree: KeyTree | None = None
        self._task: asyncio.Task[None] | None = None
        self.hold: asyncio.Event | None = None
        """Writes wait for this event in step 2."""
        self.refusal: Fault | None = None
        """The fault of step 3, while it applies."""

    def is_ready(self, texts: Texts) -> bool:
        """Return whether a write with these texts may be admitted at once, and otherwise acquire a key tree."""
        if self.hold is not None:
            return False
        if self._sealer is not None or not (texts and any(map(needs_sealing, texts.values()))):
            return True
        if self._task is None and self._replica.is_leader:
            self.hold = hold = asyncio.Event()
            self._loop.call_later(HOLD_S_MAX, self._end_hold, hold)
            self._task = start_background_task(self._acquire_tree(hold), "acquiring a key tree")
        return False

    async def find_fault(self, texts: Texts) -> Fault | None:
        """Wait for the end of step 2, and return the fault of the transfers that have these texts, if any."""
        if not self.is_ready(texts) and self.hold is not None:
            await self.hold.wait()
        if self._sealer is not None or not any(map(needs_sealing, texts.values())):
            return None
        return (self.refusal or _STILL_WRITING) if self._replica.is_leader else self._replica.not_leader_fault()

    def seal(self, texts: TextItems) -> TextItems:
        """Return the texts of admitted writes as they must be logged."""
        if self._sealer is not None:
            tree = self._replica.machine.store.keys.ring.trees.get(self._sealer.tree_id)
            if tree is not None and tree is not self._checked_tree:
                self._sealer = TextSealer(tree) if self._sealer.has_erased_text(tree) else self._sealer
                self._checked_tree = tree
            return self._sealer.seal(texts, self._replica.machine.ledger_state.hash_seed)
        if any(needs_sealing(value) for _, value in texts):
            raise AssertionError("a description was admitted without a key")
        return texts

    def _end_hold(self, hold: asyncio.Event) -> None:
        def admit_later_writes() -> None:
            self.hold = None if self.hold is hold else self.hold

        hold.set()
        self._loop.call_soon(admit_later_writes)  # The tasks that have waited run first.

    async def _acquire_tree(self, hold: asyncio.Event) -> None:
        """Try until a majority has a tree, or until this replica stops or loses its leadership."""
        replica = self._replica
        try:
            while replica.is_leader and not replica.is_stopping:
                try:
                    self._sealer = TextSealer(await self._exchange.acquire_tree(self._loop.time() + HOLD_S_MAX))
                except CallFailed as error:
                    if self.refusal is None and replica.is_leader:
                        LOG.warning("%s", error.fault.message)
                    self.refusal = error.fault
                    self._end_hold(hold)
                    await asyncio.sleep(RETRY_PAUSE_S)
                else:
                    if self.refusal is not None:
                        LOG.info("a majority has stored a key, so descriptions and metadata are accepted again")
                    return
        finally:
            self._task = self.refusal = None
            self._end_hold(hold)
