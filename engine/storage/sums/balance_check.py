"""Checks that the groups of a cluster balance, each by itself (I1) and with each other (I9).

Call `summarize_group` for one group at a time, so that only one ledger state must be in memory. Then pass all summaries
to `find_balance_problems`. The functions read no disk, and change nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from engine.core.formats.records import to_signed
from engine.core.ledger_state import LedgerState
from engine.storage.sums.audit import TransitBalance, TrialBalance, transit_balances, trial_balances

GroupPairKey = tuple[int, int, int]
"""Identifies the transit accounts between two groups in one ledger: (lower group, higher group, ledger)."""


class GroupTotals(NamedTuple):
    """The totals of one group's ledger state that the checks need."""

    group: int
    ledgers: tuple[TrialBalance, ...]
    transits: tuple[TransitBalance, ...]


def summarize_group(ledger_state: LedgerState) -> GroupTotals:
    """Sum a group's accounts by ledger, and list its transit accounts. The ledger state must not change meanwhile."""
    return GroupTotals(ledger_state.group, tuple(trial_balances(ledger_state)), tuple(transit_balances(ledger_state)))


def find_balance_problems(
    groups: Iterable[GroupTotals], in_flight: Mapping[GroupPairKey, int] = MappingProxyType({})
) -> list[str]:
    """Return one clause for each ledger that does not balance, and for each pair of transit accounts that disagree.

    `groups` must hold all groups of the cluster. `in_flight` is the amount that transactions which are posted but still
    open will add to the sum of two transit balances (credits minus debits), in minor units.
    """
    problems, pair_sums = list[str](), defaultdict[GroupPairKey, int](int, in_flight)
    for group, ledgers, transits in groups:
        problems += (
            f"in ledger {totals.ledger} of group {group}, debits minus credits are "
            f"{totals.debits_posted - totals.credits_posted} posted and "
            f"{totals.debits_reserved - totals.credits_reserved} reserved, in minor units"
            for totals in ledgers
            if not totals.is_even
        )
        for transit in transits:
            low, high = sorted((group, transit.other_group))
            pair_sums[low, high, transit.ledger] += transit.balance
    return problems + [
        f"in ledger {ledger}, the transit accounts of groups {low} and {high} differ by {to_signed(total)} minor units"
        for (low, high, ledger), total in sorted(pair_sums.items())
        if to_signed(total)
    ]
