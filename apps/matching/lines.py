"""Data types for bank and payment provider statements, and the derivation of line ids."""

import hashlib
import pickle
import re
import sys
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeVar

from postingengine.amounts import whole_units
from postingengine.ids import custom
from postingengine.texts import DESCRIPTION_BYTES_MAX, REFERENCE_BYTES_MAX, fitted


class Refused(Exception):
    """A file or a matching request was refused. The message gives the reason and, for a bad row, the line number."""


class OtherCurrency(Refused):
    """A statement is in a different currency from the account."""


class Kind(IntEnum):
    """The type of a statement line. The value is stored as the `code` of the line's transfer."""

    BANK = 0
    """A line of a bank statement."""
    PAYMENT = 1
    """A sale in a provider's settlement report. `REFUND`, `FEE`, `PAYOUT` and `OTHER` also come from such reports."""
    REFUND = 2
    FEE = 3
    PAYOUT = 4
    """Money that the payment provider sends to the bank."""
    OTHER = 5
    """Any other provider row, such as a chargeback, a correction or a deposit."""
    OPENING = 9
    """A synthetic line for the bank account's balance before its first statement."""


class Line(NamedTuple):
    """One booking as parsed from a bank's or payment provider's file."""

    day: date
    """The date on which the bank or provider booked the line."""
    amount: int
    """Amount in minor units, positive if money came in."""
    references: tuple[str, ...]
    """The line's references, starting with the one most likely to have been assigned by us."""
    text: str
    kind: Kind = Kind.BANK
    batch: str = ""
    """The provider's batch number, shared by all lines that add up to one payout."""
    before: tuple[tuple[str, ...], str] | None = None
    """The references and text as earlier versions parsed them, or None if they are the same.

    They identify lines that those versions imported.
    """
    key: str = ""
    """The provider's ids for the row, separated by spaces. They are the same in every report type and language."""
    own: str = ""
    """`FEE_MARKER` or `INTEREST_MARKER` if the bank's transaction code says so.

    Earlier versions did not store the marker.
    """
    is_no_sale: bool = False
    """Whether the provider labels the row as something other than a sale, regardless of `kind`."""


FEE, INTEREST = "(the bank's fee)", "(the bank's interest)"


PIECE_LINES: Final = 1000
T = TypeVar("T", bound=tuple[Any, ...])


class Packed(Sequence[T]):
    """An append-only list of named tuples of one type, compressed in chunks to about a tenth of the memory."""

    def __init__(self, some: Iterable[T] = ()) -> None:
        self._pieces: list[bytes] = []
        self._last: list[T] = []
        self._kind: type[T]
        self._open: tuple[int, list[T]] = (-1, [])
        """The index and contents of the most recently decompressed chunk."""
        self.extend(some)

    def extend(self, some: Iterable[T]) -> None:
        """Append the tuples, compressing each chunk after it fills up."""
        for item in some:
            if len(self._last) == PIECE_LINES:
                self._pieces.append(zlib.compress(pickle.dumps(list(map(tuple, self._last))), 1))
                self._kind, self._last = type(item), []
            self._last.append(item)

    def pop(self) -> T:
        """Remove and return the most recently appended tuple."""
        return self._last.pop()

    def _unpacked(self, piece: bytes) -> list[T]:
        return [tuple.__new__(self._kind, fields) for fields in pickle.loads(zlib.decompress(piece))]

    def __iter__(self) -> Iterator[T]:
        """Yield the tuples in order."""
        for chunk in self._pieces:
            yield from self._unpacked(chunk)
        yield from self._last

    def __len__(self) -> int:
        """Return the number of tuples."""
        return len(self._pieces) * PIECE_LINES + len(self._last)

    def __getitem__(self, place: int) -> T:  # type: ignore[override]
        """Return the tuple at an index. Consecutive lookups within one chunk are fast."""
        chunk_index, offset = divmod(range(len(self))[place], PIECE_LINES)
        if chunk_index == len(self._pieces):
            return self._last[offset]
        if self._open[0] != chunk_index:
            self._open = chunk_index, self._unpacked(self._pieces[chunk_index])
        return self._open[1][offset]

    def __eq__(self, other: object) -> bool:
        """Return whether the other list holds equal tuples in the same order."""
        return isinstance(other, Packed | list) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]


Lines = Packed[Line]


class Stated(NamedTuple):
    """The opening and closing balance that a file states for its rows of one day, in minor units."""

    day: date
    opening: int
    closing: int
    of_bank: bool = True
    """True for balances at the bank, False for balances at a payment provider."""
    is_whole: bool = True
    """Whether only statement lines moved the balance, as opposed to rows such as provider holds."""


