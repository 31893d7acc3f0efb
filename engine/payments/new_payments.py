"""Plans a payment with the action `pay`, and stores its terms before its legs are posted.

A payment with BALANCING_DEBIT and shares divides what its sources have, in the steps that `funds` lists.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from engine.access.callers import may_post_anything
from engine.core.outcomes import is_conflict
from engine.core.payment_log import SetFact
from engine.core.replanning import PlanFlag
from engine.messages.row_results import RowResult, Rows
from engine.messages.texts import Texts
from engine.payments.baskets import parse_basket
from engine.payments.funds import Funds, FundsStore, name_rows
from engine.payments.new_legs import BALANCING_FLAGS, NewLeg, build_legs, check_accounts, list_debts
from engine.payments.payment_call import PLANS_MAX, PaymentCall, PlannedPayment
from engine.payments.preventions import honor_prevention
from engine.payments.request_fields import build_chain, convert_amount, convert_conditions, encode_reference
from engine.payments.results import build_conflict, is_withdrawn
from engine.payments.terms import Basket, Terms, encode_terms, name_stored_terms, name_terms, parse_terms
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Logged, Reason, unavailable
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
    call: PaymentCall, stated: _Request, request: _Request, counted_rows: int = 0, is_replanned: bool = False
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
    # An earlier plan may have named another first leg for preventions.
    if cast(Pay, payment.action).reserve and (is_replanned or legs[0].credit != terms.destinations[0].account):
        await honor_prevention(call, _to_transfer(legs[0], ledger), terms.destinations[0].account)
    return _BalancingPayment(call, stated, planned) if is_balancing else planned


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
    """Take the steps of `engine.payments.funds`, and return the payment's result. A dry run only gets its plan."""
    checked_rows = b""
    if not (call.is_dry_run or may_post_anything(call.context)):
        checked_rows = (await call.check(_plan_as_stated(stated).rows)).words.tobytes()
    store, is_forced, counted_rows = _open_funds(call, stated), Flag.FORCE in stated.payment.flags, 0
    stored, is_replanned = await store.find(), await store.is_replanned()
    measured = await store.measure(is_forced=is_forced)
    if call.is_dry_run:
        return await _store_terms(call, stated, _apply_funds(stated, stored or measured.choose_funds()))
    first = await store.pin(stored or measured.choose_funds())
    funds, is_confirmed = stored or measured.choose_funds(first), False
    is_posted = False
    try:
        for _ in range(PLANS_MAX):
            if funds != first and not is_replanned:
                if is_replanned := await call.claim(_plan_funds(stated, first).rows):
                    await store.mark_replanned()
                else:  # The ordinary post names the conflict.
                    funds, is_confirmed = first, True
            if checked_rows:
                call.replace_legs(checked_rows, checked_rows := _plan_funds(stated, funds).rows.packed)
            planned = await _store_terms(call, stated, _apply_funds(stated, funds), counted_rows, is_replanned)
            if isinstance(planned, PaymentResult):
                return planned
            counted_rows = max(counted_rows, len(planned.rows.packed) // RECORD_BYTES)
            if funds != first:
                await store.record(funds, planned.rows.packed)
            flags = PlanFlag.HOME_ROUTE | PlanFlag.REPLANNED * is_replanned | PlanFlag.FROM_FUNDS * (not is_confirmed)
            if not is_withdrawn(results := await call.post(planned.rows._replace(plan_flags=int(flags)))):
                return await planned.complete(results)
            is_posted = True
            newer = await store.measure(is_forced=is_forced)
            # Without the caller's conditions, only missing money explains the refusal, although it may be back now.
            is_confirmed = not newer.contradicts(funds) and (
                bool(stated.conditions) or newer.sources == measured.sources
            )
            funds, measured = funds if is_confirmed else newer.choose_funds(first), newer
        raise CallFailed(_FUNDS_KEEP_CHANGING)
    except CallFailed as error:  # A request whose response was lost may still post the withdrawn legs.
        raise CallFailed(error.fault._replace(logged=Logged.UNKNOWN) if is_posted else error.fault) from None


def _open_funds(call: PaymentCall, request: _Request) -> FundsStore:
    return FundsStore(call, as_id(request.payment.id), request.ledger.ledger, request.terms)


def _apply_funds(request: _Request, funds: Funds) -> _Request:
    """Return the request whose legs divide some funds."""
    terms, conditions = request.terms, [*request.conditions, *funds.list_conditions(request.terms.sources)]
    if funds.total > 1:
        flags = request.flags & ~Flag.BALANCING_DEBIT.value
        return request._replace(amount=funds.total, flags=flags, conditions=conditions)
    if not funds.total and len(funds.tested_sources) == len(terms.sources):  # Nothing moves, so any payee will do.
        terms = replace(terms, destinations=terms.destinations[:1])
    # One minor unit has one leg per source, which can be balancing.
    return request._replace(terms=terms, amount=1, conditions=conditions)


def _plan_funds(stated: _Request, funds: Funds) -> PlannedPayment:
    funded = _apply_funds(stated, funds)
    return _pack(funded, _build_legs(funded, uses_tranches=False))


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
        funds = None if request.terms.weights is None else await _open_funds(call, request).find()
        if funds and (planned := _plan_funds(request, funds)).rows != self.rows:
            planned.rows = planned.rows._replace(plan_flags=int(PlanFlag.HOME_ROUTE | PlanFlag.REPLANNED))
            return planned
        stated, id = _plan_as_stated(request), as_id(request.payment.id)
        return stated if stated.rows != self.rows and await _is_stored_as_stated(call, stated, id) else None
