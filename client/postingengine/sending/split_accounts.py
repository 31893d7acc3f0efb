"""Remembers which accounts are split, so that a payment to or from such an account can go directly to a leader.

A split account has a bucket in every group, so a payment runs in the group of its other accounts. Routers name the
split accounts that they find in a shared batch (`PostTransfersResponse.split_accounts`). An entry is only a hint,
because a leader stores nothing unless its own state proves the route (`engine.core.kernel.routes`).
"""

from typing import Final

from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.rows import RECORD_BYTES

ACCOUNTS_MAX: Final = 1 << 16
"""The number of remembered accounts at which all are forgotten."""


def list_accounts(packed: bytes | bytearray) -> list[bytes]:
    """Return the debit account and the credit account of each packed transfer."""
    rows = bytes(packed)
    starts = range(ID_BYTES, len(rows), RECORD_BYTES)
    return [rows[offset : offset + ID_BYTES] for start in starts for offset in (start, start + ID_BYTES)]


class SplitAccounts(set[bytes]):
    """The ids of the accounts that a router has reported as split."""

    def record(self, joined_ids: bytes) -> None:
        """Add the accounts that a router's response names."""
        if len(self) >= ACCOUNTS_MAX:
            self.clear()
        self.update([joined_ids[offset : offset + ID_BYTES] for offset in range(0, len(joined_ids), ID_BYTES)])

    def forget(self, packed: bytes | bytearray) -> None:
        """Remove the accounts of transfers that a leader has reported as misrouted. A restore can undo a split."""
        if self:
            self.difference_update(list_accounts(packed))
