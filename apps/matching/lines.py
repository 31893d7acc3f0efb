"""Data types for bank and payment provider statements, and the derivation of line ids."""

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import date
from enum import IntEnum
from itertools import count
from typing import Final, NamedTuple

from operations.files.amounts import AccountCurrency
from operations.files.compressed_list import CompressedList
from operations.files.csv_tables import normalize_whitespace
from operations.files.errors import MatchingError
from postingengine.common.ids import custom
from postingengine.common.texts import DESCRIPTION_BYTES_MAX, REFERENCE_BYTES_MAX
from postingengine.texts import fitted


class CurrencyMismatch(MatchingError):
    """A statement is in a different currency from the account."""


class LineKind(IntEnum):
    """The type of a statement line. The value is stored as the `code` of the line's transfer."""

    BANK = 0
    """A line of a bank statement."""
    PAYMENT = 1
    """A sale in a provider's settlement report.

    `REFUND`, `FEE`, `PAYOUT` and `OTHER` also come from such reports.
    """
    REFUND = 2
    FEE = 3
    PAYOUT = 4
    """Money that the payment provider sends to the bank."""
    OTHER = 5
    """Any other provider row, such as a chargeback, a correction or a deposit."""
    OPENING = 9
    """A synthetic line for the bank account's balance before its first statement."""


class ParsedLine(NamedTuple):
    """One booking as parsed from a bank's or payment provider's file."""

    day: date
    """The date on which the bank or provider booked the line."""
    amount: int
    """Amount in minor units, positive if money came in."""
    references: tuple[str, ...]
    """The statement line's payment references, starting with the one most likely to match a reference in our ledger."""
    text: str
    kind: LineKind = LineKind.BANK
    batch: str = ""
    """The provider's batch number, shared by all lines that add up to one payout."""
    legacy_fields: tuple[tuple[str, ...], str] | None = None
    """The line's references and text as the legacy rules parse them, or None if those rules give the same fields.

    They are used to recognize stored statement lines that were parsed by those rules.
    """
    provider_ids: str = ""
    """The provider's ids for the row, separated by spaces. They are the same in every report type and language."""
    charge_marker: str = ""
    """A note that marks the line as a bank fee or interest (`FEE_MARKER` or `INTEREST_MARKER`), based on the bank's
    transaction code. It is empty otherwise.

    A stored line may be missing the marker.
    """
    is_no_sale: bool = False
    """Whether the provider labels the row as something other than a sale, regardless of `kind`."""


FEE_MARKER, INTEREST_MARKER = "(the bank's fee)", "(the bank's interest)"


ParsedLines = CompressedList[ParsedLine]


class DayBalances(NamedTuple):
    """The opening and closing balance that a file states for its rows of one day, in minor units."""

    day: date
    opening: int
    closing: int
    is_bank_balance: bool = True
    """True for balances at the bank, False for balances at a payment provider."""
    is_moved_by_lines_only: bool = True
    """Whether statement lines account for every balance change on that day.

    False if other rows, such as a provider's temporary holds, also moved the balance.
    """


class ParsedStatement(NamedTuple):
    """One statement from a bank or payment provider: its lines, and its opening and closing balance if the file gives
    them.
    """

    name: str
    """A label that identifies the statement in messages."""
    account_number: str
    """The bank account number as written in the file, or empty if there is none."""
    opening: int | None
    closing: int | None
    lines: ParsedLines | list[ParsedLine]
    first_day: date | None = None
    """The date of the opening balance."""
    last_day: date | None = None
    """The date of the closing balance."""
    sequence: int | None = None
    """The statement number that the bank assigned."""
    is_first_day_over: bool = False
    """Whether the opening balance applies at the end of `first_day` rather than at its start.

    Such a balance repeats the previous statement's closing balance.
    """
    currency_mismatch: CurrencyMismatch | None = None
    """The error to report if the statement's currency is not the account's, otherwise None.

    Such a statement's lines are not parsed.
    """
    skipped_note: str = ""
    """A description, for the user, of the parts of the file that were skipped because they belong to another
    account.
    """
    gap_note: str = ""
    """A description, for the user, of where the file's own balances show that rows are missing."""
    is_plain_csv: bool = False
    """Whether the file is a CSV without fees or payouts, such as a bank's export.

    Its rows then describe the same bookings as a bank statement, rather than the payments within a provider's payout.
    """
    day_balances: tuple[DayBalances, ...] = ()
    """The daily balances taken from the file's running balance column."""
    skipped_checks: tuple[str, ...] | None = None
    """The checks that a CSV file has no data for, each with its reason. It is None for the other formats."""
    proposed_lines: tuple[str, ...] = ()
    """The lines of the mapping with which a CSV file was read, if the user gave none and no built-in mapping fits."""

    def list_skipped_checks(self) -> tuple[str, ...]:
        """Return a description, for the user, of each check that could not run on this statement."""
        if self.skipped_checks is not None:
            return self.skipped_checks
        missing = [name for name, balance in (("opening", self.opening), ("closing", self.closing)) if balance is None]
        checks = [f"the sum of the lines (no {' or '.join(missing)} balance)"] if missing else []
        return (*checks, *([] if self.account_number else ["the account number (none stated)"]))


