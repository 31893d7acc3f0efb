"""Draws contests: rounds in which several callers use the same few accounts at the same time.

Every contested account has random controls, because some faults need limits on both sides of a payment.
"""

import random
from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum, auto
from typing import Final, NamedTuple

from chaos.generator.features import Feature, FeatureSet
from chaos.generator.locks import draw_lock
from chaos.generator.operations import (
    Accounts,
    Act,
    Batch,
    Chain,
    History,
    Leg,
    Legs,
    List,
    Opening,
    Read,
    Split,
    Statement,
    Totals,
    Transfer,
    Update,
    Wait,
    build_request,
    legs_of,
)
from chaos.generator.transfers import METADATA, AccountSet, LedgerEstimate, TransferGenerator
from postingengine import Condition, Flag, Kind

WALLET_TOTALS: Final = Totals(label="Wallets:*")
BALANCE_MAXIMA: Final = (8, 12, 15)
VELOCITY_LIMITS: Final = ("8/-/-", "-/25/-", "10/60/40")


class Theme(StrEnum):
    """The kinds of contest."""

    PAYMENTS = auto()
    SWEEPS = auto()
    SOURCES = auto()
    FEES = auto()
    SETTLEMENTS = auto()
    UPDATES = auto()
    REDACTIONS = auto()
    FLOODS = auto()
    MIXED = auto()


PAYMENT_THEMES: Final = (Theme.PAYMENTS, Theme.SWEEPS, Theme.SOURCES, Theme.FEES)
"""The themes in which wallets pay each other. Each has its own kind of payment."""


class Contest(NamedTuple):
    """One round of concurrent callers."""

    preparation: list[Act]
    """The operations that run one after another before the callers start."""
    callers: list[list[Act]]


