"""Orders that go through PostPayments: a hold from two sources for two destinations, with racing commits and refunds.

Every request of an order is valid in any sequence, so none may be refused. The orders have accounts of their own,
because only the server knows the legs of a request that has no response yet.
"""

import asyncio
import random
from collections.abc import Iterable, Sequence
from typing import Final

from chaos.history import ORDER_FEE_PERCENT, OrderAccount, RecordedCall, RecordedPayment
from chaos.workload.recorder import CallRecorder
from postingengine import Commit, Part, Pay, Payment, Refund, Release, id_of_name, new_id

SCENARIO: Final = "orders"
UNIT: Final = 100 // ORDER_FEE_PERCENT
"""Every amount is a multiple of this many minor units, so that its fee needs no rounding."""
HOLD_EXPIRY_S: Final = 24 * 3600
"""Longer than a run, because an expiry would excuse a refusal."""
ORDERS_MAX: Final = 50
"""No new order starts while this many are running."""
TIMEOUTS_S: Final = (0.01, 0.03, 0.1, 10.0, 10.0)
"""The timeouts of first attempts."""
RETRY_TIMEOUT_S: Final = 5.0
RETRY_PAUSE_S: Final = 0.5


def build_order_accounts(run: str) -> dict[str, bytes]:
    """Return the ids of the orders' accounts. The sources share a group, as several destinations require."""
    sources = OrderAccount.GIFT_CARD, OrderAccount.CREDIT_LINE
    return {
        name: id_of_name(f"chaos-{run}-{name}", key=f"chaos-{run}" if name in sources else None).bytes
        for name in OrderAccount
    }


class OrderScenarios:
    """Sends the orders of one run, and retries each request until it has an outcome."""

    def __init__(self, recorder: CallRecorder, run: str, ledger: int, rng: random.Random) -> None:
        self._recorder, self._ledger, self._rng, self._ids = recorder, ledger, rng, build_order_accounts(run)
        self._unanswered, self._running_count = dict[RecordedPayment, None](), 0

    def resume(self, calls: Sequence[RecordedCall]) -> None:
        """Take over the requests that have no outcome in the history of an interrupted run."""
        answered = {call.payment for call in calls if call.result}
        self._unanswered |= {call.payment: None for call in calls if call.payment and call.payment not in answered}

    async def run_order(self) -> None:
        """Load the gift card, reserve, race commits and then refunds, repeat one request, and release the rest."""
        if self._running_count >= ORDERS_MAX:
            return

        def draw(action: str, units_min: int, units_max: int, of: str = "") -> RecordedPayment:
            return RecordedPayment(new_id().hex, action, UNIT * self._rng.randint(units_min, units_max), of)

        self._running_count += 1
        try:
            await self._send_all([draw("load", 1, 10)])
            await self._send_all([hold := draw("reserve", 21, 30)])
            await self._send_all(commits := [draw("commit", 2, 5, hold.id) for _ in range(3)])
            refunds = [draw("refund", 1, 3, hold.id) for _ in range(2)]
            await self._send_all([*refunds, draw("commit", 1, 5, hold.id)])
            await self._send_all([self._rng.choice(commits + refunds), draw("release", 0, 0, hold.id)])
        finally:
            self._running_count -= 1

    async def settle(self, run_accounts: Sequence[str]) -> None:
        """Retry until every request has an outcome, and read the balances of the orders' accounts.

        After each round with a failure, a read of `run_accounts` records whether all groups respond.
        """
        while True:
            await asyncio.gather(*(self._attempt(payment, RETRY_TIMEOUT_S) for payment in list(self._unanswered)))
            server = self._pick_server()
            if not self._unanswered and await self._recorder.read_order_balances(self._ids, server, RETRY_TIMEOUT_S):
                return
            await self._recorder.read_balances(SCENARIO, run_accounts, server, RETRY_TIMEOUT_S)
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _send_all(self, payments: Iterable[RecordedPayment]) -> None:
        async def send(payment: RecordedPayment) -> None:
            timeout_s, self._unanswered[payment] = self._rng.choice(TIMEOUTS_S), None
            while not await self._attempt(payment, timeout_s):
                timeout_s = RETRY_TIMEOUT_S
                await asyncio.sleep(self._rng.uniform(0, RETRY_PAUSE_S))

        await asyncio.gather(*map(send, payments))

    async def _attempt(self, payment: RecordedPayment, timeout_s: float) -> bool:
        request, server = self._build_request(payment), self._pick_server()
        if has_outcome := await self._recorder.post_payment(payment, request, self._ids, server, timeout_s):
            self._unanswered.pop(payment, None)
        return has_outcome

    def _build_request(self, payment: RecordedPayment) -> Payment:
        gift_card, credit_line, fees, shop = (self._ids[name] for name in OrderAccount)
        destinations, hold = (Part(fees, percent=ORDER_FEE_PERCENT), shop), bytes.fromhex(payment.of)
        actions: dict[str, Pay | Commit | Refund | Release] = {
            "load": Pay([credit_line], [gift_card]),
            "reserve": Pay([gift_card, credit_line], destinations, reserve=True, expires_after_s=HOLD_EXPIRY_S),
            "commit": Commit(hold, keep_rest=True),
            "refund": Refund(hold),
            "release": Release(hold),
        }
        return Payment(actions[payment.action], payment.amount or None, self._ledger, id=bytes.fromhex(payment.id))

    def _pick_server(self) -> int:
        return self._rng.randrange(len(self._recorder.servers))