class Statement(NamedTuple):
    """A sequence of lines, with the opening and closing balance if the file gives them."""

    name: str
    """A label that identifies the statement in messages."""
    number: str
    """The bank account number as written in the file, or empty if there is none."""
    opening: int | None
    closing: int | None
    lines: Lines | list[Line]
    first_day: date | None = None
    """The date of the opening balance."""
    last_day: date | None = None
    """The date of the closing balance."""
    sequence: int | None = None
    """The statement number that the bank assigned."""
    is_first_day_over: bool = False
    """Whether the opening balance is dated at the end of `first_day`, as the previous statement's closing balance."""
    other: OtherCurrency | None = None
    """Set if the statement is in another currency. Its lines are then not parsed."""
    left_out: str = ""
    """A description, for the user, of the parts of the file that were skipped because they belong to another
    account.
    """
    gap: str = ""
    """A description, for the user, of where the file's own balances show that rows are missing."""
    is_plain: bool = False
    """Whether the file is a CSV without fees or payouts, such as a bank's export.

    Its rows then duplicate bank lines instead of itemizing them.
    """
    stated: tuple[Stated, ...] = ()
    """The daily balances taken from the file's running balance column."""


def of_another(name: str, number: str, why: OtherCurrency) -> Statement:
    """Return an empty placeholder for a statement in another currency, because banks put all of a customer's accounts
    into one file.
    """
    return Statement(name, number, None, None, [], other=why)


class Wanted(NamedTuple):
    """The currency and scale of the account for which a file is parsed."""

    currency: str
    scale: int
    """The number of decimal places of the account's ledger."""

    def shown(self, units: int) -> str:
        """Format an amount in minor units as a decimal number."""
        return str(whole_units(units, self.scale))


def clean(text: str) -> str:
    """Return the text on one line with single spaces, because spreadsheets write other kinds of whitespace."""
    return " ".join(text.split()) if text.isprintable() else fitted(text, sys.maxsize)


def require_currency(currency: str, wanted: Wanted, where: str) -> None:
    """Raise `CurrencyMismatch` if the currency is not the account's."""
    if currency.strip().upper() != wanted.currency.upper():
        raise OtherCurrency(f"{where} is in {currency or 'no currency'}, and the account in {wanted.currency}")


# The statement ledger stores each line as a transfer. The description holds the line's date, batch and text.

DAY_CHARACTERS: Final = 10
FEE_OF: Final = "fee of "
"""Prefix for the text of a fee line that came from the same row as its payment."""
_TOLD: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(?: \[([^]]*)\])?(?: (.*))?", re.DOTALL)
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
_LINE: Final = b"posting-engine line of a statement\0"
_AGAIN: Final = b"posting-engine again\0"


class Stored(NamedTuple):
    """A statement line as stored in the statement ledger."""

    id: bytes
    """The id of the line's transfer, derived from the account, the line's contents and the count of identical lines
    before it.
    """
    amount: int
    """Amount in minor units, positive if money came in."""
    kind: int
    """A `LineKind` value."""
    reference: str
    description: str
    """The line's date, its batch in brackets, its other references and its text."""
    earlier: tuple[bytes, ...] = ()
    """The ids that the line had before its file was withdrawn and imported again.

    Decisions about those ids still apply.
    """

    @property
    def _parts(self) -> tuple[str, str, str]:
        match = _TOLD.fullmatch(self.description)
        if match is None:
            return "", "", self.description
        if is_of_bank(self):  # A bank line has no batch, and its text may start with a bracket.
            return match[1], "", self.description.removeprefix(match[1]).lstrip()
        return match[1], match[2] or "", match[3] or ""

    @property
    def day(self) -> date:
        """The date on which the bank booked the line."""
        return date.fromisoformat(self.description[:10])

    @property
    def is_dated(self) -> bool:
        """Whether the description starts with a date. A transfer that does not was posted by hand and is not a line."""
        try:
            return bool(self.day)
        except ValueError:
            return False

    @property
    def batch(self) -> str:
        """The provider's batch number, shared by all lines of one payout, or empty."""
        return self._parts[1]

    @property
    def text(self) -> str:
        """The line's free text, without the date and the batch."""
        return self._parts[2]


def stored(line: Line) -> Stored:
    """Convert a parsed line to its stored form, without an id."""
    main_reference = next(
        (reference for reference in line.references if len(reference.encode()) <= REFERENCE_BYTES_MAX), ""
    )
    other_references = [reference for reference in line.references if reference != main_reference]
    batch = [f"[{line.batch}]"] if line.batch else []
    description = clean(" ".join([str(line.day), *batch, *other_references, line.text]))
    if len(description.encode()) > DESCRIPTION_BYTES_MAX:
        description = fitted(description)
    stored_line = Stored(b"", line.amount, line.kind, main_reference, description)
    return (
        stored_line._replace(description=fitted(f"{description} {line.own}"))
        if line.own and not is_own(stored_line)
        else stored_line
    )


