"""Plans a payment with the action `pay`, and stores its terms before its legs are posted.

A payment with BALANCING_DEBIT and shares divides what its sources have, in the steps that `funds` lists.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from engine.access.callers import may_post_anything
from engine.core.outcomes import is_conflict
from engine.core.payment_log import SetFact
from engine.messages.row_results import RowResult, Rows
from engine.messages.texts import Texts
from engine.payments.baskets import parse_basket
from engine.payments.funds import Funds, FundsStore, name_rows
from engine.payments.new_legs import BALANCING_FLAGS, NewLeg, build_legs, check_accounts, list_debts
from engine.payments.payment_call import PaymentCall, PlannedPayment
from engine.payments.preventions import honor_prevention
from engine.payments.request_fields import build_chain, convert_amount, convert_conditions, encode_reference
from engine.payments.results import build_conflict, require_outcomes
from engine.payments.terms import Basket, Terms, encode_terms, name_stored_terms, name_terms, parse_terms
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Reason, unavailable
from postingengine.common.amounts import unsigned
from postingengine.common.conditions import Condition
from postingengine.common.destinations import build_overpaid_debt_fault
from postingengine.common.faults import invalid
from postingengine.common.ids import NO_ID, as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.payments import BasketItem, Part, Pay, Payment
from postingengine.common.rows import RECORD, RECORD_BYTES, Flag, Kind
from postingengine.common.spelling import format_id
from postingengine.common.transfers import Transfer
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import PaymentResult

_POST: Final = int(Kind.POST)
_RESERVE: Final = int(Kind.RESERVE)
TENTATIVE_POSTS_MAX: Final = 32
"""The most plans of a balancing payment with shares in one attempt."""
_FUNDS_MISSING: Final = (Outcome.INSUFFICIENT_FUNDS, Outcome.CONDITION_FAILED)
_FUNDS_KEEP_CHANGING: Final = unavailable(
    Reason.NOT_READY,
    "the payment was not posted, because other transfers kept spending its sources' money: retry with the same id",
)


class _Request(NamedTuple):
    """A valid new payment."""

    payment: Payment
    ledger: Ledger
    terms: Terms
    amount: int
    flags: int
    conditions: list[Condition]


def divides_balance(payment: Payment) -> bool:
    """Return whether a payment's legs depend on balances that the server reads before it posts them."""
    action = payment.action
    has_parts = isinstance(action, Pay) and len(action.destinations) > 1 and isinstance(action.destinations[0], Part)
    return has_parts and bool(payment.flags & BALANCING_FLAGS)


