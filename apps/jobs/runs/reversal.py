"""Reverses all payments that a search finds, and predicts the results for a dry run.

Each reversal asks for all that is left of its payment, so no repetition can return more than was paid. A run therefore
keeps no state: the next run finds the same payments, and skips those that have been reversed.

A reversal must not return money that has not come back from the payee:

1. The legs of a chain are reversed as one chain, against the flow of the money.
2. A chain is held back if the search has found only one side of an account that passed on all its money.
3. If a payment from an account has not come back, an earlier payment to that account is held back if its reversal would
   overdraw the account.

For example, an employer pays 100 through a clearing account, and the payee spends 80. Both legs are then refused.
FORCE skips rules 2 and 3. A recall is partial by design and cannot be a chain, so it takes 20 from the payee, and then
returns those 20 from the clearing account.
"""

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import groupby
from typing import Final, NamedTuple

from apps.jobs.bulk_poster import JobPace
from apps.jobs.run_marks import RUN_KEY
from apps.jobs.transfers import derive_retry_id, read_all
from operations.common.values import id_text
from postingengine import (
    AMOUNT_ALL,
    AccountFlag,
    AsyncClient,
    Fault,
    Flag,
    Kind,
    NotAllowed,
    Result,
    StoredTransfer,
    Transfer,
    as_id,
)
from postingengine.accounts import AccountState
from postingengine.common.conditions import is_condition
from postingengine.common.ids import copy_placement_key, custom, has_placement_key
from postingengine.common.money_flow import sort_by_money_flow
from postingengine.finding import Search
from postingengine.v1.outcomes import Outcome

_REVERSAL_HASH_PREFIX: Final = b"posting-engine reversal\0"
_PAID_KINDS: Final = (Kind.POST, Kind.COMMIT)
_NOT_RETURNED: Final = "the payee has passed the money on, and it has not come back"


class FoundPayment(NamedTuple):
    """A post or a commit that moved money. Amounts are in minor units."""

    id: bytes
    debit: bytes
    credit: bytes
    ledger: int
    moved: int
    unreversed: int
    chain: bytes
    """The id of the first leg of the payment's chain."""
    is_passed_on: bool = False
    """Whether other legs of the chain have passed on all money that the payee received."""
    obstacle: str = ""
    """Why the found legs of the chain must not be reversed without its other legs, or empty."""


class ReversalTerms(NamedTuple):
    """What all reversals of a run have in common."""

    id: bytes
    """The id from which the reversals' ids derive."""
    flags: Flag
    description: str

    def build_reversal(self, payment: FoundPayment, amount: int) -> Transfer:
        """Return the first attempt to reverse a payment. Its id has the payment's placement key, if there is one."""
        digest = hashlib.sha256(_REVERSAL_HASH_PREFIX + self.id + payment.id).digest()
        return Transfer(
            payment.debit,
            payment.credit,
            AMOUNT_ALL if amount == payment.unreversed else amount,
            payment.ledger,
            id=copy_placement_key(payment.id, digest[:16]) if has_placement_key(payment.id) else custom(digest),
            kind=Kind.REVERSE,
            followed=payment.id,
            flags=self.flags,
            description=self.description,
            metadata={RUN_KEY: f"reverse-{id_text(self.id)}"},
        )


class Reversal(NamedTuple):
    """The real or predicted result of reversing one payment."""

    payment: FoundPayment
    moved: int = 0
    """The minor units that this run returns."""
    reason: str = ""
    """Why the reversal is refused, or empty."""


type _Unit = list[tuple[FoundPayment, int]]
"""Payments that are reversed together or not at all, each with the minor units to return."""


async def find_payments(client: AsyncClient, searches: Sequence[Search]) -> list[FoundPayment]:
    """Return the payments that match any of the searches, newest first, so that money returns the way that it came.

    The legs of a chain are adjacent.
    """
    matches = dict[bytes, StoredTransfer]()
    for search in searches:
        async for stored in client.find_transfers(**(search | {"kinds": _PAID_KINDS})):
            if stored.moved:
                matches[as_id(stored.transfer.id)] = stored
    payments = dict[bytes, FoundPayment]()
    for id, stored in sorted(matches.items(), key=lambda entry: (entry[1].timestamp, entry[1].leg))[::-1]:
        if id not in payments:
            chain = await _read_chain(client, stored)
            payments.update((payment.id, payment) for payment in _select_legs(chain, matches))
    return list(payments.values())


async def _read_chain(client: AsyncClient, stored: StoredTransfer) -> Sequence[StoredTransfer]:
    """Return a transfer's chain, or the transfer alone if the caller may not read the ledgers of all legs."""
    if stored.leg or Flag.LINKED in stored.transfer.flags:
        with suppress(NotAllowed):
            return await client.chain(stored.transfer.id)
    return [stored]


