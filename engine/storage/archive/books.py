"""Checks that the stores of a restore or promotion balance, before they become a cluster."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.restore_limits import OpenDecision
from engine.storage.folder import DataFolder
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.sums.balance_check import GroupPairKey, GroupTotals, find_balance_problems, summarize_group

_DIRECTIONS: Final[dict[int, int]] = {Kind.POST: 1, Kind.COMMIT: 1, Kind.REVERSE: -1}
"""The sign with which each kind of transfer moves money from its debit side to its credit side."""


class BooksUnbalanced(EngineStopped):
    """The restored books do not balance. `differences` describes them."""

    def __init__(self, differences: str) -> None:
        super().__init__(
            ExitCode.CHECK_FAILED,
            f"the books do not balance, so no cluster was created: {differences}. Keep the archive, and use "
            "`restore --at` with a time before the difference arose, or `restore --unbalanced` to investigate it",
        )
        self.differences = differences


class GroupBooks(NamedTuple):
    """The sums of one restored group."""

    totals: GroupTotals
    in_flight: tuple[tuple[GroupPairKey, int], ...]
    """The amount that the group's open transactions will add to each transit account, because they are posted."""


def read_books(folder: DataFolder, group: int, decisions: Iterable[OpenDecision], limits: StoreLimits) -> GroupBooks:
    """Sum a restored store. A decision counts only if the store really has its leg open. Raises `EngineStopped`."""
    amounts = {(leg.coordinator, leg.id): leg.amount for leg in decisions if leg.participant == group}
    in_flight = defaultdict[GroupPairKey, int](int)
    machine, _ = open_state_machine(folder, group, limits)
    try:
        for entry in machine.open_queries.list_open_transactions(-1, machine.ledger_state.open_transaction_count):
            transaction = entry.stored_state.transaction
            for leg, (debit_group, credit_group) in zip(unpack(transaction.rows), transaction.plan.sides, strict=True):
                amount = int.from_bytes(amounts.get((transaction.coordinator, leg.id), b""), "little")
                sign = _DIRECTIONS.get(leg.kind, 0) * ((debit_group == group) - (credit_group == group))
                in_flight[min(debit_group, credit_group), max(debit_group, credit_group), leg.ledger] += sign * amount
        return GroupBooks(summarize_group(machine.ledger_state), tuple(in_flight.items()))
    finally:
        machine.close()


def require_balanced_books(books: Sequence[GroupBooks]) -> None:
    """Raise `BooksUnbalanced` unless all groups balance, each by itself and with each other."""
    in_flight = defaultdict[GroupPairKey, int](int)
    for pair, amount in (entry for group in books for entry in group.in_flight):
        in_flight[pair] += amount
    if problems := find_balance_problems((group.totals for group in books), in_flight):
        raise BooksUnbalanced("; ".join(problems))
