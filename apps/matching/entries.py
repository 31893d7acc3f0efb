"""Stores an account's entries compactly, and indexes them by the references that statement lines may contain."""

import re
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import date
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from postingengine.ids import ID_BYTES, NAME_PREFIX, NO_ID, id_of_name
from postingengine.messages import entry_of
from postingengine.statements import Entry, Side
from postingengine.transfers import Kind
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse

# Entries are read a page at a time into columns, because an account may have a million of them.

PAGE_ENTRIES: Final = 8190
NS_PER_DAY: Final = 86_400_000_000_000
RECORD: Final = np.dtype(
    [
        ("id", "V16"),
        ("debit", "V16"),
        ("credit", "V16"),
        ("amount", "<u8"),
        ("amount_high", "<u8"),
        ("followed", "V16"),
        ("reference", "V16"),
        ("effective_at", "<u8"),
        ("timestamp", "<u8"),
        ("ledger", "<u4"),
        ("timeout_s", "<u4"),
        ("code", "<u2"),
        ("kind", "u1"),
        ("flags", "u1"),
        ("outcome_and_leg", "<u4"),
    ]
)
"""The layout of a packed transfer row, as documented at `PostTransfersRequest.packed`."""
_SIGN_BIT: Final = np.uint64(1 << 63)

Key = str | bytes
"""A lookup key: a text reference, or 16 bytes that are a binary reference, a transfer id or a line id."""
ReadPage = Callable[[ListEntriesRequest], ListEntriesResponse]


class Columns(NamedTuple):
    """A page of one account's entries in posting order, stored as columns."""

    ids: list[bytes]
    """The id of each entry's transfer."""
    amounts: list[int]
    """Amounts in minor units, positive if the account was credited."""
    days: list[int]
    """Business dates, in days since 1970."""
    codes: list[int]
    keys: list[Key]
    """The reference of each entry, or an empty value if it has none."""
    descriptions: dict[int, str]
    """The non-empty descriptions, by row index."""
    followed: dict[int, bytes]
    """The id of the original transfer, by row index, for entries that reverse or commit one."""
    last_ns: int
    """The engine's timestamp of the last entry."""

    def without(self, known: Collection[object]) -> "Columns":
        """Return the page without repeated entries and without those whose id is in `known_ids`."""
        first_index_by_id = dict[bytes, int]()
        for index, id in enumerate(self.ids):
            if id not in known:
                first_index_by_id.setdefault(id, index)
        indexes = list(first_index_by_id.values())
        new_index = {index: position for position, index in enumerate(indexes)}
        return Columns(
            [self.ids[index] for index in indexes],
            [self.amounts[index] for index in indexes],
            [self.days[index] for index in indexes],
            [self.codes[index] for index in indexes],
            [self.keys[index] for index in indexes],
            {new_index[index]: text for index, text in self.descriptions.items() if index in new_index},
            {new_index[index]: id for index, id in self.followed.items() if index in new_index},
            self.last_ns,
        )


