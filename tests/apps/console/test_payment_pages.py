"""Checks with random payments that the page of every leg and of every later request agrees with GetPayment."""

import random
import re
from collections import Counter
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest

from postingengine import Account, AccountFlag, AsyncClient, Outcome
from postingengine.v1.payment_pb2 import (
    GetPaymentRequest,
    GetPaymentResponse,
    Payment,
    PaymentStatus,
    PostPaymentsRequest,
)
from tests.support.apps.console_server import console
from tests.support.clusters.running_cluster import CALL_S, running, two_groups
from tests.support.clusters.running_node import write_cluster
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

PAYMENT_COUNT = 16
LABELS = {
    PaymentStatus.PAYMENT_STATUS_RESERVED: "Held|Partly committed|Partly refunded|Adjusted",
    PaymentStatus.PAYMENT_STATUS_POSTED: "Posted|Committed|Partly committed|Partly refunded|Refund |Released|Adjusted",
    PaymentStatus.PAYMENT_STATUS_REFUNDED: "Refunded",
    PaymentStatus.PAYMENT_STATUS_RELEASED: "Released",
}


def draw_id(generator: random.Random) -> str:
    return str(UUID(int=generator.getrandbits(128), version=4))


def draw_payment(generator: random.Random, wallets: list[str], shops: list[str]) -> Payment:
    shop, fees = generator.sample(shops, 2)
    first_part = generator.choice([None, {"percent": "2"}, {"cap": "3"}])
    destinations = [Payment.Destination(account=fees, **first_part)] if first_part else []
    destinations.append(Payment.Destination(account=shop if generator.random() < 0.9 else draw_id(generator)))
    sources = generator.sample(wallets, generator.randint(1, 2))
    bound = generator.choice([None, None, "0", "0", "100000"])
    return Payment(
        id=draw_id(generator),
        ledger="EUR",
        amount=generator.choice(["20", "60", "60", "5000"]),
        pay=Payment.Pay(sources=sources, destinations=destinations, reserve=generator.random() < 0.4),
        conditions=[Payment.Condition(account=sources[0], at_least=bound)] if bound else [],
    )


def draw_later_requests(generator: random.Random, payment: Payment) -> list[Payment]:
    actions = [{"refund": Payment.Refund(payment=payment.id), "amount": generator.choice(["1", "all", "9000"])}]
    if payment.pay.reserve:
        commit = {"commit": Payment.Commit(payment=payment.id, keep_rest=generator.random() < 0.5), "amount": "10"}
        actions = [commit, *actions, {"release": Payment.Release(payment=payment.id)}]
    return [Payment(id=draw_id(generator), **action) for action in actions if generator.random() < 0.7]


def check_page(page: str, state: GetPaymentResponse, notes: set[str]) -> None:
    section = page.partition('id="payment">')[2].partition("</section>")[0]
    text = " ".join(re.sub("<[^>]*>", " ", section).split())
    if state.HasField("failed_condition"):
        assert re.match("Refused: .* had to be at least 100,000.00 EUR", text), text
    elif state.status == PaymentStatus.PAYMENT_STATUS_REFUSED:
        assert text.startswith(f"Refused: {Outcome(state.outcome).name.replace('_', ' ').lower()} "), text
    else:
        assert re.match(LABELS[state.status], text), (text, state)
    if amount := state.amount if state.outcome == Outcome.POSTED else state.requested_amount:
        assert f"amount {Decimal(amount):,f} EUR" in text, (text, state)
    for label, amount in (("refunded", state.refunded), ("still reserved", state.reserved)):
        assert not Decimal(amount) or f"{label} {Decimal(amount):,f} EUR" in text, (text, state)
    assert set(re.findall(r"note\d+", text)) >= notes, text


@pytest.mark.parametrize("seed", seeds(1, 20))
async def test_page_of_every_leg_and_later_request_agrees_with_get_payment(tmp_path: Path, seed: int) -> None:
    generator, config, statuses = random.Random(seed), two_groups(tmp_path), Counter[bool]()
    write_cluster(config, tmp_path)
    wallets, shops = ([draw_id(generator) for _ in range(4)] for _ in range(2))
    async with (
        running(config) as cluster,
        console(tmp_path) as browser,
        AsyncClient(cluster.node.address, timeout_s=CALL_S) as client,
    ):
        limited = [Account(UUID(id), 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for id in wallets]
        await client.create_accounts([*limited, *(Account(UUID(id), 1) for id in shops)])
        for wallet, amount in zip(wallets, (1000, 50_000, 50_000), strict=False):
            await client.post(UUID(shops[0]), UUID(wallet), amount, ledger=1)
        for number in range(PAYMENT_COUNT):
            payment, results = draw_payment(generator, wallets, shops), []
            for request in (payment, *draw_later_requests(generator, payment)):
                (result,) = (await cluster.node.posting.PostPayments(PostPaymentsRequest(payments=[request]))).results
                results += [result] if result.legs else []
            # A refused later request is no part of the payment, so its annotations stay on its own page.
            annotated = generator.choice([results[0], *(item for item in results if item.outcome == Outcome.POSTED)])
            await client.annotate(UUID(generator.choice(annotated.legs).id), {f"note{number}": "x"})
            for result in results:
                state = await cluster.node.posting.GetPayment(GetPaymentRequest(id=result.id))
                statuses[state.status == PaymentStatus.PAYMENT_STATUS_REFUSED] += 1
                for leg in (*result.condition_legs, *result.legs):
                    check_page((await browser.get(f"/transfer/{leg.id}")).text, state, {f"note{number}"})
    assert statuses[True] and statuses[False]
