"""The router's copy of the directory of split accounts, and the routing of a batch's transfers to their buckets.

Every map is a prefix of group 0's directory. A router with an older map sends some transfers along their route from
before the split, which shares a group with the new route, so attempts with one id still meet. A lookup costs one
compiled pass per batch, and nothing if no account was ever split.
"""

from bisect import bisect_right
from collections.abc import Iterable
from copy import copy
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import CREDIT, DEBIT, Words
from engine.core.routing.id_tables import hash_ids
from engine.core.split.anchors import FILTER_BITS, FILTER_SHIFT, route_to_anchors
from engine.core.split.buckets import AccountPlacement
from engine.core.split.pools import AccountSide


class SplitEntry(NamedTuple):
    """The directory entry of one split account."""

    account: bytes
    """The account's 16-byte id."""
    epoch: int
    """The position in group 0's journal of the BUCKET record that split the account."""
    limited_side: AccountSide | None = None
    """The side of the account, debit or credit, that has a balance limit, or None. This never changes."""


class BatchRouting(NamedTuple):
    """The groups in which the transfers of a batch run."""

    sides: Sides
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the transfers that were routed to a split account's bucket, shape (n,), or None if there are none."""


class SplitMap:
    """An immutable list of the accounts that were split up to some point, indexed for looking up whole batches."""

    def __init__(self, splits: Iterable[SplitEntry] = ()) -> None:
        """Sort the split accounts by the order of their splits, and build the lookup index."""
        self.splits = tuple(sorted(splits, key=lambda split: split.epoch))
        self.epoch = self.splits[-1].epoch if self.splits else 0
        """The map's version: the position of the newest split in group 0's journal, or 0 if no account was ever
        split.
        """
        self._epoch_by_account = {split.account: split.epoch for split in self.splits}
        self._limited_side_by_account = {split.account: split.limited_side for split in self.splits}
        self._build_index()

    def with_splits(self, later_splits: Iterable[SplitEntry]) -> SplitMap:
        """Return a map that also has these splits. It copies this map's index, which is far cheaper than a new one."""
        added, joined = SplitMap(later_splits), copy(self)
        positions = np.searchsorted(self._sorted_keys, added._sorted_keys)
        keys = joined._sorted_keys = np.insert(self._sorted_keys, positions, added._sorted_keys)
        joined.splits, joined.epoch = self.splits + added.splits, max(self.epoch, added.epoch)
        if added._seed != self._seed or (keys[1:] == keys[:-1]).any():
            return SplitMap(joined.splits)
        joined._ids = np.insert(self._ids, positions, added._ids, axis=0)
        joined._epochs_by_key = np.insert(self._epochs_by_key, positions, added._epochs_by_key)
        joined._filter = self._filter | added._filter
        joined._epoch_by_account = self._epoch_by_account | added._epoch_by_account
        joined._limited_side_by_account = self._limited_side_by_account | added._limited_side_by_account
        return joined

    def __len__(self) -> int:
        """Return the number of accounts that were ever split."""
        return len(self.splits)

    def __contains__(self, account: object) -> bool:
        """Return whether an account was ever split."""
        return account in self._epoch_by_account

    def find_rank(self, account: bytes) -> int:
        """Return the number of a split account in the directory, from 1."""
        return bisect_right(self.splits, self._epoch_by_account[account], key=attrgetter("epoch"))

    def has_none_of(self, accounts: list[bytes]) -> bool:
        """Return whether none of the accounts was ever split."""
        return self._epoch_by_account.keys().isdisjoint(accounts)

    def mask_split(self, ids: Words) -> npt.NDArray[np.bool_]:
        """Return a mask of the accounts that were ever split, given their ids with shape (n, 2)."""
        if not self.splits:
            return np.zeros(len(ids), np.bool_)
        indexes = self._sorted_keys.searchsorted(hash_ids(ids, self._seed))
        is_equal: npt.NDArray[np.bool_] = self._ids.take(indexes, axis=0, mode="clip") == ids
        return is_equal[:, 0] & is_equal[:, 1]

    def select_split(self, transfers: Words) -> list[bytes]:
        """Return the distinct split accounts of a few transfers, shape (n, 16)."""
        ids = transfers[:, DEBIT : CREDIT + 2].tobytes()
        return sorted(self._epoch_by_account.keys() & {ids[start : start + 16] for start in range(0, len(ids), 16)})

    def limited_side(self, account: bytes) -> AccountSide | None:
        """Return the side (debit or credit) on which a split account has a balance limit, or None if it has none.

        The result is also None if the account is not split.
        """
        return self._limited_side_by_account.get(account)

    def account_placement(self, account: bytes, home: int) -> AccountPlacement:
        """Return an account's home group and the journal position of its split, as `route_transfer` needs them."""
        return AccountPlacement(home, self._epoch_by_account.get(account))

    def route_batch(self, transfers: Words, homes: Sides, *, routes_chains: bool = False) -> BatchRouting:
        """Return the groups that run the transfers of a batch, shape (n, 16).

        The *anchors* of a transfer or chain are its unsplit accounts, or else the account that was split last. If they
        share a home group, every leg runs there. Otherwise the legs run in their accounts' home groups, and so do all
        chains without `routes_chains`. A split only removes anchors, so it never changes a route within one group.
        """
        if not self.splits:
            return BatchRouting(homes, None)
        sides, by_map = np.array(homes, np.uint16, order="C"), np.zeros(len(homes), np.bool_)
        index = self._seed, self._filter, self._sorted_keys, self._ids, self._epochs_by_key
        is_routed = route_to_anchors(transfers, routes_chains, *index, sides, by_map)
        return BatchRouting(sides, by_map) if is_routed else BatchRouting(homes, None)

    def _build_index(self) -> None:
        id_bytes = b"".join(split.account for split in self.splits)
        ids = np.frombuffer(id_bytes, "<u8").reshape(-1, 2).astype(np.uint64)
        self._seed = 0
        while len(np.unique(keys := hash_ids(ids, self._seed))) < len(ids):
            self._seed += 1  # Find a seed without collisions. The first nearly always works.
        order = np.argsort(keys)
        self._sorted_keys, self._ids = keys[order], ids[order]
        self._epochs_by_key = np.array([split.epoch for split in self.splits], np.uint64)[order]
        self._filter = np.zeros(1 << FILTER_BITS, np.bool_)
        self._filter[keys >> FILTER_SHIFT] = True
