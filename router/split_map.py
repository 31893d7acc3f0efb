"""The router's copy of the directory of split accounts, and the routing of a batch's transfers to their buckets.

Every map is a prefix of group 0's directory. A router with an older map sends some transfers along their route from
before the split, which shares a group with the new route, so attempts with one id still meet. A lookup costs a few
array operations per batch, and nothing if no account was ever split.
"""

from collections.abc import Iterable
from copy import copy
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import chain_starts
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, LINKED_BIT, Words
from engine.core.id_tables import hash_ids
from engine.core.reshard_history import INTERNAL_ID_PREFIX
from engine.core.split.buckets import AccountPlacement
from engine.core.split.pools import AccountSide

_FILTER_BITS: Final = 16
_FILTER_SHIFT: Final = np.uint64(64 - _FILTER_BITS)
_NEVER_SPLIT: Final = np.uint64((1 << 64) - 1)
"""The split epoch (journal position of the split) for an account that was never split.

It sorts after every real one.
"""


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

    def with_splits(self, later_splits: Iterable[SplitEntry]) -> "SplitMap":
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

    def has_none_of(self, accounts: list[bytes]) -> bool:
        """Return whether none of the accounts was ever split."""
        return self._epoch_by_account.keys().isdisjoint(accounts)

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
        debit, credit = (
            self._look_up_epochs(transfers[:, DEBIT : DEBIT + 2]),
            self._look_up_epochs(transfers[:, CREDIT : CREDIT + 2]),
        )
        by_map = np.minimum(debit, credit) != _NEVER_SPLIT
        if not by_map.any():
            return BatchRouting(homes, None)
        group = np.where(debit > credit, homes[:, 0], homes[:, 1])
        if (transfers[:, LAST_WORD] & LINKED_BIT).any():
            starts = chain_starts(transfers)
            leg_counts = np.diff(starts, append=len(transfers))
            anchor_epochs = np.maximum.reduceat(np.maximum(debit, credit), starts).repeat(leg_counts)
            is_anchor = np.stack((debit, credit), axis=1) == anchor_epochs[:, None]
            group = np.maximum.reduceat(group * is_anchor.any(axis=1), starts).repeat(leg_counts)
            # A chain that names a system-owned account is refused in a group that need not have its other accounts.
            keeps_homes = (is_anchor & (homes != group[:, None])) | (
                transfers[:, [DEBIT, CREDIT]] == INTERNAL_ID_PREFIX
            )
            may_move = routes_chains & ~np.logical_or.reduceat(keeps_homes.any(axis=1), starts)
            is_routed = np.logical_or.reduceat(by_map, starts) & (may_move | (leg_counts == 1))
            if not is_routed.any():
                return BatchRouting(homes, None)
            by_map = is_routed.repeat(leg_counts)
        return BatchRouting(np.where(by_map[:, None], group[:, None], homes).astype(np.uint16), by_map)

    def _build_index(self) -> None:
        id_bytes = b"".join(split.account for split in self.splits)
        ids = np.frombuffer(id_bytes, "<u8").reshape(-1, 2).astype(np.uint64)
        self._seed = 0
        while len(np.unique(keys := hash_ids(ids, self._seed))) < len(ids):
            self._seed += 1  # Find a seed without collisions. The first nearly always works.
        order = np.argsort(keys)
        self._sorted_keys, self._ids = keys[order], ids[order]
        self._epochs_by_key = np.array([split.epoch for split in self.splits], np.uint64)[order]
        self._filter = np.zeros(1 << _FILTER_BITS, np.bool_)
        self._filter[keys >> _FILTER_SHIFT] = True

    def _look_up_epochs(self, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
        """Return the journal position of each account's split, or `_NEVER_SPLIT`. `ids` has shape (n, 2)."""
        epochs = np.full(len(ids), _NEVER_SPLIT)
        keys = hash_ids(ids, self._seed)
        rows = np.flatnonzero(self._filter[keys >> _FILTER_SHIFT])
        if len(rows):
            indexes = np.searchsorted(self._sorted_keys, keys[rows]).clip(0, len(self._ids) - 1)
            is_match = (self._ids[indexes] == ids[rows]).all(axis=1)
            epochs[rows[is_match]] = self._epochs_by_key[indexes[is_match]]
        return epochs
