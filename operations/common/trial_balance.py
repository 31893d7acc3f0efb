"""Checks that total debits equal total credits in each group."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from postingengine.common.amounts import signed, unsigned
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
                ExitCode.CHECK_FAILED,
                f"{location} is not balanced: stop posting, and keep its data folders for investigation",
            )


def find_closed_accounts_with_money(groups: Sequence[GroupAudit]) -> set[bytes]:
    """Return the closed split accounts that have a balance or a reservation, given the audits of all groups.

    No single group can notice this, because each has only its own bucket.
    """
    buckets = [bucket for group in groups for ledger in group.trial_balances for bucket in ledger.buckets]
    balances, reserving = Counter[bytes](), {bucket.account for bucket in buckets if bucket.has_reservations}
    for bucket in buckets:
        balances[bucket.account] += signed(bucket.balance)
    closed = {bucket.account for bucket in buckets if bucket.closed}
    return {account for account in closed if balances[account] or account in reserving}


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
