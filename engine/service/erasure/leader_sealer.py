"""Encrypts the descriptions and metadata of transfers while a leader packs them.

A text is only as durable as its key, so the leader seals only with a key tree that a majority has on disk. Payments
must nevertheless not depend on keys.

1. The leader's first text holds back its writes until a majority has a tree, which usually takes milliseconds.
2. Meanwhile the leader commits empty records as *probes*, one after the other.
3. After `PROBE_COUNT` probes, the log evidently works while the keys do not. The leader then logs plain texts.
4. It keeps trying to store a tree without holding back writes again, and seals from its first success.

A probe needs a majority's disks and network just as a tree does. A slow group therefore gets more time, and a group
without a majority, which could commit no payment anyway, never reaches step 3.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from engine.rpc.faults import CallFailed
from engine.service.background_tasks import start_background_task
from engine.service.erasure.key_exchange import RETRY_PAUSE_S_MAX, KeyExchange, KeyFileUnwritable
from engine.service.pipeline.texts import TextItems
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.transfer_sealing import TextSealer, needs_sealing

LOG: Final = logging.getLogger(__name__)

PROBE_PAUSE_S: Final = 0.25
PROBE_COUNT: Final = round((RETRY_PAUSE_S_MAX + 1.0) / PROBE_PAUSE_S)
"""The probes outlast the longest interval between two exchanges, which a replica may have reached during an outage."""


class LeaderSealer:
    """Implements `engine.service.pipeline.texts.Sealer`. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, exchange: KeyExchange) -> None:
        self._replica, self._exchange, self._loop = replica, exchange, asyncio.get_running_loop()
        self._sealer: TextSealer | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure: CallFailed | None = None
        """Why the task's last attempt has found no tree."""
        self._allows_plain_texts = False

    def is_ready(self, texts: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return whether these texts may be packed, and otherwise start to acquire a key tree."""
        replica = self._replica
        if self._sealer is not None or not replica.is_leader or self._allows_plain_texts:
            return True
        if not any(needs_sealing(value) for _, value in texts):
            return True
        if self._task is None:
            self._task = start_background_task(self._acquire_tree(), "acquiring a key tree")
        return False

    def seal(self, texts: TextItems) -> TextItems:
        """Return the texts as they must be logged."""
        if self._sealer is None:
            return texts
        return self._sealer.seal(texts, self._replica.machine.ledger_state.hash_seed)

    async def _acquire_tree(self) -> None:
        """Try until a majority has a tree, or until this replica stops or loses its leadership."""
        replica, probing = self._replica, start_background_task(self._probe_log(), "probing the log")
        try:
            while replica.is_leader and not await self._try_to_acquire_tree():
                await asyncio.sleep(RETRY_PAUSE_S_MAX if self._allows_plain_texts else PROBE_PAUSE_S)
                if replica.is_stopping:
                    break
            if self._sealer and self._allows_plain_texts:
                LOG.info("a majority has stored a key, so new descriptions and metadata are encrypted")
        finally:
            probing.cancel()
            self._task, self._failure, self._allows_plain_texts = None, None, False
            replica.pipeline.wake(at_once=False)

    async def _try_to_acquire_tree(self) -> bool:
        try:
            self._sealer = TextSealer(await self._exchange.acquire_tree(self._loop.time() + PROBE_PAUSE_S))
        except CallFailed as error:
            self._failure = error
        return self._sealer is not None

    async def _probe_log(self) -> None:
        """Allow plain texts after enough probes have committed. One suffices if the leader cannot write its keys."""
        commit_count = 0
        while commit_count < (1 if isinstance(self._failure, KeyFileUnwritable) else PROBE_COUNT):
            await asyncio.sleep(PROBE_PAUSE_S)
            try:
                await self._replica.pipeline.advance_time(self._replica.now_ns())
                commit_count += 1
            except CallFailed:
                commit_count = 0
        cause = self._failure or "the write of this replica's key file does not end: check its disk"
        LOG.warning("new descriptions and metadata cannot be erased later, because %s", cause)
        self._allows_plain_texts = True
        self._replica.pipeline.wake(at_once=False)
