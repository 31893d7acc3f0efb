"""The scenarios of the chaos workload: flows of `chaos.generator`, reads and retries.

Each scenario makes a few calls in sequence. A payment with an unknown outcome is queued in `Scenarios.unanswered` and
retried with the same ids through a randomly chosen server.
"""

import asyncio
import random
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from chaos.generator.features import FIRST_LENDING_SEED, Feature, add_lending, draw_features
from chaos.generator.flows import FlowGenerator
from chaos.generator.operations import Batch, Expire, Leg, Opening, Transfer, parse_metadata
from chaos.generator.transfers import EXPIRY_PERIOD_S, AccountEstimate, AccountSet, TransferGenerator
from chaos.history import BALANCES, OWN, STALE, LegResult, RecordedLeg, RunAccount
from chaos.judge.facts import moves_money, resolve_legs
from chaos.workload.controls import FORMER_CUSTOMERS, ControlScenarios
from chaos.workload.locks import DAY_NS, LockScenario
from chaos.workload.races import LOAN_ACCOUNTS, RACE_ACCOUNTS, SCENARIO, RaceScenarios
from chaos.workload.recorder import CallRecorder, Send, format_metadata, is_unsupported
from postingengine import AMOUNT_ALL, Fault, Flag, Kind, id_of_name, new_id

FEATURES: Final = frozenset(
    {
        Feature.RESERVATIONS,
        Feature.ADJUSTMENTS,
        Feature.REVERSALS,
        Feature.CHAINS,
        Feature.BATCHES,
        Feature.BULK,
        Feature.BALANCING,
        Feature.BALANCING_IN_CHAINS,
        Feature.SOURCES,
        Feature.FORCE,
        Feature.EXPIRY,
        Feature.TEXTS,
        Feature.VALUE_DATES,
        Feature.VELOCITY_LIMITS,
        Feature.FIELD_LIMITS,
    }
)
"""The features that a scenario may turn on."""
BANK: Final = "bank"
FEES: Final = "fees"
PAYROLL: Final = "payroll"
CARD: Final = "card"
"""The account that has a limit per payment, which is `PRICE_MAX`."""
WALLET_COUNT: Final = 24
FORCED_WALLET_COUNT: Final = 6
"""The number of wallets that FORCE may overdraw. The limits of the other wallets can thus be checked."""
SHOP_COUNT: Final = 6
WALLET_FUNDS: Final = 1_500
"""A wallet's opening balance in minor units. It is low enough that some payments are refused."""
PAYROLL_FUNDS: Final = 10**9
PRICE_MAX: Final = 900
DEFAULT_TIMEOUT_S: Final = 10.0
SHORT_TIMEOUTS_S: Final = (0.03, 0.1, 0.5, 2.0)
SHORT_TIMEOUT_FRACTION: Final = 0.2
"""The fraction of posts that are sent with a deliberately short timeout from `SHORT_TIMEOUTS_S`."""
READ_AFTER_WRITE_FRACTION: Final = 0.3
"""The fraction of payments that are followed immediately by a balance read."""
RESERVATION_EXPIRY_S_MAX: Final = 4
BULK_TRANSFERS: Final = 32
"""The size of a bulk call, from which routers send both posts and reservations as arrays."""
RECENT_PAYMENTS_MAX: Final = 2000
"""The number of recent payments remembered for retries and historical reads."""
HISTORICAL_READ_AGE_S_MIN: Final = 1.0
"""Minimum age of the point in time that a historical read requests."""
NS_PER_S: Final = 10**9
LENDING_FRACTION: Final = 0.25
"""The fraction of flows that also have destinations and conditions."""
WALLET_CODE: Final = 200
"""The code of the accounts that conditions test. The cluster can then still split the other accounts by itself."""

Scenario = Callable[[], Awaitable[None]]


