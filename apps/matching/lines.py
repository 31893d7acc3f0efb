"""What files of banks and payment providers are read as, and why one is refused."""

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
    """A file that is not taken, whole: the text is one sentence that names the line and the reason."""


class OtherCurrency(Refused):
    """It is in another currency than the account."""


class Kind(IntEnum):
    """What a line is; its number is kept as the code of the line's transfer."""

    BANK = 0
    """Of a bank's statement."""
    PAYMENT = 1
    """Of a payment provider's settlement, as all that follow but the last."""
    REFUND = 2
    FEE = 3
    PAYOUT = 4
    """What the provider sends to the bank."""
    OTHER = 5
    """Chargebacks, corrections, deposits."""
    OPENING = 9
    """What a bank account held before its first statement."""


class Line(NamedTuple):
    """One booking, as the bank or provider tells it."""

    day: date
    """When it was booked there."""
    amount: int
    """Minor units; above zero: money came in."""
    references: tuple[str, ...]
    """The one that is most likely ours first."""
    text: str
    kind: Kind = Kind.BANK
    batch: str = ""
    """Lines of a provider that add up to one payout share it."""
    before: tuple[tuple[str, ...], str] | None = None
    """Its references and text as earlier versions read them, where that was otherwise: lines that they took are known
    by these."""
    key: str = ""
    """What its provider calls it, in each report and language: some of its references."""
    own: str = ""
    """`FEE` or `INTEREST`, where the bank's code says so. Earlier versions did not keep it."""
    is_no_sale: bool = False
    """Whether a provider calls it otherwise than its payments, whatever its kind."""


FEE, INTEREST = "(the bank's fee)", "(the bank's interest)"


PIECE_LINES: Final = 1000
T = TypeVar("T", bound=tuple[Any, ...])


class Packed(Sequence[T]):
    """Named tuples of one kind in their order. All but the last few are kept packed, a piece at a time, in a tenth of
    the memory."""

    def __init__(self, some: Iterable[T] = ()) -> None:
        self._pieces: list[bytes] = []
        self._last: list[T] = []
        self._kind: type[T]
        self._open: tuple[int, list[T]] = (-1, [])
        """The piece that was last asked for by a place."""
        self.extend(some)

    def extend(self, some: Iterable[T]) -> None:
        """Add some at the end."""
        for one in some:
            if len(self._last) == PIECE_LINES:
                self._pieces.append(zlib.compress(pickle.dumps(list(map(tuple, self._last))), 1))
                self._kind, self._last = type(one), []
            self._last.append(one)

    def pop(self) -> T:
        """Take out the one that was just added."""
        return self._last.pop()

    def _unpacked(self, piece: bytes) -> list[T]:
        return [tuple.__new__(self._kind, one) for one in pickle.loads(zlib.decompress(piece))]

    def __iter__(self) -> Iterator[T]:
        """Yield all of them."""
        for piece in self._pieces:
            yield from self._unpacked(piece)
        yield from self._last

    def __len__(self) -> int:
        """Return how many there are."""
        return len(self._pieces) * PIECE_LINES + len(self._last)

    def __getitem__(self, place: int) -> T:  # type: ignore[override]
        """Return one; that is quick near the one that was asked for before."""
        piece, at = divmod(range(len(self))[place], PIECE_LINES)
        if piece == len(self._pieces):
            return self._last[at]
        if self._open[0] != piece:
            self._open = piece, self._unpacked(self._pieces[piece])
        return self._open[1][at]

    def __eq__(self, other: object) -> bool:
        """Whether they say the same."""
        return isinstance(other, Packed | list) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]


Lines = Packed[Line]


class Stated(NamedTuple):
    """The balances before and after what a file has of one day, minor units."""

    day: date
    opening: int
    closing: int
    of_bank: bool = True
    """Else they are those at a provider."""
    is_whole: bool = True
    """Whether nothing but lines moved the balance."""


