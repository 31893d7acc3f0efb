"""Checks that total debits equal total credits in each group."""

from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import unsigned
from postingengine.v1.admin_service_pb2 import GroupAudit, LedgerTrialBalance

TOTAL_FIELDS: Final = (
    "debits_posted",
    "credits_posted",
    "debits_reserved",
    "credits_reserved",
    "reservations_remaining",
)


def require_balanced(groups: list[GroupAudit]) -> None:
    """Raise `EngineStopped` unless every group reports that it is balanced and its debit and credit totals are equal.

    A group without accounts has no totals and counts as balanced, because a few accounts may all hash to other groups.
    """
    for group in groups:
        sums_equal = all(_difference(trial_balance) == 0 for trial_balance in group.trial_balances)
        if not group.balanced or not sums_equal:
            location = f"group {group.read_at.group} at log index {group.read_at.log_index}"
            raise EngineStopped(
                ExitCode.CHECK_FAILED, f"{location} is not balanced: stop posting, keep its data folders"
            )


def _sums(trial_balance: LedgerTrialBalance) -> dict[str, int]:
    """Return a trial balance's totals by field name.

    Each total includes its overflow carry, because it may exceed 128 bits.
    """
    return {
        name: unsigned(getattr(trial_balance, name)) + (getattr(trial_balance.carries, name) << 128)
        for name in TOTAL_FIELDS
    }


def _difference(trial_balance: LedgerTrialBalance) -> int:
    sums = _sums(trial_balance)
    return sums["debits_posted"] - sums["credits_posted"]
