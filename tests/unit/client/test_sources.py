"""Tests the chains that pay from several sources, and that end a hold from several sources."""

from types import SimpleNamespace
from typing import Any

import pytest

from postingengine import AMOUNT_ALL, Flag, InvalidItem, Kind, Transfer, id_of_name, leg_id
from postingengine.sources import commit_legs, legs_from_sources, release_legs

PROMO, GIFT, CASH, SHOP, ORDER, CAPTURE = map(id_of_name, ("promo", "gift", "cash", "shop", "order", "capture"))
PAYMENT = Transfer(PROMO, SHOP, 100, 1, Kind.RESERVE, ORDER, Flag.LATE, code=7)
LEGS = legs_from_sources([PROMO, GIFT, CASH], PAYMENT)
HOLD: list[Any] = [
    SimpleNamespace(transfer=leg, moved=moved, adjusted_amount=None)
    for leg, moved in zip(LEGS, (30, 0, 70), strict=True)
]


def test_every_source_but_the_last_is_balancing_and_every_one_but_the_first_pays_the_remainder() -> None:
    assert [(leg.debit, leg.id, leg.flags ^ Flag.LATE) for leg in LEGS] == [
        (PROMO, ORDER, Flag.BALANCING_DEBIT),
        (GIFT, leg_id(ORDER, "source:1"), Flag.BALANCING_DEBIT | Flag.REMAINDER),
        (CASH, leg_id(ORDER, "source:2"), Flag.REMAINDER),
    ]
    assert {(leg.credit, leg.amount, leg.kind, leg.code) for leg in LEGS} == {(SHOP, 100, Kind.RESERVE, 7)}
    assert legs_from_sources([PROMO], PAYMENT) == [PAYMENT]


@pytest.mark.parametrize("sources", [[], [PROMO, CASH, PROMO], PROMO, "promo"])
def test_sources_must_be_a_list_of_distinct_accounts(sources: Any) -> None:
    with pytest.raises(InvalidItem, match="sources"):
        legs_from_sources(sources, PAYMENT)


@pytest.mark.parametrize(
    ("amount", "parts"),
    [(AMOUNT_ALL, [AMOUNT_ALL, 0, AMOUNT_ALL]), (20, [20, 0, 0]), (45, [30, 0, 15]), (101, [30, 0, 71])],
)
def test_a_commit_takes_from_the_sources_in_order_and_releases_the_others(amount: int, parts: list[int]) -> None:
    legs = commit_legs(HOLD, amount, id=CAPTURE)
    assert [(leg.kind, leg.amount) for leg in legs] == [(Kind.COMMIT if part else Kind.RELEASE, part) for part in parts]
    assert [leg.followed for leg in legs] == [leg.id for leg in LEGS]
    assert [leg.id for leg in legs] == [leg.id for leg in release_legs(HOLD, id=CAPTURE)]


def test_a_commit_counts_what_an_adjustment_has_added() -> None:
    raised_hold = [HOLD[0], SimpleNamespace(transfer=LEGS[1], moved=0, adjusted_amount=5), HOLD[2]]
    assert [leg.amount for leg in commit_legs(raised_hold, 45)] == [30, 5, 10]


@pytest.mark.parametrize(("hold", "amount"), [(HOLD, 0), ([], 1)])
def test_a_commit_needs_a_hold_and_an_amount(hold: list[Any], amount: int) -> None:
    with pytest.raises(InvalidItem):
        commit_legs(hold, amount)


def test_a_chain_of_unrelated_reservations_is_not_a_hold() -> None:
    unrelated = Transfer(CASH, SHOP, 5, 1, Kind.RESERVE)
    with pytest.raises(InvalidItem, match="unrelated"):
        release_legs([HOLD[0], SimpleNamespace(transfer=unrelated)])  # type: ignore[list-item]
