"""Draws scenarios in which payments race their own retries, and adds payments to the scenarios of other modes."""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import count, zip_longest
from typing import Final

from chaos.generator.operations import Batch, Expire, Grow, Leg, Opening, Read, Split, Update, build_request
from chaos.generator.transfers import EXPIRY_PERIOD_S
from postingengine import Flag, Kind
from tests.checker.contention.schedules import JITTERS_MS, SHORT_TIMES_MS
from tests.checker.payments.commands import ALL, GetPayment, Payment, PostPayments, parse_parts
from tests.checker.payments.model import compute_fees, list_destinations
from tests.checker.scenario import Action, Command, Import, Interruption, Operation, Scenario, Start
from tests.equality.cluster import OTHER_ROUTER, ROUTER

ROUTERS: Final = (ROUTER, OTHER_ROUTER)
EPISODES: Final = 3
LIMITS: Final = dict.fromkeys(("bank", "shop", "fees"), "") | dict.fromkeys(("promo", "cash", "escrow"), "debits")
LIMITS["loan"] = "credits"
CALL_NUMBERS: Final = (*range(1, 17), *range(3, 9))
"""The positions of interruptions. A change stores its plan in its third call, and then sends its legs."""
TEXT_CALLS: Final = 10
"""About this many calls between groups follow a plan with a description, before its legs are sent."""
HOLDING_ACTIONS: Final = (Action.DELAY, Action.STOP, Action.DELIVER_LATE, Action.LOSE_RESPONSE)
"""The interruptions after which a first attempt continues, so that a retry can overtake it."""


