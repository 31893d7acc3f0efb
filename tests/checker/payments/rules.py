"""The manual's rules for payments, applied to the serial model. This module shares no code with the payment logic.

The model applies the chain that a payment has stored. These rules then say whether that chain was the right one. The
legs of a commit or a refund come from reads that precede its chain, so the manual promises less for a *contested*
request, which ran concurrently with another change of its payment.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from chaos.generator.operations import Chain
from engine.core.outcomes import Outcome
from postingengine import Flag, Kind
from tests.checker.history import StepItem
from tests.checker.model import LedgerModel, ModelTransfer
from tests.checker.payments.commands import ALL, GetPayment, Payment, parse_parts
from tests.checker.payments.results import PaymentResult, sum_by_account
from tests.checker.responses import predict_response
from tests.equality.names import id_of

_TOO_LITTLE_LEFT: Final = ("AMOUNT_EXCEEDS", Outcome.TOTAL_DIFFERS.name)


class StoredPayment(NamedTuple):
    """A payment that has an outcome."""

    request: Payment
    result: PaymentResult
    is_contested: bool
    has_contested_legs: bool
    """Whether a concurrent plain transfer has changed a single leg, which not even `expected_total` can notice."""


class PaymentState(NamedTuple):
    """The amounts of GetPayment, and the ids of the later requests that took effect."""

    amount: int
    reserved: int
    posted: int
    refunded: int
    refundable: int
    changes: tuple[str, ...]


class PaymentRules:
    """Predicts the responses of a history with payments."""

    def __init__(self, payments: Mapping[Chain, StoredPayment]) -> None:
        self._payments = payments
        self._by_id = {payment.request.id: payment for payment in payments.values()}

    def predict(self, model: LedgerModel, item: StepItem | GetPayment) -> str:
        """Apply an item to the model, and return the response of one group or the rule that a payment breaks."""
        if isinstance(item, GetPayment):
            return str(self._measure(model, item.of))
        if (payment := self._payments.get(item) if isinstance(item, tuple) else None) is None:
            return predict_response(model, item)
        request, before = payment.request, self._measure(model, payment.request.of)
        problems = [*_check_conditions(model, payment), *(() if request.of else _check_division(model, payment))]
        response = predict_response(model, item)
        if request.of and payment.result.is_posted:
            problems += self._check_change(model, payment, before)
        elif request.of and not payment.is_contested:
            problems += _check_refusal(payment, before)
        return f"that `{request}` must {problems[0]}, but it got {payment.result}" if problems else response

    def _list_legs(self, model: LedgerModel, id: str) -> list[ModelTransfer]:
        legs = self._by_id[id].result.legs if id in model.transfers and model.transfers[id].is_posted else ()
        return [model.transfers[leg.id] for leg in legs]

    def _measure(self, model: LedgerModel, id: str) -> PaymentState:
        legs = self._list_legs(model, id)
        followers = [other for leg in legs for other in model.list_dependents(leg.leg.id)]
        followers += [other for follower in followers for other in model.list_dependents(follower.leg.id)]
        entering = [leg for leg in legs + followers if leg.leg.debit != self._by_id[id].request.via]
        paid = [leg for leg in entering if leg.leg.kind in (Kind.POST, Kind.COMMIT)]
        reservations = [leg.record for leg in legs if leg.leg.kind == Kind.RESERVE]
        posted, refunded = sum(leg.moved for leg in paid), sum(leg.record.reversed for leg in paid)
        followers = [other for other in followers if other.moved]  # GetPayment omits the release of an empty source.
        first_legs = (
            next(leg for leg in other.chain if not model.transfers[leg.id].is_condition) for other in followers
        )
        return PaymentState(
            sum(record.total for record in reservations) if reservations else posted,
            sum(record.remaining for record in reservations),
            posted,
            refunded,
            posted - refunded,
            tuple(sorted({leg.id for leg in first_legs})),
        )

    def _check_change(self, model: LedgerModel, payment: StoredPayment, before: PaymentState) -> Iterator[str]:
        request, amount, after = payment.request, payment.result.amount, self._measure(model, payment.request.of)
        if request.action == "adjust":
            is_right = after.amount == request.amount and request.expects in (0, before.amount)
            if not (is_right or payment.has_contested_legs):
                yield f"not change the total from {before.amount} to {after.amount}"
        elif request.action == "refund":
            if after.refunded != before.refunded + amount:
                yield f"refund its amount, and not {after.refunded - before.refunded}"
            if request.amount == ALL and after.refundable and not payment.is_contested:
                yield f"not leave {after.refundable}"
            yield from self._check_refunded_parts(model, request, after)
        elif after.posted != before.posted + amount * (request.action == "commit"):
            yield f"not commit {after.posted - before.posted}"
        elif request.amount in (0, ALL) and amount != before.reserved:
            yield f"take all of {before.reserved}"
        elif after.reserved and not request.keep_rest:
            yield f"not leave {after.reserved} reserved"
        elif request.keep_rest and after.reserved != before.reserved - amount and not request.flags & Flag.FORCE:
            yield f"keep the rest of {before.reserved} reserved"

    def _check_refunded_parts(self, model: LedgerModel, refund: Payment, state: PaymentState) -> Iterator[str]:
        """Require that uncontested refunds of one kind have ended like one refund of their sum."""
        original, legs = self._by_id[refund.of].request, self._list_legs(model, refund.of)
        refunds = [self._by_id.get(id) for id in state.changes]
        if original.action != "pay" or not all(
            other and not other.is_contested and other.request.backwards == refund.backwards for other in refunds
        ):
            return
        sources, destinations = original.sources.split(","), [name for name, _, _ in parse_parts(original.to)]
        if not refund.backwards:
            sides = [[[leg] for leg in legs if (leg.leg.debit == original.via) == is_onward] for is_onward in (0, 1)]
        elif original.via or 1 in (len(sources), len(destinations)):
            sides = [
                [[leg for leg in legs if name in (leg.leg.debit, leg.leg.credit)] for name in reversed(names)]
                for names in (sources, destinations)
            ]
        else:
            return
        for parts in sides:
            amount_left, refund_left = state.posted, state.refunded
            for part in parts:
                moved, reversed_amount = sum(leg.moved for leg in part), sum(leg.record.reversed for leg in part)
                proportional = (2 * refund_left * moved + amount_left) // (2 * amount_left) if moved else 0
                if reversed_amount != (share := min(moved, refund_left) if refund.backwards else proportional):
                    yield f"end with {share} of {part[0].leg.debit}>{part[0].leg.credit} reversed"
                amount_left, refund_left = amount_left - moved, refund_left - share


def _check_refusal(payment: StoredPayment, before: PaymentState) -> Iterator[str]:
    request = payment.request
    left = {"refund": before.refundable, "commit": before.reserved}.get(request.action, 0)
    if (
        payment.result.outcome.startswith(_TOO_LITTLE_LEFT)
        and left >= (1 if request.amount == ALL else request.amount) > 0
    ):
        yield f"get its part of the {left} that are left"


def _check_conditions(model: LedgerModel, payment: StoredPayment) -> Iterator[str]:
    conditions = parse_parts(payment.request.conditions)
    if all(id_of(name) in model.ledger.accounts for name, _, _ in conditions):
        margins = ((model.estimate_account(name).balance - amount, bound) for name, bound, amount in conditions)
        are_met = all(margin >= 0 if bound == "at_least" else margin <= 0 for margin, bound in margins)
        if payment.result.outcome == (Outcome.CONDITION_FAILED if are_met else Outcome.POSTED).name:
            yield f"find its conditions {'met' if are_met else 'unmet'}"


def _check_division(model: LedgerModel, payment: StoredPayment) -> Iterator[str]:
    """Require that the sources have paid in order, and that each destination has its part."""
    request, accounts = payment.request, model.ledger.accounts
    sources, destinations = request.sources.split(","), parse_parts(request.to)
    names = [*sources, *(name for name, _, _ in destinations)]
    if not payment.result.is_posted or not all(id_of(name) in accounts for name in names):
        return
    funds = [max(0, accounts[id_of(name)].available_to_debit()) for name in sources]
    amount = min(request.amount, sum(funds)) if request.flags & Flag.BALANCING_DEBIT else request.amount
    if destinations[0][1] in ("share", "percent"):
        weights = [number or 100 - sum(other for _, _, other in destinations) for _, _, number in destinations]
        parts = _divide_by_weights(amount, weights)
    else:
        caps = [cap or max(0, accounts[id_of(name)].available_to_credit()) for name, _, cap in destinations]
        parts = _fill(amount, caps)
    expected = Counter(dict(zip(names, [*(-part for part in _fill(amount, funds)), *parts], strict=True)))
    if sum_by_account(payment.result.legs) != expected:
        yield f"move {dict(expected)}"


def _fill(amount: int, caps: Sequence[int]) -> list[int]:
    """Fill the caps in order. The last part takes the rest, whatever its cap is."""
    parts = list[int]()
    for cap in caps[:-1]:
        parts.append(min(cap, amount - sum(parts)))
    return [*parts, amount - sum(parts)]


def _divide_by_weights(amount: int, weights: Sequence[int]) -> list[int]:
    parts, losses = zip(*(divmod(amount * weight, sum(weights)) for weight in weights), strict=True)
    rounded_up = sorted(range(len(parts)), key=lambda index: -losses[index])[: amount - sum(parts)]
    return [part + (index in rounded_up) for index, part in enumerate(parts)]
