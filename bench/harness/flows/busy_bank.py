"""A small bank whose payments compete for the same accounts, and whose money often runs out.

A payment that needs reserved money, or a balance that is still undecided, must wait for another group. The wallet's
flows never meet such waits, because its customers are many and rich.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final, cast
from uuid import UUID

from bench.harness.flows.catalog import RESERVATION_TIMEOUT_S, Flows
from bench.harness.flows.ledger import ChainLedger
from bench.harness.flows.wallet import Wallet
from postingengine import Condition, Flag, Kind, Transfer, legs_from_sources, legs_to_destinations, with_conditions

CUSTOMERS_DEFAULT: Final = 300
CUSTOMERS_MIN: Final = 8
"""This many customers are the favorites, and a payment between customers needs two."""
FAVORITES_SHARE: Final = 0.15
SHOPS: Final = 20
LARGE_SHOPS: Final = 3
LARGE_SHOPS_SHARE: Final = 0.5
LOANS: Final = 60
TESTED_ACCOUNTS: Final = 30
OPENING_BALANCE: Final = 1000
AMOUNT_MAX: Final = 300
DEPOSIT_MAX: Final = 900
SWEEP_MAX: Final = 2000
PROMO_DEPOSITS_SHARE: Final = 0.2
BANK_DEBT_MAX: Final = 10**30
FUNDING_SHARE: Final = 0.4
"""The share of the flows on loans and tested accounts that move money in the opposite direction."""


class BusyBank(Wallet):
    """The accounts of the bank. It has an escrow account, loans and accounts that only conditions protect."""

    cash_deposit = OPENING_BALANCE

    def __init__(self, run: str, customers: int, seed: int) -> None:
        super().__init__(run, customers, 0, seed, shop_count=SHOPS)
        self.escrow, self.sample_customers = self.derive_id("escrow"), 0
        self.loans, self.tested = self._name_accounts("loan", LOANS), self._name_accounts("tested", TESTED_ACCOUNTS)
        self.accounts[-2:-2] = [self.escrow, *self.loans, *self.tested]  # The bank must stay the last account.
        self.unlimited_accounts |= {*self.loans, *self.tested}


class ContendedFlows(Flows):
    """Runs the flows of a `BusyBank`. Any payment may be refused, so each books what its results say has moved."""

    _wallet: BusyBank

    async def deposit(self, conditions: Sequence[Condition] = ()) -> None:
        """Bring new money to a customer."""
        is_promo = self.random.random() < PROMO_DEPOSITS_SHARE
        payee = self.random.choice(self._wallet.promo) if is_promo else self._draw_payer()
        payment = self._build(self._wallet.bank, payee, self.random.randint(100, DEPOSIT_MAX))
        await self._pay(with_conditions(conditions, [payment]))

    async def deposit_on_condition(self) -> None:
        """Make a deposit that tests the busy account from which all deposits come. The condition is always met."""
        await self.deposit([Condition(self._wallet.bank, at_least=-BANK_DEBT_MAX)])

    async def pay_customer(self) -> None:
        """Pay another customer."""
        await self._pay([self._build(payer := self._draw_payer(), self._draw_payer(besides=payer))])

    async def purchase(self) -> None:
        """Pay a shop."""
        await self._pay([self._build(self._draw_payer(), self._draw_seller())])

    async def pay_out(self) -> None:
        """Pay a customer from a shop's takings."""
        await self._pay([self._build(self._draw_seller(), self._draw_payer(), self.random.randint(1, DEPOSIT_MAX))])

    async def use_escrow(self) -> None:
        """Pay into the escrow account, or out of it."""
        debit, credit = self.random.sample((self._draw_payer(), self._wallet.escrow), 2)
        await self._pay([self._build(debit, credit)])

    async def purchase_with_fee(self, *, is_refunded: bool = False) -> None:
        """Pay a shop and charge its fee in one chain, and optionally reverse both legs afterwards."""
        shop = self._draw_seller()
        sale = self._build(self._draw_payer(), shop, price := self.random.randint(1, AMOUNT_MAX))
        legs = [sale, self._build(shop, self._wallet.fees, 1 + price // 30)]
        if await self._pay(legs) and is_refunded:
            await self._pay([leg.reverse(id=self._create_id(shop)) for leg in reversed(legs)])

    async def hold(self) -> None:
        """Reserve an amount, and then commit all of it, commit half of it, or release it."""
        payer, amount = self._draw_payer(), self.random.randint(1, AMOUNT_MAX)
        post = self._build(payer, self._draw_seller(), amount)
        if await self._pay([hold := replace(post, kind=Kind.RESERVE, expires_after_s=RESERVATION_TIMEOUT_S)]):
            id = self._create_id(payer)
            endings = hold.commit(id=id), hold.commit(amount // 2 + 1, id=id), hold.release(id=id)
            await self._pay([self.random.choice(endings)], freed=amount)

    async def pay_from_sources(self) -> None:
        """Pay with promotional credit first, and then with cash."""
        customer = self.random.randrange(self._wallet.customers)
        sources = [self._wallet.promo[customer], self._wallet.cash[customer]]
        await self._pay(legs_from_sources(sources, self._build(sources[0], self._draw_seller())))

    async def use_loans(self) -> None:
        """Draw on a loan, or repay up to three loans and send the remaining amount to another customer."""
        payer, loans = self._draw_payer(), self.random.sample(self._wallet.loans, self.random.randint(1, 3))
        if self.random.random() < FUNDING_SHARE:
            await self._pay([self._build(loans[0], payer)])
        else:
            destinations = [*loans, self._draw_payer(besides=payer)]
            await self._pay(legs_to_destinations(destinations, self._build(payer, self._wallet.fees)))

    async def pay_on_condition(self) -> None:
        """Fund an account without a limit, or pay from it if a condition finds enough money there."""
        account, amount = self.random.choice(self._wallet.tested), self.random.randint(1, AMOUNT_MAX)
        if self.random.random() < FUNDING_SHARE:
            await self._pay([self._build(self._draw_payer(), account, amount)])
        else:
            payment = self._build(account, self._draw_seller(), amount)
            await self._pay(with_conditions([Condition(account, at_least=amount)], [payment]))

    async def sweep(self) -> None:
        """Move as much as a shop or the escrow account has to the bank."""
        account = self.random.choice((self._wallet.escrow, self._draw_seller()))
        await self._pay([replace(self._build(account, self._wallet.bank, SWEEP_MAX), flags=Flag.BALANCING_DEBIT)])

    async def read_busy_balance(self) -> None:
        """Read the balance of a customer or a shop."""
        await self._ledger.read_balance(self.random.choice((self._draw_payer(), self._draw_seller())))

    async def read_busy_statement(self) -> None:
        """Read the first page of a customer's statement."""
        await self._ledger.list_entries(self._draw_payer())

    def _draw_payer(self, besides: UUID | None = None) -> UUID:
        count = CUSTOMERS_MIN if self.random.random() < FAVORITES_SHARE else self._wallet.customers
        payer = self._wallet.cash[self.random.randrange(count)]
        return self._draw_payer(besides) if payer == besides else payer

    def _draw_seller(self) -> UUID:
        count = LARGE_SHOPS if self.random.random() < LARGE_SHOPS_SHARE else SHOPS
        return self._wallet.shops[self.random.randrange(count)]

    def _build(self, debit: UUID, credit: UUID, amount: int = 0) -> Transfer:
        amount, ledger = amount or self.random.randint(1, AMOUNT_MAX), cast(ChainLedger, self._ledger).code
        return Transfer(debit, credit, amount, ledger, id=self._create_id(debit))

    async def _pay(self, legs: Sequence[Transfer], freed: int = 0) -> bool:
        """Post a payment, and return whether it took effect. `freed` is the amount of a reservation that it ends."""
        posted = list[Transfer]()
        await self._write(self._post_legs, legs, freed, posted)
        return bool(posted)

    async def _post_legs(self, legs: Sequence[Transfer], freed: int, posted: list[Transfer]) -> None:
        results = await cast(ChainLedger, self._ledger).post_transfers(legs)
        self.outcomes["posted" if results[0].posted else "refused"] += 1
        for leg, result in zip(legs, results, strict=True) if results[0].posted else ():
            debit, credit, moved = cast(UUID, leg.debit), cast(UUID, leg.credit), result.moved or 0
            self.changes.reserved[debit.int] += (leg.kind == Kind.RESERVE) * moved - freed
            if leg.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
                self.changes.move(debit, credit, -moved if leg.kind == Kind.REVERSE else moved)
            posted.append(leg)


_FLOWS_AND_WEIGHTS: Final[dict[str, tuple[Callable[[ContendedFlows], Awaitable[None]], float]]] = {
    "deposit": (ContendedFlows.deposit, 10),
    "person": (ContendedFlows.pay_customer, 8),
    "purchase": (ContendedFlows.purchase, 6),
    "payout": (ContendedFlows.pay_out, 3),
    "escrow": (ContendedFlows.use_escrow, 2),
    "fee": (ContendedFlows.purchase_with_fee, 10),
    "refund": (lambda flows: flows.purchase_with_fee(is_refunded=True), 2),
    "hold": (ContendedFlows.hold, 12),
    "sources": (ContendedFlows.pay_from_sources, 5),
    "loan": (ContendedFlows.use_loans, 7),
    "condition": (ContendedFlows.pay_on_condition, 9),
    "sweep": (ContendedFlows.sweep, 0.7),
    "balance": (ContendedFlows.read_busy_balance, 8),
    "statement": (ContendedFlows.read_busy_statement, 2),
}
ContendedFlows.catalog = {name: flow for name, (flow, _) in _FLOWS_AND_WEIGHTS.items()} | {
    "checked-deposit": ContendedFlows.deposit_on_condition
}
BANK_MIXES: Final = {"bank": ",".join(f"{name}={weight}" for name, (_, weight) in _FLOWS_AND_WEIGHTS.items())}
