"""Tests the chains that pay from several sources, and that end a hold from several sources."""

from types import SimpleNamespace
from typing import Any

import pytest

from postingengine import AMOUNT_ALL, Flag, InvalidItem, Kind, Outcome, ReservationState, Transfer, id_of_name, leg_id
from postingengine.common.sources import legs_from_sources
from postingengine.sources import commit_legs, has_hold_changed, release_legs

PROMO, GIFT, CASH, SHOP, ORDER, CAPTURE = map(id_of_name, ("promo", "gift", "cash", "shop", "order", "capture"))
PAYMENT = Transfer(PROMO, SHOP, 100, 1, Kind.RESERVE, ORDER, Flag.LATE, code=7)
LEGS = legs_from_sources([PROMO, GIFT, CASH], PAYMENT)
OPEN, EXPIRED, COMMITTED = ReservationState.OPEN, ReservationState.EXPIRED, ReservationState.COMMITTED


def stored(index: int, moved: int, state: ReservationState = OPEN, committed: int = 0, total: int | None = None) -> Any:
    """Return a leg of the hold as a lookup reports it."""
    remaining = (total or moved) - committed if state is OPEN else 0
    amounts = {"moved": moved, "adjusted_amount": total, "committed": committed, "remaining": remaining}
    return SimpleNamespace(transfer=LEGS[index], reservation_state=state, **amounts)


def as_attempt(legs: list[Transfer], outcome: Outcome = Outcome.POSTED) -> list[Any]:
    return [SimpleNamespace(transfer=leg, outcome=outcome) for leg in legs]


HOLD = [stored(0, 30), stored(1, 0), stored(2, 70)]
ENDED_HOLD = [stored(0, 30, COMMITTED, 30), stored(1, 0, EXPIRED), stored(2, 70, COMMITTED, 70)]


def test_multi_source_payment_drains_each_account_in_turn_and_the_last_pays_the_remainder() -> None:
    assert [(leg.debit, leg.id, leg.flags ^ Flag.LATE) for leg in LEGS] == [
        (PROMO, ORDER, Flag.BALANCING_DEBIT),
        (GIFT, leg_id(ORDER, "source:1"), Flag.BALANCING_DEBIT | Flag.REMAINDER),
        (CASH, leg_id(ORDER, "source:2"), Flag.REMAINDER),
    ]
    assert {(leg.credit, leg.amount, leg.kind, leg.code) for leg in LEGS} == {(SHOP, 100, Kind.RESERVE, 7)}
    assert legs_from_sources([PROMO], PAYMENT) == [PAYMENT]


@pytest.mark.parametrize("sources", [[], [PROMO, CASH, PROMO], PROMO, "promo"])
def test_multi_source_payment_requires_a_list_of_distinct_funding_accounts(sources: Any) -> None:
    with pytest.raises(InvalidItem, match="sources"):
        legs_from_sources(sources, PAYMENT)


@pytest.mark.parametrize(
    ("amount", "parts"),
    [(AMOUNT_ALL, [AMOUNT_ALL, 0, AMOUNT_ALL]), (20, [20, 0, 0]), (45, [30, 0, 15]), (101, [30, 0, 71])],
)
def test_multi_account_capture_draws_on_accounts_in_order_and_releases_unused_reservations(
    amount: int, parts: list[int]
) -> None:
    legs = commit_legs(HOLD, amount, id=CAPTURE)
    assert [(leg.kind, leg.amount) for leg in legs] == [(Kind.COMMIT if part else Kind.RELEASE, part) for part in parts]
    assert [leg.followed for leg in legs] == [leg.id for leg in LEGS]
    assert [leg.id for leg in legs] == [leg.id for leg in release_legs(HOLD, id=CAPTURE)]


def test_multi_account_capture_includes_an_amount_added_by_a_reservation_adjustment() -> None:
    raised_hold = [HOLD[0], stored(1, 0, total=5), HOLD[2]]
    assert [leg.amount for leg in commit_legs(raised_hold, 45)] == [30, 5, 10]


