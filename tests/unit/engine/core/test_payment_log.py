"""Tests the rules and the stored format of the payment log."""

from engine.core import payment_log
from engine.core.payment_log import APPENDED, OPEN_PLANS, AppendPlan, Entry, Finish, SetFact

PAYMENT, FIRST, SECOND = b"P" * 16, b"1" * 16, b"2" * 16


def apply(table: dict[bytes, bytes], *entries: Entry) -> list[bytes]:
    writes, results = payment_log.apply_entries(payment_log.encode_entries(entries), 7, table.get)
    for key, value in writes.items():
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value
    return results.values


def test_the_first_value_of_a_fact_stays() -> None:
    table = {}
    assert apply(table, SetFact(PAYMENT, b"t", b"a"), SetFact(PAYMENT, b"t", b"b")) == [b"a", b"a"]
    assert apply(table, SetFact(PAYMENT, b"t", b"c"), SetFact(PAYMENT, b"u", b"d")) == [b"a", b"d"]


def test_only_one_plan_gets_a_version_and_a_request_keeps_its_first_plan() -> None:
    table = {}
    assert apply(table, AppendPlan(PAYMENT, 0, FIRST, b"a"), AppendPlan(PAYMENT, 0, SECOND, b"b")) == [APPENDED, b""]
    assert apply(table, AppendPlan(PAYMENT, 1, FIRST, b"c"), AppendPlan(PAYMENT, 1, SECOND, b"d")) == [b"a", APPENDED]
    assert payment_log.read_version(table.get, PAYMENT) == 2


def test_a_late_finish_leaves_the_next_plan_open() -> None:
    table = {}
    apply(table, AppendPlan(PAYMENT, 0, FIRST, b"a"), AppendPlan(PAYMENT, 1, SECOND, b"b"), Finish(PAYMENT, 0, FIRST))
    assert payment_log.decode_open_plan(table[OPEN_PLANS + PAYMENT]).request == SECOND
    apply(table, Finish(PAYMENT, 1, SECOND))
    assert OPEN_PLANS + PAYMENT not in table


def test_a_dropped_plan_frees_its_request_but_never_its_version() -> None:
    table = {}
    apply(table, AppendPlan(PAYMENT, 0, FIRST, b"a"), Finish(PAYMENT, 0, FIRST, b"a"))
    assert apply(table, AppendPlan(PAYMENT, 0, FIRST, b"a"), AppendPlan(PAYMENT, 1, FIRST, b"b")) == [b"", APPENDED]
    apply(table, Finish(PAYMENT, 0, FIRST, b"a"))
    assert payment_log.read_plan(table.get, PAYMENT, FIRST) == b"b"


def test_the_entries_and_the_table_keep_their_released_bytes() -> None:
    table, entries = {}, [SetFact(b"P", b"t", b"a"), AppendPlan(b"P", 0, b"R", b"b"), Finish(b"P", 1, b"R")]
    payload = bytes.fromhex("93 9401c40150c40174c40161 9502c4015000c40152c40162 9503c4015001c40152c400")
    assert payment_log.encode_entries(entries) == payload
    apply(table, *entries)
    assert table == {b"pPft": b"a", b"pPv": bytes(7) + b"\x01", b"pPrR": b"b", b"oP": b"\x93\x00\xc4\x01R\x07"}
