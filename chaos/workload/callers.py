"""The scenarios of the chaos workload: payments, chains, reservations, reads and retries.

Each scenario makes a few calls in sequence. A payment with an unknown outcome is queued in `Scenarios.unanswered` and
retried with the same ids through a randomly chosen server.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from chaos.history import BALANCES, OWN, STALE, LegResult, RecordedLeg, RunAccount
from chaos.workload.recorder import CallRecorder
from postingengine import Fault, id_of_name, new_id

BANK: Final = "bank"
FEES: Final = "fees"
PAYROLL: Final = "payroll"
WALLET_COUNT: Final = 24
SHOP_COUNT: Final = 6
WALLET_FUNDS: Final = 1_500
"""A wallet's opening balance in minor units. It is low enough that some payments are refused."""
PAYROLL_FUNDS: Final = 10**9
PRICE_MAX: Final = 900
BURST_PAYMENTS_MAX: Final = 16
"""The most payments that one scenario sends at once."""
REPEATED_BURST_FRACTION: Final = 0.5
"""The fraction of bursts that are sent a second time, to check that a batch repeats its outcomes."""
DEFAULT_TIMEOUT_S: Final = 10.0
SHORT_TIMEOUTS_S: Final = (0.03, 0.1, 0.5, 2.0)
SHORT_TIMEOUT_FRACTION: Final = 0.2
"""The fraction of posts that are sent with a deliberately short timeout from `SHORT_TIMEOUTS_S`."""
READ_AFTER_WRITE_FRACTION: Final = 0.3
"""The fraction of payments that are followed immediately by a balance read."""
RESERVATION_EXPIRY_S_MAX: Final = 4
LATE_COMMIT_FRACTION: Final = 0.2
"""The fraction of ended reservations that the workload tries to commit again."""
RECENT_PAYMENTS_MAX: Final = 2000
"""The number of recent payments remembered for retries and historical reads."""
HISTORICAL_READ_AGE_S_MIN: Final = 1.0
"""Minimum age of the point in time that a historical read requests."""
NS_PER_S: Final = 10**9

Scenario = Callable[[], Awaitable[None]]


def build_run_accounts(run: str, day_max: int = 0) -> dict[str, RunAccount]:
    """Return the accounts of a chaos run by name. `day_max` is each wallet's daily debit limit.

    On the command line, an account can be addressed as `name:chaos-RUN-NAME`, where RUN is the run's name and NAME is
    the account's.
    """
    limited_names = [PAYROLL, *(f"wallet-{account_number}" for account_number in range(1, WALLET_COUNT + 1))]
    unlimited_names = [BANK, FEES, *(f"shop-{account_number}" for account_number in range(1, SHOP_COUNT + 1))]
    return {
        name: RunAccount(
            id_of_name(f"chaos-{run}-{name}").hex, name in limited_names, day_max * name.startswith("wallet")
        )
        for name in [*unlimited_names, *limited_names]
    }


def new_leg(
    kind: str, debit: str, credit: str, amount: int, of: str = "", expires_s: int = 0, keep: bool = False
) -> RecordedLeg:
    """Return a transfer in the history's format, with a newly generated id."""
    return RecordedLeg(new_id().hex, kind, debit, credit, amount, of, expires_s, keep)


