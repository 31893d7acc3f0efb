"""Tests which group runs a transfer that involves split accounts."""

from itertools import permutations

from engine.core.cross_group.plan import LegGroups
from engine.core.split.buckets import AccountPlacement, route_transfer

A, B = 0, 1


def test_without_splits_each_side_runs_at_its_home() -> None:
    assert route_transfer(AccountPlacement(A), AccountPlacement(B)) == LegGroups(A, B)


def test_a_split_account_comes_to_the_home_of_the_other() -> None:
    assert route_transfer(AccountPlacement(A, 1), AccountPlacement(B)) == LegGroups(B, B)
    assert route_transfer(AccountPlacement(A), AccountPlacement(B, 1)) == LegGroups(A, A)


def test_of_two_split_accounts_the_home_of_the_later_one_runs_it() -> None:
    assert route_transfer(AccountPlacement(A, 1), AccountPlacement(B, 2)) == LegGroups(B, B)
    assert route_transfer(AccountPlacement(A, 2), AccountPlacement(B, 1)) == LegGroups(A, A)


def test_after_the_first_split_a_route_never_changes_and_meets_the_first_one() -> None:
    for order in permutations((A, B)):
        epochs = {home: epoch for epoch, home in enumerate(order, 1)}
        routes = [
            route_transfer(*(AccountPlacement(home, epochs[home] if epochs[home] <= now else None) for home in (A, B)))
            for now in range(3)
        ]
        assert routes[1] == routes[2]
        assert set(routes[1]) <= set(routes[0])
