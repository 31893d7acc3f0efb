"""Scenarios that every client must pass. docs/internals/conformance.md describes the commands."""

import itertools
import math
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final

import pytest

from postingengine import (
    Account,
    AccountFlag,
    Client,
    Kind,
    Transfer,
    id_of_name,
    leg_id,
    new_id,
    refund_in_proportion,
    whole_units,
)
from tests.conformance.conftest import Accounts
from tests.conformance.driver import Driver, Json
from tests.conformance.proxy import LossyProxy
from tests.conformance.vectors import REFUNDS, SPLITS
from tests.support.ports import free_address
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.long

ID_OF_ALICE: Final = "a6d7c987-4b9c-8022-8912-50fd349ace59"
MORE_THAN_A_PAGE: Final = 1001
SHORT_TIMEOUT_MS: Final = 3000
UNUSED_CODES: Final = itertools.count(1000)


def transfer(debit: str, credit: str, amount: str, **fields: object) -> Json:
    return {"id": str(new_id()), "debit": debit, "credit": credit, "amount": amount, "ledger": "EUR", **fields}


def dependent(original: Json, **fields: object) -> Json:
    """Return the fields of a commit, release, adjustment or reversal."""
    return {"id": str(new_id()), "original": original, **fields}


def result(request: Json, outcome: str = "POSTED", *, replayed: bool = False) -> Json:
    return {"id": request["id"], "outcome": outcome, "replayed": replayed}


def without_extra_fields(actual: Any, expected: Any) -> Any:
    if isinstance(actual, dict) and isinstance(expected, dict) and expected.keys() <= actual.keys():
        return {name: without_extra_fields(actual[name], value) for name, value in expected.items()}
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return [without_extra_fields(*pair) for pair in zip(actual, expected, strict=True)]
    return actual


def check(response: Json, expected: Json) -> None:
    """Assert that a response has the expected fields. It may have others too."""
    assert without_extra_fields(response, expected) == expected, response.get("message", "")


def post(driver: Driver, debit: str, credit: str, amount: str, **fields: object) -> Json:
    """Post a new transfer that must succeed, and return it."""
    payment = transfer(debit, credit, amount, **fields)
    check(driver.call("post", transfer=payment), result(payment))
    return payment


def check_balance(driver: Driver, account: str, posted: str, **fields: str) -> None:
    check(driver.call("balance", account=account), {"balance": {"posted": posted, **fields}})


def test_every_client_derives_the_same_id_from_a_name(driver: Driver, accounts: Accounts, observer: Client) -> None:
    observer.create_account(Account(uuid.UUID(ID_OF_ALICE), "EUR"))
    payment = post(driver, accounts.bank, "name:alice", "1.00")
    check(driver.call("lookup", id=payment["id"]), {"transfer": {"credit": ID_OF_ALICE}})

    # The two spellings differ in Unicode normalization. The name is longer than one block of the hash function.
    composed, decomposed = (f"{name} 注文 🧾/{accounts.bank * 4}" for name in ("Zo\u00eb", "Zoe\u0308"))
    expected = {"id": str(id_of_name(composed))}
    for name, replayed in ((composed, False), (decomposed, True)):
        response = driver.call("post", transfer=transfer(accounts.bank, accounts.shop, "1.00", id=f"name:{name}"))
        check(response, result(expected, replayed=replayed))


def test_lookup_finds_a_transfer_whichever_account_it_names(driver: Driver, accounts: Accounts) -> None:
    payment = post(driver, accounts.bank, accounts.shop, "1.00")
    for account in (accounts.bank, accounts.shop, str(new_id())):
        check(driver.call("lookup", id=payment["id"], account=account), {"transfer": {"credit": accounts.shop}})


def test_every_client_derives_the_same_id_from_a_placement_key(driver: Driver, accounts: Accounts) -> None:
    name = f"savings~{accounts.bank}"
    payment = transfer(accounts.bank, accounts.shop, "1.00", id=f"key:Zoe\u0308~{name}")
    check(driver.call("post", transfer=payment), result({"id": str(id_of_name(name, key="Zo\u00eb"))}))


@pytest.mark.parametrize(
    ("amount", "minor", "shown"),
    [
        ("0.07", 7, "0.07"),
        ("5000", 500_000, "5000.00"),
        ("184467440737095516.16", 2**64, "184467440737095516.16"),
        ("850705917302346158658436518579420528.7", 2**126 + 6, "850705917302346158658436518579420528.70"),
    ],
    ids=["cents", "no-decimals", "65-bits", "127-bits"],
)
def test_amounts_and_negative_balances_are_exact(
    driver: Driver, accounts: Accounts, observer: Client, amount: str, minor: int, shown: str
) -> None:
    payment = post(driver, accounts.bank, accounts.alice, amount)
    assert observer.balance(uuid.UUID(accounts.alice)).posted == minor
    check_balance(driver, accounts.alice, shown, available=shown)
    check_balance(driver, accounts.bank, f"-{shown}")
    check(driver.call("lookup", id=payment["id"]), {"transfer": {"moved": shown}})
    check(driver.call("statement", account=accounts.bank), {"entries": [{"amount": shown, "balance": f"-{shown}"}]})
    check(driver.call("events", account=accounts.bank, count=1), {"events": [{"amount": shown}]})


def test_an_invalid_transfer_is_rejected_and_leaves_its_id_unused(driver: Driver, accounts: Accounts) -> None:
    payment = transfer(accounts.bank, accounts.shop, "1.00")
    mistakes = [{"amount": amount} for amount in ("0.001", "-1.00", "0", str(2**128))] + [{"credit": accounts.bank}]
    for mistake in mistakes:
        check(driver.call("post", transfer=payment | mistake), {"error": "invalid"})
    check(driver.call("post", transfer=payment), result(payment))


def test_a_retry_returns_the_stored_outcome(driver: Driver, accounts: Accounts) -> None:
    payment = post(driver, accounts.bank, accounts.shop, "12.50")
    check(driver.call("post", transfer=payment), result(payment, replayed=True))
    check_balance(driver, accounts.shop, "12.50")
    account = {"id": accounts.shop, "ledger": "EUR", "no_overdraft": False}
    check(driver.call("create_account", **account), result(account, "ACCOUNT_CREATED", replayed=True))


def test_reusing_a_transfer_id_with_a_different_amount_is_a_conflict(driver: Driver, accounts: Accounts) -> None:
    payment = post(driver, accounts.bank, accounts.shop, "12.50")
    response = driver.call("post", transfer=payment | {"amount": "12.51"})
    check(response, {"id": payment["id"], "outcome": "ID_REUSED_WITH_DIFFERENT_AMOUNT"})
    check_balance(driver, accounts.shop, "12.50")


