"""Decides whether a leader logs records of format versions 9 and 12, whose rules concern split accounts' buckets."""

from collections.abc import Callable
from typing import Final

import numpy as np

from engine.core.kernel.accounts import BUCKET, FLAGS_WORD, SHARE
from engine.core.ledger_state import LedgerState
from engine.replication.interface import (
    ACCOUNT_MARKS_FORMAT_LEVEL,
    BUCKET_RULES_FORMAT_LEVEL,
    PAUSED_BUCKETS_FORMAT_LEVEL,
    LogStatus,
)
from engine.storage.state_machine import StateMachine

ACCOUNTS_PER_SCAN: Final = 1 << 18
"""The number of accounts that are examined at once, which bounds the temporary memory of a scan."""


class BucketRules:
    """Tracks whether this group has a bucket, and whether all readers of its log know the rules for buckets.

    A group without buckets keeps the older versions, because the rules would make no difference there.
    """

    def __init__(
        self, machine: StateMachine, status: Callable[[], LogStatus], has_outdated_backup: Callable[[], bool]
    ) -> None:
        """Scan the accounts that exist so far. Create this object before the apply thread starts.

        `has_outdated_backup` reports whether a backup of an earlier release is copying the group's journal.
        """
        self._machine, self._status, self._has_outdated_backup = machine, status, has_outdated_backup
        self._book: LedgerState | None = None
        self._scanned_count = 0
        self.has_buckets = False
        self._scan_new_accounts()
        machine.on_rows.append(lambda _: self._scan_new_accounts())

    def _scan_new_accounts(self) -> None:
        """Look for a bucket among the accounts that were created since the last scan."""
        book = self._machine.book
        if book is not self._book:
            self._book, self._scanned_count = book, 0
        while not self.has_buckets and self._scanned_count < book.account_count:
            flags = book.account_rows()[self._scanned_count : self._scanned_count + ACCOUNTS_PER_SCAN, FLAGS_WORD]
            self.has_buckets = bool(np.bitwise_or.reduce(flags) & SHARE)
            self._scanned_count += len(flags)

    def list_split_accounts(self) -> list[bytes]:
        """Return the ids of the accounts of which this group has a bucket. Runs on the apply thread."""
        accounts = self._machine.book.account_rows()
        chunks = (accounts[start : start + ACCOUNTS_PER_SCAN] for start in range(0, len(accounts), ACCOUNTS_PER_SCAN))
        return [head[:2].tobytes() for chunk in chunks for head in chunk[chunk[:, FLAGS_WORD] & BUCKET != 0]]

    def are_in_force(self) -> bool:
        """Return whether the next log record should have format version 9. Call this on the event loop."""
        return self.has_buckets and self.is_readable(BUCKET_RULES_FORMAT_LEVEL)

    def allow_marks(self) -> bool:
        """Return whether every reader of the log knows format version 12. Call this on the event loop."""
        return self.is_readable(ACCOUNT_MARKS_FORMAT_LEVEL)

    def allow_pauses(self) -> bool:
        """Return whether every reader of the log knows paused buckets. Call this on the event loop."""
        return self.is_readable(PAUSED_BUCKETS_FORMAT_LEVEL)

    def is_readable(self, format_level: int) -> bool:
        """Return whether every reader of the log knows a format level. Call this on the event loop."""
        if self._has_outdated_backup():
            return False
        status = self._status()
        return all(peer.replica == status.replica or peer.format_level >= format_level for peer in status.peers)
