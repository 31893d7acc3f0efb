"""Races between a few requests whose results depend on their order, which test the ledger's isolation."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from chaos.generator.conditions import encode_condition
from chaos.history import RecordedLeg
from chaos.workload.recorder import CallRecorder
from postingengine import AMOUNT_ALL, Condition, new_id

RACE_ACCOUNTS: Final = tuple(f"racer-{number}" for number in range(1, 10))
"""The wallets that only races use, so that a counterexample stays small."""
LOAN_ACCOUNTS: Final = tuple(f"loan-{number}" for number in range(1, len(RACE_ACCOUNTS) + 1))
"""The debt of each of those wallets."""
ACCOUNTS_PER_RACE: Final = 3
TOP_UP_MAX: Final = 100
SWEEP_AMOUNT: Final = 10**9
"""More than a race account ever has."""
RESERVATION_EXPIRY_S: Final = 4
POLLS_MAX: Final = 12
READ_TIMEOUT_S: Final = 10.0
SCENARIO: Final = "races"

PostPayment = Callable[[Sequence[RecordedLeg]], Awaitable[bool]]
"""Posts a transfer or chain through a random server, and returns whether it is known to be posted."""


def _new_leg(debit: str, credit: str, amount: int, flags: str = "") -> RecordedLeg:
    return RecordedLeg(new_id().hex, "POST", debit, credit, amount, flags=flags)


class RaceScenarios:
    """Runs each race on three accounts that no other race is using."""

    def __init__(self, recorder: CallRecorder, post: PostPayment, bank: str, rng: random.Random) -> None:
        """Set up the races. The account `bank` funds them."""
        self._recorder, self._post, self._bank, self._rng = recorder, post, bank, rng
        self._idle_accounts = list(RACE_ACCOUNTS)

    async def run_race(self) -> None:
        """Fund two accounts, run a random race, and read the balances."""
        if not self._idle_accounts:
            return
        self._rng.shuffle(self._idle_accounts)
        names = [self._idle_accounts.pop() for _ in range(ACCOUNTS_PER_RACE)]
        await self._post([_new_leg(self._bank, name, self._rng.randint(2, TOP_UP_MAX)) for name in names[:2]])
        races = self._sweep_in_a_circle, self._pay_each_other, self._watch_a_capture, self._break_conditions
        await self._rng.choice((*races, self._repay_twice))(names)
        await self._recorder.read_balances(SCENARIO, names, self._pick_server(), READ_TIMEOUT_S)
        self._idle_accounts += names

    async def _sweep_in_a_circle(self, names: list[str]) -> None:
        """Sweep each of two or three accounts into its neighbor at once."""
        names = names[: self._rng.randint(2, len(names))]
        legs = [_new_leg(name, names[index - 1], SWEEP_AMOUNT, "BALANCING_DEBIT") for index, name in enumerate(names)]
        await asyncio.gather(*(self._post([leg]) for leg in legs))

    async def _pay_each_other(self, names: list[str]) -> None:
        """Let two customers pay each other from their own money first, and from the bank's credit second."""
        payments = [
            [
                _new_leg(payer, payee, 2 * TOP_UP_MAX, "BALANCING_DEBIT"),
                _new_leg(self._bank, payee, 2 * TOP_UP_MAX, "REMAINDER"),
            ]
            for payer, payee in ((names[0], names[1]), (names[1], names[0]))
        ]
        await asyncio.gather(*map(self._post, payments))
        for name in names[:2]:  # Otherwise later payments would need no credit.
            await self._post([_new_leg(name, self._bank, SWEEP_AMOUNT, "BALANCING_DEBIT")])

    async def _break_conditions(self, names: list[str]) -> None:
        """Pay each of two accounts only if the other has received nothing, so that at most one chain can post."""
        balances = await self._recorder.read_balances(SCENARIO, names[:2], self._pick_server(), READ_TIMEOUT_S)
        chains = []
        for name, other, balance in zip(names, names[1::-1], balances or (), strict=False):
            is_available = self._rng.random() < 0.5
            bound = balance.available if is_available else balance.credits - balance.debits
            amount, code = encode_condition(Condition(1, at_most=bound, available=is_available))
            condition = _new_leg(name, other, amount, "BALANCING_DEBIT")._replace(keep_rest=True, code=code)
            chains.append([condition, _new_leg(self._bank, other, 1)])
        await asyncio.gather(*map(self._post, chains))

    async def _repay_twice(self, names: list[str]) -> None:
        """Send two repayments of the same two debts at once, and then clear what is left of those debts."""
        *debtors, wallet = names
        loans = [LOAN_ACCOUNTS[RACE_ACCOUNTS.index(name)] for name in debtors]
        await self._post([_new_leg(loan, self._bank, self._rng.randint(2, TOP_UP_MAX)) for loan in loans])

        def build_repayment(amount: int) -> list[RecordedLeg]:
            parts = zip([*loans, wallet], ("BALANCING_CREDIT", "BALANCING_CREDIT,REMAINDER", "REMAINDER"), strict=True)
            return [_new_leg(self._bank, name, amount, flags) for name, flags in parts]

        await asyncio.gather(*(self._post(build_repayment(self._rng.randint(1, TOP_UP_MAX))) for _ in range(2)))
        await self._post(build_repayment(2 * TOP_UP_MAX))

    async def _watch_a_capture(self, names: list[str]) -> None:
        """Commit a reservation with a fee, and look up the reservation as soon as a lookup shows the fee."""
        customer, shop, fees = names
        hold = _new_leg(customer, shop, 1)._replace(kind="RESERVE", expires_s=RESERVATION_EXPIRY_S)
        commit = _new_leg(customer, shop, AMOUNT_ALL)._replace(kind="COMMIT", of=hold.id)
        fee, server = _new_leg(customer, fees, 1), self._pick_server()

        async def watch() -> None:
            for _ in range(POLLS_MAX):
                transfers = await self._recorder.look_up_transfers(SCENARIO, [fee.id], server, READ_TIMEOUT_S)
                if transfers is None or transfers[0].outcome != "NONE":
                    break
            await self._recorder.read_reservations(SCENARIO, [hold.id], server, READ_TIMEOUT_S)

        if await self._post([hold]):
            await asyncio.gather(self._post([commit, fee]), watch())

    def _pick_server(self) -> int:
        return self._rng.randrange(len(self._recorder.servers))
