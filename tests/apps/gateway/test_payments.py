"""Payments over HTTP are the payments of gRPC."""

from collections.abc import Iterator
from typing import Any, Final

import grpc
import httpx
import pytest

from postingengine import id_of_name
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.payment_pb2_grpc import PaymentServiceStub
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, gateway_cluster, read_events

pytestmark = pytest.mark.long

Json = dict[str, Any]

WALLETS: Final = ("buyer", "ann", "ben", "platform")
PATH_BY_ACTION: Final = {"commit": "commit", "release": "release", "partial_release": "release", "adjust": "adjust"}


@pytest.fixture(scope="module")
def protocols(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[httpx.Client, PaymentServiceStub]]:
    with (
        gateway_cluster(tmp_path_factory.mktemp("payments"), "--groups", "2", "--replicas", "1") as cluster,
        cluster.connect() as http,
        grpc.insecure_channel(cluster.state()["routers"][0]["address"], [("grpc.enable_http_proxy", 0)]) as channel,
    ):
        yield http, PaymentServiceStub(channel)


class Market:
    """Accounts whose names start with a prefix, and both ways to pay between them."""

    def __init__(self, protocols: tuple[httpx.Client, PaymentServiceStub], prefix: str) -> None:
        (self.http, self.stub), self.prefix = protocols, f"{prefix}."
        for name in ("cards", *WALLETS):
            account = {"id": self.id(name), "ledger": "EUR", "limit": "debits" if name in WALLETS else None}
            self.post("accounts", account)

    def id(self, name: str) -> str:
        return f"name:{self.prefix}{name}"

    def uuid(self, name: str) -> str:
        return str(id_of_name(self.prefix + name))

    def post(self, path: str, body: Json, status: int = 201) -> Json:
        response = self.http.post(f"/v1/{path}", json=body)
        assert response.status_code == status, response.text
        return response.json()

    def read_all(self, path: str, **query: Any) -> list[Json]:
        page = self.http.get(f"/v1/{path}", params=query | {"limit": 2}).raise_for_status().json()
        return page["data"] + (
            self.read_all(path, **query | {"cursor": page["next_cursor"]}) if page["has_more"] else []
        )

    def pay_over_http(self, payment: Json) -> tuple[str, str, bool, list[str]]:
        (action,) = payment.keys() & {"pay", "refund", *PATH_BY_ACTION}
        body = {name: value for name, value in payment.items() if name != action} | payment[action]
        path = "" if action == "pay" else f"/{body.pop('payment')}/{PATH_BY_ACTION.get(action, 'refunds')}"
        receipt = self.post(f"payments{path}", body)
        return receipt["status"], receipt["amount"], receipt["replayed"], [leg["id"] for leg in receipt["transfers"]]

    def pay_over_grpc(self, payment: Json) -> tuple[str, str, bool, list[str]]:
        (result,) = self.stub.PostPayments(api.PostPaymentsRequest(payments=[payment]), timeout=WAIT_S_MAX).results
        status = api.ResultStatus.Name(result.status).removeprefix("RESULT_STATUS_").lower()
        return status, result.amount, result.replayed, [leg.id for leg in result.legs]

    def build_payment(self, name: str, amount: str, source: str, *destinations: Json, **pay: Any) -> Json:
        pay |= {"sources": [self.id(source)], "destinations": list(destinations)}
        return {"id": self.id(name), "ledger": "EUR", "reference": name, "pay": pay} | (
            {"amount": amount} if amount else {}
        )

    def list_requests(self) -> list[Json]:
        """Return the requests of the manual's marketplace, and an adjusted hold."""
        id, fees = self.id, [{"account": self.id("platform"), "percent": "2.9", "fixed": "0.25"}]
        ann, ben, order = {"account": id("ann")}, {"account": id("ben")}, {"payment": id("order")}
        basket = ann | {"amount": "60.00", "fees": fees}, ben | {"amount": "40.00", "fees": fees}
        return [
            self.build_payment("top-up", "200.00", "cards", {"account": id("buyer")}),
            self.build_payment("order", "", "buyer", *basket, reserve=True),
            self.build_payment("open", "30.00", "buyer", ben, reserve=True),
            {"id": id("capture"), "commit": order | {"destinations": [ann | {"amount": "all"}]}},
            {"id": id("cancel"), "partial_release": order | {"destinations": [ben | {"amount": "all"}]}},
            {"id": id("refund"), "refund": order | {"destinations": [ann | {"amount": "20.00"}]}},
            {"id": id("tip"), "amount": "35.00", "adjust": {"payment": id("open"), "expected_total": "30.00"}},
        ]

    def read_ledger(self) -> list[object]:
        """Return each account's balances and statement, without the prefix of the names."""
        ledger = list[object]()
        for name in ("cards", *WALLETS):
            account = self.stub.GetAccount(api.GetAccountRequest(id=self.id(name)), timeout=WAIT_S_MAX)
            ledger.append((name, account.balance, account.debits_reserved, account.credits_reserved))
            request = api.ListStatementLinesRequest(account=self.id(name))
            for line in self.stub.ListStatementLines(request, timeout=WAIT_S_MAX).lines:
                other = line.counter_account_name.removeprefix(self.prefix)
                ledger.append((line.kind, line.amount, line.balance, line.reference, other))
        return ledger


