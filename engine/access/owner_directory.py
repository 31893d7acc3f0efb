"""Finds the owners of accounts for a router or console, and caches them, because an owner never changes.

An account is described by a 64-bit *key*, which holds the number of its owner above its ledger. An account without
an owner is read again for each request, because it may get an owner.
"""

import asyncio
import secrets
from typing import Final, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.formats.records import Words
from engine.rpc.faults import NOT_FOUND, RESOURCE_EXHAUSTED, CallFailed, Fault, fault_from_status
from engine.rpc.read_batches.internal_reads import OVERLOAD_PAUSE_S, ReadRpc, read_when_admitted
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import Consistency

Keys: TypeAlias = npt.NDArray[np.uint64]

OWNER_SHIFT: Final = 32
SLOTS_MIN: Final = 1 << 8
SLOTS_MAX: Final = 1 << 22
"""The largest cache, which takes 96 MiB. It is emptied after half of its slots are used."""
_FIRST_OWNED_KEY: Final = np.uint64(1 << OWNER_SHIFT)
_HALF_WORD: Final = np.uint64(32)
_STALE: Final = Consistency(stale=Consistency.Stale())


class OwnerNumbers(dict[str, int]):
    """Gives each owner a permanent number from 1 on its first use in this process. No owner has the number 0."""

    def __missing__(self, owner: str) -> int:
        """Give a new owner the next number."""
        return self.setdefault(owner, len(self) + 1) if owner else 0


class AccountKeys(NamedTuple):
    """The keys of n accounts."""

    keys: Keys
    """Shape (n,). The key is 0 for an account that does not exist or could not be read."""
    faults: dict[bytes, Fault]
    """The reason for each account that could not be read, by id."""


class KeyTable:
    """A hash table with linear probing from account ids to nonzero keys, which handles whole arrays of ids at once."""

    def __init__(self) -> None:
        # Callers choose the ids, so secret multipliers keep them from crafting collisions.
        self._multipliers = [np.uint64(secrets.randbits(64) | 1) for _ in range(3)]
        self._slots, self._count = np.zeros((SLOTS_MIN, 3), np.uint64), 0
        """Each slot holds the two words of an id, and its key."""

    def find(self, ids: Words) -> Keys:
        """Return the key of each id, or 0 if it is absent. `ids` has shape (n, 2)."""
        keys, items, slots = np.zeros(len(ids), np.uint64), np.arange(len(ids)), self._hash(ids)
        while len(items):
            entries = self._slots.take(slots, axis=0)
            is_match = (entries[:, 0] == ids[:, 0]) & (entries[:, 1] == ids[:, 1])
            keys[items] = entries[:, 2] * is_match
            (others,) = (~is_match & (entries[:, 2] != 0)).nonzero()
            items, ids, slots = items[others], ids[others], (slots[others] + 1) & (len(self._slots) - 1)
        return keys

    def add(self, ids: Words, keys: Keys) -> None:
        """Store the keys of distinct ids, shape (n, 2)."""
        entries = np.column_stack((ids, keys))[self.find(ids) == 0]
        if 2 * (self._count + len(entries)) > len(self._slots):
            slot_count = 1 << (2 * (self._count + len(entries))).bit_length()
            if slot_count <= SLOTS_MAX:
                entries = np.concatenate((self._slots[self._slots[:, 2] != 0], entries))
            self._slots, self._count = np.zeros((min(slot_count, SLOTS_MAX), 3), np.uint64), 0
        self._count += len(entries)
        slots = self._hash(entries)
        while len(entries):
            (free,) = (self._slots[slots, 2] == 0).nonzero()
            placed = free[np.unique(slots[free], return_index=True)[1]]
            self._slots[slots[placed]] = entries[placed]
            entries, slots = np.delete(entries, placed, axis=0), (np.delete(slots, placed) + 1) & (len(self._slots) - 1)

    def _hash(self, ids: Words) -> npt.NDArray[np.int64]:
        first, second, third = self._multipliers
        low, high = ids[:, 0], ids[:, 1]
        mixed = cast(Keys, (low ^ low >> _HALF_WORD) * first + (high ^ high >> _HALF_WORD) * second)
        shift = np.uint64(65 - len(self._slots).bit_length())
        mixed ^= mixed >> _HALF_WORD
        mixed *= third
        return (mixed >> shift).astype(np.int64)


