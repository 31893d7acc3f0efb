"""The flows. A flow is the sequence of requests that one action of a user causes.

Each flow checks its responses, and records the balance changes that its writes must cause.
"""

import itertools
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, cast
from uuid import UUID

from bench.harness.flows.ledger import PAGE_ITEMS, FlowLedger, IdGenerator, Leg, RequestFailed
from bench.harness.flows.wallet import CASH_DEPOSIT, PRICE_COUNT, PRICE_MIN, BalanceChanges, Wallet
from postingengine import Fault, id_for

FEE_PERCENT: Final = 2
GIFT_CANDIDATES: Final = 12
"""How many customers are drawn to find one in another group. With two groups, this fails once in 4,096 gifts."""
RESERVATION_TIMEOUT_S: Final = 7 * 86_400
"""Longer than any run, so that no reservation expires before the balance check."""


class WrongResponse(Exception):
    """A response contradicts the requests that came before it."""


def _expect(condition: object, problem: str) -> None:
    if not condition:
        raise WrongResponse(problem)


class Flows:
    """Runs the flows of one process. `process` must be unique within a run, because it is part of each id.

    `preloaded_at_ns` is a time at which the whole history had been booked.
    """

    catalog: ClassVar[Mapping[str, Callable[[Any], Awaitable[float | None]]]]
    """The flows by name."""

    def __init__(self, ledger: FlowLedger, wallet: Wallet, process: int, preloaded_at_ns: int) -> None:
        self._ledger, self._wallet, self._preloaded_at_ns = ledger, wallet, preloaded_at_ns
        self._id_names = (f"{process}-{number}" for number in itertools.count())
        self._cumulative_shop_weights = list(itertools.accumulate(wallet.shop_weights))
        self.random = random.Random(f"{wallet.seed}/{process}")
        self.changes = BalanceChanges(Counter(), Counter())
        self.outcomes = Counter[str]()
        """The numbers of "posted" and "refused" payments, if the flows do not know their outcomes in advance."""
        self.unresolved_writes: list[Callable[[], Awaitable[None]]] = []
        """The writes that ended without an outcome, and may have moved money."""

    async def add_samples(self, customer: int) -> None:
        """Give a sample customer the reservation that `holds` lists, and the purchase that the searches find."""
        leg = self._draw_purchase(customer)._replace(amount=PRICE_MIN + customer)
        await self._post(leg, self._name_sample_order(customer))
        await self._reserve(leg._replace(id=self._create_id(leg.debit)))

    async def resolve_writes(self) -> None:
        """Retry the unresolved writes with their ids, until none is left or one fails again."""
        with suppress(Fault, RequestFailed, WrongResponse):
            while self.unresolved_writes:
                await self.unresolved_writes[-1]()
                self.unresolved_writes.pop()

    async def post(self) -> None:
        """Pay a shop."""
        await self._write(self._post, self._draw_purchase())

    async def pay_person(self) -> None:
        """Add to the promotional credit of a random customer of the payer's tenant."""
        customer = self.random.randrange(self._wallet.customers)
        payer, payee = self._wallet.cash[customer], self._draw_in_tenant(self._wallet.promo, customer)
        await self._write(self._post, Leg(self._create_id(payer), payer, payee, 1))

    async def send_gift(self) -> None:
        """Add to the promotional credit of a customer in another group, or of any customer if there is one group."""
        payer, *payees = self.random.choices(range(self._wallet.customers), k=1 + GIFT_CANDIDATES)
        homes, first_promo = self._wallet.homes, self._wallet.customers
        payee = next((payee for payee in payees if homes and homes[first_promo + payee] != homes[payer]), payees[0])
        debit = self._wallet.cash[payer]
        await self._write(self._post, Leg(self._create_id(debit), debit, self._wallet.promo[payee], 1))

    async def post_described(self) -> None:
        """Pay with a reference, a description and metadata."""
        leg = self._draw_purchase()
        await self._write(self._post, leg, leg.id.hex)

    async def post_with_receipt(self) -> None:
        """Pay, and receive both new balances."""
        await self._write(self._post_with_balances, self._draw_purchase())

    async def post_declined(self) -> None:
        """Try to pay from an empty account."""
        payer = self._wallet.empty[customer := self.random.randrange(len(self._wallet.empty))]
        leg = Leg(self._create_id(payer), payer, self._draw_shop(customer), PRICE_MIN)
        _expect(not await self._ledger.post(leg), "an empty account paid")

    async def post_again(self) -> None:
        """Retry a deposit that is already posted."""
        deposit = self._wallet.build_deposit(self.random.randrange(self._wallet.deposit_count))
        _expect(await self._ledger.post(deposit), "the retry of a posted transfer was refused")

    async def post_with_fee(self) -> None:
        """Pay a shop and charge its fee, in one chain."""
        await self._write(self._post_chain, self._draw_purchase_and_fee())

    async def pay_by_card(self) -> None:
        """Reserve an amount, and then commit most of it."""
        reservation = self._draw_purchase()
        await self._write(self._reserve, reservation)
        capture = reservation._replace(id=self._create_id(reservation.debit), amount=reservation.amount * 9 // 10)
        await self._write(self._commit, reservation, capture)

    async def pay_with_promo(self) -> None:
        """Pay with promotional credit first, and then with cash."""
        customer = self.random.randrange(self._wallet.customers)
        await self._write(self._post_from, self._wallet.promo[customer], self._draw_purchase(customer))

    async def pay_and_refund(self) -> None:
        """Pay with a fee, and then reverse both legs in one chain."""
        purchase, fee = legs = self._draw_purchase_and_fee()
        await self._write(self._post_chain, legs)
        reversals = [leg._replace(id=self._create_id(purchase.debit)) for leg in (fee, purchase)]
        await self._write(self._post_chain, reversals, (fee.id, purchase.id))

    async def read_balance(self) -> None:
        """Read a customer's balance."""
        _expect(0 < await self._ledger.read_balance(self._draw_customer()) <= CASH_DEPOSIT, "a balance is impossible")

    async def read_past_balance(self) -> None:
        """Read the balance that a customer had before the load."""
        customer = self.random.randrange(self._wallet.customers)
        balance = await self._ledger.read_past_balance(self._wallet.cash[customer], self._preloaded_at_ns)
        _expect(balance == self._wallet.preloaded_balances[customer], "a past balance is wrong")

    async def look_up(self) -> None:
        """Read a preloaded transfer by its id."""
        number = self.random.randrange(self._wallet.deposit_count + self._wallet.history)
        amount = await self._ledger.read_amount(self._wallet.derive_preloaded_id(number))
        _expect(amount == self._wallet.compute_preloaded_amount(number), "a transfer is missing or has another amount")

    async def list_recent(self) -> None:
        """List a customer's newest transfers."""
        amounts = await self._ledger.list_recent(self._draw_customer())
        _expect(1 <= len(amounts) <= PAGE_ITEMS, "a page of transfers is empty or too long")

    async def list_sales(self) -> None:
        """List a shop's newest transfers."""
        shop = self._draw_shop(self.random.randrange(self._wallet.customers))
        _expect(len(await self._ledger.list_recent(shop)) <= PAGE_ITEMS, "a page of transfers is too long")

    async def read_statement(self) -> None:
        """Read the first page of a customer's statement."""
        balances = await self._ledger.list_entries(self._draw_customer())
        _expect(balances and balances[0] == CASH_DEPOSIT, "a statement does not begin with the deposit")

    async def list_holds(self) -> None:
        """List a sample customer's open reservations."""
        customer = self.random.randrange(self._wallet.sample_customers)
        amounts = await self._ledger.list_holds(self._wallet.cash[customer])
        _expect(PRICE_MIN + customer in amounts, "an open reservation is not listed")

    async def search(self, *, by_metadata: bool = False) -> None:
        """Find a sample customer's purchase."""
        customer = self.random.randrange(self._wallet.sample_customers)
        amounts = await self._ledger.search(self._name_sample_order(customer), by_metadata=by_metadata)
        _expect(amounts == [PRICE_MIN + customer], "a search did not find exactly its purchase")

    async def read_fresh_balance(self) -> float:
        """Pay, and then read the payer's balance. Return the time at which the read began."""
        await self._write(self._post, leg := self._draw_purchase())
        began_s = time.monotonic()
        balance = await self._ledger.read_balance(leg.debit)
        _expect(balance <= CASH_DEPOSIT - leg.amount, "a balance omits an acknowledged payment")
        return began_s

    async def list_fresh_recent(self) -> float:
        """Pay, and then list the payer's newest transfers. Return the time at which the read began."""
        await self._write(self._post, leg := self._draw_purchase())
        began_s = time.monotonic()
        amounts = await self._ledger.list_recent(leg.debit)
        # Concurrent payments can push this payment off a full page.
        _expect(leg.amount in amounts or len(amounts) == PAGE_ITEMS, "a list omits an acknowledged payment")
        return began_s

    def _draw_customer(self) -> UUID:
        return self.random.choice(self._wallet.cash)

    def _draw_in_tenant(self, accounts: Sequence[UUID], customer: int) -> UUID:
        tenants = self._wallet.tenants
        return accounts[self.random.randrange(customer % tenants, len(accounts), tenants)]

    def _draw_shop(self, customer: int) -> UUID:
        if self._wallet.has_tenants:
            return self._draw_in_tenant(self._wallet.shops, customer)
        return self.random.choices(self._wallet.shops, cum_weights=self._cumulative_shop_weights)[0]

    def _create_id(self, payer: UUID) -> UUID:
        if self._wallet.id_kind == "generated":
            return cast(IdGenerator, self._ledger).generate_id(payer)
        name = next(self._id_names)
        return id_for(payer, name) if self._wallet.id_kind == "keyed" else self._wallet.derive_id(name)

    def _draw_purchase(self, customer: int | None = None) -> Leg:
        customer = self.random.randrange(self._wallet.customers) if customer is None else customer
        payer, shop = self._wallet.cash[customer], self._draw_shop(customer)
        return Leg(self._create_id(payer), payer, shop, PRICE_MIN + self.random.randrange(PRICE_COUNT))

    def _draw_purchase_and_fee(self) -> tuple[Leg, Leg]:
        purchase = self._draw_purchase(customer := self.random.randrange(self._wallet.customers))
        fee_id, fees = self._create_id(purchase.debit), self._wallet.fee_accounts[customer % self._wallet.tenants]
        return purchase, Leg(fee_id, purchase.credit, fees, purchase.amount * FEE_PERCENT // 100)

    def _name_sample_order(self, customer: int) -> str:
        return self._wallet.cash[customer].hex

    async def _write(self, send: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Call one of the methods below, and keep the call for a retry if it ends without an outcome."""
        try:
            await send(*arguments)
        except Fault, RequestFailed:
            self.unresolved_writes.append(partial(send, *arguments))
            raise

    async def _post(self, leg: Leg, order: str = "") -> None:
        _expect(await self._ledger.post(leg, order), "a funded payment was refused")
        self.changes.move(leg.debit, leg.credit, leg.amount)

    async def _post_with_balances(self, leg: Leg) -> None:
        if (balance := await self._ledger.post_with_balances(leg)) is None:
            raise WrongResponse("a funded payment was refused: check that nothing else uses these accounts")
        self.changes.move(leg.debit, leg.credit, leg.amount)
        _expect(0 < balance <= CASH_DEPOSIT - leg.amount, "a receipt has an impossible balance")

    async def _post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> None:
        _expect(await self._ledger.post_chain(legs, originals), "a funded chain was refused")
        for leg in legs:
            self.changes.move(leg.debit, leg.credit, -leg.amount if originals else leg.amount)

    async def _reserve(self, leg: Leg) -> None:
        _expect(await self._ledger.reserve(leg, RESERVATION_TIMEOUT_S), "a funded reservation was refused")
        self.changes.reserved[leg.debit.int] += leg.amount

    async def _commit(self, reservation: Leg, leg: Leg) -> None:
        _expect(await self._ledger.commit(reservation.id, leg), "the commit of an open reservation was refused")
        self.changes.reserved[leg.debit.int] -= reservation.amount
        self.changes.move(leg.debit, leg.credit, leg.amount)

    async def _post_from(self, first_source: UUID, leg: Leg) -> None:
        if (first_part := await self._ledger.post_from(first_source, leg)) is None:
            raise WrongResponse("a funded payment from two accounts was refused: check that nothing else uses them")
        self.changes.move(first_source, leg.credit, first_part)
        self.changes.move(leg.debit, leg.credit, leg.amount - first_part)


READ_FLOWS: Final[dict[str, Callable[[Flows], Awaitable[None]]]] = {
    "balance": Flows.read_balance,
    "lookup": Flows.look_up,
    "recent": Flows.list_recent,
    "sales": Flows.list_sales,
    "statement": Flows.read_statement,
    "past-balance": Flows.read_past_balance,
    "holds": Flows.list_holds,
    "search": Flows.search,
    "search-metadata": partial(Flows.search, by_metadata=True),
}
FLOWS: Final[dict[str, Callable[[Flows], Awaitable[float | None]]]] = {
    **READ_FLOWS,
    "post": Flows.post,
    "person": Flows.pay_person,
    "gift": Flows.send_gift,
    "described": Flows.post_described,
    "receipt": Flows.post_with_receipt,
    "declined": Flows.post_declined,
    "retry": Flows.post_again,
    "fee": Flows.post_with_fee,
    "card": Flows.pay_by_card,
    "promo": Flows.pay_with_promo,
    "refund": Flows.pay_and_refund,
    "fresh-balance": Flows.read_fresh_balance,
    "fresh-recent": Flows.list_fresh_recent,
}
"""The flows by name. If a flow returns a time of `time.monotonic`, its latency counts from that time."""
Flows.catalog = FLOWS
