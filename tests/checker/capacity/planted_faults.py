"""Faults of full groups, each of which can be planted to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final

from engine.core.ledger_state import LedgerState
from engine.exit_codes import ExitCode, require
from engine.service.pipeline.capacity import TableBudget

_ensure_capacity = LedgerState.ensure_capacity


def _admit_everything(budget: TableBudget, _row_count: int) -> bool:
    budget._machine.ledger_state.planted_limits = budget.limits
    return True


def _stop_at_limit(state: LedgerState, accounts: int, reservations: int, transactions: int = 0) -> None:
    if reservations and (limits := getattr(state, "planted_limits", None)):
        fits = state.open_reservation_count + reservations <= limits.open_reservations
        require(fits, ExitCode.APPLY_FAILED, "this group has reached its limit of open reservations")
    _ensure_capacity(state, accounts, reservations, transactions)


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "full-table-stops-group": {
        "engine.service.pipeline.capacity.TableBudget.has_room": _admit_everything,
        "engine.core.ledger_state.LedgerState.ensure_capacity": _stop_at_limit,
    },
    "full-group-refuses-retry": {"engine.service.pipeline.capacity.TableNeeds.omit_known": lambda needs, _: needs},
}
"""The replacements that revert each fix, by the dotted name of their target."""