def build_run_accounts(run: str, day_max: int = 0) -> dict[str, RunAccount]:
    """Return the accounts of a chaos run by name. `day_max` is each wallet's daily debit limit.

    On the command line, an account can be addressed as `name:chaos-RUN-NAME`, where RUN is the run's name and NAME is
    the account's.
    """
    limited_names = [PAYROLL, *(f"wallet-{account_number}" for account_number in range(1, WALLET_COUNT + 1))]
    limited_names += RACE_ACCOUNTS
    unlimited_names = [BANK, FEES, *(f"shop-{account_number}" for account_number in range(1, SHOP_COUNT + 1))]
    return {
        name: RunAccount(
            id_of_name(f"chaos-{run}-{name}").hex,
            name in limited_names,
            day_max * name.startswith("wallet"),
            PRICE_MAX * (name == CARD),
        )
        for name in [*unlimited_names, *limited_names, *FORMER_CUSTOMERS, *LOAN_ACCOUNTS, CARD]
    }


def get_account_code(name: str) -> int:
    """Return the code of one of a run's accounts."""
    return WALLET_CODE if name.startswith("wallet") or name in RACE_ACCOUNTS else 0


def new_post(debit: str, credit: str, amount: int) -> RecordedLeg:
    """Return a plain payment in the history's format, with a newly generated id."""
    return RecordedLeg(new_id().hex, "POST", debit, credit, amount)


def _to_recorded_leg(leg: Leg, now_ns: int) -> RecordedLeg:
    """Convert a generated transfer. An expiry period becomes a second, and every reservation expires."""
    flags = leg.flags | Flag.LATE if leg.day < 0 else leg.flags  # The cluster may have closed earlier days.
    return RecordedLeg(
        leg.id,
        leg.kind.name,
        leg.debit,
        leg.credit,
        leg.amount,
        leg.of,
        expires_s=leg.timeout // EXPIRY_PERIOD_S or RESERVATION_EXPIRY_S_MAX * (leg.kind == Kind.RESERVE),
        keep_rest=Flag.KEEP_REST in flags,
        flags=",".join(str(flag.name) for flag in flags if flag is not Flag.KEEP_REST),
        code=leg.code,
        reference=leg.ref or leg.ref_text,
        description=leg.description,
        metadata=format_metadata(parse_metadata(leg.meta)),
        effective_at=leg.day and now_ns + leg.day * DAY_NS,
    )


class _ResponseEstimate:
    """The generator's `LedgerEstimate` for one flow, which ignores reservations."""

    def __init__(self, balances: Counter[str]) -> None:
        self._balances = balances
        self.moved: dict[str, int | None] = {}

    def estimate_account(self, name: str) -> AccountEstimate:
        return AccountEstimate(self._balances[name], self._balances[name])

    def get_moved(self, transfer_id: str) -> int | None:
        return self.moved.get(transfer_id)