class Scenarios:
    """Runs randomly chosen client scenarios against the accounts of one run."""

    def __init__(self, recorder: CallRecorder, accounts: dict[str, RunAccount], rng: random.Random) -> None:
        """Set up the scenarios for `accounts`. All calls go through `recorder`."""
        self._recorder, self._rng = recorder, rng
        self._wallets = [name for name in accounts if name.startswith("wallet")]
        self._shops = [name for name in accounts if name.startswith("shop")]
        self._names = list(accounts)
        self.unanswered: deque[tuple[str, Sequence[RecordedLeg]]] = deque()
        """The (scenario name, transfers) of each payment with an unknown outcome that must be retried."""
        self.reservation_ids: list[str] = []
        """The ids of all reservations that were sent. Each of them has an expiry time."""
        self.answered = 0
        self._recent_payments: deque[tuple[int, Sequence[RecordedLeg], int]] = deque(maxlen=RECENT_PAYMENTS_MAX)
        """Recent payments as (response time, transfers, booking timestamp)."""
        self.scenarios: dict[Scenario, float] = {
            self.pay: 30,
            self.pay_with_fee: 12,
            self.pay_out: 12,
            self.pay_in_burst: 3,
            self.reserve_and_settle: 16,
            self.read_balances: 14,
            self.read_historical_balances: 6,
            self.retry_answered_payment: 8,
            self.reuse_an_id: 4,
        }
        """The relative frequency of each scenario."""

    async def fund(self) -> None:
        """Post the opening balances of the wallets and the payroll account."""
        funds = dict.fromkeys(self._wallets, WALLET_FUNDS) | {PAYROLL: PAYROLL_FUNDS}
        await asyncio.gather(
            *(
                self._post("funds", [new_leg("POST", BANK, name, amount)], DEFAULT_TIMEOUT_S)
                for name, amount in funds.items()
            )
        )

    async def run_random_scenario(self) -> None:
        """Run one scenario, chosen at random by weight."""
        (scenario,) = self._rng.choices(list(self.scenarios), list(self.scenarios.values()))
        await scenario()

    # Scenarios.

    async def pay(self) -> None:
        """Post a payment between two wallets, or between a wallet and a shop. The wallet may have insufficient funds.

        Some payments are followed immediately by a read of both balances, which is the strictest test of read
        consistency.
        """
        payer, payee = self._rng.sample([*self._wallets, self._rng.choice(self._shops)], 2)
        results = await self._post("payments", [new_leg("POST", payer, payee, self._pick_price())])
        if _took_effect(results) and self._rng.random() < READ_AFTER_WRITE_FRACTION:
            await self._recorder.read_balances("payments", [payer, payee], self._pick_server(), DEFAULT_TIMEOUT_S)

    async def pay_with_fee(self) -> None:
        """Post a purchase and its fee as one atomic chain. All fees go to the same account."""
        payer, price = self._rng.choice(self._wallets), self._pick_price()
        legs = [
            new_leg("POST", payer, self._rng.choice(self._shops), price),
            new_leg("POST", payer, FEES, 1 + price // 50),
        ]
        await self._post("chains", legs)

    async def pay_out(self) -> None:
        """Pay wages to a wallet from the shared payroll account."""
        await self._post("payroll", [new_leg("POST", PAYROLL, self._rng.choice(self._wallets), self._pick_price())])

    async def pay_in_burst(self) -> None:
        """Post several independent payments at once through one server, so that the client sends them as one batch.

        Routers post the cross-group transfers of a batch by another protocol than single transfers.
        """
        pairs = (self._rng.sample(self._wallets, 2) for _ in range(self._rng.randint(2, BURST_PAYMENTS_MAX)))
        payments = [[new_leg("POST", payer, payee, self._pick_price())] for payer, payee in pairs]
        for _ in range(2 if self._rng.random() < REPEATED_BURST_FRACTION else 1):
            server, timeout_s = self._pick_server(), self._pick_timeout()
            await asyncio.gather(*(self._post("bursts", legs, timeout_s, server=server) for legs in payments))

    async def reserve_and_settle(self) -> None:
        """Reserve a card payment, then commit it fully or in parts, release it, or let it expire."""
        payer, shop, amount = self._rng.choice(self._wallets), self._rng.choice(self._shops), self._pick_price()
        reservation = new_leg("RESERVE", payer, shop, amount, expires_s=self._rng.randint(1, RESERVATION_EXPIRY_S_MAX))
        self.reservation_ids.append(reservation.id)
        if not _took_effect(await self._post("holds", [reservation])):
            return
        choice = self._rng.random()
        await asyncio.sleep(self._rng.uniform(0, 0.5))
        if choice < 0.3 and amount > 1:
            partial_amount = self._rng.randint(1, amount - 1)
            await self._post("holds", [new_leg("COMMIT", payer, shop, partial_amount, reservation.id, keep=True)])
            amount -= partial_amount
        if choice < 0.6:
            await self._post("holds", [new_leg("COMMIT", payer, shop, self._rng.randint(1, amount), reservation.id)])
        elif choice < 0.75:
            await self._post("holds", [new_leg("RELEASE", payer, shop, 0, reservation.id)])
        if choice < 0.75:
            if self._rng.random() < LATE_COMMIT_FRACTION:
                await self._post("holds", [new_leg("COMMIT", payer, shop, 1, reservation.id)])
        else:
            # Wait until about the expiry time. Either outcome of a commit is then valid, but the reservation's state
            # must agree with it.
            await asyncio.sleep(max(0.0, reservation.expires_s - 0.5 + self._rng.uniform(-0.1, 0.6)))
            if choice < 0.9:
                await self._post("holds", [new_leg("COMMIT", payer, shop, amount, reservation.id)])
            await self._recorder.read_reservations("holds", [reservation.id], self._pick_server(), DEFAULT_TIMEOUT_S)

    async def read_balances(self) -> None:
        """Read a few balances at a randomly chosen consistency level."""
        names = self._rng.sample(self._names, self._rng.randint(1, 5))
        operation = self._rng.choice((BALANCES, BALANCES, OWN, STALE))
        await self._recorder.read_balances("reads", names, self._pick_server(), DEFAULT_TIMEOUT_S, operation)

    async def read_historical_balances(self) -> None:
        """Read historical balances at the timestamp of an earlier payment."""
        old_ns = self._recorder.now_ns() - int(HISTORICAL_READ_AGE_S_MIN * NS_PER_S)
        times = [booked_ns for answered_ns, _, booked_ns in self._recent_payments if answered_ns < old_ns]
        if times:
            names = self._rng.sample(self._names, 6)
            await self._recorder.read_historical_balances(
                "reads", names, self._rng.choice(times), self._pick_server(), DEFAULT_TIMEOUT_S
            )

    async def retry_answered_payment(self) -> None:
        """Resend an answered payment through a random server, to check that its outcome is repeated."""
        if self._recent_payments:
            await self._post("retries", self._rng.choice(self._recent_payments)[1])

    async def reuse_an_id(self) -> None:
        """Send a different amount under an id that is already used, which must be refused."""
        if self._recent_payments:
            first_leg, *other_legs = self._rng.choice(self._recent_payments)[1]
            if first_leg.kind != "RELEASE":  # a release has no amount to change
                await self._post("reused ids", [first_leg._replace(amount=first_leg.amount + 1), *other_legs])

    # Posting and retrying.

    async def retry_unanswered(self, timeout_s: float) -> bool:
        """Retry the oldest payment with an unknown outcome. Return True if it was answered or none was waiting."""
        if not self.unanswered:
            return True
        scenario_name, legs = self.unanswered.popleft()
        return not isinstance(await self._post(scenario_name, legs, timeout_s, was_unknown=True), Fault)

    async def _post(
        self,
        by: str,
        legs: Sequence[RecordedLeg],
        timeout_s: float | None = None,
        *,
        server: int | None = None,
        was_unknown: bool = False,
    ) -> list[LegResult] | Fault:
        """Post a payment's transfers atomically, and queue them for a retry if their outcome is unknown.

        `was_unknown` means that an earlier attempt may have posted them, even if this attempt is rejected.
        """
        timeout_s = self._pick_timeout() if timeout_s is None else timeout_s
        server = self._pick_server() if server is None else server
        try:
            results = await self._recorder.post(by, legs, server, timeout_s)
        except asyncio.CancelledError:
            self.unanswered.append((by, legs))
            raise
        if isinstance(results, Fault):
            if was_unknown or results.outcome_unknown or results.ids:
                self.unanswered.append((by, legs))
            return results
        self.answered += 1
        self._recent_payments.append((self._recorder.now_ns(), legs, results[0].timestamp))
        return results

    def _pick_server(self) -> int:
        return self._rng.randrange(len(self._recorder.servers))

    def _pick_timeout(self) -> float:
        is_impatient = self._rng.random() < SHORT_TIMEOUT_FRACTION
        return self._rng.choice(SHORT_TIMEOUTS_S) if is_impatient else DEFAULT_TIMEOUT_S

    def _pick_price(self) -> int:
        return self._rng.randint(1, PRICE_MAX)


def _took_effect(results: list[LegResult] | Fault) -> bool:
    return not isinstance(results, Fault) and results[0].outcome == "POSTED"