def test_refused_transfer_stays_refused_on_retry_after_the_account_is_funded(
    driver: Driver, accounts: Accounts
) -> None:
    payment = transfer(accounts.alice, accounts.shop, "5.00")
    check(driver.call("post", transfer=payment), result(payment, "INSUFFICIENT_FUNDS"))
    post(driver, accounts.bank, accounts.alice, "5.00")
    check(driver.call("post", transfer=payment), result(payment, "INSUFFICIENT_FUNDS", replayed=True))
    check(driver.call("lookup", id=payment["id"]), {"transfer": {"outcome": "INSUFFICIENT_FUNDS", "moved": "0.00"}})
    check_balance(driver, accounts.alice, "5.00")


def test_the_transfers_of_a_batch_have_independent_outcomes(driver: Driver, accounts: Accounts) -> None:
    earlier = post(driver, accounts.bank, accounts.alice, "10.00")
    too_large, payment = (transfer(accounts.alice, accounts.shop, amount) for amount in ("99.00", "4.00"))
    expected = [result(too_large, "INSUFFICIENT_FUNDS"), result(earlier, replayed=True), result(payment)]
    check(driver.call("batch", transfers=[too_large, earlier, payment]), {"results": expected})
    check_balance(driver, accounts.alice, "6.00")


def test_a_chain_posts_all_of_its_legs_or_none(driver: Driver, accounts: Accounts) -> None:
    legs = [transfer(accounts.bank, accounts.alice, "10.00"), transfer(accounts.alice, accounts.shop, "10.01")]
    expected = [result(legs[0], "CHAIN_FAILED"), result(legs[1], "INSUFFICIENT_FUNDS")]
    check(driver.call("chain", transfers=legs), {"results": expected})
    check_balance(driver, accounts.alice, "0.00")

    legs = [transfer(accounts.bank, accounts.alice, "10.00"), transfer(accounts.alice, accounts.shop, "9.00")]
    for replayed in (False, True):
        check(driver.call("chain", transfers=legs), {"results": [result(leg, replayed=replayed) for leg in legs]})
    check_balance(driver, accounts.alice, "1.00")


@pytest.mark.parametrize(
    ("op", "fields", "state", "committed", "left"),
    [
        ("commit", {}, "COMMITTED", "40.00", "60.00"),
        ("commit", {"amount": "4.00"}, "COMMITTED", "4.00", "96.00"),
        ("release", {}, "RELEASED", "0.00", "100.00"),
    ],
    ids=["commit-all", "commit-part", "release"],
)
def test_reservation_ends_only_once_and_lookup_shows_its_final_state(
    driver: Driver, accounts: Accounts, op: str, fields: Json, state: str, committed: str, left: str
) -> None:
    post(driver, accounts.bank, accounts.alice, "100.00")
    reservation = transfer(accounts.alice, accounts.shop, "40.00")
    check(driver.call("reserve", transfer=reservation), result(reservation))
    check_balance(driver, accounts.alice, "100.00", available="60.00")
    expected = {"kind": "RESERVE", "state": "OPEN", "committed": "0.00", "remaining": "40.00"}
    check(driver.call("lookup", id=reservation["id"]), {"transfer": expected})

    ending, late_commit = dependent(reservation, **fields), dependent(reservation)
    for replayed in (False, True):
        check(driver.call(op, **ending), result(ending, replayed=replayed))
    check(driver.call("commit", **late_commit), result(late_commit, f"RESERVATION_ALREADY_{state}"))
    check_balance(driver, accounts.alice, left, available=left)
    check_balance(driver, accounts.shop, committed)
    expected = {"state": state, "committed": committed, "remaining": "0.00"}
    check(driver.call("lookup", id=reservation["id"]), {"transfer": expected})


