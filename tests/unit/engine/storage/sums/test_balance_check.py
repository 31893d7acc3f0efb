"""Tests that the check of a whole cluster finds an error in one group, and money that is missing between groups."""

from engine.core.formats.records import COUNTER_MODULUS
from engine.storage.sums.audit import TransitBalance, TrialBalance
from engine.storage.sums.balance_check import GroupTotals, find_balance_problems

EVEN = (TrialBalance(7, 2, 500, 500, 20, 20),)


def build_pair(sent: int, received: int) -> list[GroupTotals]:
    return [
        GroupTotals(0, EVEN, (TransitBalance(1, 7, 0, sent, 0, 0),)),
        GroupTotals(1, EVEN, (TransitBalance(0, 7, received, 0, 0, 0),)),
    ]


def test_groups_that_agree_have_no_problem_even_if_their_transit_counters_wrapped() -> None:
    assert not find_balance_problems(build_pair(300, 300))
    assert not find_balance_problems(build_pair(COUNTER_MODULUS // 2, COUNTER_MODULUS // 2))


def test_uneven_posted_and_reserved_sums_are_reported_with_their_group() -> None:
    ledgers = (TrialBalance(7, 2, 500, 600, 0, 0), TrialBalance(8, 2, 5, 5, 3, 0))
    assert find_balance_problems([GroupTotals(2, ledgers, ())]) == [
        "in ledger 7 of group 2, debits minus credits are -100 posted and 0 reserved, in minor units",
        "in ledger 8 of group 2, debits minus credits are 0 posted and 3 reserved, in minor units",
    ]


def test_transit_difference_is_reported_unless_an_open_transaction_explains_it() -> None:
    expected = ["in ledger 7, the transit accounts of groups 0 and 1 differ by 300 minor units"]
    assert find_balance_problems(build_pair(300, 0)) == expected
    assert find_balance_problems([build_pair(300, 0)[0], GroupTotals(1, EVEN, ())]) == expected
    assert not find_balance_problems(build_pair(300, 0), {(0, 1, 7): -300})
    assert find_balance_problems(build_pair(0, 0), {(0, 1, 7): 300}) == expected