@pytest.mark.parametrize(
    ("hold", "amount", "parts"),
    [
        ([HOLD[0], stored(1, 0, EXPIRED), HOLD[2]], AMOUNT_ALL, {PROMO: AMOUNT_ALL, CASH: AMOUNT_ALL}),
        ([stored(0, 0, EXPIRED), HOLD[1], HOLD[2]], 50, {GIFT: 0, CASH: 50}),
        ([stored(0, 30, committed=10), *HOLD[1:]], 50, {PROMO: 20, GIFT: 0, CASH: 30}),
        ([stored(0, 30, COMMITTED, 30), *HOLD[1:]], 50, {GIFT: 0, CASH: 50}),
        ([*HOLD[:2], stored(2, 70, EXPIRED)], 20, {PROMO: 20, GIFT: 0}),
        ([stored(0, 30, EXPIRED), *HOLD[1:]], 0, {GIFT: 0, CASH: 0}),
        # The engine must refuse the following requests.
        ([stored(0, 30, EXPIRED), *HOLD[1:]], 50, {PROMO: 30, GIFT: 0, CASH: 20}),
        ([*HOLD[:2], stored(2, 70, EXPIRED)], AMOUNT_ALL, {PROMO: AMOUNT_ALL, GIFT: 0, CASH: AMOUNT_ALL}),
        ([*HOLD[:2], stored(2, 0, EXPIRED)], 31, {PROMO: 31, GIFT: 0}),
        (ENDED_HOLD, AMOUNT_ALL, {CASH: AMOUNT_ALL}),
        (ENDED_HOLD, 5, {CASH: 5}),
        (ENDED_HOLD, 0, {CASH: 0}),
    ],
)
def test_ending_a_multi_account_hold_skips_an_ended_reservation_unless_its_funds_are_needed(
    hold: list[Any], amount: int, parts: dict[Any, int]
) -> None:
    legs = commit_legs(hold, amount, id=CAPTURE) if amount else release_legs(hold, id=CAPTURE)
    assert {leg.debit: leg.amount for leg in legs} == parts
    assert legs[0].id == CAPTURE
    assert has_hold_changed(hold)


def test_full_capture_of_a_still_undecided_multi_account_hold_releases_no_reservation() -> None:
    hold = [stored(index, 0, ReservationState.NONE) for index in range(3)]
    assert {leg.kind for leg in commit_legs(hold)} == {Kind.COMMIT}


@pytest.mark.parametrize("amount", [AMOUNT_ALL, 20, 45, 101])
def test_multi_account_capture_reuses_an_earlier_attempts_legs_only_for_an_identical_retry(amount: int) -> None:
    first = commit_legs(HOLD, amount, id=CAPTURE)
    assert not has_hold_changed(HOLD)
    for hold in (ENDED_HOLD, [stored(0, 30, total=10), *HOLD[1:]]):
        assert commit_legs(hold, amount, id=CAPTURE, earlier_attempt=as_attempt(first)) == first
        assert commit_legs(hold, 44, id=CAPTURE, earlier_attempt=as_attempt(first)) != first
        assert release_legs(hold, id=CAPTURE, earlier_attempt=as_attempt(first)) != first


def test_capture_retried_with_another_amount_reuses_an_earlier_leg_only_if_it_was_posted() -> None:
    first = commit_legs(HOLD, 45, id=CAPTURE)
    after_posting = commit_legs(ENDED_HOLD, 44, id=CAPTURE, earlier_attempt=as_attempt(first))
    assert after_posting == [LEGS[0].commit(44, id=CAPTURE)]
    after_refusal = commit_legs(HOLD, 44, id=CAPTURE, earlier_attempt=as_attempt(first, Outcome.CHAIN_FAILED))
    assert after_refusal == commit_legs(HOLD, 44, id=CAPTURE)


def test_capture_of_one_reservation_is_not_mistaken_for_a_capture_of_its_multi_account_hold() -> None:
    hold, single = [ENDED_HOLD[0], *HOLD[1:]], as_attempt([LEGS[0].commit(id=CAPTURE)])
    assert [leg.debit for leg in commit_legs(hold, id=CAPTURE, earlier_attempt=single)] == [GIFT, CASH]


@pytest.mark.parametrize(("hold", "amount"), [(HOLD, 0), ([], 1)])
def test_multi_account_capture_rejects_an_invalid_hold_or_amount(hold: list[Any], amount: int) -> None:
    with pytest.raises(InvalidItem):
        commit_legs(hold, amount)


def test_releasing_a_multi_account_hold_rejects_a_chain_of_unrelated_reservations() -> None:
    unrelated = Transfer(CASH, SHOP, 5, 1, Kind.RESERVE)
    with pytest.raises(InvalidItem, match="unrelated"):
        release_legs([HOLD[0], SimpleNamespace(transfer=unrelated)])  # type: ignore[list-item]
