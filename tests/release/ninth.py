"""The payments that a cluster of release 0.5.0 received, so that a test can retry, commit and refund them.

The cluster had two groups and the ledger EUR. It received `send_setup`, and then each payment through PostPayments.
Its texts are encrypted, and its logs are complete. `ninth.json` holds protobuf messages in their JSON form:

- `payments` has each request and its result, in order. A request's id is `name:9/NAME`.
- `reads` has the result of `read_all` after those payments.
- `later_payments` has commits, releases, adjustments and refunds that the folder has not received. Their results and
  `later_reads` are those that release 0.5.0 gave for a copy of the folder.
"""

import json
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict

from postingengine import Account, AccountFlag, Client, Result, Transfer, id_of_name
from postingengine.annotations import AnnotationResult
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment, PostPaymentsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub

LEDGER = "EUR"
CALL_S = 60
BANK = id_of_name("9/bank")
FUNDS = {f"{wallet}-{number}": cents for number in range(9) for wallet, cents in (("promo", 300), ("cash", 10_000))}
"""The limited wallets with their deposits. Each payment has its own pair, so that its first source pays only a part."""
PAYEES = ("shop", "courier", "platform", "tax")
ACCOUNTS = {name: id_of_name(f"9/{name}") for name in (*FUNDS, *PAYEES)}


def load_recording() -> dict[str, Any]:
    """Return the recording, with the one cent that this release rounds differently.

    Release 0.5.0 rounded a refund for each commit. It is now rounded for each reservation, as for a direct payment.
    """
    recording = json.loads(Path(__file__).with_name("ninth.json").read_text())
    (refund,) = (item for item in recording["later_payments"] if item["request"]["id"] == "name:9/refund of commits")
    for leg, payee, cents in zip(refund["result"]["legs"], ("platform", "courier"), (1, -1), strict=False):
        leg["amount"] = str(Decimal(leg["amount"]) + Decimal(cents) / 100)
        description, *balances = recording["later_reads"]["accounts"][payee]
        recording["later_reads"]["accounts"][payee] = [description, *(balance - cents for balance in balances)]
    return recording


def send_setup(client: Client) -> Iterator[Result | AnnotationResult]:
    """Create and fund the accounts. All deposits are annotated, and the first is then redacted."""
    yield client.create_account(Account(BANK, LEDGER, name="Bank"))
    for name, account in ACCOUNTS.items():
        flags = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if name in FUNDS else AccountFlag.NONE
        yield client.create_account(Account(account, LEDGER, flags=flags, name=name, description=f"The {name} account"))
    for name, cents in FUNDS.items():
        deposit = id_of_name(f"9/deposit {name}")
        yield client.post_transfer(Transfer(BANK, ACCOUNTS[name], cents, LEDGER, id=deposit, description=f"For {name}"))
        yield client.annotate(deposit, {"checked": name}, id=id_of_name(f"9/note {name}"))
    yield client.redact_transfer(id_of_name("9/deposit promo-0"), id=id_of_name("9/redaction"))


def send_payment(stub: PostingServiceStub, request: dict[str, Any]) -> dict[str, Any]:
    """Post a recorded request, and return its result in the recorded form."""
    response = stub.PostPayments(PostPaymentsRequest(payments=[ParseDict(request, Payment())]), timeout=CALL_S)
    return select_recorded_fields(response.results[0], "condition_legs", "status", "name")


def select_recorded_fields(message: Any, *newer_fields: str) -> dict[str, Any]:
    """Return a result or a payment without the fields that the stubs of release 0.5.0 do not have."""
    for name in newer_fields:
        message.ClearField(name)
    for leg in message.legs:
        leg.booked_at = leg.debit_name = leg.credit_name = ""
    for change in getattr(message, "changes", ()):
        change.booked_at = ""
    return MessageToDict(message, preserving_proto_field_name=True)


def read_all(client: Client, stub: PostingServiceStub, payment_ids: list[str]) -> dict[str, Any]:
    """Return the payments by id, the accounts, and the texts of the deposits."""
    payments = {name: stub.GetPayment(GetPaymentRequest(id=name), timeout=CALL_S) for name in payment_ids}
    return {
        "payments": {name: select_recorded_fields(payments[name], "requested_amount") for name in payment_ids},
        "accounts": {
            state.name: [state.description, state.balance.posted, state.balance.available]
            for state in client.accounts(list(ACCOUNTS.values()))
        },
        "deposits": [
            [stored.transfer.description, dict(stored.annotations), stored.redacted]
            for stored in client.transfers([id_of_name(f"9/deposit {name}") for name in FUNDS])
        ],
    }


def check_stored_payments(client: Client, stub: PostingServiceStub) -> None:
    """Check that a retry of each stored payment repeats its result, and that the reads are the recorded reads."""
    recording = load_recording()
    for payment in recording["payments"]:
        assert send_payment(stub, payment["request"]) == payment["result"] | {"replayed": True}
    assert read_all(client, stub, list(recording["reads"]["payments"])) == recording["reads"]


def sum_by_accounts(result: dict[str, Any]) -> tuple[str, str, Counter[tuple[str, str, str]]]:
    """Return a result's outcome, its amount, and the sums of its legs by kind, debit account and credit account."""
    sums = Counter[tuple[str, str, str]]()
    for leg in result["legs"]:
        sums[leg["kind"], leg["debit"], leg["credit"]] += int(Decimal(leg["amount"]) * 100)
    return result["outcome"], result["amount"], +sums