class Statement(NamedTuple):
    """A run of lines with what was there before and after, where the file says so."""

    name: str
    """For messages."""
    number: str
    """The account's, as the file has it; empty where it has none."""
    opening: int | None
    closing: int | None
    lines: Lines | list[Line]
    first_day: date | None = None
    """Of the opening balance."""
    last_day: date | None = None
    """Of the closing balance."""
    sequence: int | None = None
    """Which statement of the bank's it is, as the bank counts them."""
    is_first_day_over: bool = False
    """Whether the opening balance is that of the first day's end: the closing one of the statement before."""
    other: OtherCurrency | None = None
    """Why it is of another account, and read no further."""
    left_out: str = ""
    """What else is in its file, and of another account, for people."""
    gap: str = ""
    """Where its own balances show that it lacks rows, for people."""
    is_plain: bool = False
    """Whether it is a CSV that knows neither fees nor payouts, as a bank's: then it explains no line of a statement."""
    stated: tuple[Stated, ...] = ()
    """What a column of balances says."""


def of_another(name: str, number: str, why: OtherCurrency) -> Statement:
    """Return a statement that is of another account: banks put all of a customer's into one file."""
    return Statement(name, number, None, None, [], other=why)


class Wanted(NamedTuple):
    """What the account that a file is read for can take."""

    currency: str
    scale: int
    """Decimal places of its ledger."""

    def shown(self, units: int) -> str:
        """Return minor units as people read them."""
        return str(whole_units(units, self.scale))


def clean(text: str) -> str:
    """Return a text in one line, with single blanks: spreadsheets write other ones."""
    return " ".join(text.split()) if text.isprintable() else fitted(text, sys.maxsize)


def require_currency(currency: str, wanted: Wanted, where: str) -> None:
    """Raise `OtherCurrency` for another one than the account has."""
    if currency.strip().upper() != wanted.currency.upper():
        raise OtherCurrency(f"{where} is in {currency or 'no currency'}, and the account in {wanted.currency}")


# Lines as the ledger of statements keeps them: a transfer each, whose texts say what no amount can.

DAY_CHARACTERS: Final = 10
FEE_OF: Final = "fee of "
"""Before the text of a payment, where its fee is told with it."""
_TOLD: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(?: \[([^]]*)\])?(?: (.*))?", re.DOTALL)
FEE_UNITS_MAX: Final = 10_000
"""What is more, and speaks of fees, may be a lawyer's."""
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
    """One line, as it is booked."""

    id: bytes
    """Of its transfer: follows from the account, what the line says, and how many equal ones came before."""
    amount: int
    """Minor units; above zero: money came in."""
    kind: int
    """`Kind`."""
    reference: str
    description: str
    """Its day, its batch in brackets, further references and text."""
    earlier: tuple[bytes, ...] = ()
    """The ids that it had before its file was taken back, and taken again: what was decided then still holds."""

    @property
    def _parts(self) -> tuple[str, str, str]:
        found = _TOLD.fullmatch(self.description)
        if found is None:
            return "", "", self.description
        if is_of_bank(self):  # whose text may begin with a bracket
            return found[1], "", self.description.removeprefix(found[1]).lstrip()
        return found[1], found[2] or "", found[3] or ""

    @property
    def day(self) -> date:
        """When the bank booked it."""
        return date.fromisoformat(self.description[:10])

    @property
    def is_dated(self) -> bool:
        """Whether it is a line: what somebody posted there by hand begins with no day."""
        try:
            return bool(self.day)
        except ValueError:
            return False

    @property
    def batch(self) -> str:
        """What it shares with the other lines of one payout."""
        return self._parts[1]

    @property
    def text(self) -> str:
        """What the bank says of it."""
        return self._parts[2]


def stored(line: Line) -> Stored:
    """Return a line as it is booked, without an id."""
    first = next((one for one in line.references if len(one.encode()) <= REFERENCE_BYTES_MAX), "")
    rest = [one for one in line.references if one != first]
    batch = [f"[{line.batch}]"] if line.batch else []
    told = clean(" ".join([str(line.day), *batch, *rest, line.text]))
    if len(told.encode()) > DESCRIPTION_BYTES_MAX:
        told = fitted(told)
    found = Stored(b"", line.amount, line.kind, first, told)
    return found._replace(description=fitted(f"{told} {line.own}")) if line.own and not is_own(found) else found