def build_skipped_statement(name: str, number: str, mismatch: CurrencyMismatch) -> ParsedStatement:
    """Return an empty placeholder for a statement in another currency, because banks put all of a customer's accounts
    into one file.
    """
    return ParsedStatement(name, number, None, None, [], currency_mismatch=mismatch)


def require_currency(currency: str, account_currency: AccountCurrency, location: str) -> None:
    """Raise `CurrencyMismatch` if the currency is not the account's."""
    if currency.strip().upper() != account_currency.currency.upper():
        raise CurrencyMismatch(
            f"{location} is in {currency or 'no currency'}, but the account is in {account_currency.currency}: check "
            "the file and --account"
        )


# The statement ledger stores each line as a transfer. The description holds the line's date, batch and text.

DAY_CHARACTERS: Final = 10
FEE_TEXT_PREFIX: Final = "fee of "
"""Prefix for the text of a fee line that came from the same row as its payment."""
_DESCRIPTION_PATTERN: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(?: \[([^]]*)\])?(?: (.*))?", re.DOTALL)
FEE_UNITS_MAX: Final = 10_000
"""Largest amount that can count as a bank fee by its wording alone. A larger "fee" may be a lawyer's invoice."""
_FEE_WORDS: Final = re.compile(
    r"\b(?:fees?|charges?|chgs?|frais|cotisation|spese|canone)\b|entgelt|geb(?:ü|ue|u)hr|spesen|kontof|abschlu|\babrechnung|kosten"
    r"|comm?is|tarif|op[lł]at|prowizj|avgift|gebyr",
    re.IGNORECASE,
)
_INTEREST_WORDS: Final = re.compile(
    r"\bint[eé]r[eê](?:st|ts?|ses|ssi)\b|zins|(?:credit|debet)rente|\bjuros\b|odsetk|\bränta",
    re.IGNORECASE,
)
_LINE_HASH_PREFIX: Final = b"posting-engine line of a statement\0"
_ID_MARK: Final = bytes.fromhex("11e0b1a2c3")
"""The end of every line id that does not depend on the line's text."""
_NEXT_ID_HASH_PREFIX: Final = b"posting-engine again\0"


class StoredLine(NamedTuple):
    """A statement line as stored in the statement ledger."""

    id: bytes
    """The id of the transfer that stores this statement line.

    It is derived from the account, the line's contents and the count of identical lines before it.
    """
    amount: int
    """Amount in minor units, positive if money came in."""
    kind: int
    """A `LineKind` value."""
    reference: str
    description: str
    """The stored description: the booking date, the provider's batch number in brackets, any further references and the
    free text.
    """
    previous_ids: tuple[bytes, ...] = ()
    """The ids that this statement line had before its file was withdrawn and imported again.

    Accepted matches and repairs that name those ids still apply.
    """

    @property
    def _description_parts(self) -> tuple[str, str, str]:
        match = _DESCRIPTION_PATTERN.fullmatch(self.description)
        if match is None:
            return "", "", self.description
        if is_bank_line(self):  # A bank line has no batch, and its text may start with a bracket.
            return match[1], "", self.description.removeprefix(match[1]).lstrip()
        return match[1], match[2] or "", match[3] or ""

    @property
    def day(self) -> date:
        """The date on which the bank booked the line."""
        return date.fromisoformat(self.description[:10])

    @property
    def is_dated(self) -> bool:
        """Whether the description starts with a date.

        A transfer without such a date was posted by hand and is not an imported statement line.
        """
        try:
            return bool(self.day)
        except ValueError:
            return False

    @property
    def batch(self) -> str:
        """The provider's batch number, shared by all lines of one payout, or empty."""
        return self._description_parts[1]

    @property
    def text(self) -> str:
        """The line's free text, without the date and the batch."""
        return self._description_parts[2]


