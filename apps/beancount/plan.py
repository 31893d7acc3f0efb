"""What an import will do, computed from the file alone: the accounts, and a chain of transfers for each transaction.

Every id is derived from the content of its transaction (date, payee, narration, postings) and from how many equal ones
came before it in the file, never from the file's name or a line number. So a second import of the same ledger, moved,
re-sorted or grown by then, posts only what is new; a transaction that was edited counts as new, and what it was before
as gone. The ids of what was reversed or refused are spent: equal content then counts on, as if it stood there already.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from typing import Final, NamedTuple

from apps.beancount.decompose import ROUNDING, TRADING, AccountKey, Decomposed, Movement, decompose
from apps.beancount.source import Source, Transaction
from apps.common.values import TIME_NS_MAX, day_start_ns, decimal_places, id_of_name
from apps.matching.amounts import digits_of
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.texts import fitted

LEDGER_CODES: Final = {"Assets": 1, "Liabilities": 2, "Equity": 3, "Income": 4, "Expenses": 5, TRADING: 6, ROUNDING: 7}
"""Account code by the first part of the name; 0 where the file gave its root accounts other names."""
ID_BYTES: Final = 16
_PERSON: Final = b"pe-beancount-1"
"""Parts the ids from any others; a changed derivation gets another number, so that old imports stay theirs."""


class PlannedAccount(NamedTuple):
    """An engine account to create."""

    key: AccountKey
    id: bytes
    code: int


class PlannedTransfer(NamedTuple):
    """One leg to post."""

    id: bytes
    debit: bytes
    credit: bytes
    commodity: str
    amount: int
    """Minor units."""
    effective_at_ns: int
    reference: bytes
    """The transaction's digest: the same on all its legs."""
    linked: bool
    """The next transfer is of the same transaction."""
    reverses: bytes = b""
    """The transfer whose money this one moves back."""
    description: str = ""
    """Payee and narration."""
    late: bool = False
    """Post it even where its business day is closed."""


class Plan(NamedTuple):
    """The whole import."""

    accounts: tuple[PlannedAccount, ...]
    chains: tuple[tuple[PlannedTransfer, ...], ...]
    """One per transaction that moves something, in the order of the file."""
    transactions: int
    zero_postings: int
    empty_transactions: int
    """Transactions of zero postings only: nothing is posted for them."""


def make_plan(source: Source, scales: Mapping[str, int], book: str = "", spent: Collection[bytes] = ()) -> Plan:
    """Plan the import into ledgers of these scales, by commodity; `EngineStopped` for a number that does not fit.

    book: the name that keeps its accounts and ids apart from those of other books; spent: references that are not to be
    used any more.
    """
    chains, zero_postings, occurrences = [], 0, Counter[bytes]()
    accounts: dict[AccountKey, PlannedAccount] = {}
    for transaction in source.transactions:
        content = content_digest(transaction, book)
        decomposed = _decompose(transaction, scales)
        for key in decomposed.accounts():
            accounts.setdefault(key, planned_account(key, book))
        while (reference := part_digest(content, occurrences[content])) in spent:
            occurrences[content] += 1
        chains.append(_chain(transaction, reference, decomposed.movements, accounts))
        occurrences[content] += 1
        zero_postings += decomposed.zero_postings
    moving = tuple(chain for chain in chains if chain)
    return Plan(tuple(accounts.values()), moving, len(chains), zero_postings, len(chains) - len(moving))


def _decompose(transaction: Transaction, scales: Mapping[str, int]) -> Decomposed:
    try:
        return decompose(transaction, scales)
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, f"{transaction.place}: {error}") from error


def _chain(
    transaction: Transaction,
    reference: bytes,
    movements: Sequence[Movement],
    accounts: Mapping[AccountKey, PlannedAccount],
) -> tuple[PlannedTransfer, ...]:
    effective_at_ns = _day_ns(transaction)
    description = fitted(" | ".join(one for one in (transaction.payee, transaction.narration) if one))
    return tuple(
        PlannedTransfer(
            id=part_digest(reference, leg),
            debit=accounts[movement.debit].id,
            credit=accounts[movement.credit].id,
            commodity=movement.debit.commodity,
            amount=movement.amount,
            effective_at_ns=effective_at_ns,
            reference=reference,
            linked=leg + 1 < len(movements),
            description=description,
        )
        for leg, movement in enumerate(movements)
    )


def planned_account(key: AccountKey, book: str = "") -> PlannedAccount:
    """Return the engine account of a Beancount account and commodity."""
    name = f"{book}/{key.name}" if book else key.name
    return PlannedAccount(key, id_of_name(name), LEDGER_CODES.get(key.account.split(":")[0], 0))


def needed_scales(source: Source) -> dict[str, int]:
    """Return, for each commodity of the file, the decimal places that hold every number of it exactly, and at least
    those that the currency has."""
    scales: dict[str, int] = {}
    for transaction in source.transactions:
        for posting in transaction.postings:
            known = scales.get(posting.commodity) or digits_of(posting.commodity)
            scales[posting.commodity] = max(decimal_places(posting.number), known)
    return scales


def content_digest(transaction: Transaction, book: str = "") -> bytes:
    """Digest what a transaction says, 16 bytes; equal for equal numbers however they are written (5 and 5.00)."""
    postings = [[one.account, _number(one.number), one.commodity] for one in transaction.postings]
    content = [str(transaction.date), transaction.payee, transaction.narration, postings]
    return digest_of(*content, *([book] if book else []))


def digest_of(*content: object) -> bytes:
    """Digest texts, numbers and lists of them."""
    return _blake(json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode(errors="surrogatepass"))


def part_digest(parent: bytes, number: int) -> bytes:
    """Derive an id from another one: of a transaction from its content, of a leg from its transaction."""
    return _blake(parent + number.to_bytes(8, "big"))


def _day_ns(transaction: Transaction) -> int:
    """Return the business date as the engine keeps it; `EngineStopped` for one that it cannot keep."""
    day_ns = day_start_ns(transaction.date)
    if day_ns > TIME_NS_MAX:
        words = f"{transaction.place}: the date {transaction.date} cannot be recorded; the last is in April 2262"
        raise EngineStopped(ExitCode.USAGE, words)
    return day_ns


def _number(number: Decimal) -> str:
    """Write a number in one way only; `Decimal.normalize` would round to the context's 28 digits."""
    if number == 0:
        return "0"
    text = format(number, "f")
    return text.rstrip("0").rstrip(".") if "." in text else text


def _blake(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=ID_BYTES, person=_PERSON).digest()