def _select_legs(chain: Sequence[StoredTransfer], matches: Mapping[bytes, StoredTransfer]) -> list[FoundPayment]:
    """Return the legs of a chain that the search has found, against the flow of the money."""
    paid = {as_id(leg.transfer.id): leg for leg in chain if leg.transfer.kind in _PAID_KINDS and leg.moved}
    chain_id = next(as_id(leg.transfer.id) for leg in chain if not is_condition(leg.transfer))
    legs = list[FoundPayment]()
    received, passed_on, found_inflow = Counter[bytes](), Counter[bytes](), Counter[bytes]()
    for transfer, moved in sort_by_money_flow([(leg.transfer, leg.moved) for leg in paid.values()])[::-1]:
        id, debit, credit = map(as_id, (transfer.id, transfer.debit, transfer.credit))
        unreversed = moved - (paid[id].reversed or 0)
        legs.append(FoundPayment(id, debit, credit, int(transfer.ledger), moved, unreversed, chain_id))
        received[credit] += moved
        passed_on[debit] += moved
        if id in matches:
            found_inflow.update({credit: unreversed, debit: -unreversed})
    omitted = {id for leg in legs if leg.unreversed and leg.id not in matches for id in (leg.debit, leg.credit)}
    is_torn = any(found_inflow[account] and received[account] == passed_on[account] for account in omitted)
    advice = f"find all of its legs, or run `refund all {id_text(chain_id)}`"
    obstacle = f"the search found only a part of this payment: {advice}" if is_torn else ""
    return [
        leg._replace(is_passed_on=received[leg.credit] == passed_on[leg.credit], obstacle=obstacle)
        for leg in legs
        if leg.id in matches
    ]


async def reverse_payments(
    client: AsyncClient, payments: Sequence[FoundPayment], terms: ReversalTerms, progress: Callable[[int], object]
) -> list[Reversal]:
    """Reverse what is left of each payment. Raises `Fault` if a reversal gets no answer."""

    async def read_available(ids: Sequence[bytes]) -> list[int]:
        return [state.balance.available if state else 0 for state in await read_all(client.accounts, ids)]

    return await _run_rounds(payments, terms, read_available, lambda units: _post(client, units, terms), progress)


async def predict_reversals(
    client: AsyncClient, payments: Sequence[FoundPayment], terms: ReversalTerms
) -> list[Reversal]:
    """Predict the results of `reverse_payments` from the accounts' states and funds.

    This ignores maximum balances, limits on credits, and accounts that the caller may not read.
    """
    ids = list({id for payment in payments for id in (payment.debit, payment.credit)})
    accounts = {id: state for id, state in zip(ids, await read_all(client.accounts, ids), strict=True) if state}
    funds = Counter({id: state.balance.available for id, state in accounts.items()})

    async def read_available(ids: Sequence[bytes]) -> list[int]:
        return [funds[id] for id in ids]

    async def predict(units: Sequence[_Unit]) -> list[Reversal]:
        return [reversal for unit in units for reversal in _predict_unit(unit, terms, accounts, funds)]

    return await _run_rounds(payments, terms, read_available, predict, lambda _: None)


async def _run_rounds(
    payments: Sequence[FoundPayment],
    terms: ReversalTerms,
    read_available: Callable[[Sequence[bytes]], Awaitable[list[int]]],
    reverse: Callable[[Sequence[_Unit]], Awaitable[list[Reversal]]],
    progress: Callable[[int], object],
) -> list[Reversal]:
    """Apply the module's rules, and let `reverse` post or predict the reversals that they allow."""
    is_recall, is_forced = Flag.UP_TO_AVAILABLE in terms.flags, Flag.FORCE in terms.flags
    reversals, unpaid_accounts = list[Reversal](), set[bytes]()
    shortfalls = Counter[tuple[bytes, bytes]]()  # The money that has not come back, by chain and account.
    for chains in _divide_into_rounds(payments, is_recall=is_recall):
        guarded_ids = {leg.credit for legs in chains for leg in legs} & unpaid_accounts
        ids = [] if is_forced or is_recall else list(guarded_ids)
        funds, units, results = dict(zip(ids, await read_available(ids), strict=True)), list[_Unit](), list[Reversal]()
        for legs in chains:
            first = legs[0]
            if reason := "" if is_forced else first.obstacle or _take_funds(legs, funds):
                results += [Reversal(leg, reason=reason) for leg in legs]
            elif is_recall and first.is_passed_on:
                missing = min(shortfalls[first.chain, first.credit], first.unreversed)
                shortfalls[first.chain, first.credit] -= missing
                if missing < first.unreversed:
                    units.append([(first, first.unreversed - missing)])
                else:
                    results.append(Reversal(first))
            else:
                units.append([(leg, leg.unreversed) for leg in legs])
        results += await reverse(units)
        for payment, moved, _ in results:
            if moved < payment.unreversed:
                unpaid_accounts.add(payment.debit)
                shortfalls[payment.chain, payment.debit] += payment.unreversed - moved
        reversals += results
        progress(len(results))
    return reversals