class OwnerDirectory:
    """The keys of the accounts that limited callers and filters by owner have used. Use it from one thread."""

    def __init__(self, read: ReadRpc, owner_numbers: OwnerNumbers) -> None:
        """`read` must serve the whole cluster."""
        self.read, self.owner_numbers, self._table = read, owner_numbers, KeyTable()

    def find_cached(self, ids: Words) -> Keys:
        """Return the cached keys of accounts, given their ids, shape (n, 2). The key of any other account is 0."""
        return self._table.find(ids)

    async def look_up(self, ids: Words, deadline_s: float) -> AccountKeys:
        """Return the keys of accounts, given their nonzero ids, shape (n, 2).

        An owner from any replica is final. Only the absence of an owner needs a linearizable read.
        """
        keys = self._table.find(ids)
        (items,) = (keys == 0).nonzero()
        if not len(items):
            return AccountKeys(keys, {})
        accounts, positions = np.unique(np.ascontiguousarray(ids[items]).view("V16").reshape(-1), return_inverse=True)
        found, faults = dict[bytes, int](), dict[bytes, Fault]()
        remaining: list[bytes] = accounts.tolist()
        for start in range(0, len(remaining), BATCH_TRANSFERS_MAX):
            part = remaining[start : start + BATCH_TRANSFERS_MAX]
            await self._read_keys(part, _STALE, found, deadline_s)
            if part := [account for account in part if account not in found]:
                faults |= await self._read_when_admitted(part, found, deadline_s)
        new_keys = np.array([found.get(account, 0) for account in accounts.tolist()], np.uint64)
        is_owned = new_keys >= _FIRST_OWNED_KEY
        self._table.add(accounts[is_owned].view(np.uint64).reshape(-1, 2), new_keys[is_owned])
        keys[items] = new_keys[positions]
        return AccountKeys(keys, faults)

    async def _read_when_admitted(
        self, accounts: list[bytes], keys: dict[bytes, int], deadline_s: float
    ) -> dict[bytes, Fault]:
        """Do a linearizable `_read_keys`, and retry the accounts whose groups have too many reads.

        A retry omits the other accounts, because their reads could overload a group again.
        """
        faults = await self._read_keys(accounts, Consistency(), keys, deadline_s)
        while accounts := [account for account, fault in faults.items() if fault.code == RESOURCE_EXHAUSTED]:
            if asyncio.get_running_loop().time() + 2 * OVERLOAD_PAUSE_S >= deadline_s:
                break
            await asyncio.sleep(OVERLOAD_PAUSE_S)
            faults = {account: fault for account, fault in faults.items() if fault.code != RESOURCE_EXHAUSTED}
            faults |= await self._read_keys(accounts, Consistency(), keys, deadline_s)
        return faults

    async def _read_keys(
        self, accounts: list[bytes], consistency: Consistency, keys: dict[bytes, int], deadline_s: float
    ) -> dict[bytes, Fault]:
        """Add the keys that one read proves to `keys`, and return the faults of the accounts that it could not read."""
        request, faults = GetAccountsRequest(ids=accounts, consistency=consistency, return_partial_success=True), {}
        try:
            response = await read_when_admitted(self.read, "GetAccounts", request, GetAccountsResponse, deadline_s)
        except CallFailed as error:
            return dict.fromkeys(accounts, error.fault._replace(item=None))
        for account_id, result in zip(accounts, response.accounts, strict=True):
            if result.HasField("state"):
                account = result.state.account
                if account.owner or consistency is not _STALE:
                    keys[account_id] = self.owner_numbers[account.owner] << OWNER_SHIFT | account.ledger
            elif (fault := fault_from_status(result.fault)) is not None and fault.code != NOT_FOUND:
                faults[account_id] = fault._replace(item=None)
        return faults
