"""Tests the combined funds of a split account's buckets, the funding of buckets and proofs of insufficient funds."""

from hypothesis import given
from hypothesis import strategies as st

from engine.core.formats.records import AccountFlag
from engine.core.split.pools import (
    AccountCounters,
    AccountSide,
    BucketBalances,
    BucketMove,
    plan_funding_moves,
    plan_moves_to_home,
    readings_agree,
    reserved_in_bucket,
    spendable_amount,
    spendable_upper_bound,
    total_spendable,
)

DEBITS, CREDITS = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS


def bucket(group: int, credits: int = 0, debits: int = 0, reserved: int = 0, **more: int) -> BucketBalances:
    return BucketBalances(group, DEBITS, AccountCounters(debits, credits, reserved, 0), **more)  # type: ignore[arg-type]


def test_group_local_spendable_amount_sums_balance_rebalanced_funds_and_overdraft() -> None:
    one = BucketBalances(0, DEBITS, AccountCounters(30, 100, 20, 5), AccountCounters(10, 4, 3, 0), overdraft=50)
    assert spendable_amount(one, AccountSide.DEBIT) == 100 - 30 - 20 + 4 - 10 - 3 + 50
    assert reserved_in_bucket(one, AccountSide.DEBIT) == 23
    mirrored = BucketBalances(0, CREDITS, AccountCounters(100, 30, 5, 20), AccountCounters(4, 10, 0, 3), overdraft=50)
    assert spendable_amount(mirrored, AccountSide.CREDIT) == spendable_amount(one, AccountSide.DEBIT)


def test_overdraft_raises_the_spendable_amount_only_on_the_side_with_a_balance_limit() -> None:
    for flags, with_overdraft in ((DEBITS, AccountSide.DEBIT), (CREDITS, AccountSide.CREDIT), (0, None)):
        one = BucketBalances(0, int(flags), AccountCounters(30, 30, 0, 0), overdraft=50)
        for side in AccountSide:
            expected = 50 if side is with_overdraft else 0
            assert spendable_amount(one, side) == expected and spendable_upper_bound([one], [one], side) == expected


def test_funds_in_transit_between_groups_count_in_the_balance_upper_bound_but_are_unspendable() -> None:
    sent = BucketBalances(0, DEBITS, AccountCounters(0, 100, 0, 0), AccountCounters(0, 0, 40, 0))
    empty = bucket(1)
    assert total_spendable([sent, empty], AccountSide.DEBIT) == 60
    assert spendable_upper_bound([sent, empty], [sent, empty], AccountSide.DEBIT) == 100


def test_split_balance_upper_bound_counts_credits_but_not_debits_between_two_reads() -> None:
    first = [bucket(0, credits=100, debits=90), bucket(1)]
    second = [bucket(0, credits=100, debits=100), bucket(1, credits=5)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) == 15
    assert (
        spendable_upper_bound(first, second, AccountSide.DEBIT) < 16
        and spendable_upper_bound(first, second, AccountSide.DEBIT) >= 15
    )


def test_split_balance_upper_bound_counts_a_release_between_two_reads_as_a_credit() -> None:
    first = [bucket(0, credits=100, reserved=100)]
    second = [bucket(0, credits=100, given_back=100)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) == 100


def test_split_balance_upper_bound_holds_if_groups_are_read_at_different_times() -> None:
    """The groups answer at different moments: 10 came to group 1 and 10 were spent in group 0, never both at once."""
    first = [bucket(0, credits=10, debits=10), bucket(1)]
    second = [bucket(0, credits=10, debits=10), bucket(1, credits=10)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) >= 10


def test_two_reads_of_a_split_account_agree_if_funds_were_only_rebalanced_in_between() -> None:
    before, after = bucket(0, credits=5), bucket(0, credits=5)._replace(share=AccountCounters(5, 0, 0, 0))
    assert readings_agree([before, bucket(1)], [bucket(1), after])
    assert not readings_agree([before], [bucket(0, credits=6)]) and not readings_agree(
        [before], [bucket(0, credits=5, given_back=1)]
    )


def test_rebalancing_moves_the_shortfall_plus_half_of_the_donor_groups_surplus() -> None:
    assert plan_funding_moves({0: 1000, 1: 0}, {1: 100}) == [BucketMove(0, 1, 100 + 450)]
    assert plan_funding_moves({0: 100, 1: 0}, {1: 100}) == [BucketMove(0, 1, 100)]
    assert plan_funding_moves({0: 60, 1: 0, 2: 50}, {1: 100}) == [BucketMove(0, 1, 60), BucketMove(2, 1, 40 + 5)]


def test_rebalancing_leaves_a_donor_group_the_funds_its_own_transfers_need() -> None:
    assert plan_funding_moves({0: 100, 1: 0}, {0: 100, 1: 50}) == []
    assert plan_funding_moves({0: 100, 1: 0}, {0: 60, 1: 50}) == [BucketMove(0, 1, 40)]
    assert plan_funding_moves({0: 100, 1: 200}, {0: 100, 1: 150}) == []


@given(st.lists(st.integers(-5, 200), min_size=1, max_size=6), st.data())
def test_rebalancing_plan_never_underfunds_a_donor_group_and_meets_feasible_demand(
    funds: list[int], data: st.DataObject
) -> None:
    pools = dict(enumerate(funds))
    wanted = {group: data.draw(st.integers(0, 150)) for group in data.draw(st.sets(st.sampled_from(sorted(pools))))}
    pulls, after = plan_funding_moves(pools, wanted), dict(pools)
    for pull in pulls:
        assert pull.amount > 0 and pull.source != pull.destination
        after[pull.source] -= pull.amount
        after[pull.destination] += pull.amount
    assert sum(after.values()) == sum(pools.values())
    givers = {pull.source for pull in pulls}
    assert all(after[giver] >= wanted.get(giver, 0) for giver in givers)
    if sum(max(0, pool) for pool in pools.values()) >= sum(wanted.values()) and min(pools.values()) >= 0:
        assert all(after[group] >= amount for group, amount in wanted.items())


def test_merging_a_split_account_covers_overdrawn_groups_up_to_the_home_groups_funds() -> None:
    forced = [bucket(0, credits=30), bucket(1, debits=20), bucket(2, debits=20), bucket(3, credits=7)]
    assert plan_moves_to_home(0, forced) == [BucketMove(0, 1, 20), BucketMove(0, 2, 10), BucketMove(3, 0, 7)]


def test_merging_a_split_account_moves_spendable_funds_home_and_covers_negative_balances() -> None:
    limited = [bucket(0, credits=5), bucket(1, credits=30, reserved=10), bucket(2, credits=7, debits=7)]
    assert plan_moves_to_home(0, limited) == [BucketMove(1, 0, 20)]
    free = [
        BucketBalances(0, 0, AccountCounters(0, 5, 0, 0)),
        BucketBalances(1, 0, AccountCounters(30, 0, 0, 0)),
        BucketBalances(2, 0, AccountCounters(0, 9, 1, 1)),
    ]
    assert plan_moves_to_home(0, free) == [BucketMove(0, 1, 30), BucketMove(2, 0, 9)]