def numbered(
    account: bytes, lines: Iterable[Stored], taken: Collection[bytes], gone: Collection[bytes] = ()
) -> list[Stored]:
    """Assign ids to new lines. Each of several identical lines gets the first free id, so that an interrupted import
    derives the same ids on retry.

    `used_ids` are the ids of imported lines. `withdrawn_ids` are the ids of withdrawn lines, which cannot be used
    again.
    """
    lines_by_id, repeat_counts = dict[bytes, Stored](), dict[bytes, int]()
    for line in lines:
        digest = digest_of(account, line)
        id, count = b"", repeat_counts.get(digest, 0)
        while not id or id in taken or id in lines_by_id:
            id = unspent(custom(hashlib.sha256(digest + count.to_bytes(8, "big")).digest()), gone)
            count += 1
        if count > 1:
            repeat_counts[digest] = count
        lines_by_id[id] = Stored(id, *line[1:])
    return with_earlier(lines_by_id.values(), gone)


def numbered_in(account: bytes, lines: Iterable[tuple[str, Stored]], gone: Collection[bytes] = ()) -> list[Stored]:
    """Assign ids that depend on each line's statement, so that identical lines of different statements stay distinct.

    `lines` pairs each line with a string that identifies its statement.
    """
    seen, identified = Counter[bytes](), list[Stored]()
    for statement, line in lines:
        digest = hashlib.sha256(digest_of(account, line) + statement.encode()).digest()
        id = custom(hashlib.sha256(digest + seen[digest].to_bytes(8, "big")).digest())
        seen[digest] += 1
        identified.append(line._replace(id=unspent(id, gone)))
    return with_earlier(identified, gone)


def unspent(id: bytes, gone: Collection[bytes]) -> bytes:
    """Return the id itself or, if its transfer was reversed, the first id derived from it that is not in
    `spent_ids`.
    """
    while id in gone:
        id = _next(id)
    return id


def with_earlier(lines: Iterable[Stored], gone: Collection[bytes]) -> list[Stored]:
    """Fill in each line's `previous_ids` from the ids of withdrawn lines."""
    predecessors = {_next(id): id for id in gone}

    def ids_before(id: bytes) -> Iterator[bytes]:
        while id in predecessors:
            id = predecessors[id]
            yield id

    return [line._replace(earlier=tuple(ids_before(line.id))) if line.id in predecessors else line for line in lines]


def _next(id: bytes) -> bytes:
    return custom(hashlib.sha256(_AGAIN + id).digest())


def digest_of(account: bytes, line: Stored) -> bytes:
    """Return a hash of the line's contents. Identical lines of one account have the same hash."""
    contents = "\0".join([str(line.amount), str(int(line.kind)), line.reference, line.description])
    return hashlib.sha256(_LINE + account + contents.encode()).digest()


def is_of_bank(line: Stored) -> bool:
    """Return whether the line counts towards the bank balance.

    Provider lines do not, because they only itemize a payout.
    """
    return line.kind in (Kind.BANK, Kind.OPENING)


def is_closing(line: Stored) -> bool:
    """Return whether the line is the payout or fee that ends a batch.

    It may be dated days after the batch's last payment.
    """
    return line.kind in (Kind.PAYOUT, Kind.FEE) and bool(line.batch)


def is_own(line: Stored) -> bool:
    """Return whether the bank or provider labels the line as its own fee or interest rather than a customer's
    payment.
    """
    text = f"{line.reference} {line.description}"
    is_fee = text.endswith(FEE) or (0 < -line.amount <= FEE_UNITS_MAX and _FEE_WORDS.search(text))
    return line.kind == Kind.FEE or bool(is_fee or _INTEREST_WORDS.search(text))


def is_named(line: Stored, other: Stored) -> bool:
    """Return whether the references allow two lines to be the same: one line's reference is empty or appears in the
    other line.
    """
    return any(
        first.reference in f"{second.reference} {second.text}" for first, second in ((line, other), (other, line))
    )


def is_fee_of(line: Stored, before: Stored) -> bool:
    """Return whether the line is the fee of the preceding payment, reported by the provider in the same row."""
    is_same_row = (
        line.reference == before.reference and line.description[:DAY_CHARACTERS] == before.description[:DAY_CHARACTERS]
    )
    return line.kind == Kind.FEE and not line.batch and is_same_row and FEE_OF in line.description
