"""Remembers the account codes that conditions test, so that no account with such a code is advised for a split.

A split is permanent, and makes every later condition on the account fail. The unit is the code and not the account,
because a program that tests one merchant's balance today will test another's tomorrow. The codes are logged, because
a condition can be as rare as a monthly payout, and must be remembered after a restart or a restore.
"""

import asyncio
import logging
from typing import Final

import numpy as np

from engine.core.conditions import CONDITION_FLAGS
from engine.core.formats.log_record import FAR_TIME_RULES
from engine.core.formats.records import ACCOUNT_DTYPE, DEBIT, LAST_WORD, Kind, Words, extract_flags, extract_kinds
from engine.core.settings_change import AddTestedCodes, encode_change
from engine.rpc.faults import CallFailed
from engine.service.replica_core import ReplicaCore

LOG: Final = logging.getLogger(__name__)
LOGGING_TIMEOUT_S: Final = 5.0
CALLER: Final = "hot_accounts"
"""The author of the change in the history of the settings."""


class TestedCodes:
    """The codes of the accounts that conditions have tested in one group."""

    def __init__(self, replica: ReplicaCore) -> None:
        """Start with the codes in the replica's settings."""
        self._replica = replica
        self._seen_codes = frozenset[int]()
        """The codes that this process has seen. Only the apply thread replaces the set."""
        self._logged_codes = self._seen_codes
        """The last value of `_seen_codes` that the settings were found to contain."""
        self._logging: asyncio.Task[None] | None = None

    def list_codes(self) -> frozenset[int]:
        """Return the codes, including those that are not logged yet."""
        settings = self._replica.machine.ledger_state.settings
        return self._seen_codes.union(settings.tested_codes if settings else ())

    def record_rows(self, rows: Words) -> None:
        """Note the codes that the conditions among new journal rows test. Call this on the apply thread."""
        if not self._replica.is_leader:
            return
        last_words, ledger_state = rows[:, LAST_WORD], self._replica.machine.ledger_state
        is_condition = extract_flags(last_words) & np.uint64(CONDITION_FLAGS) == CONDITION_FLAGS
        if is_condition.any():
            ids = rows[is_condition & (extract_kinds(last_words) == Kind.POST), DEBIT : DEBIT + 2]
            account_rows = ledger_state.find_accounts(np.ascontiguousarray(ids))
            accounts = ledger_state.account_rows()[account_rows[account_rows >= 0]].view(ACCOUNT_DTYPE)
            if not self._seen_codes.issuperset(codes := np.unique(accounts["code"]).tolist()):
                self._seen_codes = self._seen_codes.union(codes)

    def check(self) -> None:
        """Start to log any new codes, if this replica leads. Call this on the event loop."""
        is_idle = self._logging is None or self._logging.done()
        if self._seen_codes is not self._logged_codes and is_idle and self._replica.is_leader:
            self._logging = asyncio.create_task(self._log_codes(self._seen_codes), name="log tested codes")

    async def _log_codes(self, codes: frozenset[int]) -> None:
        try:
            if new_codes := codes.difference(self._replica.settings().tested_codes):
                change = encode_change(AddTestedCodes(tuple(sorted(new_codes))))
                async with asyncio.timeout(LOGGING_TIMEOUT_S):
                    await self._replica.pipeline.log_change(change, CALLER, version=FAR_TIME_RULES)
        except (CallFailed, TimeoutError) as error:
            LOG.info("logging the account codes that conditions test failed, and will be repeated: %r", error)
        else:
            self._logged_codes = codes
