"""Plans an import from the file alone: the accounts to create, and one chain of transfers per transaction.

Every id is derived from the transaction's contents (date, payee, narration and postings) and from the number of
identical transactions before it, never from a file name or line number. A second import therefore posts only the new
transactions, even if the file was moved, sorted or extended. An edited transaction counts as new, and its old form as
removed. The ids of reversed or refused transactions cannot be reused, so identical contents get the next occurrence
number.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from typing import Final, NamedTuple

from apps.beancount.decompose import ROUNDING, TRADING, AccountKey, DecomposedTransaction, Movement, decompose
from apps.beancount.source import BeancountFile, Transaction
from engine.core.bounds import ID_BYTES
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.values import day_start_ns, decimal_places, id_of_name
from operations.files.amounts import get_currency_decimals
from postingengine.common.spelling import TIME_NS_MAX
from postingengine.texts import fitted

ACCOUNT_CODE_BY_ROOT: Final = {
    "Assets": 1,
    "Liabilities": 2,
    "Equity": 3,
    "Income": 4,
    "Expenses": 5,
    TRADING: 6,
    ROUNDING: 7,
}
"""The account code for each root account name. Other root names get the code 0."""
_HASH_PERSONALIZATION: Final = b"pe-beancount-1"
"""The BLAKE2 personalization that keeps the ids of Beancount imports distinct from all other ids.

If the derivation of ids changes, increase the trailing number, so that new ids cannot collide with old imports.
"""


class PlannedAccount(NamedTuple):
    """An engine account that the import needs."""

    key: AccountKey
    id: bytes
    code: int


class PlannedTransfer(NamedTuple):
    """One leg of a transaction, ready to be posted."""

    id: bytes
    debit: bytes
    credit: bytes
    commodity: str
    amount: int
    """The amount in minor units."""
    effective_at_ns: int
    reference: bytes
    """A hash of the Beancount transaction's contents and occurrence number, which all of its transfers share as their
    reference.
    """
    linked: bool
    """Whether the next transfer belongs to the same transaction."""
    reverses: bytes = b""
    """The id of the transfer that this one reverses, or empty."""
    description: str = ""
    """The transaction's payee and narration."""
    late: bool = False
    """Whether to post the transfer even if its business day is closed."""


class ImportPlan(NamedTuple):
    """All accounts and transfers of an import."""

    accounts: tuple[PlannedAccount, ...]
    chains: tuple[tuple[PlannedTransfer, ...], ...]
    """One chain of linked transfers per Beancount transaction that moves money, in file order."""
    transactions: int
    zero_postings: int
    empty_transactions: int
    """The number of transactions that move no money, for which nothing is posted."""


def make_plan(
    source: BeancountFile, scales: Mapping[str, int], book: str = "", spent: Collection[bytes] = ()
) -> ImportPlan:
    """Return the accounts and transfers that import a Beancount file, given each commodity's decimal places. Raise
    `EngineStopped` if a number does not fit its ledger.

    `book` is a name that separates these accounts and ids from those of other Beancount ledgers. `spent` holds
    references that must not be used again.
    """
    chains, zero_postings, occurrences = [], 0, Counter[bytes]()
    accounts: dict[AccountKey, PlannedAccount] = {}
    for transaction in source.transactions:
        content = hash_transaction(transaction, book)
        decomposed_transaction = _decompose(transaction, scales)
        for key in decomposed_transaction.accounts():
            accounts.setdefault(key, plan_account(key, book))
        while (reference := derive_child_id(content, occurrences[content])) in spent:
            occurrences[content] += 1
        chains.append(_build_chain(transaction, reference, decomposed_transaction.movements, accounts))
        occurrences[content] += 1
        zero_postings += decomposed_transaction.zero_postings
    nonempty_chains = tuple(chain for chain in chains if chain)
    return ImportPlan(
        tuple(accounts.values()), nonempty_chains, len(chains), zero_postings, len(chains) - len(nonempty_chains)
    )


def _decompose(transaction: Transaction, scales: Mapping[str, int]) -> DecomposedTransaction:
    try:
        return decompose(transaction, scales)
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, f"{transaction.location}: {error}") from error


def _build_chain(
    transaction: Transaction,
    reference: bytes,
    movements: Sequence[Movement],
    accounts: Mapping[AccountKey, PlannedAccount],
) -> tuple[PlannedTransfer, ...]:
    effective_at_ns = _business_date_ns(transaction)
    description = fitted(" | ".join(text for text in (transaction.payee, transaction.narration) if text))
    return tuple(
        PlannedTransfer(
            id=derive_child_id(reference, leg),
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


def plan_account(key: AccountKey, book: str = "") -> PlannedAccount:
    """Return the engine account for a Beancount account and commodity."""
    name = f"{book}/{key.name}" if book else key.name
    return PlannedAccount(key, id_of_name(name), ACCOUNT_CODE_BY_ROOT.get(key.account.split(":")[0], 0))


def compute_required_scales(source: BeancountFile) -> dict[str, int]:
    """Return the decimal places that each commodity's ledger needs to hold all of the file's amounts exactly.

    A currency gets at least its usual number.
    """
    scales: dict[str, int] = {}
    for transaction in source.transactions:
        for posting in transaction.postings:
            scale_so_far = scales.get(posting.commodity) or get_currency_decimals(posting.commodity)
            scales[posting.commodity] = max(decimal_places(posting.number), scale_so_far)
    return scales


def hash_transaction(transaction: Transaction, book: str = "") -> bytes:
    """Return a 16-byte hash of the transaction's contents. Equal numbers hash equally, such as 5 and 5.00."""
    postings = [
        [posting.account, _format_canonical(posting.number), posting.commodity] for posting in transaction.postings
    ]
    content = [str(transaction.date), transaction.payee, transaction.narration, postings]
    return hash_values(*content, *([book] if book else []))


def hash_values(*content: object) -> bytes:
    """Return a 16-byte hash of strings, numbers and lists of them."""
    return _hash_bytes(json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode(errors="surrogatepass"))


def derive_child_id(parent: bytes, number: int) -> bytes:
    """Derive a 16-byte id by hashing a parent id with a sequence number.

    This gives a transaction's reference from the hash of its contents, and each transfer's id from that reference.
    """
    return _hash_bytes(parent + number.to_bytes(8, "big"))


def _business_date_ns(transaction: Transaction) -> int:
    """Return the transaction's date in nanoseconds since the epoch.

    Raise `EngineStopped` if the engine cannot store it.
    """
    day_ns = day_start_ns(transaction.date)
    if day_ns > TIME_NS_MAX:
        message = (
            f"{transaction.location}: the date {transaction.date} cannot be recorded; the latest supported date is in "
            "April 2262"
        )
        raise EngineStopped(ExitCode.USAGE, message)
    return day_ns


def _format_canonical(number: Decimal) -> str:
    """Format a number in canonical form. `Decimal.normalize` is not used, because it rounds to 28 digits."""
    if number == 0:
        return "0"
    text = format(number, "f")
    return text.rstrip("0").rstrip(".") if "." in text else text


def _hash_bytes(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=ID_BYTES, person=_HASH_PERSONALIZATION).digest()
