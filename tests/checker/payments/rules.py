"""Judges each payment at its place in the serial order, with the arithmetic of `model`.

The ledger's model applies the chain that a payment has stored, which shows that the ledger has booked that chain
correctly. These rules say whether it was the right chain:

1. A posted request must move what `model` computes from the terms and from the state that the request finds.
2. A refused request is repeated with the amounts of `model`, on a copy of the ledger. That copy must refuse it too.
3. A rejected request must be invalid in some state between its start and its response.

No race excuses a refusal. A balancing payment may divide the funds of an earlier moment of its request.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from chaos.generator.operations import Chain, Leg
from engine.core.outcomes import Outcome
from postingengine import Flag, Kind
from tests.checker.history import StepItem
from tests.checker.model import LedgerModel
from tests.checker.payments import baskets
from tests.checker.payments.commands import ALL, GetPayment, Payment, PostPayments, parse_parts
from tests.checker.payments.model import (
    Part,
    charge_sources,
    divide_commit,
    divide_further_refund,
    divide_payment,
    fill,
    list_destinations,
    list_entering,
    sum_by_destination,
)
from tests.checker.payments.results import PaymentResult, sum_by_account
from tests.checker.responses import POSTED, predict_response
from tests.equality.names import id_of

REJECTED: Final = "rejected"
_AMOUNT_REFUSALS: Final = ("AMOUNT_EXCEEDS_ORIGINAL", "AMOUNT_EXCEEDS_RESERVATION", "TOTAL_DIFFERS")
_BALANCE_REFUSALS: Final = ("INSUFFICIENT_FUNDS", "CREDIT_LIMIT_EXCEEDED", "CONDITION_FAILED")
"""The refusals of a new payment that no leg of zero can cause."""


class StoredPayment(NamedTuple):
    """A payment that has an outcome."""

    request: Payment
    result: PaymentResult
    conditions: Chain
    """The legs of the conditions that the request states."""
    side_legs: Chain
    """The posted transfers of the request outside its chain, such as the other sources of an extension."""
    is_contested: bool
    """Whether a concurrent transfer can have changed what the server has read."""
    has_split_source: bool
    """Whether a source is a split account, whose balance no condition can protect from a concurrent transfer."""


class PaymentState(NamedTuple):
    """The amounts of GetPayment, and the ids of the later requests that took effect."""

    amount: int
    reserved: int
    posted: int
    refunded: int
    refundable: int
    changes: tuple[str, ...]
    destinations: tuple[tuple[str | int, ...], ...]


class PaymentRules:
    """Predicts the responses of a history with payments."""

    def __init__(self, payments: Mapping[Chain, StoredPayment]) -> None:
        """`payments` has each payment under the chain with which it takes effect."""
        self._payments = payments
        self._by_id = {payment.request.id: payment for payment in payments.values()}

    def predict(self, model: LedgerModel, item: StepItem | GetPayment | PostPayments) -> str:
        """Apply an item to the model, and return the response of one group or the rule that a payment breaks."""
        if isinstance(item, GetPayment):
            return str(self._measure(model, item.of))
        if isinstance(item, PostPayments):
            return REJECTED if self._may_reject(model, *item.payments) else "with an outcome"
        if (payment := self._payments.get(item) if isinstance(item, tuple) else None) is None:
            return predict_response(model, item)
        request, before = payment.request, self._list_followed_parts(model, payment.request)
        problems = [*_check_conditions(model, payment), *(() if request.of else _check_new_payment(model, payment))]
        if request.of and not payment.result.is_posted:
            problems += self._check_refusal(model, payment, before)
        response = predict_response(model, item)
        if request.of and payment.result.is_posted and response.startswith(POSTED):
            problems += self._check_change(payment, before, self._list_followed_parts(model, request))
        return f"that `{request}` must {problems[0]}, but it got {payment.result}" if problems else response

    def _list_parts(self, model: LedgerModel, id: str) -> list[Part]:
        """Return the parts of a payment or a commit, which are none unless it has taken effect."""
        is_posted, parts = id in model.transfers and model.transfers[id].is_posted, list[Part]()
        for leg in self._by_id[id].result.legs if is_posted else ():
            stored = model.transfers[leg.id]
            record, commits = stored.record, model.list_dependents(leg.id) if leg.kind == Kind.RESERVE else [stored]
            commits = [commit for commit in commits if commit.leg.kind in (Kind.POST, Kind.COMMIT)]
            paid, refunded = sum(commit.moved for commit in commits), sum(commit.record.reversed for commit in commits)
            if leg.kind != Kind.RELEASE:
                amounts = record.total if leg.kind == Kind.RESERVE else paid, record.open_amount, paid, refunded
                is_closed = self._by_id[id].request.is_basket and record.ended not in (
                    None,
                    Outcome.RESERVATION_EXPIRED,
                )
                parts.append(Part(leg.id, leg.debit, leg.credit, *amounts, record.ended is not None, is_closed))
        return parts

    def _get_terms(self, id: str) -> Payment:
        request = self._by_id[id].request
        return self._get_terms(request.of) if request.of else request

    def _find_basket(self, request: Payment) -> Payment | None:
        """Return the basket that a later request follows, if the rules of `baskets` judge that request."""
        original = self._by_id.get(request.of)
        return original.request if original and original.request.is_basket and baskets.is_judged(request) else None

    def _list_followed_parts(self, model: LedgerModel, request: Payment) -> list[Part]:
        parts = list[Part]()
        for id in request.followed_ids:
            own_parts = self._list_parts(model, id)
            if request.backwards and own_parts:
                order = [self._get_terms(id).via, *list_destinations(self._get_terms(id))]
                own_parts.sort(key=lambda part, order=order: order.index(part.destination))
            parts += own_parts
        return parts

    def _measure(self, model: LedgerModel, id: str) -> PaymentState:
        parts = self._list_parts(model, id)
        followers = [other for part in parts for other in model.list_dependents(part.id)]
        followers += [other for follower in followers for other in model.list_dependents(follower.leg.id)]
        followers = [other for other in followers if other.moved]
        first_legs = (
            next(leg for leg in other.chain if not model.transfers[leg.id].is_condition) for other in followers
        )
        fields = ("total", "reserved", "paid", "refunded")
        total, reserved, paid, refunded = (sum_by_destination(list_entering(parts), name).total() for name in fields)
        changes = tuple(sorted({leg.id for leg in first_legs}))
        terms = self._by_id[id].request
        destinations = baskets.measure_sellers(terms, parts) if terms.is_basket else ()
        return PaymentState(total, reserved, paid, refunded, paid - refunded, changes, destinations)

    def _may_reject(self, model: LedgerModel, request: Payment) -> bool:
        """Return whether the manual has a final fault for a later request in this state."""
        named = [self._list_parts(model, id) for id in request.followed_ids]
        if not all(named):
            return not (request.prevent and request.of not in model.transfers)
        parts = [part for own_parts in named for part in own_parts]
        if request.leg and (_has_several_payees(named[0]) or all(part.id != request.named_id for part in parts)):
            return True
        if basket := self._find_basket(request):
            return baskets.list_demands(request, basket, parts) is None
        if request.action == "refund":
            paid = sum(part.paid for part in list_entering(parts))
            is_unpaid = not all(any(part.paid for part in own_parts) for own_parts in named)
            return is_unpaid or (request.amount != ALL and request.amount > paid)
        if request.action == "commit" and Flag.FORCE in request.flags:
            missing = divide_commit(self._get_terms(request.of), parts, request.amount)
            is_excess = request.amount > sum(part.uncommitted for part in parts)
            return is_excess and not {part.destination for part in parts}.issuperset(+missing)
        return request.action == "adjust" and _may_reject_adjustment(request, parts)

    def _check_refusal(self, model: LedgerModel, payment: StoredPayment, parts: Sequence[Part]) -> Iterator[str]:
        request, outcome = payment.request, payment.result.outcome
        if basket := self._find_basket(request):
            if parts and _would_post(model, payment, list(_build_basket_legs(model, request, basket, parts))):
                yield "be posted"
            return
        if request.action == "refund":
            left = sum(part.paid - part.refunded for part in list_entering(parts))
        else:
            left = sum(part.reserved for part in parts) * (request.action == "commit")
        if outcome in _AMOUNT_REFUSALS and left >= (1 if request.amount == ALL else request.amount) > 0:
            yield f"get its part of the {left} that are left"
        elif parts and _would_post(model, payment, list(self._build_legs(model, request, parts))):
            yield "be posted"

    def _build_legs(self, model: LedgerModel, request: Payment, parts: Sequence[Part]) -> Iterator[Leg]:
        """Yield legs that carry out a later request, or none if the manual leaves their amounts open."""
        follow = partial(_follow, request)
        total, open_parts = sum(part.total for part in parts), [part for part in parts if part.reserved]
        if request.action == "release":
            yield from (follow(Kind.RELEASE, part, 0) for part in open_parts)
        elif request.action == "commit":
            missing = divide_commit(self._get_terms(request.of), parts, _read_commit_amount(request, parts))
            amounts = charge_sources(parts, missing)
            if min(missing.values()) >= 0 and sum(amounts) == missing.total():
                yield from (follow(Kind.COMMIT, *pair) for pair in zip(parts, amounts, strict=True) if pair[1])
        elif request.action == "adjust" and request.expects in (0, total) and not _has_lost_money(parts):
            for part in open_parts[-1:] if request.amount == total else parts[-1:]:
                yield follow(Kind.ADJUST, part, max(0, part.total + request.amount - total))
        elif request.action == "refund":
            for part, amount in reversed(list(zip(parts, _predict_refund(request, parts) or (), strict=False))):
                yield from _reverse(model, request, part, amount)

    def _check_change(self, payment: StoredPayment, before: Sequence[Part], after: Sequence[Part]) -> Iterator[str]:
        request, reserved = payment.request, sum(part.reserved for part in after)
        if request.leg and len({leg.credit for leg in self._by_id[request.of].result.legs}) > 1:
            yield "be rejected, because it names one leg of several destinations"
        elif basket := self._find_basket(request):
            yield from baskets.check_change(request, basket, payment.result.legs, before, after)
        elif request.action == "adjust":
            yield from _check_adjustment(payment, before, after)
        elif request.action == "refund":
            yield from _check_refund(payment, before, after)
        elif reserved and not request.keep_rest:
            yield f"not leave {reserved} reserved"
        elif request.action == "commit":
            yield from _check_commit(self._get_terms(request.of), payment, before, after)
        elif any(_subtract(after, before, "paid")):
            yield "move no money"


def _follow(request: Payment, kind: Kind, part: Part, amount: int, id: str = "") -> Leg:
    flags = request.flags | Flag.KEEP_REST * (kind == Kind.COMMIT)
    return Leg(kind, part.source, part.destination, amount, "", id or part.id, flags)


def _reverse(model: LedgerModel, request: Payment, part: Part, amount: int) -> Iterator[Leg]:
    commits = [other for other in model.list_dependents(part.id) if other.leg.kind == Kind.COMMIT]
    commits = commits or [model.transfers[part.id]]
    pairs = zip(commits, fill(amount, [commit.moved - commit.record.reversed for commit in commits]), strict=True)
    return (_follow(request, Kind.REVERSE, part, share, commit.leg.id) for commit, share in pairs if share)


def _build_basket_legs(model: LedgerModel, request: Payment, basket: Payment, parts: Sequence[Part]) -> Iterator[Leg]:
    """Yield legs that carry out a request of a basket, or none if it must fail or the manual leaves them open."""
    demands = baskets.list_demands(request, basket, parts) or ()
    predictions = [baskets.predict_amounts(request, basket, demand) for demand in demands]
    if None in predictions or not baskets.can_post(request, demands):
        return
    for demand, amounts in zip(demands, predictions, strict=True):
        for part, amount in (pair for pair in amounts.items() if pair[1]):
            if request.action == "refund":
                yield from _reverse(model, request, part, amount)
            else:
                yield _follow(request, Kind[request.action.upper()], part, amount * (request.action == "commit"))
        if request.action == "refund":
            yield from (Leg(Kind.POST, *pair, fee, "") for pair, fee in baskets.sum_kept_fees(demand, amounts).items())


def _has_several_payees(parts: Sequence[Part]) -> bool:
    return len({part.destination for part in parts}) > 1


def _find_last_source(parts: Sequence[Part]) -> int:
    """Return the index of the part that takes the difference of an adjustment."""
    open_indexes = [index for index, part in enumerate(parts) if part.reserved]
    return open_indexes[-1] if open_indexes and parts[-1].has_ended and not parts[-1].total else len(parts) - 1


def _may_reject_adjustment(request: Payment, parts: Sequence[Part]) -> bool:
    total = sum(part.total for part in parts)
    earlier_total = total - parts[_find_last_source(parts)].total
    if request.amount == total:
        return 0 < request.expects < total
    return _has_several_payees(parts) or request.amount <= earlier_total or 0 < request.expects < earlier_total


def _has_lost_money(parts: Sequence[Part]) -> bool:
    return any(part.has_ended and part.uncommitted for part in parts)


def _read_commit_amount(request: Payment, parts: Sequence[Part]) -> int:
    return sum(part.uncommitted for part in parts) if request.amount == ALL else request.amount


def _subtract(after: Sequence[Part], before: Sequence[Part], field: str) -> list[int]:
    return [getattr(new, field) - getattr(old, field) for new, old in zip(after, before, strict=True)]


def _sum_flows(parts: Sequence[Part], amounts: Sequence[int]) -> dict[str, int]:
    flows = Counter[str]()
    for part, amount in zip(parts, amounts, strict=True):
        flows[f"{part.source}>{part.destination}"] += amount
    return dict(+flows)


def _would_post(model: LedgerModel, payment: StoredPayment, legs: Sequence[Leg]) -> bool:
    """Return whether the ledger would post some legs without ids under the conditions of a payment."""
    if not legs:
        return False
    snapshot = model.take_snapshot()
    chain = (replace(leg, id=f"trial{index}") for index, leg in enumerate(legs))
    outcome = model.apply((*payment.conditions, *chain)).outcome
    model.restore(snapshot)
    return outcome == POSTED


def _check_conditions(model: LedgerModel, payment: StoredPayment) -> Iterator[str]:
    conditions = parse_parts(payment.request.conditions)
    if payment.result.is_posted and all(id_of(name) in model.ledger.accounts for name, _, _ in conditions):
        margins = ((model.estimate_account(name).balance - amount, bound) for name, bound, amount in conditions)
        if not all(margin >= 0 if bound == "at_least" else margin <= 0 for margin, bound in margins):
            yield "find its conditions unmet"


def _check_new_payment(model: LedgerModel, payment: StoredPayment) -> Iterator[str]:
    """Require that the sources pay in order, and that the destinations divide the amount that moves."""
    request, result, accounts = payment.request, payment.result, model.ledger.accounts
    sources, destinations = request.sources.split(","), list_destinations(request)
    if not all(id_of(name) in accounts for name in (*sources, *destinations)):
        return
    funds = [max(0, accounts[id_of(name)].available_to_debit()) for name in sources]
    amount = min(request.amount, sum(funds)) if request.flags & Flag.BALANCING_DEBIT else request.amount
    if payment.is_contested and result.is_posted:
        amount = min(request.amount if payment.has_split_source else amount, result.amount)
    paid = Counter(dict(zip(sources, fill(amount, funds), strict=True)))
    debts = {name: max(0, accounts[id_of(name)].available_to_credit()) for name in destinations}
    received = divide_payment(request, amount, debts)
    if result.is_posted:
        received.subtract(paid)
        if sum_by_account(result.legs) != received:
            yield f"move {dict(received)}"
    elif result.outcome in _BALANCE_REFUSALS:
        kind, legs = Kind.RESERVE if request.action == "reserve" else Kind.POST, list[Leg]()
        for source, destination in ((source, name) for name in destinations for source in sources):
            if part := min(paid[source], received[destination]):
                legs.append(Leg(kind, source, destination, part, ""))
                paid[source], received[destination] = paid[source] - part, received[destination] - part
        if not request.via and _would_post(model, payment, legs):
            yield "be posted"


def _check_commit(
    terms: Payment, payment: StoredPayment, before: Sequence[Part], after: Sequence[Part]
) -> Iterator[str]:
    request, amounts = payment.request, _subtract(after, before, "paid")
    amount, received = _read_commit_amount(request, before), sum_by_destination(after, "paid")
    received.subtract(sum_by_destination(before, "paid"))
    missing, rooms = divide_commit(terms, before, amount), sum_by_destination(before, "uncommitted")
    is_excess = amount > rooms.total()
    # A commit can neither take money back nor exceed a part, so rounding can leave a destination one unit off.
    is_reachable = all(part >= 0 and (is_excess or part <= rooms[name]) for name, part in missing.items())
    if sum(amounts) != amount:
        yield f"commit {amount}"
    elif any(abs(received[name] - part) > (not is_reachable) for name, part in missing.items()):
        yield f"give the destinations {dict(missing)}"
    elif (flows := _sum_flows(before, charge_sources(before, received))) != _sum_flows(before, amounts):
        yield f"move {flows}"
    elif request.keep_rest and any(
        new.reserved != max(0, old.reserved - part) for old, new, part in zip(before, after, amounts, strict=True)
    ):
        yield "keep the rest reserved"


def _check_adjustment(payment: StoredPayment, before: Sequence[Part], after: Sequence[Part]) -> Iterator[str]:
    request, total = payment.request, sum(part.total for part in before)
    extended_ids = {leg.of for leg in (payment.result.legs[0], *payment.side_legs)}
    differences = [(request.amount - total) * (index == _find_last_source(before)) for index in range(len(before))]
    if request.expects not in (0, total):
        yield f"be refused, because the total is {total}"
    elif _subtract(after, before, "total") != differences:
        yield f"change the total of {total} only through the last source"
    elif payment.is_contested:
        return
    elif _has_lost_money(before):
        yield "be refused, because a part is no longer reserved"
    elif request.timeout and any(part.reserved and part.id not in extended_ids for part in after):
        yield "extend every source"


def _predict_refund(request: Payment, parts: Sequence[Part]) -> list[int] | None:
    """Return what a refund reverses of each part, or None if the earlier refunds were of another kind."""
    if request.amount == ALL:
        return [part.paid - part.refunded for part in parts]
    return divide_further_refund(parts, request.amount, is_backward=request.backwards)


def _check_refund(payment: StoredPayment, before: Sequence[Part], after: Sequence[Part]) -> Iterator[str]:
    amounts, entering = _subtract(after, before, "refunded"), list_entering(before)
    returned = sum(amount for part, amount in zip(before, amounts, strict=True) if part in entering)
    if returned != payment.result.amount:
        yield f"return its amount to the sources, and not {returned}"
    elif sum(part.paid for part in before) == 2 * sum(part.paid for part in entering) and sum(amounts) != 2 * returned:
        yield "leave nothing in the account that has passed everything on"
    elif (expected := _predict_refund(payment.request, before)) not in (None, amounts):
        yield f"reverse {_sum_flows(before, expected)}"
