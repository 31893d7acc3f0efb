"""Encrypts the descriptions and metadata of transfers while a leader packs them."""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from engine.rpc.faults import CallFailed
from engine.service.background_tasks import start_background_task
from engine.service.erasure.key_exchange import KeyExchange
from engine.service.pipeline.texts import TextItems
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.transfer_sealing import TextSealer, needs_sealing
from engine.upgrade_gate.levels import FORMAT_LEVEL

LOG: Final = logging.getLogger(__name__)

RETRY_PAUSE_S: Final = 1.0


class LeaderSealer:
    """Implements `engine.service.pipeline.texts.Sealer`. Use it only on the event loop.

    Texts stay plain until an upgrade is final, and while this replica cannot store a first key, because payments must
    not depend on keys.
    """

    def __init__(self, replica: ReplicaCore, exchange: KeyExchange) -> None:
        self._replica, self._exchange, self._loop = replica, exchange, asyncio.get_running_loop()
        self._sealer: TextSealer | None = None
        self._task: asyncio.Task[None] | None = None
        self._retry_s = 0.0

    def is_ready(self, texts: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return whether these texts may be packed, and otherwise start to acquire a key tree."""
        replica = self._replica
        if self._sealer is not None or not replica.is_leader or self._loop.time() < self._retry_s:
            return True
        if not (replica.gate.allows(FORMAT_LEVEL) and any(needs_sealing(value) for _, value in texts)):
            return True
        if self._task is None:
            self._task = start_background_task(self._acquire_tree(), "acquiring a key tree")
        return False

    def seal(self, texts: TextItems) -> TextItems:
        """Return the texts as they must be logged."""
        return self._sealer.seal(texts) if self._sealer and self._replica.gate.allows(FORMAT_LEVEL) else texts

    async def _acquire_tree(self) -> None:
        try:
            self._sealer = TextSealer(await self._exchange.acquire_tree())
        except CallFailed as error:
            if self._replica.is_leader:
                LOG.warning("new descriptions and metadata cannot be erased later, because %s", error.fault.message)
        finally:
            self._task = None
            self._retry_s = self._loop.time() + RETRY_PAUSE_S if self._replica.is_leader else 0.0
            self._replica.pipeline.wake(at_once=False)