def pages_of(read: ReadPage, account: bytes, from_ns: int = 0, to_ns: int = 0) -> Iterator[Columns]:
    """Yield pages of the account's entries that were posted from `from_ns` up to but excluding `to_ns` (0 means
    now).
    """
    request = ListEntriesRequest(account=account, from_time=from_ns, to_time=to_ns, page_size=PAGE_ENTRIES, packed=True)
    while True:
        page = read(request)
        if page.HasField("packed"):
            yield _unpacked(account, page)
        elif page.entries:
            yield columns_of(entry_of(entry, 0) for entry in page.entries)
        elif request.packed:  # An older router requested unpacked entries, and newer nodes returned none.
            request.packed = False
            continue
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def columns_of(entries: Iterable[Entry]) -> Columns:
    """Convert `Entry` objects to columns."""
    entry_list = list(entries)
    return Columns(
        [bytes(entry.transfer_id) for entry in entry_list],
        [entry.amount if entry.side == Side.CREDIT else -entry.amount for entry in entry_list],
        [entry.effective_at // NS_PER_DAY for entry in entry_list],
        [entry.code for entry in entry_list],
        [entry.reference.text or (b"" if entry.reference == NO_ID else bytes(entry.reference)) for entry in entry_list],
        {index: entry.description for index, entry in enumerate(entry_list) if entry.description},
        {index: bytes(entry.followed) for index, entry in enumerate(entry_list) if entry.followed != NO_ID},
        max((entry.timestamp for entry in entry_list), default=0),
    )


def _unpacked(account: bytes, page: ListEntriesResponse) -> Columns:
    rows = np.frombuffer(page.packed, RECORD)
    zero_id = np.void(NO_ID)
    keys: list[Key] = rows["reference"].tolist()
    for index in np.flatnonzero(rows["reference"] == zero_id).tolist():
        keys[index] = b""
    descriptions = dict[int, str]()
    if page.texts:
        texts_by_key = {text.key: (text.reference_text or text.reference, text.description) for text in page.texts}
        for index, key in enumerate(keys):
            if key in texts_by_key:
                keys[index], description = texts_by_key[key]
                if description:
                    descriptions[index] = description
    dependent_rows = np.flatnonzero(rows["followed"] != zero_id)
    effective_at = np.where(rows["effective_at"] == 0, rows["timestamp"], rows["effective_at"])
    return Columns(
        rows["id"].tolist(),
        _amounts(rows, (rows["debit"] == np.void(account)) == (rows["kind"] == Kind.REVERSE)),
        (effective_at // np.uint64(NS_PER_DAY)).tolist(),
        rows["code"].tolist(),
        keys,
        descriptions,
        dict(zip(dependent_rows.tolist(), rows["followed"][dependent_rows].tolist(), strict=True)),
        int(rows["timestamp"].max(initial=0)),
    )


def _amounts(rows: npt.NDArray[np.void], is_credited: npt.NDArray[np.bool_]) -> list[int]:
    low, high = rows["amount"], rows["amount_high"]
    if not high.any() and not (low & _SIGN_BIT).any():
        amounts: list[int] = np.where(is_credited, low.astype(np.int64), -low.astype(np.int64)).tolist()
        return amounts
    magnitudes = (low_word | high_word << 64 for low_word, high_word in zip(low.tolist(), high.tolist(), strict=True))
    return [
        magnitude if is_credit else -magnitude
        for magnitude, is_credit in zip(magnitudes, is_credited.tolist(), strict=True)
    ]


EPOCH_DAY: Final = date(1970, 1, 1).toordinal()
WORDS_MAX: Final = 4
"""Most words in a reference that is searched for within a line's text."""
WORD_CHARACTERS_MIN: Final = 5
"""Shortest word that can count as a reference. Shorter words, and words without a digit, would match by chance."""
REPAIR: Final = "repair, "
"""The prefix of a repair's description."""
_WORD: Final = re.compile(r"[^\s,;|()\[\]\"'+?]+")
_PART: Final = re.compile(r"[^/\\:&=#*]+")
"""Splits a word at the separators that payers put between invoice numbers.

A reference may also contain these characters.
"""
_BEFORE_CODE: Final = re.compile(r"(/{2,}|/(?=[a-z]{2,9}/)|[:&=#*])")
"""Finds where a reference that contains slashes may start or end within a word, including at any `/CODE/` tag of a
bank.
"""
_SHORTENED: Final = re.compile(r"^(?:[^\W\d]+\.)+")
"""Matches abbreviations that precede a reference without a space, such as `inv.no.`."""
_DIGIT: Final = re.compile(r"[0-9]")
_HEXADECIMAL: Final = re.compile(r"[0-9A-Fa-f]{32}|[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")
_DECIMAL: Final = re.compile(r"[0-9]{1,38}", re.ASCII)


class Entries:
    """An account's entries, stored as columns and indexed by id and by reference.

    `money_in_side` is the side of the account on which money comes in.
    """

    def __init__(self, entries: Iterable[Entry] = (), comes_in: Side = Side.DEBIT) -> None:
        self.ids: list[bytes] = []
        self.amounts: list[int] = []
        """Amounts in minor units, positive if money came in."""
        self.days = array("i")
        """Business dates, as `date.toordinal` values."""
        self.keys: list[Key] = []
        """The reference of each entry, or an empty value if it has none."""
        self.followed: dict[int, bytes] = {}
        self.repairs: set[int] = set()
        """The indexes of repair entries, which no statement will ever report."""
        self.words_max = 1
        """The word count of the longest reference, capped at `REFERENCE_WORDS_MAX`."""
        self._by_id: dict[Key, int] = {}
        self._by_key: dict[Key, int | list[int]] = {}
        """Entry indexes by reference. Text is case-folded, because banks often convert references to upper case."""
        self._comes_in = comes_in
        self.last_ns = 0
        """The engine's timestamp of the latest entry."""
        self.extend(columns_of(entries))

    def extend(self, columns: Columns) -> None:
        """Append a page of entries, skipping those that are already present."""
        start = len(self.ids)
        index_by_id = dict[Key, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        if len(index_by_id) < len(columns.ids) or not self._by_id.keys().isdisjoint(index_by_id):
            columns = columns.without(self._by_id.keys())
            index_by_id = dict[Key, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        self._by_id |= index_by_id
        self.ids += columns.ids
        self.last_ns = max(self.last_ns, columns.last_ns)
        self.amounts += columns.amounts if self._comes_in is Side.CREDIT else [-amount for amount in columns.amounts]
        self.days.extend([EPOCH_DAY + day for day in columns.days])
        self.keys += columns.keys
        self.followed |= {start + index: original_id for index, original_id in columns.followed.items()}
        repair_rows = (index for index, text in columns.descriptions.items() if text.startswith(REPAIR))
        self.repairs.update(start + row for row in repair_rows if (key := columns.keys[row]) and isinstance(key, bytes))
        self._know(columns.keys, start)

    def _know(self, keys: Sequence[Key], start: int) -> None:
        by_key = self._by_key
        for index, key in enumerate(keys, start):
            if not key:
                continue
            if isinstance(key, str):
                key = key.casefold()  # noqa: PLW2901
            existing = by_key.setdefault(key, index)
            if existing == index:
                if isinstance(key, str) and " " in key:
                    self.words_max = max(self.words_max, min(key.count(" ") + 1, WORDS_MAX))
            elif isinstance(existing, list):
                existing.append(index)
            else:
                by_key[key] = [existing, index]

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self.amounts)

    def id(self, place: int) -> bytes:
        """Return the id of an entry's transfer."""
        return self.ids[place]

    def day(self, place: int) -> date:
        """Return the business date of an entry."""
        return date.fromordinal(self.days[place])

    def place(self, id: bytes) -> int | None:
        """Return the index of a transfer's entry, or None if the account has no such entry."""
        return self._by_id.get(id)

    def places(self, key: Key) -> list[int]:
        """Return the index of the entry with this id, followed by those with this reference.

        A text key must be case-folded.
        """
        indexed = self._by_key.get(key, [])
        by_reference = indexed if isinstance(indexed, list) else [indexed]
        by_id = self._by_id.get(key)
        return by_reference if by_id is None else [by_id, *(entry for entry in by_reference if entry != by_id)]

    def __contains__(self, key: Key) -> bool:
        """Return whether any entry has this key as its id or reference."""
        return key in self._by_id or key in self._by_key

    def followers(self) -> Iterator[tuple[int, int]]:
        """Yield (entry, original) index pairs in which the entry reverses, commits or refers to the original."""
        for index, original in self.followed.items():
            yield from ((index, entry) for entry in self.places(original) if entry != index)
        for key in self._by_key:
            if key in self._by_id:
                referenced, *others = self.places(key)
                yield from ((entry, referenced) for entry in others)


def keys_of(reference: str) -> Iterator[Key]:
    """Yield the keys that a line's reference could stand for: the text, an id written as text, or the id derived from
    it as a name.
    """
    if not reference:
        return
    yield reference.casefold()
    yield from _ids_of(reference)
    if "/" in reference and _DIGIT.search(first := _BEFORE_CODE.split(reference.casefold(), 1)[0]):
        yield first
    if not reference.startswith(NAME_PREFIX):
        yield id_of_name(reference.strip()).bytes


def _ids_of(text: str) -> Iterator[bytes]:
    """Yield the id that the text denotes in hexadecimal, UUID or decimal form, if it denotes one."""
    if _HEXADECIMAL.fullmatch(text):
        yield bytes.fromhex(text.replace("-", ""))
    elif _DECIMAL.fullmatch(text) and int(text):
        yield int(text).to_bytes(ID_BYTES, "big")


def keys_within(text: str, words_max: int = 1) -> Iterator[Key]:
    """Yield the possible references within a text: each word with a digit, alone and with its neighbours, and the parts
    of such words.
    """
    words = [stripped for word in _WORD.findall(text.casefold()) if (stripped := word.strip(".:/-"))]
    has_digit = [bool(_DIGIT.search(word)) for word in words]
    for start in range(len(words)):
        for end in range(start + 1, min(start + words_max, len(words)) + 1):
            if not any(has_digit[start:end]):
                continue
            key = " ".join(words[start:end])
            if len(key) < WORD_CHARACTERS_MIN:
                continue
            yield key
            if end == start + 1:
                yield from _ids_of(key)
                yield from _parts_of(key)


def _parts_of(word: str) -> Iterator[str]:
    parts = _PART.findall(word)
    if "." in word:
        parts.append(_SHORTENED.sub("", word))
    if len(parts) > 1:
        segments = _BEFORE_CODE.split(word)
        runs = (
            "".join(segments[start : start + length])
            for start in range(0, len(segments), 2)
            for length in range(1, 2 * WORDS_MAX, 2)
        )
        candidates = dict.fromkeys(candidate.strip("./-") for candidate in (*parts, *runs))
        yield from (
            candidate
            for candidate in candidates
            if len(candidate) >= WORD_CHARACTERS_MIN and _DIGIT.search(candidate) and candidate != word
        )
