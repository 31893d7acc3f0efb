"""Finds the buckets of split accounts among a group's accounts."""

from typing import Final

import numpy as np

from engine.core.formats.records import FLAGS_WORD
from engine.core.kernel.accounts import BUCKET, SHARE
from engine.core.ledger_state import LedgerState
from engine.storage.apply.state_machine import StateMachine

ACCOUNTS_PER_SCAN: Final = 1 << 18
"""The number of accounts that are examined at once, which bounds the temporary memory of a scan."""


class BucketScanner:
    """Tracks whether this group has a bucket, because only such a group needs recalls and the rules for buckets."""

    def __init__(self, machine: StateMachine) -> None:
        """Scan the accounts that exist so far. Create this object before the apply thread starts."""
        self._machine = machine
        self._ledger_state: LedgerState | None = None
        self._scanned_count = 0
        self.has_buckets = False
        self._scan_new_accounts()
        machine.on_rows.append(lambda _: self._scan_new_accounts())

    def _scan_new_accounts(self) -> None:
        """Look for a bucket among the accounts that were created since the last scan."""
        ledger_state = self._machine.ledger_state
        if ledger_state is not self._ledger_state:
            self._ledger_state, self._scanned_count = ledger_state, 0
        while not self.has_buckets and self._scanned_count < ledger_state.account_count:
            flags = ledger_state.account_rows()[
                self._scanned_count : self._scanned_count + ACCOUNTS_PER_SCAN, FLAGS_WORD
            ]
            self.has_buckets = bool(np.bitwise_or.reduce(flags) & SHARE)
            self._scanned_count += len(flags)

    def list_split_accounts(self) -> list[bytes]:
        """Return the ids of the accounts of which this group has a bucket. Runs on the apply thread."""
        accounts = self._machine.ledger_state.account_rows()
        chunks = (accounts[start : start + ACCOUNTS_PER_SCAN] for start in range(0, len(accounts), ACCOUNTS_PER_SCAN))
        ids = b"".join(chunk[chunk[:, FLAGS_WORD] & BUCKET != 0, :2].tobytes() for chunk in chunks)
        return list(np.frombuffer(ids, "V16").tolist())