class Scenarios:
    """Runs randomly chosen client scenarios against the accounts of one run."""

    def __init__(
        self, recorder: CallRecorder, accounts: dict[str, RunAccount], rng: random.Random, *, locks: bool = False
    ) -> None:
        """Set up the scenarios for `accounts`. All calls go through `recorder`. With `locks`, they lock old days."""
        self._recorder, self._rng = recorder, rng
        self._wallets = [name for name in accounts if name.startswith("wallet")]
        self._shops = [name for name in accounts if name.startswith("shop")]
        self._names = list(accounts)
        self.unanswered: deque[tuple[str, Sequence[RecordedLeg]]] = deque()
        """The (scenario name, transfers) of each payment with an unknown outcome that must be retried."""
        self.reservation_ids: list[str] = []
        """The ids of all reservations that were sent. Each of them has an expiry time."""
        self.rejected_ids: list[str] = []
        """The ids of the transfers that were reported as not logged. They are not retried, but looked up at the end."""
        self.answered = 0
        self._balances = Counter[str]()
        """An estimate of each account's balance, from the responses so far."""
        self._recent_payments: deque[tuple[int, Sequence[RecordedLeg], int]] = deque(maxlen=RECENT_PAYMENTS_MAX)
        """Recent payments as (response time, transfers, booking timestamp)."""
        controls = ControlScenarios(recorder, self, rng)
        races = RaceScenarios(recorder, self._post_in_race, BANK, rng)
        self.scenarios: dict[Scenario, float] = {
            self.run_flow: 32,
            self.pay_out: 24,
            self.read_balances: 14,
            self.read_historical_balances: 6,
            self.retry_answered_payment: 8,
            self.reuse_an_id: 4,
            self.look_up_payment: 3,
            races.run_race: 4,
            self.post_in_bulk: 0.4,
            self.reserve_in_bulk: 0.2,
            self.pay_by_card: 2,
            controls.restrict_briefly: 2,
            controls.add_balance_limit: 0.03,
            controls.erase_customer: 0.04,
        }
        """The relative frequency of each scenario."""
        self._first_scenarios: list[Scenario] = [
            *[controls.restrict_briefly] * 4,
            controls.erase_customer,
            controls.add_balance_limit,
            self.reserve_in_bulk,
            self.post_in_bulk,
        ]
        """The rare scenarios with which every run starts, so that even a short run has them."""
        if locks:
            lock_next_day = LockScenario(recorder, self._post_in_race, [BANK, *self._shops], rng).lock_next_day
            self.add_scenario(lock_next_day, 0.5)

    def add_scenario(self, scenario: Scenario, frequency: float) -> None:
        """Add a scenario, and run it once at the start."""
        self.scenarios[scenario] = frequency
        self._first_scenarios.append(scenario)

    async def fund(self) -> None:
        """Post the opening balances of the wallets and the payroll account, and record each account's group."""
        funds = dict.fromkeys(self._wallets, WALLET_FUNDS) | {PAYROLL: PAYROLL_FUNDS}
        await asyncio.gather(
            *(self._post("funds", [new_post(BANK, name, amount)], DEFAULT_TIMEOUT_S) for name, amount in funds.items())
        )
        await self._recorder.read_balances("funds", self._names, 0, DEFAULT_TIMEOUT_S)

    async def run_random_scenario(self) -> None:
        """Run one scenario, chosen at random by weight."""
        (scenario,) = self._rng.choices(list(self.scenarios), list(self.scenarios.values()))
        await (self._first_scenarios.pop() if self._first_scenarios else scenario)()

    # Scenarios.

    async def run_flow(self, *hot_names: str) -> None:
        """Run one generated flow, with its own subset of features, on `hot_names` and a few random accounts."""
        rng, estimate, now_ns = self._rng, _ResponseEstimate(self._balances), time.time_ns()
        features = draw_features(rng, FEATURES, chance=0.3)
        if rng.random() < LENDING_FRACTION:
            features = add_lending(features, FIRST_LENDING_SEED, turn=rng.randrange(6))
        wallets = self._wallets[-FORCED_WALLET_COUNT:] if Feature.FORCE in features.enabled else self._wallets
        wallets = rng.sample([name for name in wallets if name not in hot_names], 3 - len(hot_names))
        payees = rng.sample([name for name in (FEES, *self._shops) if name not in hot_names], 2)
        *hot, other = (Opening(name, limit="debits") for name in (*hot_names, *wallets))
        accounts = AccountSet(tuple(hot), (*map(Opening, payees), other), PRICE_MAX)
        transfers = TransferGenerator(rng, features, accounts, estimate, lambda: new_id().hex)
        transfers.tested = wallets
        for operation in FlowGenerator(transfers).draw_flow():
            transfers.note_sent(operation)
            match operation:
                case Batch(chains):
                    await self._post_batch(
                        [[_to_recorded_leg(leg, now_ns) for leg in chain] for chain in chains], estimate
                    )
                case Expire(periods):  # The next request arrives shortly before or after the deadline.
                    await asyncio.sleep(periods + rng.uniform(-0.6, 0.3))
                case Transfer(reservation_id):
                    await self._recorder.read_reservations(
                        "holds", [reservation_id], self._pick_server(), DEFAULT_TIMEOUT_S
                    )

    async def _post_batch(self, payments: list[list[RecordedLeg]], estimate: _ResponseEstimate) -> None:
        """Post payments at once through one server, so that the client sends them as one batch.

        Some batches are followed immediately by a read of two balances, which is the strictest test of consistency.
        """
        server, timeout_s, first_leg = self._pick_server(), self._pick_timeout(), payments[0][0]
        name = "bursts" if len(payments) > 1 else "chains" if len(payments[0]) > 1 else "payments"
        self.reservation_ids += [leg.id for legs in payments for leg in legs if leg.kind == "RESERVE"]
        responses = await asyncio.gather(*(self._post(name, legs, timeout_s, server=server) for legs in payments))
        for legs, results in zip(payments, responses, strict=True):
            if not isinstance(results, Fault) and results[0].outcome == "POSTED":
                estimate.moved |= {leg.id: result.moved for leg, result in zip(legs, results, strict=True)}
        if first_leg.id in estimate.moved and self._rng.random() < READ_AFTER_WRITE_FRACTION:
            names = [first_leg.debit, first_leg.credit]
            await self._recorder.read_balances("payments", names, self._pick_server(), DEFAULT_TIMEOUT_S)
        if first_leg.kind == "RESERVE":
            await asyncio.sleep(self._rng.uniform(0, 0.5))

    async def pay_out(self) -> None:
        """Pay wages to a wallet from the shared payroll account."""
        await self._post("payroll", [new_post(PAYROLL, self._rng.choice(self._wallets), self._pick_price())])

    async def pay_by_card(self) -> None:
        """Pay or reserve for several shops in one chain, whose total is near the card's limit per payment."""
        rng, total = self._rng, PRICE_MAX + self._rng.choice((-1, 0, 1, PRICE_MAX // 2))
        first, second = rng.randint(1, total // 2), rng.randint(1, total // 4)
        legs = [new_post(CARD, rng.choice(self._shops), amount) for amount in (first, second, total - first - second)]
        if rng.random() < 0.3:
            legs[0] = legs[0]._replace(kind="RESERVE", expires_s=RESERVATION_EXPIRY_S_MAX)
            self.reservation_ids.append(legs[0].id)
        await self._post("chains", legs, self._pick_timeout())

    async def post_in_bulk(self) -> None:
        """Post wages and purchases in one call. Every second purchase is far too expensive, and is refused."""
        rng, wage_count = self._rng, BULK_TRANSFERS // 4
        legs = [new_post(PAYROLL, wallet, self._pick_price()) for wallet in rng.sample(self._wallets, wage_count)]
        for index, wallet in enumerate(rng.sample(self._wallets, BULK_TRANSFERS - wage_count)):
            legs.append(new_post(wallet, rng.choice(self._shops), self._pick_price() + index % 2 * PAYROLL_FUNDS))
        await self._post_bulk(legs)

    async def reserve_in_bulk(self) -> None:
        """Reserve many payments to one shop in one call, and then commit a part of each in another."""
        shop = self._rng.choice(self._shops)
        payments = [new_post(BANK, shop, 1 + self._pick_price()) for _ in range(BULK_TRANSFERS)]
        self.reservation_ids += [leg.id for leg in payments]
        await self._post_bulk([leg._replace(kind="RESERVE", expires_s=RESERVATION_EXPIRY_S_MAX) for leg in payments])
        await self._post_bulk(
            [leg._replace(id=new_id().hex, kind="COMMIT", of=leg.id, amount=leg.amount // 2) for leg in payments]
        )

    async def _post_bulk(self, legs: Sequence[RecordedLeg]) -> None:
        server, timeout_s = self._pick_server(), self._pick_timeout()
        sends = zip(legs, self._recorder.prepare_batch(legs, server, timeout_s), strict=True)
        await asyncio.gather(*(self._post("bulk", [leg], timeout_s, server=server, send=send) for leg, send in sends))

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

    async def look_up_payment(self) -> None:
        """Look up the legs of the payment that was answered last, and their originals."""
        if self._recent_payments:
            ids = [id for leg in self._recent_payments[-1][1] for id in (leg.id, leg.of) if id]
            await self._recorder.look_up_transfers("reads", ids, self._pick_server(), DEFAULT_TIMEOUT_S)

    async def _post_in_race(self, legs: Sequence[RecordedLeg]) -> bool:
        self.reservation_ids += [leg.id for leg in legs if leg.kind == "RESERVE"]
        results = await self._post(SCENARIO, legs, DEFAULT_TIMEOUT_S)
        return not isinstance(results, Fault) and results[0].outcome == "POSTED"

    async def retry_answered_payment(self) -> None:
        """Resend an answered payment through a random server, to check that its outcome is repeated."""
        if self._recent_payments:
            await self._post("retries", self._rng.choice(self._recent_payments)[1])

    async def reuse_an_id(self) -> None:
        """Send a different amount under an id that is already used, which must be refused."""
        if self._recent_payments:
            first_leg, *other_legs = self._rng.choice(self._recent_payments)[1]
            if first_leg.kind != "RELEASE":  # a release has no amount to change
                changed_leg = first_leg._replace(amount=first_leg.amount % AMOUNT_ALL + 1)
                await self._post("reused ids", [changed_leg, *other_legs])

    # The methods of `AccountTraffic`.

    def pick_amount_above_balance(self, name: str) -> int:
        """Return a positive amount that is slightly above an account's estimated balance."""
        return max(0, self._balances[name]) + self._pick_price()

    async def top_up(self, name: str) -> None:
        """Pay an account's estimated debt, and give the account some funds."""
        amount = max(0, -self._balances[name]) + WALLET_FUNDS
        await self._post("controls", [new_post(BANK, name, amount)], DEFAULT_TIMEOUT_S)

    async def pay_in_and_out(self, name: str) -> None:
        """Post a chain that leaves an account's balance unchanged, and then read the account."""
        legs = [new_post(BANK, name, PRICE_MAX), new_post(name, BANK, PRICE_MAX)]
        await self._post("controls", legs, DEFAULT_TIMEOUT_S)
        await self._recorder.read_balances("controls", [name], self._pick_server(), DEFAULT_TIMEOUT_S)

    async def exercise_account(self, name: str) -> None:
        """Send payments that test an account's limits in both directions, and run a generated flow on the account."""
        for amount in (1, self.pick_amount_above_balance(name) + PRICE_MAX):
            await self._post("controls", [new_post(name, BANK, amount)])
            await self._post("controls", [new_post(BANK, name, min(amount, 2 * PRICE_MAX))])
        await self.run_flow(name)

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
        send: Send | None = None,
    ) -> list[LegResult] | Fault:
        """Post a payment's transfers atomically, and queue them for a retry if their outcome is unknown.

        `was_unknown` means that an earlier attempt may have posted them, even if this attempt is rejected.
        """
        timeout_s = self._pick_timeout() if timeout_s is None else timeout_s
        server = self._pick_server() if server is None else server
        try:
            results = await self._recorder.post(by, legs, server, timeout_s, send)
        except asyncio.CancelledError:
            self.unanswered.append((by, legs))
            raise
        if isinstance(results, Fault):
            if (was_unknown or results.outcome_unknown or results.ids) and not is_unsupported(legs, results):
                self.unanswered.append((by, legs))
            else:
                self.rejected_ids += [leg.id for leg in legs]
            return results
        self.answered += 1
        if results[0].outcome == "POSTED" and (was_unknown or not results[0].replayed):
            for leg in filter(moves_money, resolve_legs(legs, results)):
                self._balances.update({leg.debit: -leg.amount, leg.credit: leg.amount})
        self._recent_payments.append((self._recorder.now_ns(), legs, results[0].timestamp))
        return results

    def _pick_server(self) -> int:
        return self._rng.randrange(len(self._recorder.servers))

    def _pick_timeout(self) -> float:
        is_impatient = self._rng.random() < SHORT_TIMEOUT_FRACTION
        return self._rng.choice(SHORT_TIMEOUTS_S) if is_impatient else DEFAULT_TIMEOUT_S

    def _pick_price(self) -> int:
        return self._rng.randint(1, PRICE_MAX)