class _PaymentGenerator:
    """Draws well-formed payments. It does not predict their outcomes."""

    def __init__(self, rng: random.Random, split_names: Sequence[str]) -> None:
        self._rng, self._split_names, self._numbers = rng, split_names, count(1)

    def new_id(self) -> str:
        return f"pm{next(self._numbers)}"

    def draw_payment(self, sources: Sequence[str], destinations: Sequence[str], via: str) -> Payment:
        """Return a payment from the last of these sources to the last of these destinations."""
        rng = self._rng
        sources = sources[-rng.choice((1, 2, 2, 3)) :]
        *firsts, last = destinations[-rng.choice((1, 1, 2, 2, 3)) :]
        rules = [rng.choice(("debt", f"cap={rng.randint(1, 6)}")) for _ in firsts] + [""]
        if firsts and rng.random() < 0.3:
            rules = [f"share={rng.randint(1, 3)}" for _ in rules]
        elif firsts and rng.random() < 0.3:
            rules = [f"percent={rng.choice((10, 25, 33))}" for _ in firsts] + [""]
        to = ",".join(f"{name}:{rule}".rstrip(":") for name, rule in zip((*firsts, last), rules, strict=True))
        payment = Payment("pay", self.new_id(), rng.randint(4, 20), sources=",".join(sources), to=to)
        if (len(sources) > 1 and "debt" in rules) or rng.random() < 0.15:
            payment = replace(payment, via=via)
        elif rng.random() < 0.55:
            payment = replace(payment, action="reserve")
        if not payment.via and rng.random() < 0.25:
            payment = replace(payment, amount=payment.amount * rng.choice((1, 3)), flags=Flag.BALANCING_DEBIT)
        return self._add_condition(self._add_options(payment), [*sources, *destinations])

    def draw_basket(self, sources: Sequence[str], sellers: Sequence[str], fee_accounts: Sequence[str]) -> Payment:
        """Return a basket from the last of these sources to the first of these sellers. It pays several accounts."""
        rng, sources = self._rng, sources[-self._rng.choice((1, 1, 2)) :]
        amounts = {name: rng.randint(8, 24) for name in sellers[: rng.choice((1, 2, 2, 2, 3))]}
        fees = [
            f"{name}:{rng.choice([other for other in fee_accounts if other != name])}:{percent}:{fixed}"
            for name in amounts
            for percent, fixed in rng.sample(((10, 1), (25, 0), (15, 0), (0, 2), (3, 0)), rng.choice((0, 1, 1, 2)))
        ]
        to, action = ",".join(f"{name}:amount={amount}" for name, amount in amounts.items()), "reserve"
        basket = Payment(action, self.new_id(), sum(amounts.values()), sources=",".join(sources), to=to)
        basket = replace(basket, action="pay" if rng.random() < 0.2 else action, fees=",".join(fees))
        if len(amounts) == 1 and not any(compute_fees(basket, sellers[0], basket.amount)):
            return self.draw_basket(sources, sellers, fee_accounts)
        return self._add_condition(self._add_options(basket), sources)

    def _draw_named_change(self, basket: Payment, earlier: Sequence[Payment]) -> Payment:
        rng, sellers = self._rng, parse_parts(basket.to)
        commits = [change for change in earlier if change.action == "commit"]
        action = rng.choice(["commit"] * 4 + ["release"] + ["refund"] * 6 * bool(commits))
        if (action := action if basket.action == "reserve" else "refund") == "refund" and commits:
            sellers = [seller for seller in sellers if seller[0] in commits[-1].named] or sellers
        named = list[str]()
        for name, _, total in rng.sample(sellers, min(len(sellers), rng.choice((1, 1, 2)))):
            amounts = {"release": (ALL, ALL, ALL, total), "refund": (1, 2, 3, 4, rng.randint(1, total), ALL)}
            amount = rng.choice(amounts.get(action, (1, 3, 5, total // 2, rng.randint(1, total + 1), ALL)))
            named.append(f"{name}:{amount}{':keep' * (rng.random() < 0.35)}")
        change = Payment(action, self.new_id(), of=basket.id, named=",".join(named))
        if action == "commit":
            change = replace(
                change, keep_rest=rng.random() < 0.65, flags=Flag.FORCE if rng.random() < 0.15 else Flag.NONE
            )
        return self._add_condition(self._add_options(change), basket.sources.split(","))

    def draw_change(self, original: Payment, earlier: Sequence[Payment]) -> Payment:
        """Return a commit, release, adjustment or refund of a payment that has had the `earlier` changes."""
        if original.is_basket and self._rng.random() < 0.8:
            return self._draw_named_change(original, earlier)
        rng, actions = self._rng, ["refund"]
        if original.action == "reserve":
            actions *= 4 * any(change.action == "commit" for change in earlier)
            actions += ["commit"] * 6 + ["release"] + ["adjust"] * 2 * ("," not in original.to)
            actions += ["extend"] * 4 * bool(original.timeout)
        amount = rng.choice((1, 1, 2, 3, rng.randint(1, original.amount), original.amount // 2, ALL))
        change = Payment(rng.choice(actions), self.new_id(), amount, original.id)
        match change.action:
            case "extend":
                amount = original.amount + rng.choice((0, 0, 2)) * ("," not in original.to)
                return replace(change, action="adjust", amount=amount, timeout=2 * EXPIRY_PERIOD_S)
            case "adjust":
                expects = original.amount * (rng.random() < 0.3)
                return replace(change, amount=original.amount + rng.randint(-2, 5), expects=expects)
            case "release":
                change = replace(change, amount=0)
            case "commit" if amount != ALL and rng.random() < 0.2:
                change = replace(
                    change, amount=rng.choice((amount, original.amount + 2, 3 * original.amount)), flags=Flag.FORCE
                )
            case "commit":
                change = replace(change, keep_rest=rng.random() < 0.75)
            case _:  # Most refunds of one payment have the same kind, because only then is their sum checked.
                change = replace(change, backwards=(original.amount % 3 == 0) != (rng.random() < 0.1))
        if commits := [other for other in earlier if other.action == "commit" and rng.random() < 0.15]:
            change = replace(change, of=commits[0].id) if change.action == "refund" else change
        elif not original.keyed_legs and rng.random() < 0.1:
            change = replace(change, leg=_label_second_leg(original))
        return self._add_condition(self._add_options(change), original.sources.split(","))

    def _add_options(self, payment: Payment) -> Payment:
        if self._rng.random() < 0.15:
            payment = replace(payment, id=f"{payment.id}_k1", keyed_legs=True)
        return replace(payment, description=f"text-{payment.id}") if self._rng.random() < 0.3 else payment

    def _add_condition(self, payment: Payment, names: Sequence[str]) -> Payment:
        if (name := self._rng.choice(names)) in self._split_names or self._rng.random() > 0.2:
            return payment
        bound = self._rng.choice(("at_least=-40", "at_least=0", "at_least=3", "at_most=-1", "at_most=5", "at_most=40"))
        return replace(payment, conditions=f"{name}:{bound}")


def _label_second_leg(payment: Payment) -> int | str:
    if payment.is_basket:
        return "basket:1"
    if "," not in payment.to or payment.via:
        return "source:1"
    if payment.action == "pay":
        return 1
    return "share:1" if ":share" in payment.to or ":percent" in payment.to else "part:1"


def _post(*payments: Payment, is_dry_run: bool = False) -> PostPayments:
    return PostPayments(payments, is_dry_run)


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed: a few payments and a basket, each with several rounds of changes."""
    rng = random.Random(f"payments {seed}")
    groups = rng.choice((2, 3, 3))
    operations = tuple((generator := _ScheduleGenerator(rng, groups)).draw_operations())
    operations += tuple(generator.draw_basket(random.Random(f"basket {seed}")))
    operations += tuple(generator.draw_outdated_plan(random.Random(f"outdated plan {seed}")))
    scenario = Scenario(groups, operations, unique_ids=rng.random() < 0.5, jitter_ms=rng.choice(JITTERS_MS))
    return replace(scenario, overload_percent=rng.choice((0, 0, 0, 15, 30)))


class _ScheduleGenerator:
    def __init__(self, rng: random.Random, groups: int) -> None:
        self._rng, self._groups, self._has_faults = rng, groups, rng.random() < 0.8
        self._split_names = rng.sample(("shop", "fees", "cash", "bank"), rng.choice((0, 0, 1, 2)))
        self._payments = _PaymentGenerator(rng, self._split_names)
        self._changes, self._split = list[Payment](), ""
        """The changes of the current payment, and the id of the payment that has passed its money on, if any."""
        self._events: list[Command] = [*map(Split, self._split_names)]
        self._events += [Grow(str(rng.randrange(groups)))] * (rng.random() < 0.25)
        self._events += [Update("promo", "block", 1, credit_block="review")] * (rng.random() < 0.15)

    def draw_operations(self) -> Iterator[Operation]:
        rng = self._rng
        yield from (Operation(Opening(name, rng.randrange(self._groups), limit)) for name, limit in LIMITS.items())
        for _ in range(EPISODES):
            refills = ("bank", "promo", rng.randint(1, 7)), ("bank", "cash", rng.randint(5, 20)), ("loan", "bank", 5)
            yield Operation(Batch(tuple((Leg(Kind.POST, *refill, self._payments.new_id()),) for refill in refills)))
            if rng.random() < 0.3:
                yield from self._draw_contest()
                continue
            sources = rng.choice((("promo", "cash"), ("promo", "bank"), ("promo", "cash", "bank")))
            destinations = rng.choice((("loan", "fees", "shop"), ("fees", "loan", "shop"), ("fees", "shop")))
            original = self._payments.draw_payment(sources, destinations, "escrow")
            if original.action == "reserve" and rng.random() < 0.35:
                original = replace(original, timeout=EXPIRY_PERIOD_S)
            self._changes, self._split, choice = [], "", rng.random()
            if choice < 0.12:
                original = Payment("pay", original.id, original.amount, sources=original.sources, to="escrow")
                yield from self._draw_order(original)
            elif choice < 0.3 and original.action == "reserve" and len(self._split_names) < 2:
                original = replace(original, to="fees:percent=2,shop") if rng.random() < 0.5 else original
                yield from self._draw_prevention(original)
                continue
            else:
                yield from self._draw_round(original, original)
            for _ in range(rng.randint(2, 4)):
                yield from self._draw_round(original, *self._draw_changes(original))
                yield from [Operation(Expire())] * (original.timeout and rng.random() < 0.3)

    def draw_basket(self, rng: random.Random) -> Iterator[Operation]:
        """Draw a last episode with a basket. It has its own random numbers, so that it changes no earlier episode."""
        self._rng = self._payments._rng = rng
        refills = ("bank", "promo", rng.randint(1, 12)), ("bank", "cash", 70), ("loan", "bank", 24)
        yield Operation(Batch(tuple((Leg(Kind.POST, *refill, self._payments.new_id()),) for refill in refills)))
        sources, sellers = ("promo", rng.choice(("cash", "bank"))), rng.sample(("shop", "escrow", "loan"), 3)
        basket = self._payments.draw_basket(sources, sellers, ("fees", "fees", "escrow"))
        if basket.action == "reserve" and rng.random() < 0.25:
            basket = replace(basket, timeout=EXPIRY_PERIOD_S)
        self._changes, self._split = [], ""
        if basket.action == "reserve" and rng.random() < 0.1 and len(self._split_names) < 2:
            yield from self._draw_prevention(basket)
            return
        yield from self._draw_round(basket, basket)
        for _ in range(rng.randint(3, 5)):
            yield from self._draw_round(basket, *self._draw_changes(basket))
            yield from [Operation(Expire())] * (basket.timeout and rng.random() < 0.25)

    def draw_outdated_plan(self, rng: random.Random) -> Iterator[Operation]:
        """Draw a request, and a transfer that changes the state from which that request is planned."""
        self._rng = self._payments._rng = rng
        new_id, funds = self._payments.new_id, rng.randint(8, 14)
        yield Operation(Opening("card", rng.randrange(self._groups), rng.choice(("debits", "debits", ""))))
        yield Operation(build_request(Leg(Kind.POST, "bank", "card", funds, new_id())))
        to = rng.choice(("fees:percent=10,shop", "shop:percent=90,fees", "fees:share=1,shop:share=1,escrow:share=2"))
        if (choice := rng.random()) < 0.4:
            action, sources = rng.choice(("pay", "reserve")), rng.choice(("card", "card", "card,promo"))
            request = Payment(action, new_id(), 200, sources=sources, to=to, flags=Flag.BALANCING_DEBIT)
            rival = Leg(Kind.POST, "card", "bank", funds - rng.choice((0, 1, 3, 5)), new_id())
        elif choice < 0.7:
            yield Operation(_post(hold := Payment("reserve", new_id(), 25, sources="card,bank", to="shop")))
            amount, keep_rest = rng.choice((5, 7, 17, ALL)), rng.random() < 0.5
            request = Payment("commit", new_id(), amount, hold.id, keep_rest=keep_rest)
            request = rng.choice((request, request, request, Payment("release", request.id, of=hold.id)))
            rival = Leg(Kind.COMMIT, "card", "shop", funds, new_id(), hold.id)
            rival = rng.choice((rival, replace(rival, amount=funds - 3, flags=Flag.KEEP_REST)))
        else:
            yield Operation(_post(sale := Payment("pay", new_id(), 20, sources="bank", to="card:share=1,shop:share=3")))
            request = Payment("refund", new_id(), rng.choice((8, 12, 18, ALL)), sale.id)
            rival = Leg(Kind.REVERSE, "bank", "card", 5, new_id(), sale.id)
        operation = Operation(_post(replace(request, description="text" * (rng.random() < 0.2))))
        rivals = [build_request(rival), *[operation.command] * rng.choice((0, 0, 1, 2))]
        if self._has_faults:
            action, call_number = rng.choice((Action.STOP, Action.KILL, *HOLDING_ACTIONS)), rng.randint(2, 12)
            rival_operations = tuple(Operation(command, OTHER_ROUTER) for command in rivals)
            yield replace(operation, interruption=Interruption(action, call_number, rival_operations))
        else:
            yield operation
            yield from (Operation(command, rng.choice(ROUTERS), start=Start.NEW_CALLER) for command in rivals)

    def _draw_contest(self) -> Iterator[Operation]:
        """Draw a hold and two requests whose legs depend on their order, which random requests rarely have."""
        rng, new_id = self._rng, self._payments.new_id
        sources, to = rng.choice(
            (("promo,bank", "shop"), ("promo,bank", "shop"), ("bank", f"loan:debt,fees:cap={rng.randint(2, 6)},shop"))
        )
        hold = Payment("reserve", new_id(), rng.randint(20, 30), sources=sources, to=to)
        first, second = (Payment("commit", new_id(), rng.randint(3, 9), hold.id, keep_rest=True) for _ in range(2))
        release = Payment("release", new_id(), of=hold.id)
        action, call_number = rng.choice((Action.KILL, Action.KILL, *HOLDING_ACTIONS)), rng.randint(4, 7)
        if (choice := rng.random()) < 0.2 and len(self._split_names) < 2:
            yield from self._draw_prevention(replace(hold, sources="promo,bank", to="shop"))
            return
        yield Operation(_post(hold))
        if choice < 0.45 or not self._has_faults:
            yield Operation(_post(first, release))
            yield Operation(GetPayment(hold.id), OTHER_ROUTER, start=Start.NEW_CALLER)
        elif choice < 0.6:
            yield Operation(_post(first), interruption=Interruption(Action.KILL, call_number), is_sent_once=True)
        else:
            rival = Operation(_post(second), OTHER_ROUTER)
            yield Operation(_post(first), interruption=Interruption(action, call_number, (rival,)))

    def _draw_order(self, original: Payment) -> Iterator[Operation]:
        """Pay into the escrow account, and pass all or most of that money on in a second payment."""
        self._split, amount = self._payments.new_id(), original.amount - self._rng.choice((0, 0, 2))
        split = Payment("pay", self._split, amount, sources="escrow", to="fees:share=1,shop:share=2")
        yield Operation(_post(original, split))

    def _draw_prevention(self, hold: Payment) -> Iterator[Operation]:
        """Let a release with `or_prevent` precede or race its hold."""
        accounts = f"{hold.sources.split(',')[0]},{list_destinations(hold)[0]}"
        release = Payment("release", self._payments.new_id(), of=hold.id, prevent=accounts)
        first, second = map(_post, self._rng.sample((release, hold), 2))
        if self._has_faults and self._rng.random() < 0.7:
            action, call_number = self._rng.choice((*Action, *HOLDING_ACTIONS)), self._rng.randint(2, 7)
            yield Operation(first, interruption=Interruption(action, call_number, (Operation(second, OTHER_ROUTER),)))
        else:
            yield Operation(first)
            yield Operation(second, OTHER_ROUTER, start=self._rng.choice((Start.NEW_ROUND, Start.NEW_CALLER)))

    def _draw_change(self, original: Payment) -> Payment:
        change = self._payments.draw_change(original, self._changes)
        self._changes.append(replace(change, others=self._split))
        return self._changes[-1]

    def _draw_changes(self, original: Payment) -> list[Payment]:
        """Return the requests of one call, which is sometimes a commit and a release."""
        if original.action == "reserve" and self._rng.random() < 0.15:
            commit = Payment("commit", self._payments.new_id(), self._rng.randint(1, 3), original.id, keep_rest=True)
            self._changes += [commit, Payment("release", self._payments.new_id(), of=original.id)]
            return self._changes[-2:]
        return [self._draw_change(original) for _ in range(self._rng.choice((1, 1, 1, 1, 2)))]

    def _draw_round(self, original: Payment, *payments: Payment) -> Iterator[Operation]:
        """Send a call alone after its dry run, or with concurrent callers, or with an interruption."""
        rng = self._rng
        router, other_router = rng.sample(ROUTERS, 2)
        operation, choice = Operation(_post(*payments), router), rng.random()
        if choice < 0.3 and len(payments) == 1:
            yield from (Operation(_post(*payments, is_dry_run=True), other_router), operation)
            yield Operation(GetPayment(original.id), other_router)
            return
        rivals = [self._draw_rival(original) for _ in range(rng.randint(1, 2))]
        if is_retried := rng.random() < 0.7:
            rivals.insert(rng.choice((0, len(rivals), len(rivals))), operation.command)
        if self._events and rng.random() < 0.4:
            rivals.insert(0, self._events.pop(0))
        if choice < 0.55 or not self._has_faults:
            is_impatient = self._has_faults and rng.random() < 0.5
            yield replace(
                operation, **{rng.choice(("timeout_ms", "cancel_ms")): rng.choice(SHORT_TIMES_MS) * is_impatient}
            )
            yield from (Operation(rival, rng.choice(ROUTERS), start=Start.NEW_CALLER) for rival in rivals)
        else:
            action = rng.choice((*Action, *HOLDING_ACTIONS))
            if not is_retried and original not in payments and rng.random() < 0.6:
                # Nothing follows the crash, so only another request or the routers can finish the plan.
                action, operation, rivals = Action.KILL, replace(operation, is_sent_once=True), []
            call_number = rng.choice(CALL_NUMBERS) + TEXT_CALLS * rng.choice((0, bool(payments[0].description)))
            rival_operations = tuple(Operation(rival, other_router) for rival in rivals)
            yield replace(operation, interruption=Interruption(action, call_number, rival_operations))

    def _draw_rival(self, original: Payment) -> Command:
        rng, new_id = self._rng, self._payments.new_id
        source, has_one_payee = (
            original.sources.split(",")[0],
            not (original.via or original.is_basket or "," in original.to),
        )
        match rng.randrange(10):
            case 0:
                return rng.choice((GetPayment(original.id), Read(",".join(LIMITS))))
            case 1:
                return build_request(Leg(Kind.POST, *rng.sample(sorted(LIMITS), 2), rng.randint(1, 6), new_id()))
            case 2:
                change = self._payments.draw_change(original, self._changes)
                return _post(replace(change, others=self._split), is_dry_run=True)
            case 3:
                return _post(rng.choice((original, *self._changes)), is_dry_run=rng.random() < 0.3)
            case 4 if has_one_payee and not self._split:  # Another caller changes the first leg on its own.
                kind = (
                    rng.choice((Kind.COMMIT, Kind.RELEASE, Kind.ADJUST))
                    if original.action == "reserve"
                    else Kind.REVERSE
                )
                amount = rng.randint(1, 4) * (kind != Kind.RELEASE)
                return build_request(Leg(kind, source, original.to, amount, new_id(), original.id))
        return _post(*self._draw_changes(original))


def add_payments(generate: Callable[[int], Scenario], seed: int) -> Scenario:
    """Return a seed's scenario with further callers, which make and change payments between its accounts."""
    scenario, rng = generate(seed), random.Random(f"added payments {seed}")
    commands = list(scenario.commands())
    generator = _PaymentGenerator(rng, [command.name for command in commands if isinstance(command, Split)])
    operations, names, payments = list[Operation](), list[str](), list[Payment]()
    is_importing = Import() in commands
    for operation, successor in zip_longest(scenario.operations, scenario.operations[1:]):
        operations.append(operation)
        command = operation.command
        is_importing &= command != Import()
        if isinstance(command, Opening) and command.ledger == 1 and 0 < len(command.name) < 16:
            names += {command.name} - {*names}
        continues = successor is not None and successor.start is Start.SAME_CALLER
        if is_importing or continues or not isinstance(command, Batch) or len(names) < 4 or rng.random() < 0.3:
            continue
        if payments and rng.random() < 0.65:
            original = rng.choice([payment for payment in payments if not payment.of][-2:])
            payments.append(generator.draw_change(original, [other for other in payments if other.of == original.id]))
        else:
            via, *others = rng.sample(names[:2] + names[2:][-4:], min(len(names), 6))
            middle = rng.randint(1, len(others) - 1)
            if rng.random() < 0.3:
                payments.append(generator.draw_basket(others[:middle], others[middle:], [via]))
            else:
                payments.append(generator.draw_payment(others[:middle], others[middle:], via))
        for router in rng.sample(ROUTERS, rng.choice((1, 1, 2))):
            operations.append(Operation(_post(payments[-1]), router, start=Start.NEW_CALLER))
    return replace(scenario, operations=tuple(operations))
