"""Runs the card, marketplace and lending recipes with generated gRPC stubs alone, twice, with the recipes' amounts.

This module imports nothing from the client but generated code, and computes no amount and no id.
"""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from postingengine.testing import Engine
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.payment_pb2 import GetPaymentRequest, PostPaymentsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub

NO_OVERDRAFT = {"flags": ["ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS"]}
DEBT = {"flags": ["ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS"]}
WEEK_S = 604_800


class Service:
    """Shortens the calls of a stub."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.stub = PostingServiceStub(channel)

    def open_accounts(self, accounts: dict[str, dict[str, Any]]) -> None:
        ids = self.stub.MakeIds(api.MakeIdsRequest(spellings=accounts)).ids
        messages = [{"id": id, "ledger": 1, **fields} for id, fields in zip(ids, accounts.values(), strict=True)]
        results = self.stub.CreateAccounts(api.CreateAccountsRequest(accounts=messages)).results
        assert {result.outcome for result in results} == {Outcome.OUTCOME_ACCOUNT_CREATED}

    def post(self, id: str, amount: str = "", **fields: Any) -> str:
        """Return the outcome, the amount, and the legs' amounts if there are several."""
        request = PostPaymentsRequest(payments=[{"id": id, "ledger": "EUR", "amount": amount, **fields}])
        (result,) = self.stub.PostPayments(request, timeout=30).results
        assert not result.HasField("fault"), result.fault.message
        legs = [leg.amount for leg in result.legs] if len(result.legs) > 1 else []
        return " ".join([Outcome.Name(result.outcome).removeprefix("OUTCOME_"), result.amount, *legs])

    def pay(self, id: str, amount: str, source: str, destination: str, **fields: Any) -> str:
        return self.post(id, amount, pay={"sources": [source], "destinations": [{"account": destination}]}, **fields)

    def read_cents(self, *accounts: str) -> list[int]:
        ids = self.stub.MakeIds(api.MakeIdsRequest(spellings=accounts)).ids
        balances = [
            account.state.balances for account in self.stub.GetAccounts(api.GetAccountsRequest(ids=ids)).accounts
        ]
        return [balance.credits_posted.low - balance.debits_posted.low for balance in balances]


@pytest.fixture(scope="module", params=[1, pytest.param(2, marks=pytest.mark.long)])
def service(request: pytest.FixtureRequest) -> Iterator[Service]:
    with Engine(groups=request.param) as engine, grpc.insecure_channel(engine.address) as channel:
        yield Service(channel)


def test_card_recipe(service: Service) -> None:
    card, network, force = "key:carol~card", "name:network", ["TRANSFER_FLAG_FORCE"]
    limits = {"debit_limits": {"payment_max": {"low": 15000}, "day_max": {"low": 50000}}}
    service.open_accounts({"name:card-bank": {}, network: {}, card: NO_OVERDRAFT | limits})
    hold = {"sources": [card], "destinations": [{"account": network}], "reserve": True, "expires_after_s": WEEK_S}
    for _ in range(2):
        assert service.pay("name:top-up", "200", "name:card-bank", card) == "POSTED 200.00"
        assert service.post("name:a-1", "80", pay=hold) == "POSTED 80.00"
        assert service.post("name:a-2", "130", pay=hold) == "INSUFFICIENT_FUNDS 0.00"
        assert service.post("name:a-3", "160", pay=hold) == "DEBIT_PAYMENT_MAX_EXCEEDED 0.00"
        assert (
            service.post("name:c-1", "50", commit={"payment": "name:a-1", "keep_rest": True}, flags=force)
            == "POSTED 50.00"
        )
        assert service.post("name:c-2", "12.40", commit={"payment": "name:a-1"}, flags=force) == "POSTED 12.40"
        assert service.post("name:a-4", "100", pay=hold) == "POSTED 100.00"
        assert service.post("name:void-4", release={"payment": "name:a-4"}) == "POSTED 100.00"
        assert service.post("name:a-5", "130", pay=hold) == "POSTED 130.00"
        assert service.post("name:c-3", "145", commit={"payment": "name:a-5"}, flags=force) == "POSTED 145.00"
        assert service.read_cents(card, network) == [-740, 20740]
    assert service.stub.GetPayment(GetPaymentRequest(id="name:a-5")).posted == "145.00"