def test_reservation_can_be_increased_and_decreased_and_keeps_its_id(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    post(driver, accounts.bank, accounts.alice, "50.00")
    hold = transfer(accounts.alice, accounts.shop, "40.00")
    check(driver.call("reserve", transfer=hold), result(hold))
    tip = dependent(hold, amount="46.00", expires_after_s=3600)
    too_large, discount = dependent(hold, amount="50.01"), dependent(hold, amount="44.00")
    check(driver.call("adjust", **tip), result(tip))
    check(driver.call("adjust", **too_large), result(too_large, "INSUFFICIENT_FUNDS"))
    check_balance(driver, accounts.alice, "50.00", available="4.00")
    check(driver.call("adjust", **discount), result(discount))
    check(driver.call("adjust", **tip), result(tip, replayed=True) | {"moved": "46.00"})

    (stored,) = observer.transfers([uuid.UUID(hold["id"])])
    expires_at = f"{datetime.fromtimestamp(stored.expires_at // 10**9, UTC):%Y-%m-%dT%H:%M:%SZ}"
    expected = {"state": "OPEN", "moved": "40.00", "total": "44.00", "remaining": "44.00", "expires_at": expires_at}
    check(driver.call("lookup", id=hold["id"]), {"transfer": expected})
    check(driver.call("lookup", id=tip["id"]), {"transfer": {"kind": "ADJUST", "moved": "46.00"}})
    events = [{"amount": "46.00", "adjusted_by": "6.00"}, {"amount": "44.00", "adjusted_by": "-2.00"}]
    check(driver.call("events", account=accounts.shop, count=2, kind="ADJUST"), {"events": events})
    check(driver.call("commit", **dependent(hold)), {"moved": "44.00"})


def test_transfer_result_includes_the_moved_amount_and_on_request_the_resulting_balances(
    driver: Driver, accounts: Accounts
) -> None:
    top_up = transfer(accounts.bank, accounts.alice, "10.00", balances=True)
    hold = transfer(accounts.alice, accounts.shop, "4.00")
    legs = [transfer(accounts.alice, accounts.shop, amount, balances=True) for amount in ("1.00", "2.00")]
    commit = dependent(hold)
    after_legs = [
        {"moved": "1.00", "debit_balance": "5.00", "credit_balance": "5.00"},
        {"moved": "2.00", "debit_balance": "3.00", "credit_balance": "7.00"},
    ]
    # The second round consists of retries, after the balances have changed.
    for _ in range(2):
        expected = {"moved": "10.00", "debit_balance": "-10.00", "credit_balance": "10.00"}
        check(driver.call("post", transfer=top_up), expected)
        check(driver.call("reserve", transfer=hold), {"moved": "4.00"})
        response = driver.call("commit", **commit)
        assert (response.get("moved"), response.get("debit_balance")) == ("4.00", None)
        check(driver.call("chain", transfers=legs), {"results": after_legs})


def test_a_retried_reversal_refunds_once(driver: Driver, accounts: Accounts) -> None:
    payment = post(driver, accounts.bank, accounts.shop, "10.00")
    refund, too_large, rest = dependent(payment, amount="4.00"), dependent(payment, amount="6.01"), dependent(payment)
    for replayed in (False, True):
        check(driver.call("reverse", **refund), result(refund, replayed=replayed))
    check_balance(driver, accounts.shop, "6.00")
    check(driver.call("reverse", **too_large), result(too_large, "AMOUNT_EXCEEDS_ORIGINAL"))
    for replayed in (False, True):
        check(driver.call("reverse", **rest), result(rest, replayed=replayed))
    check_balance(driver, accounts.shop, "0.00")


def test_a_lookup_finds_a_transfer_and_reports_unknown_ids(driver: Driver, accounts: Accounts) -> None:
    payment = post(driver, accounts.bank, accounts.shop, "2.50")
    expected = {"id": payment["id"], "debit": accounts.bank, "credit": accounts.shop, "moved": "2.50"}
    check(driver.call("lookup", id=payment["id"]), {"transfer": expected | {"kind": "POST", "outcome": "POSTED"}})
    check(driver.call("lookup", id=str(new_id())), {"transfer": None})
    check(driver.call("balance", account=str(new_id())), {"balance": None})


def test_a_statement_has_running_balances_and_value_dates(driver: Driver, accounts: Accounts) -> None:
    value_date = "2031-03-01T12:30:00Z"
    sale = post(driver, accounts.bank, accounts.shop, "3.00", effective_at=value_date)
    payout = post(driver, accounts.shop, accounts.alice, "4.25")
    expected = [
        {"id": sale["id"], "side": "CREDIT", "amount": "3.00", "balance": "3.00", "effective_at": value_date},
        {"id": payout["id"], "side": "DEBIT", "amount": "4.25", "balance": "-1.25"},
    ]
    check(driver.call("statement", account=accounts.shop), {"entries": expected})
    check(driver.call("statement", account=accounts.shop, newest_first=True), {"entries": expected[::-1]})


def test_a_search_finds_transfers_by_reference_or_account(driver: Driver, accounts: Accounts) -> None:
    reference = f"Lohn März & Co {accounts.bank}"
    first = post(driver, accounts.bank, accounts.shop, "1.00", reference=reference)
    other = post(driver, accounts.bank, accounts.alice, "2.00")
    last = post(driver, accounts.bank, accounts.alice, "3.00", reference=reference)
    check(driver.call("search", reference=reference), {"transfers": [{"id": first["id"]}, {"id": last["id"]}]})
    check(driver.call("search", account=accounts.alice), {"transfers": [{"id": other["id"]}, {"id": last["id"]}]})


def test_capture_and_its_refund_inherit_the_reservations_reference(driver: Driver, accounts: Accounts) -> None:
    reference = f"order {accounts.bank}"
    hold = transfer(accounts.bank, accounts.shop, "5.00", reference=reference)
    check(driver.call("reserve", transfer=hold), result(hold))
    capture = dependent(hold, amount="3.00")
    check(driver.call("commit", **capture), result(capture))
    refund = dependent(transfer(accounts.bank, accounts.shop, "3.00", id=capture["id"]), amount="1.00")
    check(driver.call("reverse", **refund), result(refund))
    expected = [{"id": request["id"]} for request in (hold, capture, refund)]
    check(driver.call("search", reference=reference), {"transfers": expected})
    entries = [entry | {"reference": reference} for entry in expected[1:]]
    check(driver.call("statement", account=accounts.shop), {"entries": entries})


def test_a_search_finds_transfers_by_code_and_time(driver: Driver, accounts: Accounts, observer: Client) -> None:
    code = next(UNUSED_CODES)
    pairs = [(accounts.bank, accounts.shop), (accounts.bank, accounts.alice), (accounts.shop, accounts.bank)]
    results = [
        observer.post(uuid.UUID(debit), uuid.UUID(credit), 1, ledger=1, id=new_id(), code=code)
        for debit, credit in pairs
    ]
    post(driver, accounts.bank, accounts.shop, "1.00")
    expected = [{"id": str(posted.uuid)} for posted in results]
    check(driver.call("search", code=code, since="2020-01-01T00:00:00Z"), {"transfers": expected})
    check(driver.call("search", code=code, since="2200-01-01T00:00:00Z"), {"transfers": []})


def test_lookup_by_the_id_of_any_leg_returns_the_whole_linked_chain(driver: Driver, accounts: Accounts) -> None:
    legs = [transfer(accounts.bank, accounts.alice, "2.00"), transfer(accounts.alice, accounts.shop, "1.50")]
    check(driver.call("chain", transfers=legs), {"results": [result(leg) for leg in legs]})
    expected = [{"id": leg["id"], "moved": leg["amount"], "outcome": "POSTED"} for leg in legs]
    for leg in legs:
        check(driver.call("lookup_chain", id=leg["id"]), {"transfers": expected})
    assert driver.call("lookup_chain", id=str(new_id())) == {"transfers": None}


def test_a_name_search_ignores_case_and_accents_and_finds_any_word(driver: Driver, observer: Client) -> None:
    word = f"w{new_id().hex}"
    names = {"zoe": f"Zo\u00eb {word}", "shop": f"{word} Caf\u00e9"}
    ids = {key: new_id() for key in names}
    observer.create_accounts(Account(ids[key], "EUR", name=name) for key, name in names.items()).results()
    for pattern, keys in ((f"ZOE {word}", ["zoe"]), (f"{word} cafe*", ["shop"]), (f"*{word}", ["zoe", "shop"])):
        expected = [{"id": str(ids[key]), "name": names[key]} for key in keys]
        found = driver.call("find_accounts", name=pattern)["accounts"]
        check({"accounts": sorted(found, key=lambda account: account["id"])}, {"accounts": expected})


def test_metadata_is_stored_searchable_and_compared_on_retry(driver: Driver, accounts: Accounts) -> None:
    order = {"order": accounts.bank}
    pairs = order | {"K\u00e4ufer \U0001f9fe": 'a=b & "c"', "note": ""}
    payment = post(driver, accounts.bank, accounts.shop, "1.00", metadata=pairs)
    other = post(driver, accounts.bank, accounts.alice, "2.00", metadata=order)
    reordered = payment | {"metadata": dict(reversed(pairs.items()))}
    check(driver.call("post", transfer=reordered), result(payment, replayed=True))
    check(
        driver.call("post", transfer=payment | {"metadata": order}), {"outcome": "ID_REUSED_WITH_DIFFERENT_REFERENCE"}
    )
    for mistake in ({"a=b": "c"}, {"order": "x" * 501}, {str(number): "" for number in range(21)}):
        invalid = transfer(accounts.bank, accounts.shop, "1.00", metadata=mistake)
        check(driver.call("post", transfer=invalid), {"error": "invalid"})

    expected = {"id": payment["id"], "metadata": pairs}
    check(driver.call("lookup", id=payment["id"]), {"transfer": expected})
    check(driver.call("statement", account=accounts.shop), {"entries": [expected]})
    check(driver.call("events", account=accounts.shop, count=1), {"events": [expected]})
    check(driver.call("search", metadata=pairs), {"transfers": [expected]})
    check(driver.call("search", metadata=order), {"transfers": [expected, {"id": other["id"]}]})


def test_account_update_replaces_the_description_or_metadata_and_keeps_other_settings(
    driver: Driver, observer: Client
) -> None:
    id = new_id()
    first, second = {"customer": str(id), "tier": "basic"}, {"customer": str(id), "region": "north"}
    response = driver.call("create_account", id=str(id), ledger="EUR", no_overdraft=True, metadata=first)
    check(response, {"outcome": "ACCOUNT_CREATED"})
    assert observer.update_account(observer.account(id).changed(frozen=True, overdraft_limit=500)).posted
    for change, metadata in (({"description": "Main wallet"}, first), ({"metadata": second}, second)):
        check(
            driver.call("update_account", id=str(new_id()), account=str(id), **change), {"outcome": "ACCOUNT_UPDATED"}
        )
        expected = {"id": str(id), "description": "Main wallet", "metadata": metadata}
        check(driver.call("find_accounts", metadata=metadata), {"accounts": [expected]})
    check(driver.call("find_accounts", metadata=first), {"accounts": []})
    driver.call("update_account", id=str(new_id()), account=str(id), metadata={})
    state = observer.account(id)
    assert (state.metadata, state.overdraft_limit, AccountFlag.FROZEN in state.flags) == ({}, 500, True)
    changes = [(None, None), ("Main wallet", None), (None, second), (None, {})]
    expected_events = [{"new_description": description, "metadata": metadata} for description, metadata in changes]
    check(driver.call("events", account=str(id), count=4, kind="UPDATE_ACCOUNT"), {"events": expected_events})


def test_totals_add_up_accounts_by_name_or_code(driver: Driver, accounts: Accounts, observer: Client) -> None:
    code, ann, ben = next(UNUSED_CODES), new_id(), new_id()
    sellers = [Account(id, "EUR", name=f"Sellers {accounts.bank}:{id}", code=code) for id in (ann, ben)]
    observer.create_accounts(sellers).results()
    post(driver, accounts.bank, str(ann), "2.50")
    post(driver, str(ben), accounts.shop, "184467440737095516.16")
    sums = {"debit_balance": "184467440737095516.16", "credit_balance": "2.50", "balance": "-184467440737095513.66"}
    for criteria in ({"name": f"Sellers {accounts.bank}:*"}, {"code": code}):
        check(driver.call("totals", **criteria), {"ledgers": [{"ledger": "EUR", "accounts": 2, **sums}]})
    check(driver.call("totals", code=code, at="2020-01-01T00:00:00Z"), {"ledgers": []})


def test_totals_can_have_a_line_per_account_code(driver: Driver, accounts: Accounts, observer: Client) -> None:
    prefix, cash, ann, ben = f"Books {accounts.bank}:", new_id(), new_id(), new_id()
    codes = {ann: 210, cash: 100, ben: 210}
    observer.create_accounts(
        Account(id, "EUR", name=f"{prefix}{id}", code=code) for id, code in codes.items()
    ).results()
    post(driver, str(cash), str(ann), "9.00")
    post(driver, str(ben), str(cash), "2.00")
    expected = [
        {"ledger": "EUR", "code": 100, "accounts": 1, "debit_balance": "7.00", "balance": "-7.00"},
        {"ledger": "EUR", "code": 210, "accounts": 2, "debit_balance": "2.00", "credit_balance": "9.00"},
    ]
    check(driver.call("totals", name=f"{prefix}*", by_code=True), {"codes": expected, "ledgers": [{"accounts": 3}]})


def update(driver: Driver, account: str, outcome: str = "ACCOUNT_UPDATED", **changes: object) -> None:
    check(driver.call("update_account", id=str(new_id()), account=account, **changes), {"outcome": outcome})


def check_refused(driver: Driver, debit: str, credit: str, amount: str, outcome: str) -> Json:
    """Post a new transfer that must be refused with this outcome, and return it."""
    payment = transfer(debit, credit, amount)
    check(driver.call("post", transfer=payment), result(payment, outcome))
    return payment


def test_a_block_stops_one_direction_but_not_the_capture_of_an_earlier_hold(driver: Driver, accounts: Accounts) -> None:
    hold = transfer(accounts.shop, accounts.bank, "4.00")
    check(driver.call("reserve", transfer=hold), result(hold))
    update(driver, accounts.shop, debit_block="Pf\u00e4ndung 17")
    update(driver, accounts.shop, description="An update keeps a block that it does not name")
    check_refused(driver, accounts.shop, accounts.bank, "1.00", "DEBITS_BLOCKED")
    post(driver, accounts.bank, accounts.shop, "1.00")
    check(driver.call("commit", **dependent(hold)), {"outcome": "POSTED"})

    update(driver, accounts.shop, debit_block="", credit_block="Sanctions check")
    check_refused(driver, accounts.bank, accounts.shop, "1.00", "CREDITS_BLOCKED")
    post(driver, accounts.shop, accounts.bank, "1.00")
    blocks = [("Pf\u00e4ndung 17", None), (None, None), ("", "Sanctions check")]
    events = [{"controls": {"debit_block": debits, "credit_block": credits}} for debits, credits in blocks]
    check(driver.call("events", account=accounts.shop, count=3, kind="UPDATE_ACCOUNT"), {"events": events})


def test_a_maximum_balance_and_a_balance_limit_can_be_set_on_an_account(driver: Driver, accounts: Accounts) -> None:
    wallet = str(new_id())
    fields = {"id": wallet, "ledger": "EUR", "no_overdraft": False, "metadata": {"customer": wallet}}
    check(driver.call("create_account", **fields, balance_max="150.00"), {"outcome": "ACCOUNT_CREATED"})
    check(driver.call("find_accounts", metadata={"customer": wallet}), {"accounts": [{"balance_max": "150.00"}]})
    check_refused(driver, accounts.bank, wallet, "150.01", "CREDIT_LIMIT_EXCEEDED")
    update(driver, wallet, balance_max="0.00")
    check_refused(driver, accounts.bank, wallet, "0.01", "CREDIT_LIMIT_EXCEEDED")
    post(driver, wallet, accounts.bank, "1.00")
    update(driver, wallet, "LIMIT_BELOW_USE", no_overdraft=True)

    update(driver, wallet, balance_max="none")
    post(driver, accounts.bank, wallet, "201.00")
    update(driver, wallet, no_overdraft=True)
    check_refused(driver, wallet, accounts.bank, "200.01", "INSUFFICIENT_FUNDS")
    changes = [("0.00", False), ("none", False), (None, True)]
    events = [{"controls": {"balance_max": maximum, "no_overdraft": is_added}} for maximum, is_added in changes]
    check(driver.call("events", account=wallet, count=3, kind="UPDATE_ACCOUNT"), {"events": events})


def test_a_closed_account_is_redacted_from_searches(driver: Driver, observer: Client) -> None:
    id, code = new_id(), next(UNUSED_CODES)
    observer.create_account(Account(id, "EUR", code=code, name=f"Ann {id}", metadata={"customer": str(id)}))
    check(driver.call("update_account", id=str(new_id()), account=str(id), redact=True), {"error": "invalid"})
    update(driver, str(id), closed=True)
    update(driver, str(id), redact=True)
    for criteria in ({"name": f"Ann {id}"}, {"metadata": {"customer": str(id)}}):
        check(driver.call("find_accounts", **criteria), {"accounts": []})
    closed = [
        account for account in driver.call("find_accounts", statuses=["CLOSED"])["accounts"] if account["id"] == str(id)
    ]
    check({"accounts": closed}, {"accounts": [{"name": "", "metadata": {}, "redacted": True}]})
    events = [{"controls": {"redacted": is_redacted}} for is_redacted in (False, True)]
    check(driver.call("events", account=str(id), count=2, kind="UPDATE_ACCOUNT"), {"events": events})


def test_a_search_finds_accounts_by_status_and_balance(driver: Driver, accounts: Accounts, observer: Client) -> None:
    ids, team = {name: str(new_id()) for name in ("rich", "overdrawn", "frozen", "blocked")}, {"team": accounts.bank}
    observer.create_accounts(Account(uuid.UUID(id), "EUR", overdraft_limit=500, metadata=team) for id in ids.values())
    post(driver, accounts.bank, ids["rich"], "100.00")
    post(driver, ids["overdrawn"], accounts.bank, "2.50")
    update(driver, ids["frozen"], frozen=True)
    update(driver, ids["blocked"], credit_block="Sanctions check")
    for criteria, names in (
        ({"statuses": ["FROZEN", "CREDITS_BLOCKED"]}, ["frozen", "blocked"]),
        ({"statuses": ["DEBITS_BLOCKED"]}, []),
        ({"statuses": ["ACTIVE"]}, ["rich", "overdrawn"]),
        ({"overdrawn": True}, ["overdrawn"]),
        ({"ledger": "EUR", "balance_min": "100.00"}, ["rich"]),
        ({"ledger": "EUR", "balance_max": "-2.50"}, ["overdrawn"]),
        ({"ledger": "EUR", "balance_min": "-2.49", "balance_max": "0.00"}, ["frozen", "blocked"]),
    ):
        found = driver.call("find_accounts", metadata=team, **criteria)["accounts"]
        assert {account["id"] for account in found} == {ids[name] for name in names}, criteria


def test_the_history_of_an_account_has_its_changes_and_declined_payments(driver: Driver, accounts: Accounts) -> None:
    wallet = str(new_id())
    driver.call("create_account", id=wallet, ledger="EUR", no_overdraft=True, debit_block="Identity check")
    blocked = check_refused(driver, wallet, accounts.shop, "1.00", "DEBITS_BLOCKED")
    update(driver, wallet, debit_block="")
    post(driver, accounts.bank, wallet, "1.00")
    too_large = check_refused(driver, wallet, accounts.bank, "1.01", "INSUFFICIENT_FUNDS")
    update(driver, wallet, frozen=True)
    expected = [
        {"version": 1, "changed": [], "debit_block": "Identity check"},
        {"version": 2, "changed": ["debit_block"], "debit_block": ""},
        {"version": 3, "changed": ["frozen"], "debit_block": None},
    ]
    response = driver.call("account_history", account=wallet)
    check(response, {"revisions": expected})
    assert all("127.0.0.1" in revision["caller"] for revision in response["revisions"])
    check(driver.call("account_history", account=wallet, newest_first=True), {"revisions": expected[::-1]})
    declined = [{"id": blocked["id"], "outcome": "DEBITS_BLOCKED"}, {"id": too_large["id"]}]
    check(driver.call("search", account=wallet, only_refusals=True), {"transfers": declined})


def test_a_client_reports_an_earlier_release_that_ignored_a_field(
    driver: Driver, accounts: Accounts, proxy: LossyProxy, request: pytest.FixtureRequest
) -> None:
    proxy.is_older_release = True
    driver.connect(proxy.address)
    new_account = {"id": str(new_id()), "ledger": "EUR", "no_overdraft": False, "balance_max": "1.00"}
    calls = [
        ("create_account", new_account),
        ("update_account", {"id": str(new_id()), "account": accounts.shop, "debit_block": "Court order"}),
        ("update_account", {"id": str(new_id()), "account": accounts.shop, "debit_block": ""}),
        ("update_account", {"id": str(new_id()), "account": accounts.shop, "no_overdraft": True}),
        ("find_accounts", {"overdrawn": True}),
        ("search", {"account": accounts.shop, "only_refusals": True}),
        ("statement", {"account": accounts.shop, "newest_first": True}),
    ]
    totals = {"name": new_account["id"], "by_code": True}
    if request.node.callspec.params["running_driver"] in ("python", "http"):  # They add up the accounts themselves.
        check(driver.call("totals", **totals), {"codes": []})
    else:
        calls.append(("totals", totals))
    for op, fields in calls:
        response = driver.call(op, **fields)
        assert "error" in response, (op, fields)
        assert "upgrade the server" in response["message"], response
    update(driver, accounts.shop, frozen=True)
    check(driver.call("statement", account=accounts.shop), {"entries": []})


def list_legs(observer: Client, response: Json) -> list[tuple[str, str]]:
    """Return the credit account and the amount of each transfer that a command has posted."""
    assert {result["outcome"] for result in response.get("results", ())} == {"POSTED"}, response
    stored = observer.transfers([uuid.UUID(result["id"]) for result in response["results"]])
    return [(str(leg.transfer.credit), str(whole_units(leg.moved, 2))) for leg in stored]


def split(debit: str, amount: str, shares: dict[str, str], by: str = "shares", **fields: str) -> Json:
    """Return the fields of a split payment."""
    parts = [{"credit": credit, "share": share} for credit, share in shares.items()]
    return {"id": str(new_id()), "debit": debit, "amount": amount, "ledger": "EUR", "parts": parts, "by": by, **fields}


def test_a_split_payment_is_rounded_the_same_way_in_every_client(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    payees = [str(new_id()) for _ in range(3)]
    observer.create_accounts(Account(uuid.UUID(payee), "EUR") for payee in payees).results()
    for vector in SPLITS:
        remainder = {} if vector.remainder_to is None else {"remainder_to": payees[vector.remainder_to]}
        shares = dict(zip(payees, vector.shares, strict=False))
        request = split(accounts.bank, vector.amount, shares, vector.by, **remainder)
        response = driver.call("split", **request)
        if vector.parts is None:
            check(response, {"error": "invalid"})
            continue
        expected = [(payees[index], amount) for index, amount in vector.parts.items()]
        assert list_legs(observer, response) == expected, vector
        order = uuid.UUID(request["id"])
        ids = [order, *(leg_id(order, str(index)) for index in range(1, len(expected)))]
        check(driver.call("split", **request), {"results": [result({"id": str(id)}, replayed=True) for id in ids]})


def test_a_proportional_refund_is_the_same_chain_in_every_client(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    for vector in REFUNDS:
        ids = {name: new_id() for leg in vector.legs for name in leg[:2]}
        observer.create_accounts(Account(id, "EUR") for id in ids.values()).results()
        references = itertools.cycle([f"Bestellung M\u00e4rz {accounts.bank}", new_id(), ""])
        legs = [
            Transfer(ids[debit], ids[credit], Decimal(amount), "EUR", reference=next(references))
            for debit, credit, amount in vector.legs
        ]
        any_leg, refunded = observer.post_chain(legs)[-1].uuid, Decimal(0)
        for amount, expected in vector.refunds:
            id = new_id()
            response = driver.call("refund", id=str(id), leg=str(any_leg), amount=amount, refunded_before=str(refunded))
            if expected is None:
                check(response, {"error": "invalid"})
                continue
            assert [moved for _, moved in list_legs(observer, response)] == expected, (vector, amount)
            # The Python client's retry is a replay only if every field of every reversal is equal.
            stored = observer.chain(any_leg)
            retry = refund_in_proportion(stored, Decimal(amount), id=id, refunded_before=refunded, scale=2)
            assert {(leg.outcome.name, leg.replayed) for leg in observer.post_chain(retry)} == {("POSTED", True)}
            refunded += Decimal(amount)
        assert {balance.posted for balance in observer.balances(list(ids.values()))} == {0}


@pytest.fixture
def sources(driver: Driver, accounts: Accounts, observer: Client) -> list[str]:
    """Three accounts that cannot overdraw, in both groups, with 3.00, nothing and 10.00."""
    promo, empty = observer.ids_near(uuid.UUID(accounts.shop), 2)
    limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    observer.create_accounts(Account(id, "EUR", flags=limit) for id in (promo, empty)).results()
    post(driver, accounts.bank, str(promo), "3.00")
    post(driver, accounts.bank, accounts.alice, "10.00")
    return [str(promo), str(empty), accounts.alice]


def source_results(request: Json, *amounts: str, replayed: bool = False) -> Json:
    """Return the expected response to a command on several sources."""
    ids = [
        request["id"],
        *(str(leg_id(uuid.UUID(request["id"]), f"source:{index}")) for index in range(1, len(amounts))),
    ]
    results = [result({"id": id}, replayed=replayed) | {"moved": moved} for id, moved in zip(ids, amounts, strict=True)]
    return {"results": results}


def test_multi_source_payment_drains_its_funding_accounts_in_order(
    driver: Driver, accounts: Accounts, sources: list[str], observer: Client
) -> None:
    too_large, payment = (transfer(sources[0], accounts.shop, amount, reference="A-1") for amount in ("13.01", "5.00"))
    response = driver.call("post_from", sources=sources, transfer=too_large)
    check(response.get("results", [response])[-1], {"outcome": "INSUFFICIENT_FUNDS"})
    for mistake in ([], [sources[0], sources[0]]):
        check(driver.call("post_from", sources=mistake, transfer=payment), {"error": "invalid"})
    for replayed in (False, True):
        response = driver.call("post_from", sources=sources, transfer=payment)
        check(response, source_results(payment, "3.00", "0.00", "2.00", replayed=replayed))
        post(driver, accounts.bank, sources[0], "9.00")
    id, shop = uuid.UUID(payment["id"]), uuid.UUID(accounts.shop)
    retry = observer.post_from([*map(uuid.UUID, sources)], shop, 500, ledger="EUR", id=id, reference="A-1")
    assert [(leg.posted, leg.replayed) for leg in retry] == [(True, True)] * 3
    check_balance(driver, accounts.shop, "5.00")


@pytest.mark.parametrize(
    ("op", "fields", "amounts", "paid", "left"),
    [
        ("commit_from", {}, ("3.00", "0.00", "5.00"), "8.00", "5.00"),
        ("commit_from", {"amount": "4.00"}, ("3.00", "0.00", "1.00"), "4.00", "9.00"),
        ("commit_from", {"amount": "2.00"}, ("2.00", "0.00", "5.00"), "2.00", "10.00"),
        ("release_from", {}, ("3.00", "0.00", "5.00"), "0.00", "10.00"),
    ],
    ids=["commit-all", "commit-part", "commit-first-source", "release"],
)
def test_hold_on_several_funding_accounts_is_captured_or_released_in_one_call(
    driver: Driver,
    accounts: Accounts,
    sources: list[str],
    op: str,
    fields: Json,
    amounts: tuple[str, ...],
    paid: str,
    left: str,
) -> None:
    hold = transfer(sources[0], accounts.shop, "8.00")
    check(driver.call("reserve_from", sources=sources, transfer=hold), source_results(hold, "3.00", "0.00", "5.00"))
    ending = {"id": str(new_id()), "hold": hold["id"], **fields}
    for replayed in (False, True):
        check(driver.call(op, **ending), source_results(ending, *amounts, replayed=replayed))
    check_balance(driver, accounts.shop, paid)
    check_balance(driver, accounts.alice, left, available=left)
    check(driver.call("lookup_chain", id=hold["id"]), {"transfers": [{"remaining": "0.00"}] * 3})


def list_outcomes(response: Json) -> set[str]:
    """Return the outcomes of a chain, without those that another leg caused."""
    return {leg["outcome"] for leg in response.get("results", [response])} - {"CHAIN_FAILED"}


def reserve_in_python(observer: Client, sources: list[str], shop: str) -> list[Transfer]:
    """Reserve 3.00, nothing and 5.00, and return the reservations."""
    first, *_ = observer.reserve_from([*map(uuid.UUID, sources)], uuid.UUID(shop), 800, ledger="EUR")
    return [leg.transfer for leg in observer.chain(first.id)]


@pytest.mark.parametrize(
    ("change", "op", "fields", "amounts", "paid"),
    [
        (lambda legs: legs[1].release(), "commit_from", {}, ["3.00", "5.00"], "8.00"),
        (lambda legs: legs[0].release(), "release_from", {}, ["0.00", "5.00"], "0.00"),
        (lambda legs: legs[0].commit(), "commit_from", {"amount": "4.00"}, ["0.00", "4.00"], "7.00"),
        (
            lambda legs: legs[0].commit(100, keep_rest=True),
            "commit_from",
            {"amount": "4.00"},
            ["2.00", "0.00", "2.00"],
            "5.00",
        ),
        (lambda legs: legs[0].adjust(100), "commit_from", {"amount": "4.00"}, ["1.00", "0.00", "3.00"], "4.00"),
    ],
    ids=["empty-source-ended", "first-released", "first-committed", "first-partly-committed", "first-lowered"],
)
def test_multi_account_hold_can_be_ended_after_one_of_its_reservations_changed(
    driver: Driver,
    accounts: Accounts,
    sources: list[str],
    observer: Client,
    change: Callable[[list[Transfer]], Transfer],
    op: str,
    fields: Json,
    amounts: list[str],
    paid: str,
) -> None:
    legs = reserve_in_python(observer, sources, accounts.shop)
    assert observer.post_transfer(change(legs)).posted
    ending = {"id": str(new_id()), "hold": str(legs[0].id), **fields}
    for replayed in (False, True):
        check(driver.call(op, **ending), source_results(ending, *amounts, replayed=replayed))
    other_request = driver.call("commit_from", **ending | {"amount": "0.50"})
    assert any(outcome.startswith("ID_REUSED") for outcome in list_outcomes(other_request))
    assert list_outcomes(driver.call(op, **ending | {"id": str(new_id())})) == {
        "RESERVATION_ALREADY_COMMITTED" if op == "commit_from" else "RESERVATION_ALREADY_RELEASED"
    }
    check_balance(driver, accounts.shop, paid)
    assert [leg.remaining for leg in observer.chain(legs[0].id)] == [0, 0, 0]


def test_capture_above_the_held_amount_is_refused_and_stays_refused_after_the_hold_grows(
    driver: Driver, accounts: Accounts, sources: list[str], observer: Client
) -> None:
    first, *_ = reserve_in_python(observer, sources, accounts.shop)
    too_large = {"id": str(new_id()), "hold": str(first.id), "amount": "8.01"}
    assert list_outcomes(driver.call("commit_from", **too_large)) == {"AMOUNT_EXCEEDS_RESERVATION"}
    assert observer.post_transfer(first.adjust(100)).posted
    assert list_outcomes(driver.call("commit_from", **too_large)) == {"AMOUNT_EXCEEDS_RESERVATION"}
    assert observer.post_transfer(first.release()).posted
    everything = driver.call("commit_from", id=str(new_id()), hold=str(first.id))
    assert list_outcomes(everything) == {"RESERVATION_ALREADY_RELEASED"}
    check_balance(driver, accounts.shop, "0.00")


@pytest.mark.parametrize(
    ("first", "retries"),
    [({"amount": "4.00"}, ["0.50", "3.00", "9.00", None]), ({"amount": "2.00"}, ["4.00"]), ({}, ["8.00"])],
    ids=["two-sources", "one-source", "all"],
)
def test_a_capture_that_is_retried_with_another_amount_conflicts_on_the_amount(
    driver: Driver, accounts: Accounts, sources: list[str], observer: Client, first: Json, retries: list[str | None]
) -> None:
    capture = {"id": str(new_id()), "hold": str(reserve_in_python(observer, sources, accounts.shop)[0].id)}
    assert list_outcomes(driver.call("commit_from", **capture, **first)) == {"POSTED"}
    for amount in retries:
        retry = driver.call("commit_from", **capture, **({"amount": amount} if amount else {}))
        assert list_outcomes(retry) == {"ID_REUSED_WITH_DIFFERENT_AMOUNT"}, amount
    assert list_outcomes(driver.call("commit_from", **capture, **first)) == {"POSTED"}
    check_balance(driver, accounts.shop, first.get("amount", "8.00"))


def test_multi_account_capture_and_release_reject_a_chain_of_unrelated_reservations(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    bank, shop = uuid.UUID(accounts.bank), uuid.UUID(accounts.shop)
    first, _ = observer.post_chain([Transfer(bank, shop, amount, "EUR", Kind.RESERVE) for amount in (100, 200)])
    for op in ("commit_from", "release_from"):
        check(driver.call(op, id=str(new_id()), hold=str(first.id)), {"error": "invalid"})


def test_refund_of_a_partial_multi_account_capture_is_idempotent(
    driver: Driver, accounts: Accounts, sources: list[str], observer: Client
) -> None:
    first, *_ = reserve_in_python(observer, sources, accounts.shop)
    capture, *_ = observer.commit_from(first.id, 600)
    refund = {"id": str(new_id()), "leg": str(capture.id), "amount": "0.01"}
    check(driver.call("refund", **refund, refunded_before="0"), {"results": [result(refund)]})
    # The second cent belongs to the other source.
    (outcome,) = list_outcomes(driver.call("refund", **refund, refunded_before="0.01"))
    assert outcome.startswith("ID_REUSED")
    check_balance(driver, accounts.shop, "5.99")


@pytest.mark.parametrize(
    ("op", "fields", "debit_balances"),
    [
        ("commit_from", {}, ["0.00", "0.00", "5.00"]),
        ("commit_from", {"amount": "4.00"}, ["0.00", "0.00", "9.00"]),
        ("release_from", {}, ["3.00", "0.00", "10.00"]),
    ],
    ids=["commit-all", "commit-part", "release"],
)
def test_capture_or_release_of_a_hold_stores_metadata_and_returns_balances(
    driver: Driver,
    accounts: Accounts,
    sources: list[str],
    observer: Client,
    op: str,
    fields: Json,
    debit_balances: list[str],
) -> None:
    first, *_ = reserve_in_python(observer, sources, accounts.shop)
    metadata = {"order": accounts.shop}
    ending = {"id": str(new_id()), "hold": str(first.id), "balances": True, **fields}
    for replayed in (False, True):
        expected = [{"replayed": replayed, "debit_balance": balance} for balance in debit_balances]
        check(driver.call(op, **ending, metadata=metadata), {"results": expected})
    found = {stored.transfer.id for stored in observer.find_transfers(metadata=metadata)}
    assert found == {leg.transfer.id for leg in observer.chain(uuid.UUID(ending["id"]))}
    other_metadata = driver.call(op, **ending, metadata={"order": "another"})
    assert list_outcomes(other_metadata) == {"ID_REUSED_WITH_DIFFERENT_REFERENCE"}


def test_one_proportional_refund_covers_a_capture_and_its_later_payout_to_sellers(
    driver: Driver, accounts: Accounts, sources: list[str], observer: Client
) -> None:
    first, *_ = reserve_in_python(observer, sources, accounts.shop)
    capture, *_ = observer.commit_from(first.id)
    sellers = [new_id(), new_id()]
    observer.create_accounts(Account(seller, "EUR") for seller in sellers).results()
    escrow = uuid.UUID(accounts.shop)
    _, share = observer.post_chain([Transfer(escrow, sellers[0], 600, "EUR"), Transfer(escrow, sellers[1], 200, "EUR")])
    metadata = {"order": accounts.shop}
    refund = {"id": str(new_id()), "leg": str(capture.id), "amount": "2.00", "refunded_before": "0"}
    for replayed in (False, True):
        response = driver.call("refund", **refund, other_chains=[str(share.id)], metadata=metadata)
        expected = [{"replayed": replayed, "moved": moved} for moved in ("0.50", "1.50", "1.25", "0.75")]
        check(response, {"results": expected})
    assert [balance.posted for balance in observer.balances([escrow, *sellers])] == [0, 450, 150]
    assert len(list(observer.find_transfers(metadata=metadata))) == len(expected)


def test_remainder_of_a_split_payment_can_be_refunded_after_one_leg_was_reversed(
    driver: Driver, accounts: Accounts, observer: Client
) -> None:
    buyer, ann, ben, fees = ids = [new_id() for _ in range(4)]
    observer.create_accounts(Account(id, "EUR") for id in ids).results()
    order = [(buyer, ann, 600), (buyer, ben, 400), (ann, fees, 60), (ben, fees, 40)]
    first, second, *_ = observer.post_chain([Transfer(*leg, "EUR") for leg in order])
    assert observer.reverse(second.id).posted
    part = {"id": str(new_id()), "leg": str(first.id), "amount": "1.00", "refunded_before": "4.00"}
    check(driver.call("refund", **part), {"results": [{"moved": "0.10"}, {"moved": "1.00"}]})
    driver.call("refund", **part)
    check_balance(driver, str(buyer), "-5.00")

    rest = part | {"id": str(new_id()), "amount": "5.00", "refunded_before": "0", "finds_attempt": True}
    for replayed in (False, True):
        expected = [{"replayed": replayed, "moved": moved} for moved in ("0.50", "5.00")]
        check(driver.call("refund", **rest), {"results": expected})
    assert "POSTED" not in list_outcomes(driver.call("refund", **rest | {"amount": "4.00"}))
    assert [balance.posted for balance in observer.balances(ids)] == [0, 0, -40, 40]


def test_reversal_by_an_id_shared_by_a_payment_and_its_first_leg_must_be_unambiguous(
    driver: Driver, accounts: Accounts, observer: Client, request: pytest.FixtureRequest
) -> None:
    bank, alice, shop = map(uuid.UUID, accounts)
    names_leg = request.node.callspec.params["running_driver"] == "typescript"  # Its `reverse` takes the accounts.
    for label in ("1", "share:2", "source:1", accounts.alice, "unrelated"):
        order = new_id()
        legs = [Transfer(bank, shop, 600, "EUR", id=order), Transfer(bank, alice, 200, "EUR", id=leg_id(order, label))]
        observer.post_chain(legs)
        reversal = dependent(transfer(accounts.bank, accounts.shop, "6.00", id=str(order)))
        expected = result(reversal) if names_leg or label == "unrelated" else {"error": "invalid"}
        check(driver.call("reverse", **reversal), expected)


def test_refund_that_names_the_same_chain_twice_never_refunds_a_leg_twice(
    driver: Driver, accounts: Accounts, observer: Client, request: pytest.FixtureRequest
) -> None:
    bank, alice, shop = map(uuid.UUID, accounts)
    first, second = observer.post_chain([Transfer(bank, shop, 600, "EUR"), Transfer(bank, alice, 200, "EUR")])
    refund = {"id": str(new_id()), "leg": str(first.id), "amount": "4.00", "refunded_before": "0"}
    response = driver.call("refund", **refund, other_chains=[str(second.id)])
    if request.node.callspec.params["running_driver"] == "http":  # The gateway reads the chains, and drops repeats.
        check(response, {"results": [{"moved": "1.00"}, {"moved": "3.00"}]})
        check_balance(driver, accounts.shop, "3.00")
    else:
        check(response, {"error": "invalid"})
        check_balance(driver, accounts.shop, "6.00")


def test_searches_and_statements_continue_on_the_next_page(driver: Driver, accounts: Accounts) -> None:
    payments = [transfer(accounts.bank, accounts.alice, "0.01") for _ in range(MORE_THAN_A_PAGE)]
    for batch in (payments[:500], payments[500:]):
        check(driver.call("batch", transfers=batch), {"results": [result(payment) for payment in batch]})
    expected = [{"id": payment["id"]} for payment in payments]
    check(driver.call("search", account=accounts.alice), {"transfers": expected})
    check(driver.call("statement", account=accounts.alice), {"entries": expected})


def test_events_resume_after_a_cursor_without_gaps_or_repeats(driver: Driver, accounts: Accounts) -> None:
    # One batch puts the cursor in the middle of a response.
    payments = [transfer(accounts.bank, accounts.alice, f"{number}.00") for number in (1, 2, 3)]
    check(driver.call("batch", transfers=payments), {"results": [result(payment) for payment in payments]})
    response = driver.call("events", account=accounts.alice, count=2)
    payments.append(post(driver, accounts.bank, accounts.alice, "4.00"))
    expected = [{"id": payment["id"], "kind": "POST", "amount": payment["amount"]} for payment in payments]
    check(response, {"events": expected[:2]})
    cursor = response["events"][-1]["cursor"]
    check(driver.call("events", account=accounts.alice, count=2, cursor=cursor), {"events": expected[2:]})


def test_a_client_uses_the_next_router_if_the_first_is_down(
    driver: Driver, accounts: Accounts, cluster: Cluster
) -> None:
    driver.connect(free_address(), cluster.router)
    post(driver, accounts.bank, accounts.shop, "1.00")
    check_balance(driver, accounts.shop, "1.00")


def test_a_lost_response_is_retried_with_the_same_id(driver: Driver, accounts: Accounts, proxy: LossyProxy) -> None:
    driver.connect(proxy.address)
    payment = transfer(accounts.bank, accounts.shop, "10.00")
    refund = dependent(payment, amount="4.00")
    legs = [transfer(accounts.bank, accounts.alice, "1.00"), transfer(accounts.alice, accounts.shop, "1.00")]
    for op, fields, expected in (
        ("post", {"transfer": payment}, result(payment, replayed=True)),
        ("reverse", refund, result(refund, replayed=True)),
        ("chain", {"transfers": legs}, {"results": [result(leg, replayed=True) for leg in legs]}),
    ):
        proxy.losses_left = 1
        check(driver.call(op, **fields), expected)
    check_balance(driver, accounts.shop, "7.00")


def test_unknown_outcome_error_reports_the_transfer_id_and_a_retry_with_it_posts_once(
    driver: Driver, accounts: Accounts, cluster: Cluster, proxy: LossyProxy
) -> None:
    driver.connect(proxy.address, timeout_ms=SHORT_TIMEOUT_MS)
    proxy.losses_left = math.inf
    payment = transfer(accounts.bank, accounts.shop, "10.00")
    check(driver.call("post", transfer=payment), {"error": "unknown_outcome", "ids": [payment["id"]]})
    driver.connect(cluster.router)
    check(driver.call("post", transfer=payment), result(payment, replayed=True))
    check_balance(driver, accounts.shop, "10.00")


def test_posts_take_effect_once_while_a_leader_is_killed(driver: Driver, accounts: Accounts, cluster: Cluster) -> None:
    cluster.until_level()
    replicas = cluster.described()
    leader = next(name for name in cluster.replicas_of(0) if replicas[name]["role"] == "leader")
    payments = [transfer(accounts.bank, credit, "1.00") for credit in (accounts.alice, accounts.shop) * 30]
    before, during, after = payments[:20], payments[20:50], payments[50:]
    for payment in before:
        check(driver.call("post", transfer=payment), result(payment))
    for payment in during:
        driver.send("post", transfer=payment)
    cluster.kill(leader)
    try:
        for payment in after:
            driver.send("post", transfer=payment)
        for payment in during + after:
            check(driver.receive(), {"id": payment["id"], "outcome": "POSTED"})
        expected = [result(payment, replayed=True) for payment in payments]
        check(driver.call("batch", transfers=payments), {"results": expected})
        check_balance(driver, accounts.bank, "-60.00")
        check_balance(driver, accounts.shop, "30.00")
    finally:
        cluster.start(leader)
        cluster.until_level()
