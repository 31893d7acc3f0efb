"""Tests the search for a chain's id whose derived ids all hash to the payer's group."""

import pytest

from cli.ledger import new_ids
from cli.ledger.leg_labels import list_leg_labels
from engine.payments.new_legs import build_legs
from engine.payments.terms import parse_terms
from postingengine import Destination, Part, Pay, Payment, as_id, id_of_name
from postingengine.sending.routes import SLOTS, Routes

ROUTES = Routes("", {}, group_of_slot=[slot % 4 for slot in range(SLOTS)], claims_ids=True)
PAYER, CARD, ESCROW, LOAN, FEES, SHOP = (id_of_name(f"account-{number}").bytes for number in range(6))
SHARES = [Part(FEES, share=1), Part(SHOP, share=9)]


@pytest.mark.parametrize(
    "pay",
    [
        Pay([PAYER], [SHOP]),
        Pay([PAYER, CARD, LOAN], [SHOP], reserve=True),
        Pay([PAYER, CARD], SHARES),
        Pay([PAYER], SHARES, reserve=True),
        Pay([PAYER, CARD], SHARES, via=ESCROW),
        Pay([PAYER], [Destination(LOAN), Destination(FEES, 5), SHOP]),
        Pay([PAYER], [Destination(FEES, 5), SHOP], reserve=True),
        Pay([PAYER, CARD], [Destination(LOAN), SHOP], via=ESCROW),
    ],
)
def test_all_ids_that_the_server_derives_for_a_short_payment_hash_to_the_payers_group(pay):
    for _ in range(5):
        id = new_ids.find_local_chain_id(ROUTES, PAYER, list_leg_labels(None, Payment(pay), ()))
        legs = build_legs(parse_terms(pay, 100, 2), as_id(id), 100, 0, is_reserved=pay.reserve, keyed_legs=False)
        assert ROUTES.group_of_accounts([PAYER, *(leg.id for leg in legs)]) is not None


def test_search_for_a_long_chain_ends_at_its_bound(monkeypatch):
    monkeypatch.setattr(new_ids, "ATTEMPTS_MAX", 10)
    chain_id = new_ids.find_local_chain_id(ROUTES, PAYER, [(str(number),) for number in range(1, 30)])
    assert ROUTES.group_of_accounts([PAYER, chain_id]) is not None