def numbered(
    account: bytes, lines: Iterable[Stored], taken: Collection[bytes], gone: Collection[bytes] = ()
) -> list[Stored]:
    """Return new lines with their ids: of equal ones each has the first that is free, so that who was cut off and asks
    again sends the same.

    taken: ids of lines that are known; gone: of those that were taken back, and whose ids are spent.
    """
    found, repeated = dict[bytes, Stored](), dict[bytes, int]()
    for line in lines:
        same = digest_of(account, line)
        id, count = b"", repeated.get(same, 0)
        while not id or id in taken or id in found:
            id = unspent(custom(hashlib.sha256(same + count.to_bytes(8, "big")).digest()), gone)
            count += 1
        if count > 1:
            repeated[same] = count
        found[id] = Stored(id, *line[1:])
    return with_earlier(found.values(), gone)


def numbered_in(account: bytes, lines: Iterable[tuple[str, Stored]], gone: Collection[bytes] = ()) -> list[Stored]:
    """Return lines with ids that follow from the statements that they are in, which only one of several equal lines is.

    lines: each with what tells its statement from all others.
    """
    seen, found = Counter[bytes](), list[Stored]()
    for statement, line in lines:
        same = hashlib.sha256(digest_of(account, line) + statement.encode()).digest()
        id = custom(hashlib.sha256(same + seen[same].to_bytes(8, "big")).digest())
        seen[same] += 1
        found.append(line._replace(id=unspent(id, gone)))
    return with_earlier(found, gone)


def unspent(id: bytes, gone: Collection[bytes]) -> bytes:
    """Return an id, or the first that follows from it and is not of a transfer that was taken back."""
    while id in gone:
        id = _next(id)
    return id


def with_earlier(lines: Iterable[Stored], gone: Collection[bytes]) -> list[Stored]:
    """Return lines with the ids that they had before, which are among those that are `gone`."""
    before = {_next(id): id for id in gone}

    def ids_before(id: bytes) -> Iterator[bytes]:
        while id in before:
            id = before[id]
            yield id

    return [line._replace(earlier=tuple(ids_before(line.id))) if line.id in before else line for line in lines]


def _next(id: bytes) -> bytes:
    return custom(hashlib.sha256(_AGAIN + id).digest())


def digest_of(account: bytes, line: Stored) -> bytes:
    """Return what two lines share that look the same."""
    words = "\0".join([str(line.amount), str(int(line.kind)), line.reference, line.description])
    return hashlib.sha256(_LINE + account + words.encode()).digest()


def is_of_bank(line: Stored) -> bool:
    """Whether a line counts for the bank's balance; those of providers explain one."""
    return line.kind in (Kind.BANK, Kind.OPENING)


def is_closing(line: Stored) -> bool:
    """Whether a line ends a batch: it may be days younger than all payments that the provider has told."""
    return line.kind in (Kind.PAYOUT, Kind.FEE) and bool(line.batch)


def is_own(line: Stored) -> bool:
    """Whether a bank or provider says that a line is its fee, or interest: nobody's payment."""
    words = f"{line.reference} {line.description}"
    is_fee = words.endswith(FEE) or (0 < -line.amount <= FEE_UNITS_MAX and _FEE_WORDS.search(words))
    return line.kind == Kind.FEE or bool(is_fee or _INTEREST_WORDS.search(words))


def is_named(line: Stored, other: Stored) -> bool:
    """Whether no reference says that two lines are different ones."""
    return any(one.reference in f"{its.reference} {its.text}" for one, its in ((line, other), (other, line)))


def is_fee_of(line: Stored, before: Stored) -> bool:
    """Whether a line is the fee of the payment before it: a provider tells both in one row."""
    is_one = (
        line.reference == before.reference and line.description[:DAY_CHARACTERS] == before.description[:DAY_CHARACTERS]
    )
    return line.kind == Kind.FEE and not line.batch and is_one and FEE_OF in line.description