def _divide_into_rounds(payments: Sequence[FoundPayment], *, is_recall: bool) -> Iterator[list[list[FoundPayment]]]:
    """Yield batches of chains. No chain takes money from an account to which an earlier chain of its batch returns
    any."""
    chains, payers, leg_count, legs_max = list[list[FoundPayment]](), set[bytes](), 0, JobPace().batch_transfers
    for _, group in groupby(payments, lambda payment: payment.id if is_recall else payment.chain):
        legs = list(group)
        if chains and (leg_count + len(legs) > legs_max or any(leg.credit in payers for leg in legs)):
            yield chains
            chains, payers, leg_count = [], set(), 0
        chains.append(legs)
        payers.update(leg.debit for leg in legs)
        leg_count += len(legs)
    if chains:
        yield chains


def _take_funds(legs: Sequence[FoundPayment], funds: dict[bytes, int]) -> str:
    """Deduct a chain's reversals from the accounts in `funds`, or return the reason that they would overdraw one."""
    outflows = Counter[bytes]()
    for leg in legs:
        outflows.update({leg.credit: leg.unreversed, leg.debit: -leg.unreversed})
    funds_left = {id: funds[id] - outflow for id, outflow in outflows.items() if outflow > 0 and id in funds}
    if any(amount < 0 for amount in funds_left.values()):
        return _NOT_RETURNED
    funds.update(funds_left)
    return ""


async def _post(client: AsyncClient, units: Sequence[_Unit], terms: ReversalTerms) -> list[Reversal]:
    reversals, attempts = list[Reversal](), [(unit, _build_chain(unit, terms)) for unit in units]
    while attempts:
        response, retries = iter(await client.post_batch([leg for _, chain in attempts for leg in chain])), []
        for unit, chain in attempts:
            results = [next(response) for _ in chain]
            if fault := next((item for item in results if isinstance(item, Fault) and item.retryable), None):
                raise fault
            # A refusal is permanent for its id.
            if any(
                isinstance(item, Result) and (item.conflict or (item.refused and item.replayed)) for item in results
            ):
                retries.append((unit, [replace(leg, id=derive_retry_id(as_id(leg.id))) for leg in chain]))
            else:
                reversals += [_describe(*leg, result, terms) for leg, result in zip(unit, results, strict=True)]
        attempts = retries
    return reversals


def _build_chain(unit: _Unit, terms: ReversalTerms) -> list[Transfer]:
    *linked_legs, last_leg = (terms.build_reversal(payment, amount) for payment, amount in unit)
    return [*(replace(leg, flags=leg.flags | Flag.LINKED) for leg in linked_legs), last_leg]


def _describe(payment: FoundPayment, amount: int, result: Result | Fault, terms: ReversalTerms) -> Reversal:
    if isinstance(result, Fault):
        return Reversal(payment, reason=result.told.message)
    if result.refused:
        return Reversal(payment, reason=result.outcome.name)
    is_old_recall = result.replayed and Flag.UP_TO_AVAILABLE in terms.flags
    return Reversal(payment, 0 if is_old_recall else amount if result.moved is None else result.moved)


def _predict_unit(
    unit: _Unit, terms: ReversalTerms, accounts: Mapping[bytes, AccountState], funds: Counter[bytes]
) -> list[Reversal]:
    """Predict the reversals of one chain, and apply them to `funds` unless one of them is refused."""
    changes, reversals, is_forced = Counter[bytes](), list[Reversal](), Flag.FORCE in terms.flags
    for payment, amount in unit:
        moved, payee = amount, accounts.get(payment.credit)
        reason = _predict_account_refusal(payment, accounts, is_forced=is_forced)
        available = max(0, funds[payment.credit] + changes[payment.credit]) if payee else moved
        if Flag.UP_TO_AVAILABLE in terms.flags:
            moved = min(moved, available)
        elif payee and AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS in payee.flags and moved > available:
            reason = reason or ("" if is_forced else Outcome.INSUFFICIENT_FUNDS.name)
        if reason:
            return [Reversal(leg, reason=reason if leg is payment else Outcome.CHAIN_FAILED.name) for leg, _ in unit]
        changes.update({payment.debit: moved, payment.credit: -moved})
        reversals.append(Reversal(payment, moved))
    funds.update(changes)
    return reversals


def _predict_account_refusal(payment: FoundPayment, accounts: Mapping[bytes, AccountState], *, is_forced: bool) -> str:
    payer, payee = accounts.get(payment.debit), accounts.get(payment.credit)
    problems = {
        Outcome.DEBIT_ACCOUNT_CLOSED: payer and AccountFlag.CLOSED in payer.flags,
        Outcome.CREDIT_ACCOUNT_CLOSED: payee and AccountFlag.CLOSED in payee.flags,
        Outcome.DEBIT_ACCOUNT_FROZEN: payer and AccountFlag.FROZEN in payer.flags,
        Outcome.CREDIT_ACCOUNT_FROZEN: payee and AccountFlag.FROZEN in payee.flags,
        Outcome.DEBITS_BLOCKED: payee and payee.debit_block and not is_forced,
        Outcome.CREDITS_BLOCKED: payer and payer.credit_block and not is_forced,
    }
    return next((outcome.name for outcome, applies in problems.items() if applies), "")