def test_a_marketplace_gets_the_same_ledger_in_both_protocols_and_a_retry_in_the_other_is_a_replay(protocols) -> None:
    over_http, over_grpc = Market(protocols, "http"), Market(protocols, "grpc")
    expected = [("posted", "200.00"), ("reserved", "100.00"), ("reserved", "30.00"), ("posted", "60.00")]
    expected += [("released", "40.00"), ("refunded", "20.00"), ("reserved", "35.00")]
    for market, pay, retry in (
        (over_http, over_http.pay_over_http, over_http.pay_over_grpc),
        (over_grpc, over_grpc.pay_over_grpc, over_grpc.pay_over_http),
    ):
        results = list(map(pay, market.list_requests()))
        assert [result[:3] for result in results] == [(*result, False) for result in expected]
        assert list(map(retry, market.list_requests())) == [(*result[:2], True, result[3]) for result in results]
    assert over_http.read_ledger() == over_grpc.read_ledger()
    assert ("buyer", "160.00", "35.00", "0.00") in over_http.read_ledger()


def test_statements_searches_and_events_show_the_payment(protocols) -> None:
    market = Market(protocols, "reads")
    for request in market.list_requests():
        market.pay_over_http(request)
    buyer, order, refund = market.id("buyer"), market.uuid("order"), market.uuid("refund")

    lines = market.read_all(f"accounts/{buyer}/statement/lines", one_line_per_payment=True)
    assert [(line["amount"], line["balance"], line["payment_id"], line["request_id"]) for line in lines] == [
        ("200.00", "200.00", market.uuid("top-up"), market.uuid("top-up")),
        ("-60.00", "140.00", order, market.uuid("capture")),
        ("20.00", "160.00", order, refund),
    ]
    assert [line["counter_account_name"] for line in lines] == ["reads.cards", None, None]

    for rows in (market.read_all(f"accounts/{buyer}/statement"), market.read_all("transfers", account=buyer)):
        assert [(row["payment_id"], row["request_id"]) for row in rows if row["kind"] == "reverse"] == [
            (order, refund)
        ] * 2

    (payment,) = market.read_all("payments", account=buyer, status="reserved")
    assert (payment["reference"], payment["reserved"], payment["changes"][0]["kind"]) == ("open", "35.00", "adjust")
    assert [payment["reference"] for payment in market.read_all("payments", account=buyer)] == [
        "open",
        "order",
        "top-up",
    ]
    assert not market.read_all("payments", account=buyer, metadata="order=17")
    state = market.http.get(f"/v1/payments/{market.id('order')}").json()
    assert (state["name"], state["transfers"][0]["debit_name"]) == ("reads.order", "reads.buyer")
    sellers = [(seller["name"], seller["released"], seller["refundable"]) for seller in state["destinations"]]
    assert sellers == [("reads.ann", "0.00", "40.00"), ("reads.ben", "40.00", "0.00")]

    query = {"account": market.id("ann"), "from": "2000-01-01T00:00:00Z", "kind": ["reserve", "commit", "reverse"]}
    with market.http.stream("GET", "/v1/events", params=query) as response:
        events = read_events(response)
        ids = {(event["payment_id"], event["request_id"]) for event in (next(events) for _ in range(3))}
    assert ids == {(order, order), (order, market.uuid("capture")), (order, refund)}


