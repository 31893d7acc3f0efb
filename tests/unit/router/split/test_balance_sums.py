"""Tests the sums that a router reports for the buckets of a split account."""

from postingengine.common.amounts import int128, signed, uint128, unsigned
from postingengine.v1.account_pb2 import Balances
from router.split.reads import sum_balances


def build_balances(debits: int, credits: int) -> Balances:
    balance = int128(credits - debits)
    return Balances(debits_posted=uint128(debits), credits_posted=uint128(credits), balance=balance, available=balance)


def test_moves_between_buckets_change_the_balance_but_not_the_posted_totals() -> None:
    total = sum_balances([build_balances(10, 100), build_balances(5, 0)], moves=[build_balances(30, 0)])
    assert (unsigned(total.debits_posted), unsigned(total.credits_posted)) == (15, 100)
    assert (signed(total.balance), signed(total.available)) == (55, 55)
