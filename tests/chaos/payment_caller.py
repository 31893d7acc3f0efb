"""Sends whole payments from several sources through PostPayments, with their commits, releases and refunds."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Final, cast
from uuid import UUID

from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment, PaymentResult, PostPaymentsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.types_pb2 import Uint128
from tests.support.processes.calls import CALL_S, HEAL_S_MAX, PATIENT_CALL_S, POSTED, tried, until_answered
from tests.support.processes.mixed_caller import HOLD_S_MAX, Ask, MixedCaller, Transfer

READS_MAX: Final = 30
PREPARED_PAYMENTS: Final = 30
LONG_RESERVATION_S: Final = 3600


@dataclass
class PaymentAsk(Ask):
    """A payment. Its legs are those of its first result, with the amounts that they have moved."""

    payment: Payment = field(default_factory=Payment)
    original: PaymentAsk | None = None
    posted: int = 0
    """The minor units that a new payment has moved, at once or through its commits."""
    refunded: int = 0


class PaymentCaller(MixedCaller):
    """Changes each payment several times. It sends a change only after the previous one has an outcome."""

    def __init__(self, addresses: Sequence[str], *, seed: int) -> None:
        super().__init__(addresses, seed=seed)
        self._idle = list[PaymentAsk]()
        """The payments without an unanswered change."""
        self.retried_actions = set[str]()
        """The actions of the requests that a crash has left without an outcome."""

    async def prepare_changes(self) -> None:
        """Make payments that the next requests can commit or refund."""
        self._idle.clear()
        self.books.unknown += [self._new_ask() for _ in range(PREPARED_PAYMENTS)]
        await self.settle()

    async def reserve(self, count: int) -> list[PaymentAsk]:
        """Make reservations that outlast a test, and return those that took effect. Call it before other payments."""
        asks = [cast(PaymentAsk, self._new_ask()) for _ in range(count)]
        for ask in asks:
            ask.payment.pay.reserve, ask.payment.pay.expires_after_s = True, LONG_RESERVATION_S
        await self._send_without_random_changes(asks)
        return [ask for ask in asks if ask.took_effect]

    async def change(
        self, originals: Sequence[PaymentAsk], action: str, amount: str, **fields: object
    ) -> list[PaymentAsk]:
        """Commit or refund an amount of each payment. Every change must take effect."""
        asks = list[PaymentAsk]()
        for original in originals:
            payment = Payment(ledger="EUR", amount=amount, **{action: {"payment": original.payment.id, **fields}})
            payment.id = str(UUID(bytes=self.random.randbytes(16)))
            asks.append(PaymentAsk([], payment=payment, original=original))
        await self._send_without_random_changes(asks)
        assert [ask.outcomes for ask in asks] == [(POSTED,)] * len(asks)
        return asks

    async def _send_without_random_changes(self, asks: Sequence[PaymentAsk]) -> None:
        self.books.unknown += asks
        await self.settle()
        self._idle.clear()

    async def check_payments(self, asks: Sequence[PaymentAsk] = ()) -> list[str]:
        """Compare the state of these or the latest payments in the idle cluster with the results of their requests."""
        asks = asks or [ask for ask in self.books.told if isinstance(ask, PaymentAsk) and ask.posted]
        wrong = list(self.books.differences)
        async with asyncio.timeout(HEAL_S_MAX), self._channel() as channel:
            stub = PostingServiceStub(channel)
            for ask in asks[-READS_MAX:]:
                request = GetPaymentRequest(id=ask.payment.id)
                state = await until_answered(lambda request=request: stub.GetPayment(request, timeout=PATIENT_CALL_S))
                if (_parse(state.posted), _parse(state.refunded)) != (ask.posted, ask.refunded):
                    wrong.append(f"{state} should have {ask.posted} posted and {ask.refunded} refunded")
        return wrong

    def _new_ask(self) -> Ask:
        rng, payment = self.random, Payment(id=str(UUID(bytes=self.random.randbytes(16))), ledger="EUR")
        if not self._idle or rng.random() < 0.3:
            bank, *shops = (str(UUID(bytes=id)) for id in rng.sample(self.banks, rng.randint(2, 3)))
            payment.amount, pay = _format(rng.randint(20, 200)), payment.pay
            pay.sources.extend(str(UUID(bytes=id)) for id in rng.sample(self.wallets, 2))
            pay.sources.extend([bank] * (rng.random() < 0.8))
            pay.destinations.extend(Payment.Destination(account=shop, share=str(rng.randint(1, 3))) for shop in shops)
            if rng.random() < 0.6:
                pay.reserve, pay.expires_after_s = True, 2 * HOLD_S_MAX
            return PaymentAsk([], payment=payment)
        original = self._idle.pop()
        payment.amount = rng.choice(("all", _format(rng.randint(1, 20)), _format(rng.randint(1, 20))))
        if original.posted > original.refunded and (not original.payment.pay.reserve or rng.random() < 0.6):
            payment.refund.payment = original.payment.id
        elif rng.random() < 0.15:
            payment.amount, payment.release.payment = "", original.payment.id
        else:
            payment.commit.payment, payment.commit.keep_rest = original.payment.id, rng.random() < 0.5
        if payment.HasField("refund") and payment.amount != "all":
            payment.amount = _format(min(_parse(payment.amount), original.posted - original.refunded))
        return PaymentAsk([], payment=payment, original=original)

    async def _post(self, stub: PostingServiceStub, asks: list[Ask], call_s: float = CALL_S) -> bool:
        if not isinstance(asks[0], PaymentAsk):  # The wallets get their funds first.
            return await super()._post(stub, asks, call_s)
        request = PostPaymentsRequest(payments=[ask.payment for ask in asks])
        response = await tried(stub.PostPayments(request, timeout=call_s))
        for ask, result in zip(asks, response.results if response else [PaymentResult()] * len(asks), strict=True):
            if result.outcome:
                self._note_result(ask, result)
            else:
                self.retried_actions.add(ask.payment.WhichOneof("action"))
                self.books.unknown.append(ask)
        return response is not None

    def _note_result(self, ask: PaymentAsk, result: PaymentResult) -> None:
        ask.legs, ask.outcomes = _read_legs(result), (result.outcome,)
        self.books.told.append(ask)
        if result.outcome != POSTED:
            return
        payment, original, amount = ask.payment, ask.original or ask, _parse(result.amount)
        if payment.amount not in ("", "all", result.amount):
            self.books.differences.append(f"{payment} has moved {result.amount}")
        if payment.HasField("refund"):
            original.refunded += amount
        elif not (payment.pay.reserve or payment.HasField("release")):
            original.posted += amount
        if original.posted > original.refunded or payment.pay.reserve or payment.commit.keep_rest:
            self._idle.append(original)

    async def _ask_again(self, stub: PostingServiceStub, asks: Sequence[Ask]) -> list[str]:
        wrong, again = list[str](), [ask for ask in asks if isinstance(ask, PaymentAsk)]
        while again:
            request = PostPaymentsRequest(payments=[ask.payment for ask in again])
            response = await until_answered(lambda request=request: stub.PostPayments(request, timeout=PATIENT_CALL_S))
            pairs = list(zip(again, response.results, strict=True))
            wrong += [
                f"{ask.payment} got {ask.outcomes} with {ask.legs}, and then {result}"
                for ask, result in pairs
                if result.outcome and ((result.outcome,), _read_legs(result)) != (ask.outcomes, ask.legs)
            ]
            again = [ask for ask, result in pairs if not result.outcome]
        return wrong


def _read_legs(result: PaymentResult) -> list[Transfer]:
    return [
        Transfer(
            id=UUID(leg.id).bytes,
            kind=leg.kind,
            debit_account=UUID(leg.debit).bytes,
            credit_account=UUID(leg.credit).bytes,
            amount=Uint128(low=_parse(leg.amount)),
        )
        for leg in result.legs
    ]


def _format(minor_units: int) -> str:
    return str(Decimal(minor_units).scaleb(-2))


def _parse(amount: str) -> int:
    return int(Decimal(amount).scaleb(2))