async def plan_new_payment(call: PaymentCall, payment: Payment, pay: Pay) -> PlannedPayment | PaymentResult:
    """Return a payment that is ready to be posted, or its result. Raises `CallFailed` or the client's `Fault`."""
    if payment.ledger is None:
        raise invalid('ledger is required for a new payment, such as "EUR"', "ledger", "FIELD_MISSING")
    ledger = await call.find_ledger(payment.ledger)
    is_basket, flags = BasketItem in map(type, pay.destinations), int(payment.flags)
    amount = 0 if is_basket else convert_amount(payment, ledger)
    check_accounts(pay, flags)
    terms = parse_basket(payment, pay, ledger.scale) if is_basket else parse_terms(pay, amount, ledger.scale)
    amount = amount or int(terms.amount)
    request = _Request(payment, ledger, terms, amount, flags, convert_conditions(payment, ledger))
    if (leg_count := len(terms.sources) * len(terms.destinations)) > 1:
        await call.give_way(leg_count)
    if len(terms.destinations) > 1 or terms.via:
        return await _plan_with_terms(call, request)
    planned = _plan_as_stated(request)
    call.count_legs(len(planned.rows.packed) // RECORD_BYTES)
    return planned


def _plan_as_stated(request: _Request) -> PlannedPayment:
    """Plan the legs that divide the stated amount, whatever the balances are."""
    return _pack(request, _build_legs(request, uses_tranches=True))


def _build_legs(request: _Request, *, uses_tranches: bool) -> list[NewLeg]:
    payment, _, terms, amount, flags, _ = request
    id, is_reserved = as_id(payment.id), cast(Pay, payment.action).reserve
    return build_legs(
        terms, id, amount, flags, is_reserved=is_reserved, keyed_legs=payment.keyed_legs, uses_tranches=uses_tranches
    )


def _pack(request: _Request, legs: Sequence[NewLeg]) -> PlannedPayment:
    """Return a payment with the rows of its conditions and legs. Raises `InvalidItem`."""
    payment, ledger, *_, conditions = request
    pay, texts, reference, rows = cast(Pay, payment.action), Texts(), NO_ID, list[bytes]()
    if payment.reference is not None or payment.description or payment.metadata:
        id, text = (NO_ID, payment.reference) if isinstance(payment.reference, str) else (payment.reference, "")
        reference = encode_reference(as_id(id or NO_ID), text, payment.description, payment.metadata, texts)
    if conditions:
        rows += (row.data for row in build_chain(conditions, [_to_transfer(legs[0], ledger)])[:-1])
    shared_fields = NO_ID, reference, payment.effective_at, 0, ledger.ledger, pay.expires_after_s, payment.code
    kind = _RESERVE if pay.reserve else _POST
    for leg in legs:
        (high, low), flags = divmod(leg.amount, 1 << 64), leg.flags | (leg is not legs[-1])
        rows.append(RECORD.pack(leg.id, leg.debit, leg.credit, low, high, *shared_fields, kind, flags, 0))
    return PlannedPayment(ledger, Rows(b"".join(rows), texts), len(conditions))


def _to_transfer(leg: NewLeg, ledger: Ledger) -> Transfer:
    return Transfer(leg.debit, leg.credit, leg.amount, ledger.ledger, id=leg.id)


async def _plan_with_terms(call: PaymentCall, request: _Request) -> PlannedPayment | PaymentResult:
    if request.flags & BALANCING_FLAGS and request.terms.weights is not None:
        plan = _replay_or_reject if request.flags & Flag.BALANCING_CREDIT else _plan_from_funds
        return await plan(call, request)
    if debts := list_debts(request.terms):
        await _check_debts(call, debts, as_id(request.payment.id))
    return await _store_terms(call, request, request)


async def _store_terms(
    call: PaymentCall, stated: _Request, request: _Request, counted_rows: int = 0
) -> PlannedPayment | PaymentResult:
    """Plan the legs of `request`, and store the terms with them. Earlier plans have counted `counted_rows`."""
    payment, ledger, terms, _, flags, _ = stated
    id, is_balancing = as_id(payment.id), bool(flags & BALANCING_FLAGS)
    legs = _build_legs(request, uses_tranches=not is_balancing)
    if (row_count := len(request.conditions) + len(legs)) > counted_rows:
        call.count_legs(row_count - counted_rows)
    planned = _pack(request, legs)
    if not (call.is_dry_run or may_post_anything(call.context)):
        await call.check(planned.rows)
    name = name_terms([(leg.debit, leg.credit, leg.amount) for leg in legs])
    value = encode_terms(replace(terms, leg_destinations=tuple([leg.destination for leg in legs])))
    if await call.set_fact(terms.sources[0], SetFact(id, name, value), needs_log=type(terms) is Basket) != value:
        return build_conflict(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, ledger)
    if _skips_first_destination(request, legs):
        await honor_prevention(call, _to_transfer(legs[0], ledger), terms.destinations[0].account)
    return _BalancingPayment(call, stated, planned) if is_balancing else planned


def _skips_first_destination(request: _Request, legs: Sequence[NewLeg]) -> bool:
    """Return whether the legs are a reservation whose first leg has another account than a prevention would name."""
    return cast(Pay, request.payment.action).reserve and legs[0].credit != request.terms.destinations[0].account


async def _check_debts(call: PaymentCall, debts: Sequence[bytes], id: bytes) -> None:
    """Reject a new payment that would overpay a debt, as far as its caller may read the accounts."""
    try:
        for account in (state.account for state in await call.session.accounts(debts, hidden_as_missing=True) if state):
            has_overdraft = ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS in account.flags and unsigned(
                account.overdraft_limit
            )
            # A retry must be replayed, even if the account has got its maximum since the first attempt.
            if (has_overdraft or account.HasField("balance_max")) and not await call.session.read_legs_if_stored(id):
                raise build_overpaid_debt_fault(format_id(account.id))
    except CallFailed as error:
        if error.fault.code != PERMISSION_DENIED:
            raise


async def _plan_from_funds(call: PaymentCall, stated: _Request) -> PlannedPayment | PaymentResult:
    """Take the steps of `engine.payments.funds`. Return the payment's result if a tentative post has succeeded."""
    if not (call.is_dry_run or may_post_anything(call.context)):
        await call.check(_plan_as_stated(stated).rows)
    store, is_forced, counted_rows = _open_funds(call, stated), Flag.FORCE in stated.payment.flags, 0
    has_one_group = await call.groups.cluster.find_only_group(call.deadline_s) is not None
    if has_one_group and (funds := await store.find()):
        return await _store_terms(call, stated, _apply_funds(stated, funds))
    measured = await store.measure(is_forced=is_forced)
    for _ in range(TENTATIVE_POSTS_MAX):
        request = _apply_funds(stated, measured.funds)
        if call.is_dry_run or not has_one_group:
            break
        # The account of such a first leg becomes a fact for preventions, so another plan could not change it.
        if _skips_first_destination(request, _build_legs(request, uses_tranches=False)):
            break
        if isinstance(planned := await _store_terms(call, stated, request, counted_rows), PaymentResult):
            return planned
        counted_rows = max(counted_rows, len(planned.rows.packed) // RECORD_BYTES)
        await store.record(measured.funds, planned.rows.packed)
        if (results := await call.send_tentatively(planned.rows)) is None:
            break
        if any(is_conflict(result.outcome) for result in results):
            return planned  # Only the ordinary post hides the conflicts that the caller's roles do not cover.
        if (first := results[0]).outcome or first.fault:
            return await planned.complete(require_outcomes(results))
        # A result without an outcome has the reason as its timestamp, and the failed leg as its position.
        is_underfunded = first.timestamp in _FUNDS_MISSING and (first.position or 0) >= len(stated.conditions)
        if not measured.is_outdated(newer := await store.measure(is_forced=is_forced), is_underfunded=is_underfunded):
            break
        measured = newer
    else:
        raise CallFailed(_FUNDS_KEEP_CHANGING)
    return await _store_terms(call, stated, _apply_funds(stated, await store.pin(measured.funds)), counted_rows)


def _open_funds(call: PaymentCall, request: _Request) -> FundsStore:
    return FundsStore(call, as_id(request.payment.id), request.ledger.ledger, request.terms)


def _apply_funds(request: _Request, funds: Funds) -> _Request:
    """Return the request whose legs divide some funds."""
    _, _, terms, _, flags, conditions = request
    if (amount := sum(map(int, funds.parts))) <= 1:  # One minor unit has one leg per source, which can be balancing.
        return request._replace(amount=1)
    tests = (Condition(terms.sources[index], int(funds.parts[index]), available=True) for index in funds.tested_sources)
    return request._replace(amount=amount, flags=flags & ~Flag.BALANCING_DEBIT.value, conditions=[*conditions, *tests])


async def _is_stored_as_stated(call: PaymentCall, planned: PlannedPayment, id: bytes) -> bool:
    """Return whether the ledger has the legs of `_plan_as_stated` under an id."""
    legs = await call.session.read_legs_if_stored(id)
    return name_stored_terms(legs) == name_rows(planned.rows.packed[planned.condition_count * RECORD_BYTES :])


async def _replay_or_reject(call: PaymentCall, request: _Request) -> PlannedPayment:
    if await _is_stored_as_stated(call, planned := _plan_as_stated(request), as_id(request.payment.id)):
        call.count_legs(len(planned.rows.packed) // RECORD_BYTES)
        return planned
    problem = "BALANCING_CREDIT cannot be used with shares or percentages, because the debts need not be in proportion"
    raise invalid(f"{problem}: list the debts as destinations in order", "flags", "FLAGS_INVALID")


class _BalancingPayment(PlannedPayment):
    """A balancing payment to several destinations, of which another attempt may have stored other legs."""

    def __init__(self, call: PaymentCall, request: _Request, planned: PlannedPayment) -> None:
        super().__init__(planned.ledger, planned.rows, planned.condition_count)
        self._call, self._request = call, request

    async def complete(self, results: Sequence[RowResult]) -> PaymentResult:
        """Return the result, or that of the stored attempt if the legs conflict with it."""
        result = await super().complete(results)
        if is_conflict(result.outcome) and (stored := await self._plan_stored()):
            result = await stored.complete(await self._call.post(stored.rows))
        if result.failed_condition >= len(self._request.conditions) and result.HasField("failed_condition"):
            result.ClearField("failed_condition")
        return result

    async def _plan_stored(self) -> PlannedPayment | None:
        """Plan a stored attempt that has divided other funds, or the stated amount as release 0.5.0 does."""
        call, request = self._call, self._request
        if request.terms.weights is not None and (funds := await _open_funds(call, request).find()):
            funded = _apply_funds(request, funds)
            if (planned := _pack(funded, _build_legs(funded, uses_tranches=False))).rows != self.rows:
                return planned
        stated, id = _plan_as_stated(request), as_id(request.payment.id)
        return stated if stated.rows != self.rows and await _is_stored_as_stated(call, stated, id) else None
