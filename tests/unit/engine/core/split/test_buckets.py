"""Tests which group runs a transfer that involves split accounts."""

from itertools import permutations

from engine.core.cross_group.plan import LegGroups
from engine.core.split.buckets import AccountPlacement, route_transfer

A, B = 0, 1


def test_unsplit_accounts_are_routed_to_their_home_groups() -> None:
    assert route_transfer(AccountPlacement(A), AccountPlacement(B)) == LegGroups(A, B)


def test_transfer_with_one_split_account_runs_in_the_other_account_home_group() -> None:
    assert route_transfer(AccountPlacement(A, 1), AccountPlacement(B)) == LegGroups(B, B)
    assert route_transfer(AccountPlacement(A), AccountPlacement(B, 1)) == LegGroups(A, A)


def test_transfer_between_split_accounts_runs_in_the_home_group_of_the_account_split_last() -> None:
    assert route_transfer(AccountPlacement(A, 1), AccountPlacement(B, 2)) == LegGroups(B, B)
    assert route_transfer(AccountPlacement(A, 2), AccountPlacement(B, 1)) == LegGroups(A, A)


def test_transfer_stays_on_one_of_its_original_groups_as_its_two_accounts_are_split_in_turn() -> None:
    for order in permutations((A, B)):
        epochs = {home: epoch for epoch, home in enumerate(order, 1)}
        routes = [
            route_transfer(*(AccountPlacement(home, epochs[home] if epochs[home] <= now else None) for home in (A, B)))
            for now in range(3)
        ]
        assert routes[1] == routes[2]
        assert set(routes[1]) <= set(routes[0])
