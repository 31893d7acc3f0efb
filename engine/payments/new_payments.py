"""Plans a payment with the action `pay`, and stores its terms before its legs are posted.

A payment with BALANCING_DEBIT and shares must divide the amount that really moves, which the ledger cannot do. The
server therefore reads what the sources have, and stores that as a fact, so that a retry has the same legs. The legs
then have fixed amounts, which the ledger refuses as a whole if a source has lost that money in the meantime.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from engine.access.callers import may_post_anything
from engine.core.outcomes import is_conflict
from engine.core.payment_log import SetFact
from engine.messages.row_results import RowResult, Rows
from engine.messages.texts import Texts
from engine.payments.allocation import allocate
from engine.payments.baskets import parse_basket
from engine.payments.new_legs import BALANCING_FLAGS, NewLeg, build_legs, check_accounts, list_debts
from engine.payments.payment_call import PaymentCall, PlannedPayment
from engine.payments.preventions import honor_prevention
from engine.payments.request_fields import build_chain, convert_amount, convert_conditions, encode_reference
from engine.payments.results import build_conflict
from engine.payments.terms import Basket, Terms, encode_terms, name_stored_terms, name_terms, parse_terms
from engine.rpc.faults import PERMISSION_DENIED, CallFailed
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
from postingengine.v1.account_pb2 import (
    ACCOUNT_FLAG_BUCKET,
    ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS,
    ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS,
    AccountState,
)
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import PaymentResult

_POST: Final = int(Kind.POST)
_RESERVE: Final = int(Kind.RESERVE)


class Funds(msgspec.Struct, frozen=True, array_like=True):
    """The stored fact of what each source contributes to a balancing payment with shares, in minor units."""

    parts: tuple[str, ...]
    tested_sources: tuple[int, ...]
    """The sources whose parts conditions must confirm, because no balance limit stops the last source.

    A split account is left out, because it allows no condition.
    """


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
    """Return a payment that is ready to be posted, or its conflict. Raises `CallFailed` or the client's `Fault`."""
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


async def _plan_with_terms(call: PaymentCall, stated: _Request) -> PlannedPayment | PaymentResult:
    payment, ledger, terms, _, flags, _ = request = stated
    id, is_balancing = as_id(payment.id), bool(flags & BALANCING_FLAGS)
    if is_balancing and terms.weights is not None:
        if flags & Flag.BALANCING_CREDIT:
            return await _replay_or_reject(call, stated)
        request = await _fix_amount(call, stated)
    if debts := list_debts(terms):
        await _check_debts(call, debts, id)
    legs = _build_legs(request, uses_tranches=not is_balancing)
    call.count_legs(len(request.conditions) + len(legs))
    planned = _pack(request, legs)
    if not (call.is_dry_run or may_post_anything(call.context)):
        await call.check(planned.rows)
    name = name_terms([(leg.debit, leg.credit, leg.amount) for leg in legs])
    value = encode_terms(replace(terms, leg_destinations=tuple([leg.destination for leg in legs])))
    if await call.set_fact(terms.sources[0], SetFact(id, name, value), needs_log=type(terms) is Basket) != value:
        return build_conflict(Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, ledger)
    if cast(Pay, payment.action).reserve and legs[0].credit != terms.destinations[0].account:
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


async def _fix_amount(call: PaymentCall, request: _Request) -> _Request:
    """Return the request whose legs divide what the sources have."""
    payment, ledger, terms, _, flags, conditions = request
    if not (call.is_dry_run or may_post_anything(call.context)):
        await call.check(_plan_as_stated(request).rows)
    accounts = await call.own_session.accounts(terms.sources)
    parts = allocate(int(terms.amount), list(map(_measure_available, accounts)))
    has_limit = accounts[-1] is not None and ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in accounts[-1].account.flags
    testable = [
        index
        for index, item in enumerate(accounts)
        if parts[index] and item and ACCOUNT_FLAG_BUCKET not in item.account.flags
    ]
    funds = Funds(tuple(map(str, parts)), () if has_limit and Flag.FORCE not in payment.flags else tuple(testable))
    name = b"a" + blake2b(encode_terms((ledger.ledger, terms)), digest_size=8).digest()
    fact = SetFact(as_id(payment.id), name, msgspec.msgpack.encode(funds))
    funds = msgspec.msgpack.decode(await call.set_fact(terms.sources[0], fact), type=Funds)
    if (amount := sum(map(int, funds.parts))) <= 1:  # One minor unit has one leg per source, which can be balancing.
        return request._replace(amount=1)
    tests = (Condition(terms.sources[index], int(funds.parts[index]), available=True) for index in funds.tested_sources)
    return request._replace(amount=amount, flags=flags & ~Flag.BALANCING_DEBIT.value, conditions=[*conditions, *tests])


def _measure_available(state: AccountState | None) -> int:
    """Return the minor units that a transfer with BALANCING_DEBIT could take from an account."""
    if state is None:
        return 0
    balances, has_limit = state.balances, ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in state.account.flags
    funds = unsigned(balances.credits_posted) + has_limit * unsigned(state.account.overdraft_limit)
    return max(0, funds - unsigned(balances.debits_posted) - unsigned(balances.debits_reserved))


async def _is_stored_as_stated(call: PaymentCall, planned: PlannedPayment, id: bytes) -> bool:
    """Return whether the ledger has the legs of `_plan_as_stated` under an id."""
    legs = await call.session.read_legs_if_stored(id)
    stated = RECORD.iter_unpack(planned.rows.packed[planned.condition_count * RECORD_BYTES :])
    return name_stored_terms(legs) == name_terms(
        (debit, credit, low | high << 64) for _, debit, credit, low, high, *_ in stated
    )


async def _replay_or_reject(call: PaymentCall, request: _Request) -> PlannedPayment:
    if await _is_stored_as_stated(call, planned := _plan_as_stated(request), as_id(request.payment.id)):
        call.count_legs(len(planned.rows.packed) // RECORD_BYTES)
        return planned
    problem = "BALANCING_CREDIT cannot be used with shares or percentages, because the debts need not be in proportion"
    raise invalid(f"{problem}: list the debts as destinations in order", "flags", "FLAGS_INVALID")


class _BalancingPayment(PlannedPayment):
    """A balancing payment to several destinations, whose first attempt may be stored as `_plan_as_stated`."""

    def __init__(self, call: PaymentCall, request: _Request, planned: PlannedPayment) -> None:
        super().__init__(planned.ledger, planned.rows, planned.condition_count)
        self._call, self._request = call, request

    async def complete(self, results: Sequence[RowResult]) -> PaymentResult:
        """Return the result, or that of the stored attempt if the legs conflict with it."""
        result, request = await super().complete(results), self._request
        if result.failed_condition >= len(request.conditions) and result.HasField("failed_condition"):
            result.ClearField("failed_condition")
        if is_conflict(result.outcome):
            stated = _plan_as_stated(request)
            if stated.rows != self.rows and await _is_stored_as_stated(self._call, stated, as_id(request.payment.id)):
                return await stated.complete(await self._call.post(stated.rows))
        return result