def test_an_error_names_a_field_of_the_request_that_was_sent(protocols) -> None:
    market = Market(protocols, "errors")
    cards, ann, ben, nobody = map(market.id, ("cards", "ann", "ben", "nobody"))
    money, half = {"amount": "10.00", "ledger": "EUR"}, {"account": ann, "percent": "50"}
    pay, payer = money | {"sources": [cards]}, money | {"debit": cards}
    seller = {"account": ann, "amount": "5", "fees": [{"account": nobody, "fixed": "1"}]}
    basket = {"ledger": "EUR", "sources": [cards], "destinations": [seller]}
    split = payer | {"by": "percentages", "parts": [{"credit": ann, "share": "50"}]}
    for number, (path, body, status, field) in enumerate(
        (
            ("payments", pay | {"destinations": [half, {"account": "ben"}]}, 400, "destinations[1].account"),
            ("payments", pay | {"destinations": [half, {"account": nobody}]}, 422, "destinations[1].account"),
            ("payments", pay | {"destinations": [half]}, 400, "destinations"),
            ("payments", pay | {"destinations": [half | {"cap": "1"}, {"account": ben}]}, 400, "destinations[0].cap"),
            ("payments", pay | {"destinations": [{"account": ben}], "credit": ann}, 400, "credit"),
            ("payments", pay | {"credit": "ann"}, 400, "credit"),
            ("payments", basket, 422, "destinations[0].fees[0].account"),
            ("payments", pay | {"credit": nobody}, 422, "credit"),
            ("payments", pay | {"credit": ann, "amount": "0.001"}, 400, "amount"),
            ("payments", pay | {"credit": ann, "ledger": "XXX"}, 400, "ledger"),
            ("allocations", payer | {"destinations": [{"credit": nobody}]}, 422, "destinations[0].credit"),
            ("allocations", payer | {"destinations": [{"credit": ann}], "debit": "cards"}, 400, "debit"),
            ("splits", split | {"remainder_to": "ben"}, 400, "remainder_to"),
            ("splits", split | {"parts": [{"credit": ann, "share": "half"}]}, 400, "parts[0].share"),
        )
    ):
        problem = market.post(path, body | {"id": market.id(str(number))}, status)
        assert problem["field"] == field, problem


def test_an_empty_value_cannot_commit_or_release_a_whole_payment_or_skip_a_check(protocols) -> None:
    market = Market(protocols, "empty")
    market.pay_over_http(market.build_payment("hold", "5.00", "cards", {"account": market.id("ann")}, reserve=True))
    for action, body, field in (
        ("commit", {"amount": ""}, "amount"),
        ("commit", {"destinations": []}, "destinations"),
        ("release", {"destinations": []}, "destinations"),
        ("release", {"destinations": None}, "destinations"),
        ("adjust", {"amount": "9", "expected_total": ""}, "expected_total"),
    ):
        assert (
            market.post(f"payments/{market.id('hold')}/{action}", body | {"id": market.id("end")}, 400)["field"]
            == field
        )
    prediction = market.post(f"dry-runs/holds/{market.id('hold')}/adjust", {"id": market.id("end"), "amount": "9"}, 200)
    assert (prediction["status"], prediction["amount"]) == ("dry_run_passed", "9.00")
    assert market.http.get(f"/v1/payments/{market.id('hold')}").json()["reserved"] == "5.00"


def test_a_refusal_of_a_basket_names_its_destinations(protocols) -> None:
    market = Market(protocols, "refusals")
    ann, ben = ({"account": market.id(name), "amount": "5.00"} for name in ("ann", "ben"))
    market.pay_over_http(market.build_payment("order", "", "cards", ann, ben))
    path, body = f"payments/{market.id('order')}/refunds", {"destinations": [ben | {"amount": "3.00"}]}
    market.post(path, body | {"id": market.id("first")})
    assert market.post(path, body | {"id": market.id("second")}, 422)["field"].startswith("destinations")
