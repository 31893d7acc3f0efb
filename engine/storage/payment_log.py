"""Stores the table of the payment log (`engine.core.payment_log`).

The table never refers to journal blocks, so it stays complete after those blocks have moved to cold storage.
"""

from pathlib import Path
from typing import Final

import lmdb
import msgspec

from engine.core.payment_log import OPEN_PLANS, PaymentLogResults, apply_entries, decode_open_plan
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import RecordTableStore, read_prefixed_items

DATABASE: Final = b"payments"
OVERDUE_NS: Final = 3_000_000_000
"""The age of an open plan at which other servers finish it, because the server that planned it may have crashed."""


class PaymentLogStore(RecordTableStore):
    """Holds the facts and plans of the payments that one group is responsible for. Any thread may read."""

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        super().__init__(environment, DATABASE, folder)
        with environment.begin(db=self._database) as transaction:
            items = read_prefixed_items(transaction, OPEN_PLANS) if self.has_any else ()
            self.open_plans = {key.removeprefix(OPEN_PLANS): decode_open_plan(value) for key, value in items}
            """The open plans by payment. Another thread must copy this dictionary before iterating over it."""

    def apply(self, payload: bytes, time_ns: int) -> PaymentLogResults:
        """Apply a PAYMENTS record in memory, and return its results. Raises `EngineStopped`."""
        try:
            writes, results = apply_entries(payload, time_ns, self.read_value)
        except msgspec.MsgspecError as error:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{self._folder} has payments that this release cannot decode ({error}): if a newer release wrote "
                "them, upgrade this server; otherwise restore or replace this replica",
            ) from error
        self._unsaved.update(writes)
        for key, value in writes.items():
            if key.startswith(OPEN_PLANS) and value is None:
                self.open_plans.pop(key.removeprefix(OPEN_PLANS), None)
            elif key.startswith(OPEN_PLANS) and value is not None:
                self.open_plans[key.removeprefix(OPEN_PLANS)] = decode_open_plan(value)
        return results

    def list_overdue(self, now_ns: int) -> list[bytes]:
        """Return the payments whose plans have been open for `OVERDUE_NS`.

        A plan from the future counts too, because the group's time may be far ahead of its clock.
        """
        plans = self.open_plans.copy().items()
        return [payment for payment, plan in plans if abs(now_ns - plan.time_ns) > OVERDUE_NS]
