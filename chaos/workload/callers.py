"""What a bank's callers do: pay, hold and settle, post in chains, look, and ask again after a timeout.

Each scenario is a few calls in turn. Whoever gets no answer leaves it to `Unanswered`, as a bank's services would leave
it to a queue, and asks again with the same ids through another server.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from chaos.history import BALANCES, OWN, STALE, Account, Leg, Told
from chaos.workload.recorder import Recorder
from postingengine import Fault, id_of_name, new_id

BANK: Final = "bank"
FEES: Final = "fees"
PAYROLL: Final = "payroll"
WALLETS: Final = 24
SHOPS: Final = 6
WALLET_FUNDS: Final = 1_500
"""So little that some payments are refused."""
PAYROLL_FUNDS: Final = 10**9
PRICE_MAX: Final = 900
PATIENT_S: Final = 10.0
IMPATIENT_S: Final = (0.03, 0.1, 0.5, 2.0)
IMPATIENT: Final = 0.2
"""The share of posts whose caller does not wait for long."""
LOOKING: Final = 0.3
"""The share of payments after which somebody looks."""
HOLD_S_MAX: Final = 4
TWICE: Final = 0.2
"""The share of holds that somebody tries to use once more when they have ended."""
REMEMBERED: Final = 2000
"""Payments of late that may be asked for again, or looked back at."""
SETTLED_S: Final = 1.0
"""So old is a time in the past that is asked about, at least."""
NS_PER_S: Final = 10**9

Scenario = Callable[[], Awaitable[None]]


def accounts_of(run: str, day_max: int = 0) -> dict[str, Account]:
    """Return the accounts of a run. The command line knows each as `name:chaos-RUN-NAME`. day_max: of wallets."""
    limited = [PAYROLL, *(f"wallet-{number}" for number in range(1, WALLETS + 1))]
    free = [BANK, FEES, *(f"shop-{number}" for number in range(1, SHOPS + 1))]
    return {
        name: Account(id_of_name(f"chaos-{run}-{name}").hex, name in limited, day_max * name.startswith("wallet"))
        for name in [*free, *limited]
    }


def leg(kind: str, debit: str, credit: str, amount: int, of: str = "", expires_s: int = 0, keep: bool = False) -> Leg:
    """Return a transfer with a new id."""
    return Leg(new_id().hex, kind, debit, credit, amount, of, expires_s, keep)


class Callers:
    """All of a run's callers."""

    def __init__(self, recorder: Recorder, accounts: dict[str, Account], rng: random.Random) -> None:
        """They know the accounts, and what was answered of late."""
        self._recorder, self._rng = recorder, rng
        self._wallets = [name for name in accounts if name.startswith("wallet")]
        self._shops = [name for name in accounts if name.startswith("shop")]
        self._names = list(accounts)
        self.unanswered: deque[tuple[str, Sequence[Leg]]] = deque()
        """What has to be asked for again, and whose it is."""
        self.holds: list[str] = []
        """Those that end by themselves."""
        self.answered = 0
        self._known: deque[tuple[int, Sequence[Leg], int]] = deque(maxlen=REMEMBERED)
        """When it was answered, what, and when it was booked."""
        self.scenarios: dict[Scenario, float] = {
            self.pay: 30,
            self.pay_with_fee: 12,
            self.pay_out: 12,
            self.hold: 16,
            self.look: 14,
            self.look_back: 6,
            self.ask_again: 8,
            self.reuse_an_id: 4,
        }
        """With how often each is begun."""

    async def fund(self) -> None:
        """Give the limited accounts their first money."""
        funds = dict.fromkeys(self._wallets, WALLET_FUNDS) | {PAYROLL: PAYROLL_FUNDS}
        await asyncio.gather(
            *(self._post("funds", [leg("POST", BANK, name, amount)], PATIENT_S) for name, amount in funds.items())
        )

    async def next(self) -> None:
        """Play some scenario."""
        (chosen,) = self._rng.choices(list(self.scenarios), list(self.scenarios.values()))
        await chosen()

    # -- the scenarios

    async def pay(self) -> None:
        """A wallet pays a shop or another wallet; now and then it has less than that. Some look at once whether the
        money has gone and come: no later read is as hard on a cluster."""
        payer, payee = self._rng.sample([*self._wallets, self._rng.choice(self._shops)], 2)
        told = await self._post("payments", [leg("POST", payer, payee, self._price())])
        if _took_effect(told) and self._rng.random() < LOOKING:
            await self._recorder.balances("payments", [payer, payee], self._server(), PATIENT_S)

    async def pay_with_fee(self) -> None:
        """Both, or neither; the fees of all payments go to one account."""
        payer, price = self._rng.choice(self._wallets), self._price()
        legs = [leg("POST", payer, self._rng.choice(self._shops), price), leg("POST", payer, FEES, 1 + price // 50)]
        await self._post("chains", legs)

    async def pay_out(self) -> None:
        """Wages, all from one account."""
        await self._post("payroll", [leg("POST", PAYROLL, self._rng.choice(self._wallets), self._price())])

    async def hold(self) -> None:
        """A card payment: reserved, then committed wholly or in parts, released, or left to its time."""
        payer, shop, amount = self._rng.choice(self._wallets), self._rng.choice(self._shops), self._price()
        held = leg("RESERVE", payer, shop, amount, expires_s=self._rng.randint(1, HOLD_S_MAX))
        self.holds.append(held.id)
        if not _took_effect(await self._post("holds", [held])):
            return
        choice = self._rng.random()
        await asyncio.sleep(self._rng.uniform(0, 0.5))
        if choice < 0.3 and amount > 1:
            part = self._rng.randint(1, amount - 1)
            await self._post("holds", [leg("COMMIT", payer, shop, part, held.id, keep=True)])
            amount -= part
        if choice < 0.6:
            await self._post("holds", [leg("COMMIT", payer, shop, self._rng.randint(1, amount), held.id)])
        elif choice < 0.75:
            await self._post("holds", [leg("RELEASE", payer, shop, 0, held.id)])
        if choice < 0.75:
            if self._rng.random() < TWICE:
                await self._post("holds", [leg("COMMIT", payer, shop, 1, held.id)])
        else:
            # At its end, or a little before or after: then either answer may be right, and one must be.
            await asyncio.sleep(max(0.0, held.expires_s - 0.5 + self._rng.uniform(-0.1, 0.6)))
            if choice < 0.9:
                await self._post("holds", [leg("COMMIT", payer, shop, amount, held.id)])
            await self._recorder.holds("holds", [held.id], self._server(), PATIENT_S)

    async def look(self) -> None:
        """Read balances."""
        names = self._rng.sample(self._names, self._rng.randint(1, 5))
        do = self._rng.choice((BALANCES, BALANCES, OWN, STALE))
        await self._recorder.balances("reads", names, self._server(), PATIENT_S, do)

    async def look_back(self) -> None:
        """Read what accounts had when some payment was booked."""
        old_ns = self._recorder.now_ns() - int(SETTLED_S * NS_PER_S)
        times = [booked for answered_ns, _, booked in self._known if answered_ns < old_ns]
        if times:
            names = self._rng.sample(self._names, 6)
            await self._recorder.past("reads", names, self._rng.choice(times), self._server(), PATIENT_S)

    async def ask_again(self) -> None:
        """Send a payment again that was answered, through any server."""
        if self._known:
            await self._post("retries", self._rng.choice(self._known)[1])

    async def reuse_an_id(self) -> None:
        """Send another payment under an id that is taken."""
        if self._known:
            first, *others = self._rng.choice(self._known)[1]
            if first.kind != "RELEASE":  # which has no amount
                await self._post("reused ids", [first._replace(amount=first.amount + 1), *others])

    # -- asking

    async def ask_unanswered(self, timeout_s: float) -> bool:
        """Ask for the oldest payment without an answer again; return whether there is one now, or nothing to do."""
        if not self.unanswered:
            return True
        by, legs = self.unanswered.popleft()
        return not isinstance(await self._post(by, legs, timeout_s, was_unknown=True), Fault)

    async def _post(
        self, by: str, legs: Sequence[Leg], timeout_s: float | None = None, *, was_unknown: bool = False
    ) -> list[Told] | Fault:
        """`was_unknown`: an earlier call may have posted it, whatever this one is told of itself."""
        if timeout_s is None:
            is_impatient = self._rng.random() < IMPATIENT
            timeout_s = self._rng.choice(IMPATIENT_S) if is_impatient else PATIENT_S
        try:
            told = await self._recorder.post(by, legs, self._server(), timeout_s)
        except asyncio.CancelledError:
            self.unanswered.append((by, legs))
            raise
        if isinstance(told, Fault):
            if was_unknown or told.outcome_unknown or told.ids:
                self.unanswered.append((by, legs))
            return told
        self.answered += 1
        self._known.append((self._recorder.now_ns(), legs, told[0].timestamp))
        return told

    def _server(self) -> int:
        return self._rng.randrange(len(self._recorder.servers))

    def _price(self) -> int:
        return self._rng.randint(1, PRICE_MAX)


def _took_effect(told: list[Told] | Fault) -> bool:
    return not isinstance(told, Fault) and told[0].outcome == "POSTED"
