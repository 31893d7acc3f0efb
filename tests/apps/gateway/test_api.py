"""The HTTP API against a real cluster of two groups, including the checks against its OpenAPI document."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import httpx
import pytest

from apps.gateway.application import OPERATIONS
from postingengine import Client, id_of_name
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, GatewayCluster, gateway_cluster, read_events
from tests.support.manual.runbook import advised

pytestmark = pytest.mark.long

HERE: Final = Path(__file__).parent
SCHEMATHESIS_SEED: Final = 20261226


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayCluster]:
    options = ("--groups", "2", "--replicas", "1", "--ledger", "EUR:2", "--ledger", "JPY:0")
    with gateway_cluster(tmp_path_factory.mktemp("gateway"), *options) as running_cluster:
        yield running_cluster


@pytest.fixture
def http(cluster: GatewayCluster) -> Iterator[httpx.Client]:
    with cluster.connect() as client:
        yield client


class Books(NamedTuple):
    """The accounts of one test: a bank, a shop, and a customer who has 100.00 and cannot overdraw."""

    http: httpx.Client
    prefix: str

    def id(self, name: str) -> str:
        return f"name:{self.prefix}.{name}"

    def uuid(self, name: str) -> str:
        return str(id_of_name(f"{self.prefix}.{name}"))

    def payment(self, name: str, amount: object, **changes: object) -> dict[str, object]:
        accounts = {"debit": self.id("customer"), "credit": self.id("shop")}
        return {"id": self.id(name), **accounts, "amount": amount, "ledger": "EUR", **changes}

    def post(self, path: str, body: object, status: int = 201, **headers: str) -> Any:
        response = self.http.post(
            path, json=body, headers={name.replace("_", "-"): text for name, text in headers.items()}
        )
        assert response.status_code == status, response.text
        assert response.headers["content-type"] == ("application/json" if status < 300 else "application/problem+json")
        assert ("idempotent-replayed" in response.headers) is response.json().get("replayed", False)
        return response.json()

    def get(self, path: str, status: int = 200, **parameters: Any) -> Any:
        response = self.http.get(path, params=parameters)
        assert response.status_code == status, response.text
        return response.json()

    def balances(self, name: str = "customer") -> tuple[str, str]:
        account = self.get(f"/v1/accounts/{self.id(name)}")
        return account["balance"], account["available"]

    def read_all(self, path: str, **parameters: Any) -> list[Any]:
        items = []
        while True:
            page = self.get(path, limit=2, **parameters)
            assert len(page["data"]) <= 2
            items += page["data"]
            if not page["has_more"]:
                return items
            parameters["cursor"] = page["next_cursor"]


@pytest.fixture
def books(http: httpx.Client, request: pytest.FixtureRequest) -> Books:
    books = Books(http, request.node.name)
    for name, limit in (("bank", None), ("shop", None), ("customer", "debits")):
        books.post("/v1/accounts", {"id": books.id(name), "ledger": "EUR", "limit": limit})
    books.post("/v1/transfers", books.payment("top-up", "100", debit=books.id("bank"), credit=books.id("customer")))
    return books


def test_http_payment_needs_only_id_and_account_names_a_currency_and_a_decimal_amount(
    http: httpx.Client, cluster: GatewayCluster
) -> None:
    for name in ("alice", "shop"):
        assert http.post("/v1/accounts", json={"id": f"name:{name}", "ledger": "EUR"}).status_code == 201
    payment = {"id": "name:order-1", "debit": "name:alice", "credit": "name:shop", "amount": "12.50", "ledger": "EUR"}
    assert http.post("/v1/transfers", json=payment).json()["outcome"] == "POSTED"
    assert http.get("/v1/accounts/name:shop").json()["balance"] == "12.50"
    assert http.get("/v1/accounts/name:alice").json()["balance"] == "-12.50"
    with Client(cluster.state()["router"]) as client:
        shop = client.account(id_of_name("shop"))
    assert (shop.name, shop.balance.posted) == ("shop", 1250)


def test_http_retry_replays_the_stored_outcome_and_a_changed_field_returns_409(books: Books) -> None:
    first = books.post("/v1/transfers", books.payment("order", "12.5"))
    assert (first["id"], first["amount"], first["replayed"]) == (books.uuid("order"), "12.50", False)
    assert books.post("/v1/transfers", books.payment("order", "12.50")) == first | {"replayed": True}
    for field, value in (("amount", "12.51"), ("code", 7), ("effective_at", "2030-01-01T00:00:00Z")):
        conflict = books.post("/v1/transfers", books.payment("order", "12.50") | {field: value}, 409)
        assert (conflict["field"], conflict["retryable"]) == (field, False)
    assert books.balances() == ("87.50", "87.50")


def test_a_conflict_names_the_field_that_differs(books: Books) -> None:
    payment = books.payment("order", "1", reference="R1", description="First")
    books.post("/v1/transfers", payment)
    changes = [("description", "Other"), ("description", None), ("reference", "R2"), ("flags", ["late"])]
    changes.append(("metadata", {"order": "17"}))
    for field, value in changes:
        changed = payment | {field: value}
        assert books.post("/v1/transfers", changed, 409)["field"] == field
        batch = {"transfers": [books.payment("too-much", "500"), changed]}
        problems = [result["problem"] for result in books.post("/v1/batches", batch, 200)["results"]]
        assert [problem["field"] for problem in problems] == ["transfers[0].amount", f"transfers[1].{field}"]

    books.post("/v1/holds", books.payment("hold", "9", reference="R3", description="Deposit"))
    path, commit = f"/v1/holds/{books.id('hold')}/commit", {"id": books.id("capture"), "amount": "1"}
    books.post(path, commit)
    for field, change in (("keep_rest", True), ("reference", "R4"), ("description", "Deposit")):
        assert books.post(path, commit | {field: change}, 409)["field"] == field

    account = {"id": books.id("savings"), "ledger": "EUR", "reference": "C1", "description": "First"}
    books.post("/v1/accounts", account)
    for field, value in (("description", "Other"), ("reference", "Other"), ("metadata", {"tier": "gold"})):
        assert books.post("/v1/accounts", account | {field: value}, 409)["field"] == field
    assert books.post("/v1/accounts", account | {"limit": "debits"}, 409)["field"] == "limit"


@pytest.mark.parametrize(
    ("field", "first", "second"),
    [
        ("balance_max", "5", "6"),
        ("debit_block", "Fraud", "Court order"),
        ("credit_block", "Fraud", "Court order"),
        ("debit_limits", {"day_max": "5"}, {"day_max": "6"}),
        ("overdraft_limit", "5", "6"),
    ],
)
def test_a_conflict_of_a_new_account_names_the_limit_or_control(books: Books, field, first, second) -> None:
    for number, (stored, sent) in enumerate(((None, first), (first, None), (first, second))):
        account = {"id": books.id(f"wallet-{number}"), "ledger": "EUR"}
        books.post("/v1/accounts", account | ({field: stored} if stored else {}))
        conflict = books.post("/v1/accounts", account | ({field: sent} if sent else {}), 409)
        assert conflict["field"] == field
        assert conflict["code"] in ("ID_REUSED_WITH_DIFFERENT_AMOUNT", "ID_REUSED_WITH_DIFFERENT_REFERENCE")


def test_http_retry_of_a_modified_chain_returns_409_naming_the_leg_that_differs(books: Books) -> None:
    # With several payees, some chains stay within one group and others cross groups.
    for payee in map(books.id, "abcdef"):
        books.post("/v1/accounts", {"id": payee, "ledger": "EUR"})
        first, second = (books.payment("leg", "1", id=f"{payee}.{leg}", credit=payee) for leg in range(2))
        books.post("/v1/chains", {"transfers": [first, second]})
        for field in ("amount", "description"):
            conflict = books.post("/v1/chains", {"transfers": [first, second | {field: "2"}]}, 409)
            assert conflict["field"] == f"transfers[1].{field}"


def test_gateway_errors_use_http_api_terms_instead_of_grpc_field_names(books: Books) -> None:
    assert books.get("/v1/accounts", 400, cursor="null")["detail"].startswith("cursor is invalid")
    assert "open_holds" not in books.get("/v1/transfers", 400, reference="x", side="debit")["detail"]
    assert "`from`" in books.get("/v1/events", 400, after="0:1:17983,1:0:0", duration_s=0)["detail"]
    books.post("/v1/holds", books.payment("hold", "1"))
    refusal = books.post(f"/v1/transfers/{books.id('hold')}/reversals", {"id": books.id("refund")}, 422)
    assert "use the capture's id" in refusal["detail"]
    chain = {"transfers": [books.payment("leg", "1", expires_after_s=5)]}
    assert "Only `reserve` and `adjust`" in books.post("/v1/chains", chain, 400)["detail"]
    unknown_ledger = books.post("/v1/transfers", books.payment("order", "1", ledger="XXX"), 400)
    assert "one of 'EUR', 'JPY'; got 'XXX'" in unknown_ledger["detail"]


def test_http_404_error_quotes_the_resource_name_that_the_caller_sent(books: Books) -> None:
    paths = (
        "accounts/name:nobody",
        "accounts/name%3Anobody/statement",
        "accounts/name:nobody/balance?at=2026-01-31T12:00:00Z",
        "transfers/name:nobody/history",
        "transfers?account=name:nobody&amount_min=1",
        "holds/name:nobody",
    )
    for path in paths:
        response = books.http.get(f"/v1/{path}")
        assert (response.status_code, "'name:nobody'" in response.json()["detail"]) == (404, True), path
    assert "%2F" in books.get("/v1/accounts/name:a/b", 404)["detail"]
    assert "%2F" not in books.get("/v1/acounts/name:a", 404)["detail"]


def test_http_retry_of_a_refused_payment_stays_refused_after_the_account_is_funded(books: Books) -> None:
    refusal = books.post("/v1/transfers", books.payment("order", "150"), 422)
    assert (refusal["code"], refusal["field"], refusal["retryable"]) == ("INSUFFICIENT_FUNDS", "amount", False)
    books.post("/v1/transfers", books.payment("more", "100", debit=books.id("bank"), credit=books.id("customer")))
    assert books.post("/v1/transfers", books.payment("order", "150"), 422) == refusal | {"replayed": True}
    stored = books.get(f"/v1/transfers/{books.id('order')}")
    assert (stored["status"], stored["amount"], stored["requested_amount"]) == ("refused", "0.00", "150.00")


def test_an_idempotency_key_replaces_the_id(books: Books) -> None:
    payment, key = books.payment("unused", "1", id=None), f"{books.prefix}.key"
    assert books.post("/v1/transfers", payment, 400)["field"] == "id"
    assert books.post("/v1/transfers", payment, Idempotency_Key=key)["id"] == books.uuid("key")
    for spelling in (key, f'"{key}"', books.id("key"), books.uuid("key")):
        assert books.post("/v1/transfers", payment, Idempotency_Key=spelling)["replayed"]
    books.post("/v1/holds", payment, 409, Idempotency_Key=key)
    assert books.post("/v1/transfers", books.payment("other", "1"), 400, Idempotency_Key=key)["field"] == "id"
    for count, status in ((3, 201), (3, 201), (4, 409), (2, 409)):
        books.post("/v1/chains", {"transfers": [payment] * count}, status, Idempotency_Key=f"{key}.chain")
    assert books.balances() == ("96.00", "96.00")


def test_a_batch_needs_an_id_per_transfer_so_that_a_changed_batch_cannot_pay_twice(books: Books) -> None:
    batch = {"transfers": [books.payment("unused", "1", id=None)] * 2}
    assert books.post("/v1/batches", batch, 400, Idempotency_Key=books.id("key"))["field"] == "Idempotency-Key"
    assert books.post("/v1/batches", batch, 400)["field"] == "transfers[0].id"
    for names in ("ab", "cab"):
        books.post("/v1/batches", {"transfers": [books.payment(name, "1") for name in names]}, 200)
    assert books.balances() == ("97.00", "97.00")


def test_an_invalid_request_names_the_field_and_leaves_the_id_unused(books: Books) -> None:
    invalid_values = {
        "amount": (12.5, 12, "12.505", "-1", "1e3", "0", None, "9" * 39),
        "debit": ("alice", "name:", "00000000-0000-0000-0000-000000000000"),
        "credit": (books.id("customer"),),
        "ledger": ("XXX", "1", 1),
        "description": ("two\nlines", "é" * 200),
        "effective_at": ("2026-01-31", "2026-02-30T00:00:00Z"),
        "metadata": ({"order": 17}, {"order": {"number": "17"}}, {"": "17"}, ["order"]),
        "amout": ("1",),
    }
    for field, values in invalid_values.items():
        for value in values:
            assert books.post("/v1/transfers", books.payment("order", "1") | {field: value}, 400)["field"] == field
    for value in (17, "two\nlines", "x" * 2000):
        assert (
            "'tier'"
            in books.post("/v1/transfers", books.payment("order", "1", metadata={"tier": value}), 400)["detail"]
        )
    assert books.post("/v1/holds", books.payment("order", "1", flags=["limit_exempt"]), 400)["field"] == "flags"
    assert not books.post("/v1/transfers", books.payment("order", "1"))["replayed"]


def test_http_hold_can_be_partly_captured_then_released_and_its_capture_reversed(books: Books) -> None:
    hold = f"/v1/holds/{books.id('hold')}"
    books.post("/v1/holds", books.payment("hold", "30", expires_after_s=3600))
    assert books.balances() == ("100.00", "70.00")
    assert [item["id"] for item in books.read_all("/v1/holds", account=books.id("shop"))] == [books.uuid("hold")]
    books.post(f"{hold}/commit", {"id": books.id("capture"), "amount": "10", "keep_rest": True})
    books.post(f"{hold}/commit?amount=1", {"id": books.id("never")}, 400)
    assert books.post(f"{hold}/commit", {"id": books.id("big"), "amount": "21"}, 422)["field"] == "amount"
    release = books.http.post(f"{hold}/release", headers={"Idempotency-Key": books.id("release")})
    assert (release.status_code, release.json()["amount"]) == (201, "20.00")
    state = books.get(hold)["hold"]
    assert (state["remaining"], state["committed"], state["released"]) == ("0.00", "10.00", "20.00")

    reversals = f"/v1/transfers/{books.id('capture')}/reversals"
    books.post(reversals, {"id": books.id("refund-1"), "amount": "4"})
    for is_replay in (False, True):
        refund = books.post(reversals, {"id": books.id("refund-2")})
        assert (refund["amount"], refund["replayed"]) == ("6.00", is_replay)
        assert (refund["debit"], refund["credit"]) == (books.uuid("customer"), books.uuid("shop"))
    assert books.get(f"/v1/transfers/{books.id('capture')}")["reversed_amount"] == "10.00"
    assert books.balances() == ("100.00", "100.00")
    steps = books.get(f"/v1/transfers/{books.id('hold')}/history")["steps"]
    assert {"reserve", "commit", "release"} <= {step["kind"] for step in steps}
    assert books.post(f"/v1/holds/{books.id('missing')}/commit", {"id": books.id("late")}, 404)["field"] == "hold"
    books.get(f"/v1/holds/{books.id('capture')}", 404)


def test_a_balancing_transfer_reports_the_amount_that_moved(books: Books) -> None:
    sweep = books.payment("sweep", "500", flags=["balancing_debit"])
    assert books.post("/v1/transfers", sweep)["amount"] == "100.00"
    assert books.post("/v1/transfers", sweep | {"id": books.id("again")})["amount"] == "0.00"


def test_http_chain_is_atomic_but_transfers_in_an_http_batch_have_independent_outcomes(books: Books) -> None:
    refusal = books.post("/v1/chains", {"transfers": [books.payment("a", "60"), books.payment("b", "60")]}, 422)
    assert (refusal["code"], refusal["field"]) == ("INSUFFICIENT_FUNDS", "transfers[1].amount")
    invalid = {"transfers": [books.payment("c", "1"), books.payment("d", "1", description="\x00")]}
    for path in ("/v1/chains", "/v1/batches"):
        assert books.post(path, invalid, 400)["field"] == "transfers[1].description"
    assert books.balances() == ("100.00", "100.00")

    chain = {"transfers": [books.payment("c", "1"), books.payment("d", "2", kind="reserve")]}
    assert [books.post("/v1/chains", chain)["replayed"] for _ in range(2)] == [False, True]
    transfers = [
        books.payment("e", "all", kind="commit", original=books.id("d")),
        books.payment("f", "500"),
        books.payment("top-up", "1", debit=books.id("bank"), credit=books.id("customer")),
        books.payment("g", "1", kind="commit"),
        books.payment("h", "7"),
    ]
    results = books.post("/v1/batches", {"transfers": transfers}, 200)["results"]
    assert [result["status"] for result in results] == [201, 422, 409, 400, 201]
    assert (results[0]["transfer"]["amount"], results[3]["problem"]["field"]) == ("2.00", "transfers[3].original")
    assert books.balances() == ("90.00", "90.00")


def test_http_refusal_names_the_condition_that_is_not_met(books: Books) -> None:
    met, unmet = ({"account": books.id("customer"), bound: "0"} for bound in ("at_least", "at_most"))
    for path in ("transfers", "holds"):
        problem = books.post(f"/v1/{path}", books.payment(path, "1", conditions=[met, unmet]), 422)
        assert (problem["code"], problem["field"]) == ("CONDITION_FAILED", "conditions[1]")
    chain = {"transfers": [books.payment("small", "1"), books.payment("large", "500")], "conditions": [met]}
    assert books.post("/v1/chains", chain, 422)["field"] == "transfers[1].amount"
    assert books.post("/v1/batches", chain, 400)["field"] == "conditions"
    assert books.post("/v1/transfers", books.payment("paid", "1", conditions=[met]))["amount"] == "1.00"
    books.post("/v1/transfers", books.payment("paid", "1", conditions=[unmet]), 409)
    books.post("/v1/transfers", books.payment("paid", "1"), 409)
    assert books.balances() == ("99.00", "99.00")
    books.post("/v1/holds", books.payment("hold", "2"))
    hold, paid = f"/v1/holds/{books.id('hold')}", f"/v1/transfers/{books.id('paid')}"
    for index, path in enumerate((f"{hold}/commit", f"{hold}/release", f"{paid}/reversals")):
        assert books.post(path, {"id": books.id(f"no{index}"), "conditions": [unmet]}, 422)["field"] == "conditions[0]"
    assert books.balances() == ("99.00", "97.00")


def test_http_retry_of_a_modified_split_payment_or_refund_conflicts_and_names_the_field(books: Books) -> None:
    parts = [{"credit": books.id("shop"), "share": "9"}, {"credit": books.id("bank"), "share": "1"}]
    split = {"id": books.id("order"), "debit": books.id("customer"), "amount": "10", "ledger": "EUR", "parts": parts}
    mistakes: dict[str, dict[str, object]] = {
        "amount": {"amount": "0"},
        "parts": {"by": "percentages"},
        "parts[0].share": {"parts": [parts[0] | {"share": 2.9}]},
        "parts[2].credit": {"parts": [*parts, {"credit": "shop", "share": "1"}]},
        "remainder_to": {"remainder_to": books.id("bank")},
    }
    for field, mistake in mistakes.items():
        assert books.post("/v1/splits", split | mistake, 400)["field"] == field
    assert [leg["amount"] for leg in books.post("/v1/splits", split)["transfers"]] == ["9.00", "1.00"]
    books.post("/v1/splits", split | {"parts": parts[:1]}, 409)
    assert books.post("/v1/splits", split | {"id": books.id("big"), "amount": "500"}, 422)["field"] == "amount"

    path, refund = f"/v1/transfers/{books.id('order')}/refunds", {"id": books.id("refund"), "amount": "5"}
    assert [leg["amount"] for leg in books.post(path, refund)["transfers"]] == ["0.50", "4.50"]
    assert books.post(path, refund | {"amount": "4"}, 409)["field"] == "amount"
    refused_path = f"/v1/transfers/{books.id('big')}/refunds"
    assert books.post(refused_path, refund, 409)["field"] == "original"
    assert books.post(refused_path, refund | {"id": books.id("other")}, 400)["field"] == "transfer"
    books.post(f"/v1/transfers/{books.id('missing')}/refunds", refund, 404)
    assert books.balances() == ("95.00", "95.00")


def test_http_refund_of_several_chains_reverses_each_leg_once_in_booking_order(books: Books) -> None:
    for id, debit, credit, amount in (("paid", "customer", "shop", "10"), ("passed-on", "shop", "bank", "8")):
        accounts = {"debit": books.id(debit), "credit": books.id(credit)}
        payment = {"id": books.id(id), "amount": amount, "ledger": "EUR", "reference": "order 7", **accounts}
        books.post("/v1/transfers", payment)
    path, refund = f"/v1/transfers/{books.id('passed-on')}/refunds", {"id": books.id("refund"), "amount": "5"}
    unknown = books.post(path, refund | {"other_chains": [books.id("paid"), books.id("missing")]}, 400)
    assert unknown["field"] == "other_chains[1]"

    fields = {"code": 9, "description": "Returned goods", "flags": ["force"]}
    chains = {"other_chains": [books.id("paid"), books.id("passed-on"), books.id("paid")]}
    reversals = books.post(path, refund | fields | chains)["transfers"]
    assert [leg["amount"] for leg in reversals] == ["4.00", "5.00"]
    stored = books.get(f"/v1/transfers/{reversals[-1]['id']}")
    assert {name: stored[name] for name in (*fields, "reference")} == fields | {"reference": "order 7"}

    books.post(path, {"id": books.id("dispute"), "amount": "1", "reference": "dispute 3"})
    assert books.get(f"/v1/transfers/{books.id('dispute')}")["reference"] == "dispute 3"


def test_concurrent_backward_refunds_of_one_chain_end_like_one_refund_of_their_sum(books: Books) -> None:
    passed_on = books.payment("passed-on", "90", debit=books.id("shop"), credit=books.id("bank"))
    books.post("/v1/chains", {"transfers": [books.payment("paid", "100"), passed_on]})

    def refund(number: int) -> None:
        body = {"id": books.id(f"refund {number}"), "amount": "10", "backwards": True}
        books.post(f"/v1/transfers/{books.id('paid')}/refunds", body)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(refund, range(8)))
    assert [books.get(f"/v1/accounts/{books.id(name)}")["balance"] for name in ("customer", "shop")] == [
        "80.00",
        "0.00",
    ]


def test_a_balancing_split_divides_the_amount_that_moves(books: Books) -> None:
    split = {"id": books.id("order"), "debit": books.id("customer"), "amount": "1000", "ledger": "EUR"}
    split |= {"parts": [{"credit": books.id("bank"), "share": "10"}], "remainder_to": books.id("shop")}
    split |= {"by": "percentages", "flags": ["balancing_debit"], "balances": True}
    for is_replayed in (False, True):
        receipt = books.post("/v1/splits", split)
        legs = [(leg["amount"], leg["debit_balance"], leg["replayed"]) for leg in receipt["transfers"]]
        assert legs == [("10.00", "90.00", is_replayed), ("90.00", "0.00", is_replayed)]


def test_a_refund_is_replayed_after_a_further_commit_and_a_conflict_names_its_field(books: Books) -> None:
    hold = {"id": books.id("hold"), "kind": "reserve", "credit": books.id("shop"), "ledger": "EUR", "amount": "130"}
    books.post("/v1/payments", hold | {"sources": [books.id("customer"), books.id("bank")]})
    commit_path, refund_path = f"/v1/payments/{hold['id']}/commit", f"/v1/transfers/{hold['id']}/refunds"
    commit = {"id": books.id("first"), "amount": "60", "keep_rest": True}
    refund = {"id": books.id("refund"), "amount": "40", "metadata": {"case": "7"}}
    books.post(commit_path, commit)
    books.post(refund_path, refund)
    books.post(commit_path, commit | {"id": books.id("second")})
    assert books.post(refund_path, refund)["replayed"]
    assert books.post(refund_path, refund | {"metadata": {"case": "8"}}, 409)["field"] == "metadata"
    assert books.post(commit_path, commit | {"keep_rest": False}, 409)["field"] == "keep_rest"
    assert books.balances("shop")[0] == "80.00"


def test_a_payment_names_the_condition_that_is_invalid_or_has_refused_it(books: Books) -> None:
    books.post("/v1/transfers", books.payment("sale", "10"))
    path, met = f"/v1/transfers/{books.id('sale')}/refunds", {"account": books.id("shop"), "at_least": "10"}
    for name, change, status, field in (
        ("unmet", {"at_least": "11"}, 422, "conditions[1]"),
        ("unknown", {"account": books.id("missing")}, 422, "conditions[1]"),
        ("misspelled", {"at_least": "1,0"}, 400, "conditions[1].at_least"),
    ):
        refund = {"id": books.id(name), "amount": "1", "conditions": [met, met | change]}
        assert books.post(path, refund, status)["field"] == field


def test_a_payment_names_the_condition_whose_bound_is_inexact(books: Books) -> None:
    refund = {
        "id": books.id("refund"),
        "amount": "1",
        "conditions": [{"account": books.id("shop"), "at_least": "0.001"}],
    }
    assert books.post(f"/v1/payments/{books.id('top-up')}/refunds", refund, 400)["field"] == "conditions[0].at_least"


def test_http_api_distinguishes_a_multi_account_hold_from_its_first_reservation(books: Books) -> None:
    sources, hold = [books.id("customer"), books.id("bank")], books.id("hold")
    payment = {"id": hold, "kind": "reserve", "sources": sources, "credit": books.id("shop"), "ledger": "EUR"}
    _, last = books.post("/v1/payments", payment | {"amount": "130"})["transfers"]
    for action, fields in (("commit", {}), ("release", {}), ("adjust", {"amount": "90"})):
        problem = books.post(f"/v1/holds/{hold}/{action}", {"id": books.id("end"), **fields}, 400)
        assert (problem["field"], "/v1/payments/" in problem["detail"]) == ("hold", True)
    books.post(f"/v1/holds/{hold}/adjust", {"id": books.id("lower"), "amount": "90", "debit": sources[0]})
    books.post(f"/v1/holds/{last['id']}/adjust", {"id": books.id("raise"), "amount": "35"})
    receipt = books.post(f"/v1/payments/{hold}/commit", {"id": books.id("end")})
    assert [leg["amount"] for leg in receipt["transfers"]] == ["90.00", "35.00"]
    problem = books.post(f"/v1/transfers/{books.id('end')}/reversals", {"id": books.id("undo")}, 400)
    assert (problem["field"], "/refunds" in problem["detail"]) == ("transfer", True)
    refund = {"id": books.id("undo"), "amount": "all"}
    prediction = books.post(f"/v1/dry-runs/transfers/{hold}/refunds", refund, 200)
    assert (prediction["outcome"], prediction["amount"], prediction["is_retry"]) == ("POSTED", "125.00", False)
    receipt = books.post(f"/v1/transfers/{hold}/refunds", refund)
    assert [leg["id"] for leg in receipt["transfers"]] == [leg["id"] for leg in prediction["transfers"]]
    state = books.get(f"/v1/payments/{hold}")
    assert (state["status"], state["refunded"], state["changes"][-1]["kind"]) == ("refunded", "125.00", "reverse")
    unknown_source = {"id": books.id("other"), "sources": [sources[0], books.id("missing")], "amount": "1"}
    assert books.post("/v1/payments", payment | unknown_source, 422)["field"] == "sources[1]"

    books.post("/v1/holds", books.payment("single", "150", flags=["balancing_debit"]))
    assert books.post(f"/v1/holds/{books.id('single')}/commit", {"id": books.id("capture")})["amount"] == "100.00"


def test_concurrent_gateway_requests_each_get_their_own_outcome(books: Books) -> None:
    variants: list[tuple[dict[str, object], int]] = [
        ({}, 201),
        ({"amount": "500"}, 422),
        ({"flags": ["limit_exempt"], "expires_after_s": 1}, 400),
        ({"credit": books.id("nobody")}, 422),
    ]

    def send(number: int) -> None:
        changes, status = variants[number % len(variants)]
        path = "/v1/holds" if "expires_after_s" in changes else "/v1/transfers"
        response = books.post(path, books.payment(str(number), "1", description=f"#{number}") | changes, status)
        assert response["id"] == (None if status == 400 else books.uuid(str(number)))

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(send, range(200)))
    assert books.balances() == ("50.00", "50.00")


def test_statements_and_searches_page_with_cursors(books: Books) -> None:
    value_date = "2026-01-31T12:00:00.123456789+01:00"
    payments = [
        books.payment(
            str(number), str(number), reference=books.uuid("invoice") if number % 2 else "R/2", effective_at=value_date
        )
        for number in range(1, 6)
    ]
    times = [books.post("/v1/transfers", payment)["booked_at"] for payment in payments]
    customer = books.id("customer")
    statement = books.read_all(f"/v1/accounts/{customer}/statement")
    assert [entry["running_balance"] for entry in statement] == ["100.00", "99.00", "97.00", "94.00", "90.00", "85.00"]
    assert statement[1]["effective_at"] == "2026-01-31T11:00:00.123456789Z"
    assert books.get(f"/v1/accounts/{customer}/balance", at=statement[2]["booked_at"])["balance"] == "97.00"

    def search(**parameters: Any) -> list[str]:
        return [transfer["amount"] for transfer in books.read_all("/v1/transfers", **parameters)]

    assert search(reference=books.uuid("invoice")) == ["1.00", "3.00", "5.00"]
    assert search(account=customer, reference="R/2", newest_first=True) == ["4.00", "2.00"]
    assert search(account=customer, amount_min="2", amount_max="4.00", kind=["post"]) == ["2.00", "3.00", "4.00"]
    assert search(account=customer, side="debit", **{"from": times[3]}) == ["4.00", "5.00"]
    assert len(books.read_all("/v1/accounts", name=f"{books.prefix}.*", ledger="EUR")) == 3
    for pairs in (["order"], ["order=1", "order=2"]):
        assert books.get("/v1/transfers", 400, metadata=pairs)["field"] == "metadata"
    assert books.get("/v1/transfers", 400, account=customer, cursor="forged")["field"] == "cursor"
    books.get(f"/v1/accounts/{books.id('nobody')}/statement", 404)


def test_http_account_with_special_characters_in_its_name_can_be_read_limited_and_frozen(books: Books) -> None:
    name = books.id("a/b?é %2F")
    path = f"/v1/accounts/{quote(name, safe='')}"
    books.post("/v1/accounts", {"id": name, "ledger": "JPY", "debit_limits": {"day_max": "500", "payment_max": "9"}})
    assert books.post("/v1/accounts", {"id": name, "ledger": "EUR"}, 409)["field"] == "ledger"
    account = books.get(path)
    assert (account["name"], account["balance"]) == (name.removeprefix("name:"), "0")
    update = {"id": books.id("freeze"), "expected_version": account["version"], "frozen": True, "overdraft_limit": "0"}
    update["remove"] = ["debit_limits.payment_max"]
    assert [books.post(f"{path}/updates", update)["replayed"] for _ in range(2)] == [False, True]
    assert books.post(f"{path}/updates", update | {"id": books.id("stale")}, 422)["field"] == "expected_version"
    account = books.get(path)
    assert account["frozen"]
    assert (account["debit_limits"]["payment_max"], account["debit_limits"]["left_today"]) == (None, "500")


def test_totals_add_up_the_accounts_of_a_prefix_now_and_at_a_past_time(books: Books) -> None:
    before = books.get("/v1/totals", name=f"{books.prefix}.*")
    sums = {"debit_balance": "100.00", "credit_balance": "100.00", "balance": "0.00", "opening": "0.00"}
    assert before["ledgers"] == [{"ledger": "EUR", "accounts": 3, **sums, "debits": "100.00", "credits": "100.00"}]
    receipt = books.post("/v1/transfers", books.payment("sale", "12.50"))
    assert books.get("/v1/totals", name=f"{books.prefix}.*", at=before["at"]) == before
    period = {"name": f"{books.prefix}.c*", "ledger": "EUR", "from": receipt["booked_at"]}
    (customer,) = books.get("/v1/totals", **period)["ledgers"]
    assert (customer["opening"], customer["debits"], customer["balance"]) == ("100.00", "12.50", "87.50")
    assert books.get("/v1/totals", 400, **period, at=before["at"])["field"] == "from"


def test_totals_can_be_grouped_by_account_code(books: Books) -> None:
    for name, code in (("a", 70), ("b", 8), ("c", 70)):
        account = {"id": books.id(name), "ledger": "EUR", "name": f"{books.prefix}.coded.{name}", "code": code}
        books.post("/v1/accounts", account)
    for debit, credit, amount in (("a", "b", "5"), ("b", "c", "2")):
        books.post(
            "/v1/transfers", books.payment(debit + credit, amount, debit=books.id(debit), credit=books.id(credit))
        )
    plain, grouped = (books.get("/v1/totals", name=f"{books.prefix}.coded.*", by=by) for by in ("ledger", "code"))
    assert plain["codes"] is None and grouped["ledgers"] == plain["ledgers"]
    fields = ("ledger", "code", "accounts", "debit_balance", "credit_balance")
    assert [[total[field] for field in fields] for total in grouped["codes"]] == [
        ["EUR", 8, 1, "0.00", "3.00"],
        ["EUR", 70, 2, "5.00", "2.00"],
    ]


def test_events_resume_after_the_last_event_id(books: Books) -> None:
    filters = {"account": books.id("shop"), "kind": "post"}
    with books.http.stream("GET", "/v1/events", params=filters) as response:
        assert response.headers["content-type"] == "text/event-stream; charset=utf-8"
        books.post("/v1/transfers", books.payment("first", "1", description="Order 1"))
        first = next(read_events(response))
    assert (first["id"], first["amount"], first["description"]) == (books.uuid("first"), "1.00", "Order 1")
    missed = [books.post("/v1/transfers", books.payment(str(number), "2"))["id"] for number in range(3)]
    # `EventSource` repeats the original URL, so the header must win over `from`.
    from_start = filters | {"from": "1970-01-01T00:00:00Z"}
    for parameters, headers in (
        (from_start, {"Last-Event-ID": first["cursor"]}),
        (filters | {"after": first["cursor"]}, {}),
    ):
        with books.http.stream("GET", "/v1/events", params=parameters, headers=headers) as response:
            assert [event["id"] for event in islice(read_events(response), 3)] == missed
    with books.http.stream("GET", "/v1/events", params=from_start | {"entries": True}) as response:
        entries = [event["entry"] for event in islice(read_events(response), 2)]
    assert [(entry["side"], entry["change"]) for entry in entries] == [("credit", "1.00"), ("credit", "2.00")]
    for cursor in ("0:1", "", "9999:0:0", "0:1:17983,1:0:0", "0:0:0,1:999999999:5", f"0:{'9' * 19}:{'9' * 19}"):
        assert books.get("/v1/events", 400, after=cursor, duration_s=0)["field"] == "after"
    assert books.http.get("/v1/events", headers={"Last-Event-ID": "0:1"}).json()["field"] == "Last-Event-ID"
    assert books.http.get("/v1/events", params={"duration_s": 0}).text.startswith("id: 0:")


def test_overrides_are_found_by_flag_and_caller_and_shown_in_events(books: Books) -> None:
    for name, flags in (("plain", []), ("forced", ["force"]), ("exempt", ["limit_exempt"])):
        books.post("/v1/transfers", books.payment(name, "1", flags=flags))
    overrides = [(books.uuid("forced"), ["force"]), (books.uuid("exempt"), ["limit_exempt"])]
    search = partial(books.read_all, "/v1/transfers", account=books.id("shop"))
    found = search(flag=["force", "limit_exempt"])
    assert [(transfer["id"], transfer["flags"]) for transfer in found] == overrides
    assert [transfer["id"] for transfer in search(flag="force", caller=found[0]["caller"])] == [books.uuid("forced")]
    assert search(flag="force", caller="client/nobody") == []
    filters = {"account": books.id("shop"), "kind": "post", "from": "1970-01-01T00:00:00Z"}
    with books.http.stream("GET", "/v1/events", params=filters) as response:
        events = list(islice(read_events(response), 3))
    assert [(event["id"], event["flags"]) for event in events] == [(books.uuid("plain"), []), *overrides]


def test_events_name_an_annotated_or_redacted_transfer_and_then_omit_its_texts(books: Books) -> None:
    def read(kind: str) -> Any:
        filters = {"account": books.id("shop"), "kind": kind, "from": "1970-01-01T00:00:00Z"}
        with books.http.stream("GET", "/v1/events", params=filters) as response:
            return next(read_events(response))

    books.post("/v1/transfers", books.payment("sale", "1", description="Dana", reference="order-1"))
    books.post(f"/v1/transfers/{books.id('sale')}/annotations", {"id": books.id("note"), "set": {"note": "Dana"}})
    before, annotation = read("post"), read("annotate")
    assert (annotation["original"], annotation["annotation"]["set"]) == (books.uuid("sale"), {"note": "Dana"})
    books.post(f"/v1/transfers/{books.id('sale')}/redaction", {"id": books.id("redaction")})
    after, redaction = read("post"), read("redact")
    assert (before["description"], before["redacted"], before["reference"]) == ("Dana", False, "order-1")
    assert after == before | {"description": None, "redacted": True, "cursor": after["cursor"]}
    assert read("annotate")["annotation"]["set"] == {}
    named = [redaction[field] for field in ("original", "debit", "credit", "ledger")]
    assert named == [*map(books.uuid, ("sale", "customer", "shop")), "EUR"]


def test_sse_stream_without_a_start_position_sends_its_first_cursor_in_a_data_message(books: Books) -> None:
    path, headers = "/v1/events?duration_s=0", {"Accept": "text/event-stream"}
    kind, data, id, *_ = books.http.get(path, headers=headers).text.splitlines()
    assert (kind, data) == ("event: cursor", "data")
    assert books.http.get(path, headers=headers | {"Last-Event-ID": id.removeprefix("id: ")}).text.startswith("id: ")


def test_http_account_events_include_the_account_settings_and_are_ascii_encoded(books: Books) -> None:
    card = {"id": books.id("card"), "ledger": "EUR", "overdraft_limit": "5", "description": "Caf\u00e9"}
    created = books.post("/v1/accounts", card | {"debit_limits": {"day_max": "9", "month_max": "90"}})
    update = {"id": books.id("freeze"), "expected_version": 1, "frozen": True, "overdraft_limit": "7"}
    books.post(f"/v1/accounts/{card['id']}/updates", update | {"remove": ["debit_limits.day_max"]})
    query = {"account": card["id"], "from": created["booked_at"], "kind": ["create_account", "update_account"]}
    with books.http.stream("GET", "/v1/events", params=query) as response:
        response.encoding = "ascii"
        events = list(islice(read_events(response), 2))
    assert events[0]["description"] == card["description"]
    fields = ("limit", "overdraft_limit", "frozen", "closed", "debit_limits", "credit_limits")
    assert [[event[field] for field in fields] for event in events] == [
        ["debits", "5.00", False, False, {"day_max": "9.00", "month_max": "90.00"}, None],
        [None, "7.00", True, False, {"day_max": None}, None],
    ]


def test_a_body_may_start_with_a_byte_order_mark_and_a_time_may_contain_a_space(books: Books) -> None:
    body = json.dumps(books.payment("order", "1", effective_at="2026-01-31 13:00:00+01:00")).encode("utf-8-sig")
    response = books.http.post("/v1/transfers", content=body, headers={"Content-Type": "application/json"})
    assert response.status_code == 201, response.text
    assert books.get(f"/v1/transfers/{books.id('order')}")["effective_at"] == "2026-01-31T12:00:00.000000000Z"


def test_head_returns_the_status_and_headers_of_get_without_a_body(books: Books) -> None:
    for path in ("/healthz", "/openapi.json", f"/v1/accounts/{books.id('shop')}", "/v1/accounts/name:nobody"):
        get, head = books.http.get(path), books.http.head(path)
        assert (head.status_code, head.content) == (get.status_code, b""), path
        assert [head.headers[name] for name in ("content-type", "content-length")] == [
            get.headers["content-type"],
            str(len(get.content)),
        ]
    assert books.http.head("/v1/events").headers["content-type"].startswith("text/event-stream")
    assert books.http.head("/v1/chains").status_code == 405
    assert books.balances() == ("100.00", "100.00"), "the connection is still usable"


def test_a_batch_of_accounts_gives_each_its_own_result_and_is_safe_to_resend(books: Books) -> None:
    path, new = "/v1/accounts/batches", [{"id": books.id(f"new-{index}"), "ledger": "EUR"} for index in range(3)]
    for change, field in (({"ledger": "XXX"}, "accounts[3].ledger"), ({"id": None}, "accounts[3].id")):
        assert books.post(path, {"accounts": [*new, new[0] | change]}, 400)["field"] == field
    assert books.post(path, {"accounts": new}, 400, Idempotency_Key="batch")["field"] == "Idempotency-Key"
    books.post(path, {"accounts": new[:1] * 1001}, 400)
    books.get(f"/v1/accounts/{new[0]['id']}", 404)

    batch = {"accounts": [new[0], {"id": books.id("shop"), "ledger": "EUR", "code": 7}, *new[1:]]}
    for is_retry in (False, True):
        first, conflict, *others = books.post(path, batch, 200)["results"]
        assert [(item["status"], item["account"]["replayed"]) for item in (first, *others)] == [(201, is_retry)] * 3
        assert (conflict["id"], conflict["status"]) == (books.uuid("shop"), 409)
        assert conflict["problem"]["field"] == "accounts[1].code"
    assert books.balances("new-2") == ("0.00", "0.00")


def test_an_update_keeps_omitted_controls_and_only_remove_removes_them(books: Books) -> None:
    path = f"/v1/accounts/{books.id('shop')}"

    def update(version: int, status: int = 201, **fields: object) -> list[object]:
        body = {"id": books.id(f"update-{version}"), "expected_version": version, "frozen": False}
        books.post(f"{path}/updates", body | {"overdraft_limit": "0"} | fields, status)
        account = books.get(path)
        return [account["debit_block"], account["balance_max"]]

    assert update(1, debit_block="Case 17", balance_max="50") == ["Case 17", "50.00"]
    assert update(2, 400, debit_block="") == update(2, description="Other") == ["Case 17", "50.00"]
    assert update(3, 400, debit_block=None) == update(3, 400, balance_max=None) == ["Case 17", "50.00"]
    assert update(3, remove=["debit_block"]) == [None, "50.00"]
    assert update(4, remove=["balance_max"]) == [None, None]
    assert [revision["changes"] for revision in books.read_all(f"{path}/history", newest_first=True)][:-1] == [
        {"balance_max": None},
        {"debit_block": None},
        {"description": "Other"},
        {"debit_block": "Case 17", "balance_max": "50.00"},
    ]
    assert books.get("/v1/accounts/name:nobody/history", 404)["code"] == "ACCOUNT_NOT_FOUND"
    assert books.get("/v1/accounts", 400, balance_min="1")["field"] == "ledger"


def test_an_update_removes_named_settings_and_keeps_the_others_even_in_a_late_retry(books: Books) -> None:
    path, limits = f"/v1/accounts/{books.id('customer')}", {"payment_max": "5.00", "day_max": "9.00"}
    changes = [
        {"debit_block": "Case 17", "debit_limits": limits},
        {"frozen": True, "overdraft_limit": "7"},
        {"remove": ["debit_block", "debit_limits.day_max"], "frozen": None},
        {"overdraft_limit": "8"},
    ]
    updates = [{"id": books.id(f"u{n}"), "expected_version": n} | fields for n, fields in enumerate(changes, 1)]
    assert books.post(f"{path}/updates", updates[2] | {"id": books.id("early")}, 422)["field"] == "expected_version"
    assert books.post(f"{path}/updates", updates[0] | {"remove": ["debit_block"]}, 400)["field"] == "debit_block"
    for is_retry in (False, True):
        assert [books.post(f"{path}/updates", update)["replayed"] for update in updates] == [is_retry] * 4
    account = books.get(path)
    assert [account[name] for name in ("frozen", "overdraft_limit", "debit_block")] == [True, "8.00", None]
    assert [account["debit_limits"][name] for name in limits] == ["5.00", None]


def test_the_amount_all_commits_and_reverses_everything_but_posts_nothing(books: Books) -> None:
    books.post("/v1/holds", books.payment("hold", "30"))
    capture, refund = ({"id": books.id(name), "amount": "all"} for name in ("capture", "refund"))
    assert books.post(f"/v1/holds/{books.id('hold')}/commit", capture)["amount"] == "30.00"
    assert books.post(f"/v1/transfers/{books.id('capture')}/reversals", refund)["amount"] == "30.00"
    assert books.post("/v1/batches", {"transfers": [books.payment("x", "all")]}, 400)["field"] == "transfers[0].amount"


def test_annotations_are_versioned_searchable_and_hidden_by_a_redaction(books: Books) -> None:
    sale = books.payment("sale", "5", description="secret", metadata={"name": "secret"})
    books.post("/v1/transfers", sale)
    path, change = f"/v1/transfers/{books.id('sale')}", {"id": books.id("c1"), "set": {"case": "secret=7"}}
    assert books.post(f"{path}/annotations", change)["version"] == 1
    assert books.post(f"{path}/annotations", change)["replayed"]
    assert books.post(f"{path}/annotations", change | {"remove": ["other"]}, 409)["field"] == "id"
    stale = change | {"id": books.id("c2"), "expected_version": 0}
    assert books.post(f"{path}/annotations", stale, 422)["code"] == "VERSION_DIFFERS"
    assert books.post(f"{path}/annotations", {"id": books.id("c3")}, 400)["field"] == "set"
    books.post("/v1/transfers/name:unknown/annotations", change, 404)
    (found,) = books.read_all("/v1/transfers", annotation="case=secret=7")
    assert (found["id"], found["annotations"], found["annotations_version"]) == (books.uuid("sale"), change["set"], 1)
    assert books.get("/v1/transfers", 400, annotation="case")["field"] == "annotation"

    assert books.post(f"{path}/redaction", {}, Idempotency_Key=books.id("c4"))["version"] == 2
    history = books.get(f"{path}/history")
    assert history["transfer"]["redacted"]
    assert [change["redact"] for change in history["annotation_changes"] if change["caller"]] == [False, True]
    assert "secret" not in json.dumps(history)
    assert books.post("/v1/transfers", sale)["replayed"]
    assert books.post("/v1/transfers", sale | {"description": "other"})["replayed"]  # The first text is erased.
    assert books.post("/v1/transfers", sale | {"reference": "other"}, 409)["field"] == "id"


def test_overdrawn_true_and_false_divide_the_accounts_between_them(books: Books) -> None:
    for name, limit in (("debtor", "debits"), ("overpaid", "credits"), ("saver", "debits"), ("unlimited", None)):
        limits = {"limit": limit, "overdraft_limit": "50"} if limit else {}
        books.post("/v1/accounts", {"id": books.id(name), "name": name, "ledger": "EUR", "code": 917} | limits)
    for payer, payee in (("debtor", "overpaid"), ("unlimited", "saver")):
        sides = {"debit": books.id(payer), "credit": books.id(payee)}
        books.post("/v1/transfers", {"id": books.id(f"from-{payer}"), "amount": "20", "ledger": "EUR"} | sides)

    def find(**filters: str) -> set[str]:
        return {account["name"] for account in books.read_all("/v1/accounts", code=917, **filters)}

    assert find(overdrawn="true") == {"debtor", "overpaid"}
    assert find(overdrawn="false") == {"saver", "unlimited"}
    assert len(find()) == 4


def test_days_are_closed_in_order_and_then_have_a_report(books: Books) -> None:
    # The days lie before the value dates of all other tests, which share this cluster.
    assert books.get("/v1/days/2001-03-01/report", 400)["code"] == "DAY_NOT_CLOSED"
    for day in ("2001-02-30", "yesterday", "20010301"):
        assert books.post(f"/v1/days/{day}/close", {}, 400)["field"] == "day"
    closed = {"date": "2001-03-01", "ends_at": "2001-03-02T00:00:00.000000000Z"}
    for _ in range(2):
        assert books.post("/v1/days/2001-03-01/close", {"closed_by": "nightly job"}, 200) == closed
    assert books.post("/v1/days/2001-03-05/close", {}, 400)["code"] == "DAY_NOT_NEXT"
    days = books.get("/v1/days")
    assert (days["closed"], days["next"]["date"], days["missing_groups"]) == ([closed], "2001-03-02", [])
    late = books.payment("late", "1", effective_at="2001-03-01T12:00:00Z")
    assert books.post("/v1/transfers", late, 422)["code"] == "DAY_CLOSED"
    report = books.get("/v1/days/2001-03-01/report")
    assert (report["ends_at"], report["balanced"], len(report["groups"])) == (closed["ends_at"], True, 2)


def test_an_account_without_a_limit_cannot_get_an_overdraft_limit(books: Books) -> None:
    update = {"id": books.id("update"), "expected_version": 1, "frozen": False, "overdraft_limit": "50"}
    assert books.post(f"/v1/accounts/{books.id('shop')}/updates", update, 400)["field"] == "overdraft_limit"


def test_http_account_created_without_an_id_is_named_after_its_idempotency_key(books: Books) -> None:
    receipt = books.post("/v1/accounts", {"ledger": "EUR"}, Idempotency_Key="Sellers:by-key")
    assert books.get(f"/v1/accounts/{receipt['account']}")["name"] == "Sellers:by-key"


def test_capture_sent_before_its_hold_is_permanently_refused_only_if_it_names_the_accounts(books: Books) -> None:
    hold, capture = books.id("hold"), books.payment("capture", "40")
    for path in ("holds/{}/commit", "payments/{}/commit", "transfers/{}/reversals", "transfers/{}/refunds"):
        problem = books.post(f"/v1/{path.format(hold)}", {"id": capture["id"], "amount": "40"}, 404)
        assert (problem["retryable"], "not final" in problem["detail"]) == (True, True)
    assert books.post(f"/v1/holds/{hold}/commit", capture, 422)["code"] == "FOLLOWED_MISSING"
    books.post("/v1/holds", books.payment("hold", "40"))
    assert books.post(f"/v1/holds/{hold}/commit", capture, 422)["replayed"]


def test_reversing_the_first_leg_of_a_split_payment_requires_naming_an_account(books: Books) -> None:
    parts = [{"credit": books.id(name), "share": "1"} for name in ("shop", "bank")]
    split = {"id": books.id("order"), "debit": books.id("customer"), "amount": "10", "ledger": "EUR", "parts": parts}
    books.post("/v1/splits", split)
    for side, account in (("debit", "customer"), ("credit", "shop")):
        path, reversal = f"/v1/transfers/{split['id']}/reversals", {"id": books.id(side), "amount": "1"}
        assert "/refunds" in books.post(path, reversal, 400)["detail"]
        books.post(path, reversal | {side: books.id(account)})


def test_openapi_schema_lists_exactly_the_flags_that_each_request_accepts(books: Books) -> None:
    schemas, hold, paid = books.get("/openapi.json")["components"]["schemas"], books.id("hold"), books.id("top-up")
    payment, one = books.payment("hold", "1"), {"amount": "1"}
    books.post("/v1/holds", payment)
    payer, payee, money = payment["debit"], payment["credit"], one | {"ledger": "EUR"}
    requests = {
        "NewTransfer": ("transfers", payment),
        "NewHold": ("holds", payment),
        "NewAdjustment": (f"holds/{hold}/adjust", one),
        "NewCommit": (f"holds/{hold}/commit", one),
        "NewRelease": (f"holds/{hold}/release", {}),
        "NewReversal": (f"transfers/{paid}/reversals", one),
        "NewRefund": (f"transfers/{paid}/refunds", one),
        "NewPayment": ("payments", money | {"sources": [payer], "credit": payee}),
        "NewPaymentCommit": (f"payments/{hold}/commit", one),
        "NewPaymentRelease": (f"payments/{hold}/release", {}),
        "NewAllocation": ("allocations", money | {"debit": payer, "destinations": [{"credit": payee}]}),
        "NewSplit": ("splits", money | {"debit": payer, "parts": [{"credit": payee, "share": "1"}]}),
    }
    for name, (path, body) in requests.items():
        for flag in schemas["Leg"]["properties"]["flags"]["items"]["enum"]:
            response = books.http.post(f"/v1/{path}", json=body | {"id": books.id(name + flag), "flags": [flag]})
            is_offered = flag in schemas[name]["properties"]["flags"]["items"]["enum"]
            assert response.status_code in ((201, 422) if is_offered else (400,)), (name, flag)


def test_gateway_serves_a_readiness_probe_and_request_metrics(books: Books) -> None:
    assert books.get("/readyz") == {"status": "ready"}
    metrics = books.http.get("/metrics").text
    assert 'posting_engine_gateway_request_seconds_count{operation="create_transfer",status="201"}' in metrics
    assert 'posting_engine_gateway_responses_total{status="201"} 0.0' not in metrics


def test_gateway_alert_runbook_commands_show_the_leaders_and_list_the_gateway_scrape_target(
    cluster: GatewayCluster,
) -> None:
    assert "leader" in cluster.run(*advised("GatewaysDown", "GatewayErrors"))
    target = json.loads(cluster.run(*advised("GatewayBusy")[:-1], cluster.url))[-1]
    (address,), labels = target["targets"], target["labels"]
    assert (labels["job"], labels["gateway"]) == ("posting-engine", address)
    assert f"{labels['__scheme__']}://{address}" == cluster.url


def run_tool(*command: str, folder: Path) -> str:
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "NO_PROXY": "*",
    }
    result = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=3 * WAIT_S_MAX, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_a_generated_client_completes_a_checkout(cluster: GatewayCluster, books: Books, tmp_path: Path) -> None:
    options = ("--meta", "none", "--output-path", "generated", "--fail-on-warning")
    run_tool("openapi-python-client", "generate", "--url", f"{cluster.url}/openapi.json", *options, folder=tmp_path)
    shutil.copy(HERE / "checkout.py", tmp_path)
    output = run_tool("python", "checkout.py", cluster.url, books.id(""), folder=tmp_path)
    assert output.split() == ["INSUFFICIENT_FUNDS", "True", "committed", "20.00"]
    assert books.balances() == ("80.00", "80.00")


def test_schemathesis_finds_no_server_error_or_openapi_schema_violation_in_the_gateway(tmp_path: Path) -> None:
    # The generated requests create and close arbitrary accounts, so they get a cluster of their own.
    with gateway_cluster(tmp_path, "--groups", "1", "--replicas", "1") as cluster, cluster.connect() as http:
        payment = {"debit": "name:dana", "credit": "name:bakery", "amount": "12.50", "ledger": "EUR"}
        for name in ("dana", "dana-promo", "bakery", "bakery-fees"):
            http.post("/v1/accounts", json={"id": f"name:{name}", "ledger": "EUR"}).raise_for_status()
        http.post("/v1/transfers", json={"id": "name:sale-1", **payment}).raise_for_status()
        http.post("/v1/holds", json={"id": "name:deposit-1", **payment, "expires_after_s": 3600}).raise_for_status()
        shutil.copy(HERE / "schemathesis_hooks.py", tmp_path)
        configuration = ("--config-file", str(HERE / "schemathesis.toml"), "--no-color")
        url, seed = f"{cluster.url}/openapi.json", str(SCHEMATHESIS_SEED)
        output = run_tool("schemathesis", *configuration, "run", url, "--seed", seed, folder=tmp_path)
        assert f"Tested: {len(OPERATIONS)}" in output, output
        stored = http.get("/v1/transfers", params={"account": "name:dana", "refusals": True}).json()["data"]
        assert len(stored) > 20, "too few generated requests reached the engine"


def test_gateway_docs_page_lists_all_routes_loads_no_other_resource_and_fits_a_phone(
    cluster: GatewayCluster, http: httpx.Client
) -> None:
    playwright = pytest.importorskip("playwright.sync_api")
    if shutil.which("chromium") is None:
        pytest.skip("chromium is not installed: `make debian` installs it")
    paths = http.get("/openapi.json").json()["paths"]
    with playwright.sync_playwright() as started:
        browser = started.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page, requests = browser.new_page(viewport={"width": 375, "height": 700}), list[str]()
        page.on("request", lambda request: requests.append(request.url))
        page.goto(f"{cluster.url}/docs")
        routes = page.locator(".route").all_inner_texts()
        overflow = page.evaluate("document.documentElement.scrollWidth - innerWidth")
        dead_links = page.evaluate("[...document.links].filter(a => a.hash && !document.querySelector(a.hash)).length")
        browser.close()
    assert set(routes) == {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods}
    assert (requests, overflow, dead_links) == ([f"{cluster.url}/docs"], 0, 0)