def test_marketplace_recipe(service: Service) -> None:
    wallets = promo, cash = "key:mia~promo", "key:mia~cash"
    limited = escrow, ann, ben, courier, pending = [
        f"name:{name}" for name in ("escrow", "ann", "ben", "courier", "pending")
    ]
    others = bank, promotions, commission = "name:market-bank", "name:promotions", "name:commission"
    service.open_accounts(dict.fromkeys([*wallets, *limited], NO_OVERDRAFT) | {account: {} for account in others})
    hold = {"sources": wallets, "destinations": [{"account": escrow}], "reserve": True, "expires_after_s": WEEK_S}
    order = "key:mia~order-501"
    for _ in range(2):
        assert service.pay("key:mia~welcome", "10", promotions, promo) == "POSTED 10.00"
        assert service.pay("key:mia~top-up", "150", bank, cash) == "POSTED 150.00"
        assert service.post(order, "100", pay=hold, keyed_legs=True) == "POSTED 100.00 10.00 90.00"
        assert service.post("key:mia~tip", "105", adjust={"payment": order, "expected_total": "100"}) == "POSTED 105.00"
        assert (
            service.post("key:mia~capture", "95", commit={"payment": order}, keyed_legs=True)
            == "POSTED 95.00 10.00 85.00"
        )
        for id, seller, price, parts in (
            ("name:sale-ann", ann, "64.95", "6.50 58.45"),
            ("name:sale-ben", ben, "25.05", "2.51 22.54"),
        ):
            sale = {
                "sources": [escrow],
                "destinations": [{"account": commission, "percent": "10"}, {"account": seller}],
            }
            assert service.post(id, price, pay=sale) == f"POSTED {price} {parts}"
        assert service.pay("name:courier-tip", "5", escrow, courier) == "POSTED 5.00"
        refund = {"payment": order, "others": ["name:sale-ann", "name:sale-ben", "name:courier-tip"]}
        assert (
            service.post("key:mia~refund-77", "19", refund=refund)
            == "POSTED 19.00 1.00 4.51 0.50 11.69 1.30 17.00 2.00"
        )
        purchase = {"sources": wallets, "destinations": [{"account": ben}]}
        assert service.post("key:mia~order-502", "7", pay=purchase) == "POSTED 7.00 2.00 5.00"
        assert (
            service.pay("name:payout-48", "10000", ann, pending, flags=["TRANSFER_FLAG_BALANCING_DEBIT"])
            == "POSTED 46.76"
        )
        assert service.pay("name:payout-48-paid", "46.76", pending, bank) == "POSTED 46.76"
        assert service.read_cents(bank, ben, courier, commission, cash, escrow) == [-10324, 2503, 400, 721, 7700, 0]


def test_lending_recipe(service: Service) -> None:
    debts = late_fees, *instalments = [f"key:noor~{name}" for name in ("late-fees", "1", "2", "3", "4")]
    others = bank, shop, income, losses = "name:lender", "name:lender-shop", "name:lender-fees", "name:losses"
    wallet, in_order = "key:noor~wallet", [{"account": debt, "debt": True} for debt in debts]
    service.open_accounts(dict.fromkeys(debts, DEBT) | {wallet: NO_OVERDRAFT} | {account: {} for account in others})
    purchase = [f"name:purchase-{number}" for number in "1234"]
    for _ in range(2):
        for id, instalment in zip(purchase, instalments, strict=True):
            assert service.pay(id, "50", instalment, shop) == "POSTED 50.00"
        assert service.pay("name:purchase-fee", "12", shop, income) == "POSTED 12.00"
        repayment = {"sources": [bank], "destinations": [*in_order, {"account": wallet}]}
        assert service.post("name:repayment-1", "70", pay=repayment) == "POSTED 70.00 0.00 50.00 20.00 0.00 0.00 0.00"
        for id, instalment, expected in zip(
            ("name:late-1", "name:late-2"), instalments, ("CONDITION_FAILED 0.00", "POSTED 5.00"), strict=False
        ):
            assert (
                service.pay(id, "5", late_fees, income, conditions=[{"account": instalment, "at_most": "-0.01"}])
                == expected
            )
        refund = {"payment": purchase[0], "others": [*purchase[1:], "name:purchase-fee"], "backwards": True}
        assert service.post("name:refund-1", "40", refund=refund) == "POSTED 40.00"
        assert service.post("name:refund-2", "20", refund=refund) == "POSTED 20.00 10.00 10.00"
        write_off = {"sources": [losses], "destinations": [*in_order[:-1], {"account": debts[-1]}]}
        result = service.post("name:write-off", "1000", pay=write_off, flags=["TRANSFER_FLAG_BALANCING_CREDIT"])
        assert result == "POSTED 75.00 5.00 0.00 30.00 40.00 0.00"
        assert service.read_cents(*debts, income, losses) == [0, 0, 0, 0, 0, 1700, -7500]