def to_stored_line(line: ParsedLine) -> StoredLine:
    """Convert a parsed statement line to the form that is stored in the ledger, without an id."""
    main_reference = next(
        (reference for reference in line.references if len(reference.encode()) <= REFERENCE_BYTES_MAX), ""
    )
    other_references = [reference for reference in line.references if reference != main_reference]
    batch = [f"[{line.batch}]"] if line.batch else []
    description = normalize_whitespace(" ".join([str(line.day), *batch, *other_references, line.text]))
    if len(description.encode()) > DESCRIPTION_BYTES_MAX:
        description = fitted(description)
    stored_line = StoredLine(b"", line.amount, line.kind, main_reference, description)
    return (
        stored_line._replace(description=fitted(f"{description} {line.charge_marker}"))
        if line.charge_marker and not is_fee_or_interest(stored_line)
        else stored_line
    )


def assign_line_ids(
    account: bytes, lines: Iterable[StoredLine], used_ids: Collection[bytes], withdrawn: Mapping[bytes, StoredLine]
) -> list[StoredLine]:
    """Assign ids to new statement lines. Each line gets the first free id of its outline, so that an interrupted import
    derives the same ids on retry.

    `used_ids` are the ids of imported lines. The ids of `withdrawn` lines cannot be used again, and only a line with
    the same text succeeds such a line, because a successor inherits accepted matches.
    """
    lines_by_id, repeat_counts = dict[bytes, StoredLine](), dict[bytes, int]()
    withdrawn_hashes = {hash_line(account, line) for line in withdrawn.values()}

    def find_free_id(
        line: StoredLine, digest: bytes, derive: Callable[[bytes, int], bytes], *, is_successor: bool
    ) -> bytes:
        """Return the next free id of a withdrawn line with this text, if there is one, or else an id without a past."""
        counter = hash_line(account, line) + digest if is_successor else digest
        for number in count(repeat_counts.get(counter, 0)):
            if number:
                repeat_counts[counter] = number
            id = first_unspent_id(first_id := derive(digest, number), withdrawn)
            if id in used_ids or id in lines_by_id:
                continue
            if first_id not in withdrawn:
                return b"" if is_successor else id
            if is_successor and withdrawn[first_id].description == line.description:
                return id
        return b""

    for line in lines:
        id, outline = b"", hash_outline(account, line)
        if withdrawn_hashes and (digest := hash_line(account, line)) in withdrawn_hashes:
            id = find_free_id(line, digest, derive_hashed_id, is_successor=True)
            id = id or find_free_id(line, outline, derive_line_id, is_successor=True)
        id = id or find_free_id(line, outline, derive_line_id, is_successor=False)
        lines_by_id[id] = StoredLine(id, *line[1:])
    return attach_previous_ids(lines_by_id.values(), withdrawn)


def assign_ids_per_statement(
    account: bytes,
    lines: Iterable[tuple[str, StoredLine]],
    used_ids: Collection[bytes],
    withdrawn_ids: Collection[bytes] = (),
) -> list[StoredLine]:
    """Assign ids that depend on each line's statement, so that identical lines of different statements stay distinct.

    `lines` pairs each line with a string that identifies its statement. A line keeps a stored hashed id.
    """
    repeat_counts, lines_with_ids = Counter[tuple[bytes, str]](), list[StoredLine]()
    for statement, line in lines:
        digest, outline = hash_line(account, line), hash_outline(account, line)
        id = derive_hashed_id(digest, repeat_counts[digest, statement], statement)
        if id not in used_ids and id not in withdrawn_ids:
            id = derive_line_id(outline, repeat_counts[outline, statement], statement)
        repeat_counts.update(((digest, statement), (outline, statement)))
        lines_with_ids.append(line._replace(id=first_unspent_id(id, withdrawn_ids)))
    return attach_previous_ids(lines_with_ids, withdrawn_ids)


def derive_line_id(outline: bytes, number: int, statement: str = "") -> bytes:
    """Return the id of the line that follows `number` lines with this `hash_outline`, within a statement if given."""
    return _mark_id(derive_hashed_id(outline, number, statement))


def derive_hashed_id(digest: bytes, number: int, statement: str = "") -> bytes:
    """Return the id that a stored line has if its id derives from `hash_line`, like `derive_line_id`."""
    digest = hashlib.sha256(digest + statement.encode()).digest() if statement else digest
    return custom(hashlib.sha256(digest + number.to_bytes(8, "big")).digest())


