"""Tests that the ids of its legs identify every chain that the planner builds."""

from itertools import product

import pytest

from engine.messages.payment_legs import DESTINATIONS_MAX, is_payment
from engine.payments.new_legs import ACCOUNTS_MAX, build_legs
from engine.payments.terms import Basket, Payee, Terms
from postingengine import id_of_name
from postingengine.common.leg_ids import hash_label
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer

ID = id_of_name("order", key="ann").bytes
GIFT, WALLET, ESCROW, *SHOPS = (number.to_bytes(16) for number in range(1, ACCOUNTS_MAX + 4))
DESTINATIONS = {
    "one": (Payee(SHOPS[0]),),
    "shares": (Payee(SHOPS[0], "1"), Payee(SHOPS[1], "1")),
    "cap": (Payee(SHOPS[0], "", "3"), Payee(SHOPS[1])),
    "only-the-last-share": (*(Payee(shop, "1") for shop in SHOPS[:-1]), Payee(SHOPS[-1], "1000000")),
}


def store(id: bytes, debit: bytes, credit: bytes, amount: int, followed: bytes = b"") -> StoredTransfer:
    accounts = {"debit_account": debit, "credit_account": credit}
    return StoredTransfer(transfer=Transfer(id=id, amount={"low": amount}, followed=followed, **accounts))


@pytest.mark.parametrize("destinations", DESTINATIONS)
@pytest.mark.parametrize("sources", [(WALLET,), (GIFT, WALLET)], ids=["one-source", "two-sources"])
def test_every_new_payment_with_several_legs_is_recognized(sources: tuple[bytes, ...], destinations: str) -> None:
    assert DESTINATIONS_MAX == ACCOUNTS_MAX
    forms = (Terms, b"", False), (Terms, b"", True), (Terms, ESCROW, False), (Basket, b"", False)
    for (kind, via, is_reserved), keyed_legs in product(forms, (False, True)):
        terms = kind("10", sources, DESTINATIONS[destinations], via)
        legs = build_legs(terms, ID, 10, 0, is_reserved=is_reserved, keyed_legs=keyed_legs)
        chain = [store(leg.id, leg.debit, leg.credit, leg.amount) for leg in legs]
        assert is_payment(ID, chain) == (len(chain) > 1), (kind, via, is_reserved, keyed_legs)


def test_a_refund_is_recognized_after_any_number_of_conditions() -> None:
    conditions = [store(hash_label(ID, f"condition:{index}"), GIFT, WALLET, 1) for index in range(10)]
    second_id = hash_label(ID, str(original := id_of_name("fee")))
    legs = [store(ID, WALLET, SHOPS[0], 9, GIFT), store(second_id, WALLET, SHOPS[1], 1, original.bytes)]
    assert is_payment(ID, [*conditions, *legs])


def test_a_chain_with_unrelated_ids_is_no_payment() -> None:
    assert not is_payment(ID, [store(ID, WALLET, ESCROW, 10), store(id_of_name("other").bytes, ESCROW, SHOPS[0], 10)])
