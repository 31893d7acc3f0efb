"""Keeps the key rings of all replicas equal, outside the log, because a log would keep every key that it has carried.

1. A replica whose ring has changed, or that has just started, sends the ring's fingerprint to every other replica.
2. A replica with another fingerprint responds with the trees that the caller is missing, and with its removals since
   their last exchange. The caller merges them. The replica also starts step 1 itself.
3. Each replica repeats its request until the response has its own fingerprint. Equal rings cause no traffic.

Merging only adds trees and removes keys, so the rings converge in any order. A leader encrypts with a tree only after
a majority of its group has that tree on disk, so an acknowledged text is as durable as its log record.

For example, replica c starts without its file `keys`. It applies records as usual, receives the ring from replica a in
step 2, and can then show all texts.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Container
from contextlib import suppress
from itertools import starmap
from typing import Final

import cryptography.hazmat.primitives.ciphers.aead  # noqa: F401 - otherwise the first text would wait for this import
import grpc

from engine.rpc.faults import CallFailed, key_not_stored
from engine.rpc.groups.group_client import GroupClient
from engine.service.background_tasks import start_background_task
from engine.service.replica_core import ReplicaCore
from engine.storage.erasure.key_pages import build_page, fetch_ring
from engine.storage.erasure.key_ring import KeyRing, KeyRingDamaged
from engine.storage.erasure.key_tree import KeyTree
from engine.storage.erasure.sealing import AccountKey
from postingengine.v1.admin_service_pb2 import KeyRingPage, KeyRingRequest

LOG: Final = logging.getLogger(__name__)

READ_JOURNAL: Final = "/postingengine.v1.AdminService/ReadJournal"
PAGE_TIMEOUT_S: Final = 5.0
RETRY_PAUSE_S_MIN: Final = 0.01
RETRY_PAUSE_S_MAX: Final = PAGE_TIMEOUT_S
"""The longest time from the start of a failed exchange to the start of the next."""
MAJORITY_WAIT_S_MAX: Final = 2.0
KNOWN_FINGERPRINTS_MAX: Final = 1024
_NO_MAJORITY: Final = key_not_stored(
    "a majority of the group's replicas has not stored their key: check that the replicas reach each other's gRPC "
    "addresses and can write their file store/keys"
)


class KeyExchange:
    """Exchanges one replica's key ring with all others. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore) -> None:
        self._replica, self._loop = replica, asyncio.get_running_loop()
        self._get_client: Callable[[int], GroupClient] | None = None
        self._agreed, self._trees = dict[str, bytes](), dict[str, frozenset[bytes]]()
        """By address: the fingerprint that the replica last shared with this one, and the trees that it has."""
        self._merged = dict[str, tuple[object, bytes]]()
        """By address: this replica's key file and trees at its last merge, and the fingerprint that it merged."""
        self._tasks, self._wake_up = dict[str, asyncio.Task[None]](), asyncio.Event()
        self._announced_fingerprints, self._durable_trees = set[bytes](), set[bytes]()
        self._generating, self._checked_fingerprint = asyncio.Lock(), b""

    @property
    def _ring(self) -> KeyRing:
        return self._replica.machine.store.keys.ring

    def connect(self, get_client: Callable[[int], GroupClient]) -> None:
        """Set the function that returns the client for a group."""
        self._get_client = get_client

    def check(self) -> None:
        """Start an exchange with each replica that may have another ring. A standby takes its ring from the archive."""
        replica, fingerprint = self._replica, self._ring.fingerprint
        store = replica.machine.store
        is_needed = fingerprint or self._announced_fingerprints or store.keys.is_needed or store.uses_keys
        if self._get_client is None or replica.is_stopping or not is_needed:
            return
        if fingerprint != self._checked_fingerprint:
            self._checked_fingerprint = fingerprint
            self._end_pauses()
        for address, group in self._list_peers().items():
            if self._agreed.get(address) != fingerprint and address not in self._tasks:
                work = self._exchange(self._get_client(group), address)
                self._tasks[address] = start_background_task(work, f"exchanging keys with {address}")

    def stop(self) -> None:
        """Cancel all exchanges."""
        self._get_client = None
        for task in list(self._tasks.values()):
            task.cancel()

    async def respond(self, request: KeyRingRequest) -> KeyRingPage:
        """Return a page of this replica's ring, and fetch the caller's ring if it is another replica's and differs."""
        ring, announced = self._ring, self._announced_fingerprints
        if request.is_replica and request.fingerprint not in (b"", ring.fingerprint, *announced):
            if len(announced) >= KNOWN_FINGERPRINTS_MAX:
                announced.clear()
            announced.add(request.fingerprint)
            self._agreed.clear()
            self._end_pauses()
            self.check()
        if request.fingerprint == ring.fingerprint:
            return build_page(ring, request)
        page = await asyncio.to_thread(build_page, ring, request)
        page.has_lost_keys = self._replica.machine.store.used_trees.are_missing
        page.allows_parts = self._replica.machine.store.keys.may_use_entries
        return page

    async def acquire_keys(self, accounts: Collection[bytes], deadline_s: float) -> dict[bytes, AccountKey]:
        """Return a key for each account that a majority of the group can derive. Raises `CallFailed`."""
        keys = self._derive_keys(accounts)
        if len(keys) < len(accounts):
            async with self._generating:
                if len(self._derive_keys(accounts)) < len(accounts):
                    await self._generate_tree()
            keys = self._derive_keys(accounts)
        if new_trees := {tree for tree, _ in keys.values()} - self._durable_trees:
            until_s = min(deadline_s, self._loop.time() + MAJORITY_WAIT_S_MAX)
            await self._wait_for_majority([new_trees], until_s)
            self._durable_trees |= new_trees
        return keys

    async def acquire_tree(self, deadline_s: float) -> KeyTree:
        """Return a tree that a majority of the group has, for the texts of transfers. Raises `CallFailed`."""
        async with self._generating:
            if not self._ring.trees:
                await self._generate_tree()
        (tree_id,) = await self._wait_for_majority([{id} for id in self._ring.trees], deadline_s)
        return self._ring.trees[tree_id]

    async def find_lost_trees(self, trees: set[bytes], deadline_s: float) -> set[bytes]:
        """Request the ring of every replica now, and return those of `trees` that none of them has.

        The result is empty unless a majority of this group responds, because a majority has once stored each tree.
        """
        get_client, holdings = self._get_client, dict[str, frozenset[bytes]]()
        if get_client is None:
            return set()

        async def fetch(address: str, group: int) -> None:
            with suppress(grpc.aio.AioRpcError, KeyRingDamaged, TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    await self._fetch(get_client(group), address)
                holdings[address] = self._trees[address]

        await asyncio.gather(*starmap(fetch, self._list_peers().items()))
        return trees.difference(self._ring.trees, *holdings.values()) if self._is_majority(holdings) else set()

    def _derive_keys(self, accounts: Collection[bytes]) -> dict[bytes, AccountKey]:
        keys = dict[bytes, AccountKey]()
        for tree in self._ring.trees.values():
            derived = tree.derive_keys([account for account in accounts if account not in keys])
            keys |= {account: (tree.id, key) for account, key in derived.items()}
        return keys

    async def _generate_tree(self) -> None:
        key_file = self._replica.machine.store.keys
        try:
            await asyncio.to_thread(key_file.merge, KeyRing([KeyTree.generate()]))
        except OSError as error:
            raise CallFailed(key_not_stored(f"{key_file.path} cannot be written ({error}): repair it")) from error

    async def _wait_for_majority(self, choices: list[set[bytes]], until_s: float) -> set[bytes]:
        """Return the first of several sets of this replica's trees that a majority has. Raises `CallFailed`."""
        replica = self._replica
        self.check()
        self._end_pauses()
        while True:
            if trees := next(filter(self._has_majority, choices), None):
                return trees
            replica.require_leader()
            if self._loop.time() + RETRY_PAUSE_S_MIN >= until_s:
                raise CallFailed(_NO_MAJORITY)
            await asyncio.sleep(RETRY_PAUSE_S_MIN)

    def _has_majority(self, trees: set[bytes]) -> bool:
        return self._is_majority({address for address, held_trees in self._trees.items() if trees <= held_trees})

    def _is_majority(self, addresses: Container[str]) -> bool:
        """Return whether this replica and the peers at `addresses` are a majority of the group's voters."""
        replica = self._replica
        voters = replica.log.status().voters or [member.id for member in replica.members.replicas]
        count = sum(id == replica.identity.replica.id or replica.members.address_of(id) in addresses for id in voters)
        return 2 * count > len(voters)

    def _list_peers(self) -> dict[str, int]:
        """Return the group of every other replica, by its address."""
        identity, get_client = self._replica.identity, self._get_client
        peers = {
            member.grpc: identity.group for member in self._replica.members.replicas if member.id != identity.replica.id
        }
        for group in identity.other_groups if get_client else ():
            peers |= dict.fromkeys(get_client(group).addresses if get_client else (), group)
        return peers

    def _end_pauses(self) -> None:
        self._wake_up.set()
        self._wake_up = asyncio.Event()

    async def _exchange(self, client: GroupClient, address: str) -> None:
        pause_s = RETRY_PAUSE_S_MIN
        try:
            while address in self._list_peers():
                wake_up, due_s = self._wake_up, self._loop.time() + RETRY_PAUSE_S_MAX
                with suppress(grpc.aio.AioRpcError, KeyRingDamaged):
                    await self._fetch(client, address)
                # A request that arrived meanwhile may have come from this address, with a newer ring.
                if wake_up.is_set():
                    pause_s = RETRY_PAUSE_S_MIN
                elif self._agreed.get(address) == self._ring.fingerprint:
                    return
                else:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(wake_up.wait(), min(pause_s, due_s - self._loop.time()))
                    pause_s = RETRY_PAUSE_S_MIN if wake_up.is_set() else min(2 * pause_s, RETRY_PAUSE_S_MAX)
        finally:
            del self._tasks[address]

    async def _fetch(self, client: GroupClient, address: str) -> None:
        key_file = self._replica.machine.store.keys
        own_ring, (merged_into, merged) = key_file.ring, self._merged.get(address, (None, b""))
        target = key_file, frozenset(own_ring.trees)
        request = KeyRingRequest(fingerprint=own_ring.fingerprint, is_replica=True, trees=list(own_ring.trees))
        request.merged = merged if merged_into == target else b""
        page, ring = await fetch_ring(
            lambda data: client.call_replica(address, READ_JOURNAL, data, PAGE_TIMEOUT_S),
            self._replica.identity.config.cluster_id,
            client.group,
            request,
        )
        self._agreed[address], self._trees[address] = page.fingerprint, frozenset(page.trees)
        if ring.trees:
            try:
                await asyncio.to_thread(key_file.merge, ring)
            except OSError as error:
                LOG.warning("%s cannot be written (%s), so this replica cannot store new keys", key_file.path, error)
                return
            self.check()
        self._merged[address] = target, page.fingerprint
