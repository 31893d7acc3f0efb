"""Combines requests into flows, and flows into histories.

A flow is a short sequence of related operations, such as a reservation, its adjustment, its commit and a refund. A
history runs one flow after another, and puts reads and changes to the cluster between their operations.

Both are lazy. The checker must update its `LedgerEstimate` with each operation before it takes the next operation.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from chaos.generator import limits
from chaos.generator.features import Feature
from chaos.generator.limits import draw_size
from chaos.generator.operations import (
    Act,
    Away,
    Back,
    Backup,
    Batch,
    Close,
    Crash,
    Day,
    Depose,
    Expire,
    Grow,
    Leg,
    Merge,
    MoveHistory,
    Opening,
    Promote,
    Restore,
    Slow,
    Split,
    Sums,
    Transfer,
    Update,
    Wait,
    build_request,
)
from chaos.generator.reads import ReadGenerator
from chaos.generator.transfers import EXPIRY_PERIOD_S, METADATA, TransferGenerator
from postingengine import AMOUNT_ALL, Flag, Kind

Flow = Iterator[Act]

DELAYS: Final = ("0.3", "0.6", "0.8", "1.4", "5.5")
"""The delays of a slow group in seconds, which lie between the routers' timeouts."""
ADDED_GROUPS_MAX: Final = 2
FOCUS_WEIGHT: Final = 4
"""The factor by which a seed prefers the flows and changes of its focus feature."""


