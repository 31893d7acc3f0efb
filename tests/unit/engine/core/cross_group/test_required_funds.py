"""Tests the amount that a leg requires of an account, given the earlier legs of its chain."""

import pytest

from engine.core.cross_group.required_funds import RequiredAmount, find_required_amount
from engine.core.formats.record_objects import Event
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind

POOL, SHOP, BANK = (name.ljust(16, b"\0") for name in (b"pool", b"shop", b"bank"))


def leg(debit: bytes, credit: bytes, amount: int, kind: Kind = Kind.POST, flags: int = 0) -> Event:
    return Event(kind=kind, debit=debit, credit=credit, amount=amount, flags=flags)


CASES = {
    "a single payment": ([leg(POOL, SHOP, 5)], 5),
    "a reversal": ([leg(SHOP, POOL, 5, Kind.REVERSE)], 5),
    "after spending": ([leg(POOL, BANK, 2), leg(POOL, BANK, 1, Kind.RESERVE), leg(POOL, SHOP, 5)], 8),
    "after receiving": ([leg(BANK, POOL, 2), leg(BANK, POOL, 1, Kind.COMMIT), leg(POOL, SHOP, 5)], 2),
    "after a refund": ([leg(POOL, BANK, 2, Kind.REVERSE), leg(POOL, SHOP, 5)], 3),
    "after an incoming reservation": ([leg(BANK, POOL, 2, Kind.RESERVE), leg(POOL, SHOP, 5)], 5),
    "after an unrelated variable leg": ([leg(BANK, SHOP, 2, flags=Flag.BALANCING_DEBIT), leg(POOL, SHOP, 5)], 5),
    "after a variable leg": ([leg(BANK, POOL, 2, flags=Flag.BALANCING_DEBIT), leg(POOL, SHOP, 5)], None),
    "after a release": ([leg(POOL, BANK, 0, Kind.RELEASE), leg(POOL, SHOP, 5)], None),
    "after a commit that may return money": ([leg(POOL, BANK, 1, Kind.COMMIT), leg(POOL, SHOP, 5)], None),
    "a full reversal": ([leg(SHOP, POOL, AMOUNT_ALL, Kind.REVERSE)], None),
    "an adjustment": ([leg(POOL, SHOP, 5, Kind.ADJUST)], None),
    "a balancing payment": ([leg(POOL, SHOP, 5, flags=Flag.BALANCING_DEBIT)], None),
    "a forced payment": ([leg(POOL, SHOP, 5, flags=Flag.FORCE)], None),
}


@pytest.mark.parametrize(("events", "amount"), CASES.values(), ids=CASES)
def test_funds_required_by_a_leg_account_for_earlier_legs_or_are_reported_as_unknown(
    events: list[Event], amount: int | None
) -> None:
    expected = None if amount is None else RequiredAmount(POOL, amount)
    assert find_required_amount(events, is_credit_side=False) == expected
    mirrored_events = [event._replace(debit=event.credit, credit=event.debit) for event in events]
    assert find_required_amount(mirrored_events, is_credit_side=True) == expected
