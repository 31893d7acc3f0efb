"""Encrypts the changes of annotations on their coordinator's leader, before they are logged."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from engine.core.annotations import Change
from engine.core.formats.annotation_pairs import has_random_term, list_leaf_addresses
from engine.rpc.faults import CallFailed, Reason, key_not_stored, unavailable
from engine.service.annotations.annotation_log import KEY_WAIT_S_MAX, AnnotationLog
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.annotation_sealing import ChangeSealer, KeyDigests, open_pairs
from engine.storage.erasure.key_tree import TREE_ID_BYTES, KeyTree
from engine.upgrade_gate.levels import LEVEL_13

_LEADER_CHANGED: Final = unavailable(Reason.NOT_READY, "the group has just elected a leader; retry with the same ids")
_KEY_MISSING: Final = key_not_stored(
    "the key of a transfer's earlier annotations is missing: follow the advice of `posting-engine describe`"
)


class AnnotationSealer:
    """Seals changes with a key tree that all of their groups have. Use it only on the event loop."""

    def __init__(
        self, replica: ReplicaCore, log: AnnotationLog, acquire_tree: Callable[[float], Awaitable[KeyTree]]
    ) -> None:
        """`acquire_tree` is that of `engine.service.erasure.key_exchange.KeyExchange`."""
        self._replica, self._log, self._acquire_tree = replica, log, acquire_tree
        self._sealer = ChangeSealer()
        self._term, self._key_digests = 0, KeyDigests()
        self._tree_id, self._ready_groups = b"", set[int]()
        """A tree that a majority of this group has, and the other groups that can read the pairs that it seals."""

    async def seal(
        self,
        changes: Sequence[Change],
        stored_pairs: Sequence[tuple[bytes, ...]],
        copy_groups: Sequence[set[int]],
        term: int,
        epoch: int,
        deadline_s: float,
    ) -> list[Change]:
        """Return changes as they must be logged. Raises `CallFailed`.

        Each change comes with the pairs that its transfer had in `term`, and with the other groups that show it.
        """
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
        unsealed = [changes[item] for item in items]
        digests = self._choose_digests(
            unsealed, [stored_pairs[item] for item in items], term, is_secret=has_random_terms
        )
        sealed_changes = self._sealer.seal(unsealed, digests, tree, has_random_terms=has_random_terms)
        sealed = dict(zip(items, sealed_changes, strict=True))
        return [sealed.get(item, change) for item, change in enumerate(changes)]

    def _choose_digests(
        self, changes: Sequence[Change], stored_pairs: Sequence[tuple[bytes, ...]], term: int, *, is_secret: bool
    ) -> list[dict[bytes, bytes]]:
        if term != self._replica.log.status().term:  # Another leader may have set one of the keys meanwhile.
            raise CallFailed(_LEADER_CHANGED)
        if term != self._term:
            self._term, self._key_digests = term, KeyDigests()
        ring, all_pairs = self._replica.machine.store.keys.ring, set[bytes]().union(*stored_pairs)
        addresses = list_leaf_addresses(filter(has_random_term, all_pairs))
        if ring.select_lost({address[:TREE_ID_BYTES] for address in addresses}):
            raise CallFailed(_KEY_MISSING)
        opened = open_pairs(all_pairs, ring)
        return [
            self._key_digests.choose(change, pairs, opened, is_secret=is_secret)
            for change, pairs in zip(changes, stored_pairs, strict=True)
        ]
