"""The router's copy of the directory of split accounts, and the routing of a batch's rows to buckets.

Every map is a prefix of group 0's directory. A router with an older map sends some transfers along their route from
before the split, which shares a group with the new route, so attempts with one id still meet. A lookup costs a few
array operations per batch, and nothing if no account was ever split.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.id_tables import hash_ids
from engine.core.records import LINKED_BIT, Words
from engine.core.split.buckets import AccountPlacement
from engine.core.split.pools import AccountSide

_FILTER_BITS: Final = 16
_FILTER_SHIFT: Final = np.uint64(64 - _FILTER_BITS)
_NEVER_SPLIT: Final = np.uint64((1 << 64) - 1)
"""The epoch of an account that was never split, which sorts after every real epoch."""

Sides = npt.NDArray[np.uint16]
"""The groups that run each row's debit side and credit side, shape (n, 2)."""


class SplitEntry(NamedTuple):
    """The directory entry of one split account."""

    account: bytes
    """The account's 16-byte id."""
    epoch: int
    """The position of the account's BUCKET record in group 0's journal."""
    limited_side: AccountSide | None = None
    """The side of the account that has a limit, or None. This never changes."""


class BatchRouting(NamedTuple):
    """The groups in which the rows of a batch run."""

    sides: Sides
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the rows that the map routed to a bucket, shape (n,), or None if there are none."""


class SplitMap:
    """An immutable prefix of the directory of split accounts, indexed for looking up whole batches."""

    def __init__(self, splits: Iterable[SplitEntry] = ()) -> None:
        """Sort the entries by epoch and build the lookup index."""
        self.splits = tuple(sorted(splits, key=lambda split: split.epoch))
        self.epoch = self.splits[-1].epoch if self.splits else 0
        """The epoch of the newest split, or 0 if no account was ever split."""
        self._epoch_by_account = {split.account: split.epoch for split in self.splits}
        self._limited_side_by_account = {split.account: split.limited_side for split in self.splits}
        self._build_index()

    def __len__(self) -> int:
        """Return the number of accounts that were ever split."""
        return len(self.splits)

    def __contains__(self, account: object) -> bool:
        """Return whether an account was ever split."""
        return account in self._epoch_by_account

    def can_go_negative(self, account: bytes, side: AccountSide) -> bool:
        """Return whether the account is split and has no limit on `side`, so that its buckets can go negative there."""
        return self._limited_side_by_account.get(account, side) is not side

    def limited_side(self, account: bytes) -> AccountSide | None:
        """Return the limited side of a split account, or None if it has no limit or is not split."""
        return self._limited_side_by_account.get(account)

    def account_placement(self, account: bytes, home: int) -> AccountPlacement:
        """Return an account's home group and split epoch, as `route_transfer` needs them."""
        return AccountPlacement(home, self._epoch_by_account.get(account))

    def route_batch(self, transfers: Words, homes: Sides) -> BatchRouting:
        """Return the groups that run the rows of a batch, shape (n, 16).

        Single transfers follow the rule of `route_transfer`. Chains of several legs run in their accounts' home groups.
        """
        if not self.splits:
            return BatchRouting(homes, None)
        debit, credit = self._look_up_epochs(transfers[:, 2:4]), self._look_up_epochs(transfers[:, 4:6])
        by_map = (np.minimum(debit, credit) != _NEVER_SPLIT) & _single_transfer_mask(transfers)
        if not by_map.any():
            return BatchRouting(homes, None)
        group = np.where(debit > credit, homes[:, 0], homes[:, 1])
        return BatchRouting(np.where(by_map[:, None], group[:, None], homes).astype(np.uint16), by_map)

    def _build_index(self) -> None:
        joined = b"".join(split.account for split in self.splits)
        ids = np.frombuffer(joined, "<u8").reshape(-1, 2).astype(np.uint64)
        self._seed = 0
        while len(np.unique(keys := hash_ids(ids, self._seed))) < len(ids):
            self._seed += 1  # Find a seed without collisions. The first nearly always works.
        order = np.argsort(keys)
        self._sorted_keys, self._ids = keys[order], ids[order]
        self._epochs_by_key = np.array([split.epoch for split in self.splits], np.uint64)[order]
        self._filter = np.zeros(1 << _FILTER_BITS, np.bool_)
        self._filter[keys >> _FILTER_SHIFT] = True

    def _look_up_epochs(self, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
        """Return the split epoch of each id, or `_NEVER_SPLIT` if it is not split. `ids` has shape (n, 2)."""
        epochs = np.full(len(ids), _NEVER_SPLIT)
        keys = hash_ids(ids, self._seed)
        rows = np.flatnonzero(self._filter[keys >> _FILTER_SHIFT])
        if len(rows):
            indexes = np.searchsorted(self._sorted_keys, keys[rows]).clip(0, len(self._ids) - 1)
            same = (self._ids[indexes] == ids[rows]).all(axis=1)
            epochs[rows[same]] = self._epochs_by_key[indexes[same]]
        return epochs


def _single_transfer_mask(transfers: Words) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows that are single transfers, not part of a chain."""
    linked = (transfers[:, 15] & LINKED_BIT) != 0
    is_single: npt.NDArray[np.bool_] = ~linked
    is_single[1:] &= ~linked[:-1]
    return is_single