class ContestGenerator:
    """Draws the contests of one history."""

    def __init__(self, rng: random.Random, features: FeatureSet, groups: int, ledger: LedgerEstimate) -> None:
        """Start a history. The checker must update `ledger` with each operation before it takes the next."""
        self._rng, self._groups, self._ledger, self._features = rng, groups, ledger, features.enabled
        self._split_names: list[str] = []
        self._wallet_set_count = self._guest_count = 0
        accounts = AccountSet((), (Opening("al", 0), Opening("bob", 1 % groups)))
        self.transfers = TransferGenerator(rng, features, accounts, ledger)

    def prepare_wallets(self, theme: Theme) -> Iterator[Act]:
        """Yield the operations that provide the next contest with wallets that are empty, full or in between."""
        rng = self._rng
        if not self._wallet_set_count:
            yield from self.transfers.accounts.values()
        if not self._wallet_set_count or rng.random() < (0.7 if theme in PAYMENT_THEMES else 0.25):
            yield from self._open_wallets(theme)
        fills_up = rng.random() < (0.75 if theme in (Theme.PAYMENTS, Theme.FEES) else 0.1)
        if refills := tuple(self._refill(fills_up=fills_up)):
            yield Batch(refills)

    def _open_wallets(self, theme: Theme) -> Iterator[Act]:
        """Replace the three wallets. The first two are in different groups."""
        rng, transfers = self._rng, self.transfers
        self._wallet_set_count += 1
        transfers.hot = [f"{name}{self._wallet_set_count}" for name in ("pool", "fund", "cy")]
        self._split_names = (
            rng.sample(transfers.hot, rng.randint(1, 2) + (theme is Theme.FLOODS))
            if Feature.SPLITS in self._features
            else []
        )
        transfers.tested = [name for name in transfers.hot if name not in self._split_names] or transfers.plain
        homes = *rng.sample(range(self._groups), 2), rng.randrange(self._groups)
        for name, home in zip(transfers.hot, homes, strict=True):
            transfers.accounts[name] = self._draw_wallet(name, home, theme)
            yield transfers.accounts[name]
        yield from map(Split, self._split_names)

    def _draw_wallet(self, name: str, home: int, theme: Theme) -> Opening:
        rng = self._rng
        limit = rng.choice(("debits",) * 8 + ("credits", ""))
        wallet = Opening(name, home, limit, rng.choice((0, 0, 0, 5)) if limit else 0, label=f"Wallets:{name}")
        if self.transfers.uses(Feature.DESTINATIONS, 0.2):  # A loan, whose debt a repayment fills.
            wallet, limit = replace(wallet, limit="credits", overdraft=0), "credits"
        if name in self._split_names:  # A split account can have no other controls.
            return wallet
        if limit != "credits" and rng.random() < (0.3 if theme is Theme.SWEEPS else 0.85):
            wallet = replace(wallet, balance_max=rng.choice(BALANCE_MAXIMA))
        if Feature.VELOCITY_LIMITS in self._features and rng.random() < 0.5:
            wallet = replace(
                wallet, most=rng.choice(("", *VELOCITY_LIMITS)), most_in=rng.choice(("", *VELOCITY_LIMITS))
            )
        return wallet

    def draw_contest(self, theme: Theme) -> Contest:
        """Return random writers of a theme, and readers that observe them."""
        rng = self._rng
        draw_writers = {
            Theme.SETTLEMENTS: self._settle,
            Theme.UPDATES: self._update,
            Theme.REDACTIONS: self._redact,
            Theme.FLOODS: self._flood,
            Theme.MIXED: self._mix,
        }
        preparation, writers = draw_writers[theme]() if theme in draw_writers else self._pay_each_other(theme)
        writes = [write for writer in writers for write in writer]
        readers = [self._observe(rng.choice(writes)) for _ in range(rng.choice((0, 1, 1, 2)))]
        return Contest(preparation, writers + readers)

    def draw_lock_change(self) -> list[Act]:
        """Return a caller who moves the period lock, reads the totals, and then tries to change a past day."""
        rng, transfers = self._rng, self.transfers
        debit, credit = rng.sample(transfers.plain + transfers.hot[:1], 2)
        payment = transfers.build_leg(Kind.POST, debit, credit, 1)
        return [draw_lock(rng), Totals(), build_request(replace(payment, day=-rng.randint(1, 6), flags=Flag.LATE))]

    def _refill(self, *, fills_up: bool) -> Iterator[Chain]:
        rng, transfers = self._rng, self.transfers
        for name in transfers.hot:
            wallet, other = transfers.accounts[name], rng.choice(transfers.plain)
            target = int(wallet.balance_max or 12) if fills_up else rng.choice((0, 2, 3, 5, 7))
            change = (-target if wallet.limit == "credits" else target) - self._ledger.estimate_account(name).balance
            if change:
                debit, credit = (other, name) if change > 0 else (name, other)
                yield (Leg(Kind.POST, debit, credit, abs(change), transfers.new_id()),)

    # Writers.

    def _pay_each_other(self, theme: Theme) -> Contest:
        """Let two or three wallets pay each other in a ring, usually all in the same way."""
        rng = self._rng
        ring = self.transfers.hot[:2] if rng.random() < 0.6 else rng.sample(self.transfers.hot, rng.randint(2, 3))
        pairs = list(zip(ring, ring[1:] + ring[:1], strict=True)) * rng.choice((1, 1, 2))
        if {*ring} <= {*self.transfers.tested} and self.transfers.uses(Feature.CONDITIONS, 0.15):
            chains = self._break_conditions(pairs)
        elif self.transfers.uses(Feature.DESTINATIONS, 0.05) and rng.random() < 0.6:
            chains = [self._overpay_debt(*pair) for pair in pairs]
        else:
            chains = [self._pay(*pair, theme if rng.random() < 0.85 else None) for pair in pairs]
        if Feature.BATCHES in self._features and rng.random() < 0.25:
            requests = [Batch(tuple(chains[:2])), *(build_request(*chain) for chain in chains[2:])]
            return Contest([], [[request] for request in requests])
        return Contest([], [[build_request(*chain)] for chain in chains])

    def _break_conditions(self, pairs: list[tuple[str, str]]) -> list[Chain]:
        """Return chains that each require one wallet's present balance, and change the balance of the next wallet.

        No chain moves money on the wallet that it tests, so only the condition's lock keeps the chains apart. Most
        chains test the next wallet too, because a chain that tests only one group is decided there without a lock.
        """
        rng, transfers, chains = self._rng, self.transfers, list[Chain]()
        is_credit = rng.random() < 0.5
        for tested, changed in pairs:
            balance, bank = self._ledger.estimate_account(tested).balance, rng.choice(transfers.plain)
            payment = transfers.build_leg(Kind.POST, *((bank, changed) if is_credit else (changed, bank)), 1)
            condition = Condition(1, at_most=balance) if is_credit else Condition(1, at_least=balance)
            tests = [(tested, condition), *[(changed, Condition(1, at_most=1000))] * (rng.random() < 0.8)]
            chains.append((*(transfers.build_condition(*test, payment) for test in tests), payment))
        return chains

    def _overpay_debt(self, payer: str, debtor: str) -> Chain:
        """Return a payment of more than a wallet's debt, so that its parts depend on every change of that debt."""
        build_leg, rest = self.transfers.build_leg, self._rng.choice(self.transfers.plain)
        first = build_leg(Kind.POST, payer, debtor, 50, flags=Flag.BALANCING_CREDIT)
        return first, build_leg(Kind.POST, payer, rest, first.amount, flags=Flag.REMAINDER)

    def _pay(self, payer: str, payee: str, theme: Theme | None = None) -> Chain:
        """Return a payment of a theme, or a repayment of debts. It may test a wallet that other callers change."""
        rng, transfers = self._rng, self.transfers
        if {payer, payee} <= set(transfers.hot) and transfers.uses(Feature.DESTINATIONS, 0.2):
            bank, rest = rng.sample(transfers.plain, 2)
            names = rng.choice(((payer, payee, rest), (bank, payer, payee, rest), (bank, payer, payee)))
            legs = transfers.pay_to_destinations(*names)
        else:
            legs = self._pay_unconditionally(payer, payee, theme)
        if not transfers.uses(Feature.CONDITIONS, 0.3):
            return legs
        tested = payer if payer in transfers.tested and rng.random() < 0.7 else ""
        return transfers.draw_condition(legs[0], tested), *legs

    def _pay_unconditionally(self, payer: str, payee: str, theme: Theme | None) -> Chain:
        """Return a plain payment, a sweep, a payment from two sources or a payment with a fee, by default any."""
        rng, transfers, build_leg = self._rng, self.transfers, self.transfers.build_leg
        kind = Kind.RESERVE if Feature.RESERVATIONS in self._features and rng.random() < 0.25 else Kind.POST
        other = rng.choice([name for name in transfers.hot + transfers.plain if name not in (payer, payee)])
        amount, theme = rng.randint(1, 8), theme or rng.choice(PAYMENT_THEMES)
        if theme is Theme.PAYMENTS:
            return (build_leg(kind, payer, payee, amount),)
        if theme is Theme.SWEEPS:
            flag = rng.choice((Flag.BALANCING_DEBIT,) * 5 + (Flag.BALANCING_CREDIT,))
            return (build_leg(kind, payer, payee, rng.choice((amount, 50, 50)), flags=flag),)
        if theme is Theme.SOURCES:
            first = build_leg(kind, payer, payee, amount + 2, flags=Flag.BALANCING_DEBIT)
            return first, build_leg(kind, other, payee, first.amount, flags=Flag.REMAINDER)
        return build_leg(kind, payer, payee, amount), build_leg(Kind.POST, rng.choice((payer, payee)), other, 1)

    def _settle(self) -> Contest:
        """Capture, release, adjust or refund one transfer, often with a fee and from several callers."""
        rng, transfers = self._rng, self.transfers
        payer, payee = rng.sample(rng.choice((transfers.hot, transfers.plain)), 2)
        other = rng.choice([name for name in transfers.hot + transfers.plain if name not in (payer, payee)])
        kind = rng.choice((Kind.RESERVE, Kind.RESERVE, Kind.POST))
        original = transfers.build_leg(kind, payer, payee, rng.randint(1, 4))
        writes: list[Act] = []
        for _ in range(rng.choice((1, 1, 2, 3))):
            fees = [transfers.build_leg(Kind.POST, rng.choice((payer, payee)), other, 1)] * (rng.random() < 0.7)
            adjusts = kind == Kind.RESERVE and transfers.uses(Feature.ADJUSTMENTS, 0.3)
            legs = [transfers.adjust(original)] if adjusts else [transfers.settle(original), *fees]
            writes.append(build_request(*(legs if len(legs) > 1 else map(transfers.vary_single_leg, legs))))
        lookups: list[Act] = [Transfer(legs_of(writes[0])[-1].id), Transfer(original.id)]
        if kind == Kind.RESERVE and transfers.uses(Feature.SCHEMES, 0.2) and rng.random() < 0.4:
            return Contest(
                [], [[build_request(original)], [build_request(transfers.prevent(original))], lookups[1:] * 4]
            )
        return Contest([build_request(original)], [*([write] for write in writes), lookups * 4, lookups[::-1] * 4])

    def _update(self) -> Contest:
        """Change and lift a wallet's controls during its payments, and repeat the update's id with another name."""
        rng, transfers = self._rng, self.transfers
        name = rng.choice(transfers.hot)
        update = self._draw_update(name)
        lifting = Update(name, transfers.new_id(), update.version + 1, update.overdraft)
        lifting = replace(lifting, debit_block="none", credit_block="none")
        replay = rng.choice((update, *[replace(update, label="Wallets:replayed")] * 2, self._draw_update(name)))
        callers: list[list[Act]] = (
            [[update, replay, Read(name), lifting]] if rng.random() < 0.5 else [[update, lifting], [replay]]
        )
        for other in rng.sample([other for other in transfers.hot + transfers.plain if other != name], 2):
            pairs = rng.sample([(name, other), (other, name)], 2)
            callers.append([build_request(*self._pay(*pair)) for pair in pairs])
        return Contest([], callers)

    def _draw_update(self, name: str) -> Update:
        rng, state, wallet = self._rng, self._ledger.estimate_account(name), self.transfers.accounts[name]
        update = Update(name, self.transfers.new_id(), state.version, state.overdraft)
        update = replace(update, label=rng.choice(("", f"Wallets:{update.id}")))
        choices = [replace(update, frozen=True), replace(update, meta=rng.choice(METADATA), description=update.id)]
        if wallet.limit:
            choices.append(replace(update, overdraft=0 if state.overdraft else 5))
        choices += [replace(update, debit_block="fraud"), replace(update, credit_block="review")]
        if name not in self._split_names:
            choices.append(replace(update, most=rng.choice(VELOCITY_LIMITS)))
            if not wallet.limit:
                choices.append(replace(update, limit="debits"))
            if wallet.limit != "credits":
                choices.append(replace(update, balance_max=rng.choice(("none", *BALANCE_MAXIMA))))
        return rng.choice(choices)

    def _redact(self) -> Contest:
        """Close and redact a new account, possibly while a payment arrives."""
        rng, transfers = self._rng, self.transfers
        self._guest_count += 1
        name = f"guest{self._guest_count}"
        transfers.accounts[name] = Opening(name, rng.randrange(self._groups), label="Wallets:private", meta=METADATA[0])
        callers: list[list[Act]] = [
            [Update(name, transfers.new_id(), 1, closed=True, redact=True), Read(name), WALLET_TOTALS]
        ]
        if rng.random() < 0.5:
            callers.append([build_request(*self._pay(rng.choice(transfers.hot), name))])
        return Contest([transfers.accounts[name]], callers)

    def _flood(self) -> Contest:
        """Let many callers make unrelated payments, which share queues and requests with chains that need funds."""
        rng, transfers = self._rng, self.transfers
        payer, payee = transfers.plain

        def pay() -> Leg:
            return transfers.build_leg(Kind.POST, payer, payee, 1)

        def spend_and_pay() -> Act:
            spending = transfers.spend(rng.choice(self._split_names or transfers.hot), other=payer)
            chain = replace(spending, amount=spending.amount + rng.choice((0, 20))), pay()
            return build_request(*chain)

        # Most payments have two legs, because a busy router sends plain posts apart from chains.
        payments: list[Act] = [build_request(*(pay() for _ in range(rng.choice((1, 2, 2, 2))))) for _ in range(72)]
        payers = [payments[first::12] for first in range(12)]
        return Contest([], payers + [[Wait(rng.randint(1, 60) / 1000), spend_and_pay()] for _ in range(8)])

    def _mix(self) -> Contest:
        """Send any requests of the seed's features, with conflicting requests and early retries."""
        transfers = self.transfers
        batches: list[Act] = [transfers.draw_batch() for _ in range(4)]
        conflicting = [transfers.draw_conflicting(batch) or batch for batch in batches]
        return Contest([], [batches[:2], batches[2:], conflicting[:2], conflicting[2:]])

    # Readers.

    def _observe(self, write: Act) -> list[Act]:
        """Return consecutive reads that show the effects of a write in different ways."""
        rng, legs = self._rng, legs_of(write)
        names = sorted({name for leg in legs for name in (leg.debit, leg.credit)})
        names = names or ([write.name] if isinstance(write, Update) else self.transfers.hot)
        reads: list[Act] = [Read(",".join(names)), rng.choice((WALLET_TOTALS, WALLET_TOTALS, Totals(), Accounts()))]
        for name in names:
            reads += [Read(name), rng.choice((Statement(name), List(name), List(name, holds=True)))]
        ids = sorted({name for leg in legs for name in (leg.id, leg.of) if name})
        for name in ids:
            reads += [Transfer(name), rng.choice((Legs(name), History(name), Transfer(",".join(ids))))]
        return rng.choices(reads, k=4)
