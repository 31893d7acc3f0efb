"""Sets and lifts account controls on a few of a run's accounts while payments use them."""

import asyncio
import random
from collections import deque
from typing import Final, Protocol

from chaos.history import ACCOUNT_UPDATED, Control, RecordedUpdate
from chaos.workload.recorder import CallRecorder
from postingengine import Fault, new_id

TEMPORARY_CONTROLS: Final = {
    "payroll": Control.FREEZE,
    "wallet-22": Control.DEBIT_BLOCK,
    "wallet-23": Control.CREDIT_BLOCK,
    "wallet-24": Control.BALANCE_MAX,
    "fees": Control.FREEZE,
    "wallet-7": Control.FREEZE,
}
"""The control that each account gets now and then. `payroll` and `fees` are busy enough to be split."""
LIMITED_SHOPS: Final = ("shop-4", "shop-5", "shop-6")
"""The accounts that get a balance limit during the run."""
FORMER_CUSTOMERS: Final = tuple(f"former-{number}" for number in range(1, 5))
"""The accounts that the run closes and redacts."""
LIMIT_ATTEMPTS_MAX: Final = 3
FROZEN_S_MAX: Final = 0.5
CLOCK_TICK_S: Final = 0.002
"""The pause around an update. The checker could not order the update and a payment if they had equal times."""
RETRY_PAUSE_S: Final = 0.2
UPDATE_TIMEOUT_S: Final = 10.0


class AccountTraffic(Protocol):
    """The requests with which a scenario tests one account's control."""

    def pick_amount_above_balance(self, name: str) -> int:
        """Return a positive amount that is slightly above an account's estimated balance."""

    async def top_up(self, name: str) -> None:
        """Pay an account's estimated debt, and give the account some funds."""

    async def pay_in_and_out(self, name: str) -> None:
        """Post a chain that leaves an account's balance unchanged, and then read the account."""

    async def exercise_account(self, name: str) -> None:
        """Send payments that test an account's limits in both directions, and run a generated flow on the account."""


class ControlScenarios:
    """Sends the updates of each account one at a time, so that the checker knows their order.

    The run stops updating an account whose updates fail. That happens if the account was split or changed from
    outside, if the caller may not update accounts, or if the cluster's release has no such control.
    """

    def __init__(self, recorder: CallRecorder, traffic: AccountTraffic, rng: random.Random) -> None:
        self._recorder, self._traffic, self._rng = recorder, traffic, rng
        self._idle_accounts = deque(TEMPORARY_CONTROLS)
        self._unlimited_shops, self._open_customers = list(LIMITED_SHOPS), list(FORMER_CUSTOMERS)
        self._versions = dict.fromkeys((*TEMPORARY_CONTROLS, *LIMITED_SHOPS, *FORMER_CUSTOMERS), 1)

    async def restrict_briefly(self) -> None:
        """Set the next account's freeze, block or maximum balance, and lift it again."""
        if not self._idle_accounts:
            return
        name = self._idle_accounts.popleft()
        control = TEMPORARY_CONTROLS[name]
        balance_max = self._traffic.pick_amount_above_balance(name) if control == Control.BALANCE_MAX else 0
        if not await self._update(name, control, balance_max=balance_max):
            return
        if control == Control.FREEZE:
            await asyncio.sleep(self._rng.uniform(0, FROZEN_S_MAX))
        else:
            await self._traffic.exercise_account(name)
        if await self._update(name, control, lifts=True):
            await self._traffic.pay_in_and_out(name)
            self._idle_accounts.append(name)

    async def add_balance_limit(self) -> None:
        """Forbid the next shop to overdraw its account. That update is refused while the shop is overdrawn."""
        if not self._unlimited_shops:
            return
        name = self._unlimited_shops.pop()
        for _ in range(LIMIT_ATTEMPTS_MAX):
            if await self._update(name, Control.BALANCE_LIMIT):
                await self._traffic.exercise_account(name)
                return
            await self._traffic.top_up(name)

    async def erase_customer(self) -> None:
        """Give the next former customer texts and a payment, and then close and redact the account."""
        if self._open_customers and await self._update(name := self._open_customers.pop(), Control.TEXTS):
            await self._traffic.pay_in_and_out(name)
            if await self._update(name, Control.REDACTION):
                await self._traffic.pay_in_and_out(name)

    async def _update(self, name: str, control: Control, *, lifts: bool = False, balance_max: int = 0) -> bool:
        """Send an update until it has an outcome or a final fault, or the run ends. Return whether it took effect."""
        update = RecordedUpdate(new_id().hex, self._versions[name], control, lifts, balance_max)
        while True:
            server = self._rng.randrange(len(self._recorder.servers))
            await asyncio.sleep(CLOCK_TICK_S)
            response = await self._recorder.update_account(name, update, server, UPDATE_TIMEOUT_S)
            await asyncio.sleep(CLOCK_TICK_S)
            if not isinstance(response, Fault):
                self._versions[name] += response == ACCOUNT_UPDATED
                return response == ACCOUNT_UPDATED
            if not (response.outcome_unknown or response.told.is_transient):
                return False
            await asyncio.sleep(RETRY_PAUSE_S)
