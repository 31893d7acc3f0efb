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


def test_a_pool_is_head_and_share_account_together_and_the_overdraft() -> None:
    one = BucketBalances(0, DEBITS, AccountCounters(30, 100, 20, 5), AccountCounters(10, 4, 3, 0), overdraft=50)
    assert spendable_amount(one, AccountSide.DEBIT) == 100 - 30 - 20 + 4 - 10 - 3 + 50
    assert reserved_in_bucket(one, AccountSide.DEBIT) == 23
    mirrored = BucketBalances(0, CREDITS, AccountCounters(100, 30, 5, 20), AccountCounters(4, 10, 0, 3), overdraft=50)
    assert spendable_amount(mirrored, AccountSide.CREDIT) == spendable_amount(one, AccountSide.DEBIT)


def test_an_overdraft_counts_on_the_limited_side_only() -> None:
    for flags, with_overdraft in ((DEBITS, AccountSide.DEBIT), (CREDITS, AccountSide.CREDIT), (0, None)):
        one = BucketBalances(0, int(flags), AccountCounters(30, 30, 0, 0), overdraft=50)
        for side in AccountSide:
            expected = 50 if side is with_overdraft else 0
            assert spendable_amount(one, side) == expected and spendable_upper_bound([one], [one], side) == expected


def test_money_between_buckets_is_in_the_bound_and_not_in_the_sum() -> None:
    sent = BucketBalances(0, DEBITS, AccountCounters(0, 100, 0, 0), AccountCounters(0, 0, 40, 0))
    empty = bucket(1)
    assert total_spendable([sent, empty], AccountSide.DEBIT) == 60
    assert spendable_upper_bound([sent, empty], [sent, empty], AccountSide.DEBIT) == 100


def test_what_came_in_between_two_collections_counts_and_what_went_out_does_not() -> None:
    first = [bucket(0, credits=100, debits=90), bucket(1)]
    second = [bucket(0, credits=100, debits=100), bucket(1, credits=5)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) == 15
    assert (
        spendable_upper_bound(first, second, AccountSide.DEBIT) < 16
        and spendable_upper_bound(first, second, AccountSide.DEBIT) >= 15
    )


def test_a_release_between_two_collections_counts_as_money_that_came_in() -> None:
    first = [bucket(0, credits=100, reserved=100)]
    second = [bucket(0, credits=100, given_back=100)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) == 100


def test_a_debit_seen_in_one_bucket_and_the_credit_before_it_missed_in_another_proves_nothing_false() -> None:
    """The groups answer at different moments: 10 came to group 1 and 10 were spent in group 0, never both at once."""
    first = [bucket(0, credits=10, debits=10), bucket(1)]
    second = [bucket(0, credits=10, debits=10), bucket(1, credits=10)]
    assert spendable_upper_bound(first, second, AccountSide.DEBIT) >= 10


def test_collections_agree_if_nothing_external_happened_whatever_was_moved() -> None:
    before, after = bucket(0, credits=5), bucket(0, credits=5)._replace(share=AccountCounters(5, 0, 0, 0))
    assert readings_agree([before, bucket(1)], [bucket(1), after])
    assert not readings_agree([before], [bucket(0, credits=6)]) and not readings_agree(
        [before], [bucket(0, credits=5, given_back=1)]
    )


def test_a_pull_brings_what_is_missing_and_half_of_what_its_giver_can_spare() -> None:
    assert plan_funding_moves({0: 1000, 1: 0}, {1: 100}) == [BucketMove(0, 1, 100 + 450)]
    assert plan_funding_moves({0: 100, 1: 0}, {1: 100}) == [BucketMove(0, 1, 100)]
    assert plan_funding_moves({0: 60, 1: 0, 2: 50}, {1: 100}) == [BucketMove(0, 1, 60), BucketMove(2, 1, 40 + 5)]


def test_a_bucket_gives_nothing_that_its_own_callers_wait_for() -> None:
    assert plan_funding_moves({0: 100, 1: 0}, {0: 100, 1: 50}) == []
    assert plan_funding_moves({0: 100, 1: 0}, {0: 60, 1: 50}) == [BucketMove(0, 1, 40)]
    assert plan_funding_moves({0: 100, 1: 200}, {0: 100, 1: 150}) == []


@given(st.lists(st.integers(-5, 200), min_size=1, max_size=6), st.data())
def test_pulls_leave_no_giver_short_and_serve_all_that_can_be_served(funds: list[int], data: st.DataObject) -> None:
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


def test_a_merge_pays_what_force_took_from_a_limited_bucket_as_far_as_home_can() -> None:
    forced = [bucket(0, credits=30), bucket(1, debits=20), bucket(2, debits=20), bucket(3, credits=7)]
    assert plan_moves_to_home(0, forced) == [BucketMove(0, 1, 20), BucketMove(0, 2, 10), BucketMove(3, 0, 7)]


def test_a_merge_brings_home_what_can_be_spent_and_pays_what_an_unlimited_bucket_owes() -> None:
    limited = [bucket(0, credits=5), bucket(1, credits=30, reserved=10), bucket(2, credits=7, debits=7)]
    assert plan_moves_to_home(0, limited) == [BucketMove(1, 0, 20)]
    free = [
        BucketBalances(0, 0, AccountCounters(0, 5, 0, 0)),
        BucketBalances(1, 0, AccountCounters(30, 0, 0, 0)),
        BucketBalances(2, 0, AccountCounters(0, 9, 1, 1)),
    ]
    assert plan_moves_to_home(0, free) == [BucketMove(0, 1, 30), BucketMove(2, 0, 9)]
