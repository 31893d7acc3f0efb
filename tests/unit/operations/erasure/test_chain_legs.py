"""Tests which legs of a chain count as a customer's although they touch none of the customer's accounts."""

import pytest

from engine.core.conditions import CONDITION_FLAGS
from operations.erasure.chain_legs import divide_other_legs
from postingengine import Flag, id_of_name
from postingengine.common.leg_ids import hash_label
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer


def build_leg(number: int, text: str) -> StoredTransfer:
    debit, credit, description = (*text.split(), "")[:3]
    accounts = {"debit_account": debit.encode(), "credit_account": credit.encode()}
    return StoredTransfer(leg=number, transfer=Transfer(description=description, **accounts))


@pytest.mark.parametrize(
    ("chain", "copies", "others"),
    [
        pytest.param("ann escrow x, escrow shop x, shop fees y, escrow tax", [1], [2], id="her-payment"),
        pytest.param("ann escrow x, promo escrow x, escrow shop x", [1, 2], [], id="with-a-voucher"),
        pytest.param("shop escrow x, promo escrow y, escrow ann x", [0], [1], id="only-payee"),
        pytest.param("boss clearing x, clearing ann x, clearing bob x", [0, 2], [], id="payroll"),
        pytest.param("ann shop x, bob shop x", [1], [], id="shared-bill"),
        pytest.param("boss clearing x, clearing ann y, clearing bob z", [], [], id="payroll-with-own-texts"),
        pytest.param("ann bob x, bob cy x, cy ann x", [1], [], id="cycle"),
    ],
)
def test_legs_that_repeat_the_customers_texts_or_carry_her_money_are_selected(chain, copies, others) -> None:
    legs = [build_leg(*item) for item in enumerate(chain.split(", "))]
    assert [[leg.leg for leg in part] for part in divide_other_legs(legs, {b"ann"})] == [copies, others]


def test_the_other_legs_of_a_partly_redacted_payment_with_a_condition_are_copies() -> None:
    id, legs = id_of_name("order").bytes, [build_leg(*item) for item in enumerate(("a b", "ann shop", "gift shop x"))]
    legs[0].transfer.id, legs[1].transfer.id = hash_label(id, "condition:0"), id
    legs[0].transfer.flags.extend(map(int, Flag(CONDITION_FLAGS)))
    legs[1].redacted, legs[2].transfer.id = True, hash_label(id, "source:1")
    assert divide_other_legs(legs, {b"ann"}) == ([legs[2]], [])