class FlowGenerator:
    """Draws the flows of one history."""

    def __init__(self, transfers: TransferGenerator, groups: int = 1) -> None:
        """Start a history on a cluster that begins with `groups` groups."""
        self.transfers, self.reads = transfers, ReadGenerator(transfers)
        self._rng, self._uses = transfers.rng, transfers.uses
        self._initial_groups = self._groups = groups
        self.split_accounts: list[str] = []
        self._is_day_closed = False
        self._controlled_accounts: set[str] = set()
        """The accounts that may have a block or a maximum balance, and therefore cannot be split."""

    def generate_history(self, flow_count: int) -> Flow:
        """Open and fund the accounts, run flows between changes to the cluster, and read everything."""
        for operation in self._generate_operations(flow_count):
            self.transfers.note_sent(operation)
            yield operation
        yield from self.reads.read_everything()
        if self._is_day_closed:
            yield Day()
            yield from map(Sums, self.transfers.hot)

    def _generate_operations(self, flow_count: int) -> Flow:
        transfers, rng = self.transfers, self._rng
        yield from list(transfers.accounts.values())
        for name in transfers.hot:
            yield build_request(transfers.deposit(name))
            if rng.random() < 0.75 and self._uses(Feature.SPLITS):
                yield from self.split(name)
        large_index = rng.randrange(flow_count) if self._uses(Feature.LARGE_REQUESTS) else None
        for index in range(flow_count):
            if index == large_index:
                yield from rng.choice((self._post_long_chain, self._post_large_batch, self._sweep_many_accounts))()
                yield self.reads.draw_large_read()
            for operation in self.draw_flow():
                yield operation
                if transfers.avoided_group is None and rng.random() < 0.15:
                    yield from self._change_cluster()
                if transfers.avoided_group is None and rng.random() < 0.2:
                    yield from self.reads.draw_reads(rng.randint(1, 4))
            if rng.random() < 0.5:
                yield from self._change_cluster()
        if self._uses(Feature.UPDATES, 0.5):  # This comes last, because a closed account refuses everything.
            closing = self.close_account(rng.choice(transfers.hot))
            yield from self._recover_after(closing, Restore) if self._uses(Feature.RESTORES) else closing
            yield transfers.draw_batch()
        if self._uses(Feature.CONTROLS, 0.4):
            yield from self._redact(rng.choice(transfers.hot))

    def _choose(self, *options: tuple[Feature | None, float, Callable[[], Flow]]) -> Flow:
        """Start one of the flows whose feature is enabled. Each option has a feature, a weight and a flow."""
        enabled, focus = self.transfers.features
        weights = [
            weight * (feature is None or feature in enabled) * (FOCUS_WEIGHT if feature is focus else 1)
            for feature, weight, _ in options
        ]
        return self._rng.choices(options, weights)[0][2]()

    # Flows of requests.

    def draw_flow(self) -> Flow:
        """Start a random flow of requests."""
        return self._choose(
            (None, 4, self._post_some),
            (Feature.RESERVATIONS, 4, self._pay_by_card),
            (Feature.RESERVATIONS, 1, self._spend_freed_money),
            (Feature.BULK, 1.5, self._post_in_bulk),
            (Feature.FORCE, 2, self._overdraw),
            (Feature.UPDATES, 2, self._update_and_post),
            (Feature.LEDGERS, 1, self._exchange),
            (Feature.FIELD_LIMITS, 1, self._fill_field),
            (Feature.CONTROLS, 2, self._block_and_post),
            (Feature.CONTROLS, 3, self._fill_to_maximum),
            (Feature.CONTROLS, 1, self._add_balance_limit),
            (Feature.SCHEMES, 1, self._overtake_reservation),
            (Feature.SCHEMES, 1.5, self._recall),
            (Feature.SCHEMES, 1, self._clear_late),
        )

    def _post_some(self) -> Flow:
        for _ in range(self._rng.randint(1, 3)):
            yield self.transfers.draw_batch()
        if self._rng.random() < 0.2:
            yield build_request(*self._rng.choice(self.transfers.sent))

    def _pay_by_card(self) -> Flow:
        """Reserve, and then adjust, commit, release, refund or let expire."""
        transfers, rng, name = self.transfers, self._rng, self._rng.choice(self.transfers.hot)
        if transfers.get_available(name) < 2:
            yield build_request(transfers.deposit(name))
        if self._uses(Feature.SOURCES, 0.6):
            reservations = transfers.pay_from_sources(Kind.RESERVE)
        else:
            reservations = (transfers.spend(name, Kind.RESERVE, spared=1),)
        yield build_request(*reservations)
        for _ in range(3):
            if self._uses(Feature.ADJUSTMENTS, 0.7):
                yield build_request(transfers.adjust(rng.choice(reservations)))
            if reservations[0].timeout and rng.random() < 0.3:
                yield Expire(rng.randint(1, reservations[0].timeout // EXPIRY_PERIOD_S))
            legs = list(map(transfers.settle, reservations))
            fees = [transfers.forward(legs[-1])] if self._uses(Feature.CHAINS, 0.6) else []
            yield build_request(*legs, *fees)
            yield Transfer(rng.choice(reservations).id)
            commits = [leg for leg in legs if leg.kind == Kind.COMMIT]
            if commits and self._uses(Feature.REVERSALS, 0.7):
                yield build_request(*map(transfers.settle, commits))
            if not legs[0].flags & Flag.KEEP_REST and rng.random() < 0.8:
                return

    def _spend_freed_money(self) -> Flow:
        """Reserve for two payees, and end both reservations in a chain that spends about what they free."""
        transfers, rng, name = self.transfers, self._rng, self._rng.choice(self.transfers.hot)
        legs, freed = list[Leg](), 0
        for other in rng.sample(transfers.plain[:2], 2):
            amount = rng.randint(1, max(1, transfers.get_available(name) - 1))
            reservation = replace(transfers.spend(name, Kind.RESERVE, other=other), amount=amount)
            yield build_request(reservation)
            legs.append(transfers.settle(reservation))
            freed += 0 if legs[-1].flags & Flag.KEEP_REST else max(0, amount - legs[-1].amount)
        amount = max(1, transfers.get_available(name) + freed + rng.choice((-2, 0, 0, 1)))
        yield build_request(*legs, replace(transfers.spend(name), amount=amount))

    def _overtake_reservation(self) -> Flow:
        """Send a release and its reservation in either order."""
        reservation = self.transfers.spend(self._rng.choice(self.transfers.hot), Kind.RESERVE, spared=1)
        legs = [self.transfers.prevent(reservation), reservation]
        yield from map(build_request, legs if self._rng.random() < 0.7 else legs[::-1])
        yield Transfer(reservation.id)

    def _recall(self) -> Flow:
        """Spend a part of a deposit, and recall the deposit, twice."""
        transfers, name = self.transfers, self._rng.choice(self.transfers.hot)
        yield build_request(deposit := transfers.deposit(name))
        for change in (transfers.spend, transfers.deposit):
            yield build_request(change(name))
            recall = transfers.settle(deposit)
            yield build_request(replace(recall, flags=recall.flags | Flag.UP_TO_AVAILABLE))
        yield Transfer(deposit.id)

    def _clear_late(self) -> Flow:
        """Force a commit after its reservation has expired or an account has changed."""
        transfers, name = self.transfers, self._rng.choice(self.transfers.hot)
        yield build_request(reservation := transfers.spend(name, Kind.RESERVE, spared=1))
        if reservation.timeout:
            yield Expire(reservation.timeout // EXPIRY_PERIOD_S)
        elif self._uses(Feature.UPDATES):
            yield self.draw_update(name)
        amount = self._rng.randint(1, min(reservation.amount, transfers.price_max) + 3)
        accounts = reservation.debit, reservation.credit
        yield build_request(transfers.build_leg(Kind.COMMIT, *accounts, amount, reservation.id, Flag.FORCE))
        yield Transfer(reservation.id)

    def _overdraw(self) -> Flow:
        """Force an account into debt, and try to spend later deposits, possibly while the creditor's group is down."""
        transfers, name = self.transfers, self._rng.choice(self.transfers.hot)
        creditor, customer = self._rng.sample(transfers.plain[:2], 2)
        amount = max(0, transfers.get_available(name)) + self._rng.randint(1, 2 * transfers.price_max)
        yield build_request(replace(transfers.spend(name, other=creditor), amount=amount, flags=Flag.FORCE))
        attempts = self._deposit_and_spend(customer)
        has_outage = self._uses(Feature.OUTAGES, 0.7)
        yield from self._run_in_outage(attempts, transfers.accounts[creditor].home or 0) if has_outage else attempts
        yield build_request(replace(transfers.deposit(name), amount=amount))

    def _deposit_and_spend(self, other: str) -> Flow:
        transfers, payments = self.transfers, list[Leg]()
        for name in transfers.hot:
            deposit = transfers.deposit(name, other=other)
            yield build_request(deposit)
            payments.append(replace(transfers.spend(name, other=other), amount=deposit.amount))
        yield from [Batch(tuple(zip(payments)))] if self._uses(Feature.BATCHES) else map(build_request, payments)

    def draw_update(self, name: str) -> Update:
        """Return a change to an account's overdraft, status, texts or velocity limits, rarely with an old version."""
        rng, opening = self._rng, self.transfers.accounts[name]
        is_frozen = not self.transfers.ledger.estimate_account(name).is_frozen and rng.random() < 0.4
        update = replace(self._build_update(name), frozen=is_frozen)
        if opening.limit:
            update = replace(update, overdraft=rng.choice((0, 2, 5, 40)))
        if self._uses(Feature.TEXTS, 0.5):
            update = replace(update, meta=rng.choice(("", *METADATA)), description=rng.choice(("", "renamed")))
        if opening.most:
            update = replace(update, most=rng.choice(("", "5/-/-", "none/40/none")))
        return replace(update, version=1) if rng.random() < 0.1 else update

    def _build_update(self, name: str) -> Update:
        account = self.transfers.ledger.estimate_account(name)
        return Update(name, self.transfers.new_id(), account.version, account.overdraft)

    def _update_and_post(self) -> Flow:
        name = self._rng.choice(self.transfers.hot + self.transfers.plain)
        update = self.draw_update(name)
        yield update
        yield build_request(self._rng.choice((self.transfers.spend, self.transfers.deposit))(name))
        if update.frozen:
            yield self._build_update(name)

    def close_account(self, name: str) -> Flow:
        """Usually pay an account's balance out, sometimes freeze the account, and then close it."""
        transfers, rng = self.transfers, self._rng
        balance, other = transfers.ledger.estimate_account(name).balance, rng.choice(transfers.plain[:2])
        if balance and rng.random() < 0.75:
            debit, credit = (name, other) if balance > 0 else (other, name)
            yield build_request(transfers.build_leg(Kind.POST, debit, credit, abs(balance)))
        if is_frozen := rng.random() < 0.3:
            yield replace(self._build_update(name), frozen=True)
        yield replace(self._build_update(name), frozen=is_frozen, closed=True)

    def _exchange(self) -> Flow:
        """Post a chain with a leg in each of two ledgers."""
        transfers = self.transfers
        for name in ("dealer", "tourist"):
            if name not in transfers.accounts:
                transfers.accounts[name] = Opening(name, self._rng.randrange(self._initial_groups), ledger=2)
                yield transfers.accounts[name]
        payment = transfers.spend(self._rng.choice(transfers.hot))
        yield build_request(payment, transfers.build_leg(Kind.POST, "dealer", "tourist", payment.amount))

    # Flows with account controls.

    def _choose_controlled_account(self) -> str:
        transfers = self.transfers
        name = self._rng.choice(
            [name for name in transfers.hot if name not in self.split_accounts] + transfers.plain[2:]
        )
        self._controlled_accounts.add(name)
        return name

    def _draw_payment(self, name: str, *, is_credit: bool, amount: int = 0) -> Leg:
        """Return a payment or reservation on one side of an account, whose counterparty has no limits."""
        transfers, rng = self.transfers, self._rng
        kind, other = (
            Kind.RESERVE if self._uses(Feature.RESERVATIONS, 0.4) else Kind.POST,
            rng.choice(transfers.plain[:2]),
        )
        debit, credit = (other, name) if is_credit else (name, other)
        return transfers.build_leg(kind, debit, credit, amount or rng.randint(1, 4))

    def _follow_up(self, original: Leg) -> Flow:
        """Adjust, commit, release or reverse a transfer, as far as the features allow."""
        if original.kind == Kind.RESERVE and self._uses(Feature.ADJUSTMENTS, 0.5):
            yield build_request(self.transfers.adjust(original))
        if original.kind == Kind.RESERVE or self._uses(Feature.REVERSALS, 0.8):
            yield build_request(self.transfers.settle(original))

    def _block_and_post(self) -> Flow:
        """Block one side of an account or both, follow up earlier transfers, try new ones, and usually unblock."""
        rng, name = self._rng, self._choose_controlled_account()
        earlier_legs = [self._draw_payment(name, is_credit=is_credit) for is_credit in (True, False)]
        yield from map(build_request, earlier_legs)
        debit_block, credit_block = rng.choice((("seizure", ""), ("", "review"), ("fraud", "fraud")))
        yield replace(self._build_update(name), debit_block=debit_block, credit_block=credit_block)
        for leg in earlier_legs:
            yield from self._follow_up(leg)
        payment = self._draw_payment(name, is_credit=rng.random() < 0.5)
        yield build_request(replace(payment, flags=Flag.FORCE) if self._uses(Feature.FORCE, 0.4) else payment)
        yield self.transfers.draw_batch()
        if rng.random() < 0.85:
            yield replace(self._build_update(name), debit_block="none", credit_block="none")

    def _fill_to_maximum(self) -> Flow:
        """Set a maximum near an account's balance, and credit the account in every way."""
        transfers, rng, name = self.transfers, self._rng, self._choose_controlled_account()
        spending = self._draw_payment(name, is_credit=False)
        yield build_request(spending)
        room, balance = rng.randint(1, transfers.price_max), transfers.ledger.estimate_account(name).balance
        balance_max = min(max(0, balance + rng.choice((room, room, -1))), 10**9)
        yield replace(self._build_update(name), balance_max=balance_max)
        credits_ = [self._draw_payment(name, is_credit=True, amount=rng.randint(room // 2 + 1, room + 1)) for _ in "ab"]
        if self._uses(Feature.BALANCING, 0.5):
            credits_[1] = replace(credits_[1], flags=credits_[1].flags | Flag.BALANCING_CREDIT)
        if self._uses(Feature.CHAINS, 0.4):
            yield build_request(*rng.sample([credits_.pop(0), self._draw_payment(name, is_credit=False)], 2))
        yield from [Batch(tuple(zip(credits_)))] if self._uses(Feature.BATCHES, 0.5) else map(build_request, credits_)
        for leg in (spending, credits_[0]):
            yield from self._follow_up(leg)
        yield transfers.draw_batch()
        if rng.random() < 0.3:
            yield replace(self._build_update(name), balance_max="none")

    def _add_balance_limit(self) -> Flow:
        """Give a used account a balance limit, possibly between its move to a new group and its split."""
        transfers, rng = self.transfers, self._rng
        name = f"late{len(transfers.accounts)}"
        transfers.accounts[name] = Opening(name, rng.randrange(self._initial_groups))
        yield transfers.accounts[name]
        yield build_request(self._draw_payment(name, is_credit=rng.random() < 0.6))
        if self._uses(Feature.GROWTH, 0.5):
            yield from self.add_group()
        for limit in rng.choice((("debits",), ("debits",), ("credits", "debits"))):
            yield replace(self._build_update(name), limit=limit, overdraft=rng.choice((0, 2, 5)))
        if self._uses(Feature.SPLITS, 0.6):
            yield from self.split(name)
        for _ in range(3):
            yield build_request(self._draw_payment(name, is_credit=rng.random() < 0.25))

    def _redact(self, name: str) -> Flow:
        yield from self.close_account(name)
        yield replace(self._build_update(name), closed=True, redact=True)

    # Flows at the limits.

    def _fill_field(self) -> Flow:
        for limit in self._rng.sample(list(limits.FIELD_LIMITS.values()), 2):
            deposit = self.transfers.deposit(self._rng.choice(self.transfers.hot))
            yield build_request(limit.resize(deposit, draw_size(self._rng, limit.size_max)))

    def _draw_independent_posts(self, count: int) -> list[Leg]:
        """Return plain posts whose outcomes do not depend on their order."""
        transfers, rng = self.transfers, self._rng
        pairs = (rng.sample(transfers.plain[:2], 2) for _ in range(count))
        return [
            Leg(Kind.POST, debit, credit, rng.randint(1, transfers.price_max), transfers.new_id())
            for debit, credit in pairs
        ]

    def _post_in_bulk(self, size: int = 0) -> Flow:
        """Post a batch in which each hot account pays once, and sometimes send that batch again."""
        transfers, rng = self.transfers, self._rng
        size = size or rng.choice((draw_size(rng, limits.ORDERED_BATCH_TRANSFERS_MAX), rng.randint(4, 16)))
        legs = [transfers.spend(name, other=rng.choice(transfers.plain[:2])) for name in transfers.hot]
        legs += self._draw_independent_posts(size - len(legs))
        rng.shuffle(legs)
        yield from [Batch(tuple(zip(legs)))] * rng.randint(1, 2)

    def _post_large_batch(self) -> Flow:
        return self._post_in_bulk(draw_size(self._rng, limits.LIVE_BATCH_TRANSFERS_MAX, limits.REQUEST_ITEMS_MAX))

    def _post_long_chain(self) -> Flow:
        """Post a long chain of payments or reservations, and possibly settle all of its legs in another chain."""
        transfers, rng = self.transfers, self._rng
        size = draw_size(
            rng, limits.LIVE_BATCH_TRANSFERS_MAX, limits.UPGRADING_CHAIN_LEGS_MAX, limits.REQUEST_ITEMS_MAX
        )
        legs = self._draw_independent_posts(size - 1)
        if is_reserved := self._uses(Feature.RESERVATIONS, 0.3):
            timeout = EXPIRY_PERIOD_S * self._uses(Feature.EXPIRY)
            legs = [replace(leg, kind=Kind.RESERVE, timeout=timeout) for leg in legs]
        yield build_request(*legs, transfers.spend(rng.choice(transfers.hot), spared=1))
        if self._uses(Feature.REVERSALS, 0.5):
            kind = Kind.COMMIT if is_reserved else Kind.REVERSE
            yield build_request(
                *(Leg(kind, leg.debit, leg.credit, AMOUNT_ALL, transfers.new_id(), leg.id) for leg in legs)
            )

    def _sweep_many_accounts(self) -> Flow:
        """Collect the money of many accounts in one chain. Their number lies at a power of two, as inner bounds do."""
        transfers, rng = self.transfers, self._rng
        names = [f"shop{index}" for index in range(draw_size(rng, 32, 64, 128))]
        buyer, bank = rng.sample(transfers.plain[:2], 2)
        for name in names:
            transfers.accounts[name] = Opening(name, limit="debits")
            yield transfers.accounts[name]
            if self._uses(Feature.SPLITS):
                yield Split(name)
        yield Batch(tuple((Leg(Kind.POST, buyer, name, 10, transfers.new_id()),) for name in names))
        yield build_request(*(Leg(Kind.POST, name, bank, 10, transfers.new_id()) for name in names))

    # Changes to the cluster.

    def _change_cluster(self) -> Flow:
        rng, group = self._rng, self._rng.randrange(self._groups)
        return self._choose(
            (None, 0.5, lambda: iter([Wait(rng.choice((0.5, 3.0)))])),
            (Feature.SPLITS, 1, lambda: self.split(rng.choice(self.transfers.hot * 2 + self.transfers.plain[:2]))),
            (Feature.MERGES, 1, self.merge),
            (Feature.GROWTH, 2, self.add_group),
            (Feature.EXPIRY, 1, lambda: iter([Expire()])),
            (Feature.CLOSED_DAYS, 1, self._close_day),
            (Feature.OUTAGES, 0.5, lambda: self._run_in_outage(self._post_some(), group)),
            (Feature.SLOW_GROUPS, 1, lambda: self._read_from_slow_group(group)),
            (Feature.LEADER_CHANGES, 2, lambda: self._change_leader(group)),
            (Feature.COLD_HISTORY, 2, lambda: iter([MoveHistory(rng.choice((1, 4096)))])),
            (Feature.RESTORES, 0.7, lambda: self._recover_after(self.draw_flow(), Restore)),
            (Feature.PROMOTIONS, 0.7, lambda: self._recover_after(self.draw_flow(), Promote)),
        )

    def split(self, name: str) -> Flow:
        """Split an account through either router, unless it is split or has controls, or there is only one group."""
        if name not in self.split_accounts and name not in self._controlled_accounts and self._groups > 1:
            self.split_accounts.append(name)
            yield Split(name, self._rng.choice(("own", "other")))

    def merge(self) -> Flow:
        """Merge a split account, if there is one."""
        if self.split_accounts:
            yield Merge(self._rng.choice(self.split_accounts))

    def add_group(self) -> Flow:
        """Add a group that takes half of any group's accounts, unless enough groups were added."""
        if self._groups < self._initial_groups + ADDED_GROUPS_MAX:
            self._groups += 1
            yield Grow(str(self._rng.randrange(self._groups - 1)))

    def _close_day(self) -> Flow:
        if not self._is_day_closed:
            self._is_day_closed = True
            yield from (Expire(), Close())

    def _run_in_outage(self, flow: Flow, group: int) -> Flow:
        self.transfers.avoided_group = group
        yield from (Wait(3.0), Away(group))  # The wait lets every group learn of the debts of split accounts.
        yield from flow
        self.transfers.avoided_group = None
        yield Back(group)

    def _read_from_slow_group(self, group: int) -> Flow:
        self.transfers.avoided_group = group
        yield Expire()  # The first business day thus ends at the same operation, however long the reads take.
        yield Away(group) if self._rng.random() < 0.3 else Slow(group, self._rng.choice(DELAYS))
        yield from self.reads.draw_reads(3)
        self.transfers.avoided_group = None
        yield from (Back(group), Expire())

    def _change_leader(self, group: int) -> Flow:
        is_deposed = self._rng.random() < 0.6
        yield Depose(group) if is_deposed else Crash(group)
        if is_deposed or self._rng.random() < 0.5:
            yield from self._post_some()
        yield from self.reads.draw_reads(6)

    def _recover_after(self, flow: Flow, recovery: type[Restore | Promote]) -> Flow:
        """Back up, run a flow, and replace the cluster. One group usually loses its part of the flow."""
        yield Backup()
        yield from flow
        yield recovery(self._rng.randrange(-1, self._groups))