def is_hashed_id(id: bytes) -> bool:
    """Return whether a line's id depends on its text, so that it confirms a guess after an erasure."""
    return not id.endswith(_ID_MARK)


def _mark_id(id: bytes) -> bytes:
    return id[: -len(_ID_MARK)] + _ID_MARK


def first_unspent_id(id: bytes, spent_ids: Collection[bytes]) -> bytes:
    """Return `id`, or a deterministic replacement if a reversed transfer has already used it.

    `spent_ids` holds the ids of reversed transfers. The replacement is found by hashing `id` repeatedly until the
    result is unused.
    """
    while id in spent_ids:
        id = _derive_next_id(id)
    return id


def attach_previous_ids(lines: Iterable[StoredLine], withdrawn_ids: Collection[bytes]) -> list[StoredLine]:
    """Return the statement lines with `previous_ids` set to the ids that they had in earlier, withdrawn imports."""
    predecessors = {_derive_next_id(id): id for id in withdrawn_ids}

    def ids_before(id: bytes) -> Iterator[bytes]:
        while id in predecessors:
            id = predecessors[id]
            yield id

    return [
        line._replace(previous_ids=tuple(ids_before(line.id))) if line.id in predecessors else line for line in lines
    ]


def _derive_next_id(id: bytes) -> bytes:
    next_id = custom(hashlib.sha256(_NEXT_ID_HASH_PREFIX + id).digest())
    return next_id if is_hashed_id(id) else _mark_id(next_id)


def hash_outline(account: bytes, line: StoredLine) -> bytes:
    """Return a hash of the line's *outline*, which is its amount, kind, reference and day, but not its text."""
    return hash_line(account, line._replace(description=f"\0{line.description[:DAY_CHARACTERS]}"))


def hash_line(account: bytes, line: StoredLine) -> bytes:
    """Return a hash of the line's contents. Identical lines of one account have the same hash."""
    contents = "\0".join([str(line.amount), str(int(line.kind)), line.reference, line.description])
    return hashlib.sha256(_LINE_HASH_PREFIX + account + contents.encode()).digest()


def is_bank_line(line: StoredLine) -> bool:
    """Return whether the statement line counts towards the bank balance.

    Lines from a payment provider's report do not, because they only itemize a payout.
    """
    return line.kind in (LineKind.BANK, LineKind.OPENING)


def is_batch_end(line: StoredLine) -> bool:
    """Return whether the line is the payout or fee that ends a payment provider's settlement batch.

    It may be dated days after the batch's last payment.
    """
    return line.kind in (LineKind.PAYOUT, LineKind.FEE) and bool(line.batch)


def is_fee_or_interest(line: StoredLine) -> bool:
    """Return whether the bank or provider labels the line as its own fee or interest rather than a customer's
    payment.
    """
    text = f"{line.reference} {line.description}"
    is_fee = text.endswith(FEE_MARKER) or (0 < -line.amount <= FEE_UNITS_MAX and _FEE_WORDS.search(text))
    return line.kind == LineKind.FEE or bool(is_fee or _INTEREST_WORDS.search(text))


def have_compatible_references(line: StoredLine, other: StoredLine) -> bool:
    """Return whether two statement lines could be the same booking, judging by their references.

    They could if one line's reference is empty or appears in the other line.
    """
    return any(
        quoted_line.reference in f"{quoting_line.reference} {quoting_line.text}"
        for quoted_line, quoting_line in ((line, other), (other, line))
    )


def is_fee_of(line: StoredLine, previous: StoredLine) -> bool:
    """Return whether the line is the fee of the preceding payment, reported by the provider in the same row."""
    is_same_row = (
        line.reference == previous.reference
        and line.description[:DAY_CHARACTERS] == previous.description[:DAY_CHARACTERS]
    )
    return line.kind == LineKind.FEE and not line.batch and is_same_row and FEE_TEXT_PREFIX in line.description


def parse_short_day(text: str, location: str) -> date:
    """Parse a date in the form YYMMDD, which BAI2 and MT940 use. Raises `MatchingError`."""
    try:
        return date(2000 + int(text[:2]), int(text[2:4]), int(text[4:6]))
    except ValueError as error:
        raise MatchingError(
            f"{location}: {text or 'an empty field'} is not a date (YYMMDD): export the statement from the bank again"
        ) from error
