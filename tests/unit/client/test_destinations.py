"""Compares the legs of a payment to several destinations, and its backward refund, with filling each in turn."""

import random
from collections import Counter
from decimal import Decimal
from typing import Any

import pytest

from postingengine import (
    DESTINATIONS_MAX,
    ChainState,
    Destination,
    Flag,
    Id,
    InvalidItem,
    Outcome,
    ReservationState,
    StoredTransfer,
    Transfer,
    legs_to_destinations,
    refund_backwards,
)
from postingengine.common.rows import BATCH_TRANSFERS_MAX

PAYER = 1000


def fill_in_turn(destinations: list[Destination], debts: dict[Id, int], amount: int) -> Counter[Id]:
    received = Counter[Id]()
    for account, cap in destinations[:-1]:
        received[account] = min(amount - received.total(), debts[account] if cap is None else int(cap))
    received[destinations[-1].account] = amount - received.total()
    return received


def apply_legs(legs: list[Transfer], debts: dict[Id, int]) -> tuple[list[StoredTransfer], Counter[Id]]:
    """Move the amounts by the engine's rules for balancing and remainder legs."""
    stored, received, unpaid = [], Counter[Id](), 0
    for index, leg in enumerate(legs):
        wanted = unpaid if leg.flags & Flag.REMAINDER else int(leg.amount)
        moved = min(wanted, debts[leg.credit] - received[leg.credit]) if leg.flags & Flag.BALANCING_CREDIT else wanted
        unpaid = wanted - moved
        received[leg.credit] += moved
        stored.append(
            StoredTransfer(leg, moved, Outcome.POSTED, 1, 0, 0, index, ChainState.POSTED, ReservationState.NONE, 0)
        )
    return stored, received


def test_legs_fill_each_destination_in_turn_and_a_backward_refund_leaves_a_smaller_payment() -> None:
    rng = random.Random(1)
    for _ in range(500):
        count, amount = rng.randint(1, 7), rng.randint(1, 25)
        destinations = [Destination(account, rng.choice((None, rng.randint(0, 6)))) for account in range(1, count)]
        destinations.append(Destination(count))
        debts = {account: rng.randint(0, 8) for account, _ in destinations}
        stored, received = apply_legs(legs_to_destinations(destinations, Transfer(PAYER, 0, amount, 1)), debts)
        assert received == fill_in_turn(destinations, debts, amount)
        refunded = 0
        while refunded < amount:
            part = rng.randint(1, amount - refunded)
            for reversal in refund_backwards(stored, part, id=7, refunded_before=refunded):
                received[reversal.credit] -= int(reversal.amount)
            refunded += part
            assert received == fill_in_turn(destinations, debts, amount - refunded)


def test_most_destinations_in_the_worst_order_fit_in_one_chain() -> None:
    destinations = [Destination(n, 1 if DESTINATIONS_MAX // 2 < n < DESTINATIONS_MAX else None) for n in range(1, 101)]
    assert len(legs_to_destinations(destinations, Transfer(PAYER, 0, 500, 1))) == 2550 < BATCH_TRANSFERS_MAX


@pytest.mark.parametrize(
    "destinations",
    [
        "name:a",
        Destination(1, 2),
        list(range(1, 102)),
        [Destination(1, -1), 2],
        [Destination(1, Decimal(1)), 2],
        [(1, 5), 2],
    ],
)
def test_invalid_destinations_are_rejected(destinations: Any) -> None:
    with pytest.raises(InvalidItem):
        legs_to_destinations(destinations, Transfer(PAYER, 0, 5, 1))
