"""Encrypts the changes of annotations on their coordinator's leader, before they are logged."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from engine.core.annotations import Change
from engine.service.annotations.annotation_log import KEY_WAIT_S_MAX, AnnotationLog
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.annotation_sealing import ChangeSealer
from engine.storage.erasure.key_tree import KeyTree
from engine.upgrade_gate.levels import LEVEL_13


class AnnotationSealer:
    """Seals changes with a key tree that all of their groups have. Use it only on the event loop."""

    def __init__(
        self, replica: ReplicaCore, log: AnnotationLog, acquire_tree: Callable[[float], Awaitable[KeyTree]]
    ) -> None:
        """`acquire_tree` is that of `engine.service.erasure.key_exchange.KeyExchange`."""
        self._replica, self._log, self._acquire_tree = replica, log, acquire_tree
        self._sealer = ChangeSealer()
        self._tree_id, self._ready_groups = b"", set[int]()
        """A tree that a majority of this group has, and the other groups that can read the pairs that it seals."""

    async def seal(
        self, changes: Sequence[Change], copy_groups: Sequence[set[int]], epoch: int, deadline_s: float
    ) -> list[Change]:
        """Return changes as they must be logged, given the other groups that show each. Raises `CallFailed`."""
        items = [item for item, change in enumerate(changes) if change.texts]
        if not items:
            return list(changes)
        if self._tree_id not in self._replica.machine.store.keys.ring.trees:
            tree = await self._acquire_tree(min(deadline_s, asyncio.get_running_loop().time() + KEY_WAIT_S_MAX))
            self._tree_id, self._ready_groups = tree.id, set()
        tree_id, ready_groups = self._tree_id, self._ready_groups
        if new_groups := {group for item in items for group in copy_groups[item]} - ready_groups:
            await self._log.wait_for_key_tree(sorted(new_groups), tree_id, epoch, deadline_s)
            ready_groups |= new_groups
        tree = self._replica.machine.store.keys.ring.trees[tree_id]
        has_random_terms = self._replica.gate.allows(LEVEL_13)
        sealed_changes = self._sealer.seal([changes[item] for item in items], tree, has_random_terms=has_random_terms)
        sealed = dict(zip(items, sealed_changes, strict=True))
        return [sealed.get(item, change) for item, change in enumerate(changes)]
