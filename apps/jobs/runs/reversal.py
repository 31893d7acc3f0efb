"""Reverses all payments that a search finds, and predicts the results for a dry run.

Each reversal asks for all that is left of its payment, so no repetition can return more than was paid. A run therefore
keeps no state: the next run finds the same payments, and skips those that have been reversed.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import batched
from typing import Final, NamedTuple

from apps.jobs.bulk_poster import JobPace
from apps.jobs.run_marks import RUN_KEY
from apps.jobs.transfers import derive_retry_id, read_all
from operations.common.values import id_text
from postingengine import AMOUNT_ALL, AccountFlag, AsyncClient, Fault, Flag, Kind, Transfer, as_id
from postingengine.accounts import AccountState
from postingengine.finding import Search
from postingengine.ids import copy_placement_key, custom, has_placement_key
from postingengine.v1.outcomes import Outcome

_REVERSAL_HASH_PREFIX: Final = b"posting-engine reversal\0"


class FoundPayment(NamedTuple):
    """A post or a commit that moved money. Amounts are in minor units."""

    id: bytes
    debit: bytes
    credit: bytes
    ledger: int
    moved: int
    unreversed: int


class ReversalTerms(NamedTuple):
    """What all reversals of a run have in common."""

    id: bytes
    """The id from which the reversals' ids derive."""
    flags: Flag
    description: str

    def build_reversal(self, payment: FoundPayment) -> Transfer:
        """Return the first attempt to reverse a payment. Its id has the payment's placement key, if there is one."""
        digest = hashlib.sha256(_REVERSAL_HASH_PREFIX + self.id + payment.id).digest()
        return Transfer(
            payment.debit,
            payment.credit,
            AMOUNT_ALL,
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


async def find_payments(client: AsyncClient, searches: Sequence[Search]) -> list[FoundPayment]:
    """Return the payments that match any of the searches, newest first, so that money returns the way that it came."""
    payments = dict[bytes, tuple[int, FoundPayment]]()
    for search in searches:
        async for stored in client.find_transfers(**(search | {"kinds": (Kind.POST, Kind.COMMIT)})):
            if stored.moved:
                transfer, unreversed = stored.transfer, stored.moved - (stored.reversed or 0)
                id, debit, credit = map(as_id, (transfer.id, transfer.debit, transfer.credit))
                payment = FoundPayment(id, debit, credit, int(transfer.ledger), stored.moved, unreversed)
                payments[id] = stored.timestamp, payment
    return [payment for _, payment in sorted(payments.values(), key=lambda entry: entry[0])[::-1]]


async def reverse_payments(
    client: AsyncClient, payments: Sequence[FoundPayment], terms: ReversalTerms, progress: Callable[[int], object]
) -> list[Reversal]:
    """Reverse what is left of each payment. Raises `Fault` if a reversal gets no answer."""
    reversals = list[Reversal]()
    for batch in batched(payments, JobPace().batch_transfers, strict=False):
        attempts = {payment: terms.build_reversal(payment) for payment in batch}
        while attempts:
            response, retries = await client.post_batch(attempts.values()), {}
            for (payment, transfer), result in zip(attempts.items(), response, strict=True):
                if isinstance(result, Fault):
                    if result.retryable:
                        raise result
                    reversals.append(Reversal(payment, reason=result.told.message))
                elif result.conflict or (result.refused and result.replayed):  # A refusal is permanent for its id.
                    retries[payment] = replace(transfer, id=derive_retry_id(as_id(transfer.id)))
                elif result.refused:
                    reversals.append(Reversal(payment, reason=result.outcome.name))
                else:
                    is_old_recall = result.replayed and Flag.UP_TO_AVAILABLE in terms.flags
                    moved = payment.unreversed if result.moved is None else result.moved
                    reversals.append(Reversal(payment, 0 if is_old_recall else moved))
            attempts = retries
        progress(len(batch))
    return reversals


async def predict_reversals(
    client: AsyncClient, payments: Sequence[FoundPayment], terms: ReversalTerms
) -> list[Reversal]:
    """Predict the results of `reverse_payments` from the accounts' states and funds.

    This ignores maximum balances, limits on credits, and accounts that the caller may not read.
    """
    ids = list({id for payment in payments for id in (payment.debit, payment.credit)})
    accounts = {id: state for id, state in zip(ids, await read_all(client.accounts, ids), strict=True) if state}
    changes, reversals, is_forced = Counter[bytes](), list[Reversal](), Flag.FORCE in terms.flags
    for payment in payments:
        moved, payee = payment.unreversed, accounts.get(payment.credit)
        reason = _predict_account_refusal(payment, accounts, is_forced=is_forced)
        available = max(0, payee.balance.available + changes[payment.credit]) if payee else moved
        if Flag.UP_TO_AVAILABLE in terms.flags:
            moved = min(moved, available)
        elif payee and AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS in payee.flags and moved > available:
            reason = reason or ("" if is_forced else Outcome.INSUFFICIENT_FUNDS.name)
        moved = 0 if reason else moved
        changes.update({payment.debit: moved, payment.credit: -moved})
        reversals.append(Reversal(payment, moved, reason))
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
