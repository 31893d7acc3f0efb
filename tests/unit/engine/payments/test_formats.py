"""Tests that stored terms and plans keep their bytes, because every later release must read them."""

from msgspec.structs import replace

from engine.payments.plans import Base, Change, Plan, decode_plan, encode_plan
from engine.payments.request_fields import Row
from engine.payments.terms import Basket, FeeRule, Payee, Terms, decode_terms, encode_terms, name_terms

TERMS = Terms("100", (b"S",), (Payee(b"A", "", "20"), Payee(b"B")), b"V", (-1, 0, 1))
TERMS_HEX = "95a331303091c401539293c40141a0a2323093c40142a0a0c4015693ff0001"
CHANGE = Change(3, ("30", ""), (b"P",), (0, True, False, False), 5, 9, (b"", "order"), 0, (b"", False))
PLAN = Plan(b"R", CHANGE, (Base(b"P", 2, 1),), (Row(b"leg", "r"),), 0, (Row(b"other"),), True, "0", "shop", b"K", 2)
PLAN_HEX = (
    "9dc40152990392a23330a091c401509400c3c2c2050992c400a56f726465720092c400c29193c4015002019192c4036c6567a17200"
    "9192c4056f74686572a0c3a130a473686f70c4014b02c2c2"
)


def test_terms_keep_their_bytes_and_their_name() -> None:
    assert (encode_terms(TERMS).hex(), decode_terms(bytes.fromhex(TERMS_HEX))) == (TERMS_HEX, TERMS)
    assert name_terms([(b"S", b"A", 20), (b"S", b"B", 80)]).hex() == "74740d1b1dae5fe3ff"


def test_a_basket_keeps_its_bytes() -> None:
    basket = Basket("9", (b"S",), (Payee(b"A", "7"), Payee(b"F", "2")), b"", (0, 1), ((FeeRule("1/10", "1"),),))
    encoded = "96a13991c401539293c40141a137a093c40146a132a0c400920001919192a4312f3130a131"
    assert (encode_terms(basket).hex(), decode_terms(bytes.fromhex(encoded))) == (encoded, basket)


def test_a_plan_keeps_its_bytes() -> None:
    assert (encode_plan(PLAN).hex(), decode_plan(bytes.fromhex(PLAN_HEX))) == (PLAN_HEX, PLAN)


def test_a_successor_keeps_its_bytes_and_its_name() -> None:
    successor, encoded = replace(PLAN, has_alternatives=True, is_replanned=True), PLAN_HEX[:-4] + "c3c3"
    assert (encode_plan(successor).hex(), decode_plan(bytes.fromhex(encoded))) == (encoded, successor)
    assert replace(PLAN, request=bytes(range(16))).successor.hex() == "90eabef4ba328524b26e662044ddf7a2"
