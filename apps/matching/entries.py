"""Stores an account's entries compactly, and indexes them by the references that statement lines may contain."""

import re
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import date
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import NAME_PREFIX, NO_ID, id_of_name
from postingengine.common.rows import Kind
from postingengine.messages import entry_of
from postingengine.statements import Entry, Side
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse

# Entries are read a page at a time into columns, because an account may have a million of them.

PAGE_ENTRIES: Final = 8190
NS_PER_DAY: Final = 86_400_000_000_000
PACKED_ROW_DTYPE: Final = np.dtype(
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

ReferenceKey = str | bytes
"""A key for finding ledger entries: a text reference, or 16 bytes that are a binary reference, a transfer id or a
statement line id.
"""
ReadPage = Callable[[ListEntriesRequest], ListEntriesResponse]


class EntryPage(NamedTuple):
    """A page of one account's entries in posting order, stored as columns."""

    ids: list[bytes]
    """The id of each entry's transfer."""
    amounts: list[int]
    """Amounts in minor units, positive if the account was credited."""
    days: list[int]
    """Business dates, in days since 1970."""
    codes: list[int]
    keys: list[ReferenceKey]
    """The reference of each entry, or an empty value if it has none."""
    descriptions: dict[int, str]
    """The non-empty transfer descriptions, keyed by the entry's index in the page."""
    original_ids: dict[int, bytes]
    """The id of the original transfer for each entry that reverses or commits one, keyed by the entry's index in the
    page.
    """
    last_ns: int
    """The engine's timestamp of the last entry."""

    def select_new(self, known_ids: Collection[object]) -> EntryPage:
        """Return the entries that moved money and whose id is not in `known_ids`, each only once."""
        first_index_by_id = dict[bytes, int]()
        for index, id in enumerate(self.ids):
            if self.amounts[index] and id not in known_ids:
                first_index_by_id.setdefault(id, index)
        indexes = list(first_index_by_id.values())
        new_index = {index: position for position, index in enumerate(indexes)}
        return EntryPage(
            [self.ids[index] for index in indexes],
            [self.amounts[index] for index in indexes],
            [self.days[index] for index in indexes],
            [self.codes[index] for index in indexes],
            [self.keys[index] for index in indexes],
            {new_index[index]: text for index, text in self.descriptions.items() if index in new_index},
            {new_index[index]: id for index, id in self.original_ids.items() if index in new_index},
            self.last_ns,
        )


def read_entry_pages(read_page: ReadPage, account: bytes, from_ns: int = 0, to_ns: int = 0) -> Iterator[EntryPage]:
    """Yield pages of the account's entries that were posted from `from_ns` up to but excluding `to_ns` (0 means
    now).
    """
    request = ListEntriesRequest(account=account, from_time=from_ns, to_time=to_ns, page_size=PAGE_ENTRIES, packed=True)
    while True:
        page = read_page(request)
        if page.HasField("packed"):
            yield _unpack_page(account, page)
        elif page.entries:
            yield to_entry_page(entry_of(entry, 0) for entry in page.entries)
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def to_entry_page(entries: Iterable[Entry]) -> EntryPage:
    """Convert `Entry` objects to columns."""
    entry_list = list(entries)
    return EntryPage(
        [bytes(entry.transfer_id) for entry in entry_list],
        [entry.amount if entry.side == Side.CREDIT else -entry.amount for entry in entry_list],
        [entry.effective_at // NS_PER_DAY for entry in entry_list],
        [entry.code for entry in entry_list],
        [_own_reference_key(entry) for entry in entry_list],
        {index: entry.description for index, entry in enumerate(entry_list) if entry.description},
        {index: bytes(entry.followed) for index, entry in enumerate(entry_list) if entry.followed != NO_ID},
        max((entry.timestamp for entry in entry_list), default=0),
    )


def _own_reference_key(entry: Entry) -> ReferenceKey:
    """Return an entry's own reference, as a packed page has it.

    An inherited reference is ignored, because the reversal of a repair would otherwise count as another repair.
    """
    if entry.reference_inherited or entry.reference == NO_ID:
        return b""
    return entry.reference.text or bytes(entry.reference)


def _unpack_page(account: bytes, page: ListEntriesResponse) -> EntryPage:
    rows = np.frombuffer(page.packed, PACKED_ROW_DTYPE)
    zero_id = np.void(NO_ID)
    keys: list[ReferenceKey] = rows["reference"].tolist()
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
    return EntryPage(
        rows["id"].tolist(),
        _decode_signed_amounts(rows, (rows["debit"] == np.void(account)) == (rows["kind"] == Kind.REVERSE)),
        (effective_at // np.uint64(NS_PER_DAY)).tolist(),
        rows["code"].tolist(),
        keys,
        descriptions,
        dict(zip(dependent_rows.tolist(), rows["followed"][dependent_rows].tolist(), strict=True)),
        int(rows["timestamp"].max(initial=0)),
    )


def _decode_signed_amounts(rows: npt.NDArray[np.void], is_credited: npt.NDArray[np.bool_]) -> list[int]:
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
REFERENCE_WORDS_MAX: Final = 4
"""Most words that a ledger entry's reference may have and still be found within the text of a statement line."""
WORD_CHARACTERS_MIN: Final = 5
"""Fewest characters that a word in a statement line needs to count as a payment reference.

Shorter words, and words without a digit, would match by chance.
"""
REPAIR_PREFIX: Final = "repair, "
"""The description prefix of a repair, which is a transfer that corrects a difference between the ledger and a
statement.
"""
_WORD: Final = re.compile(r"[^\s,;|()\[\]\"'+?]+")
_WORD_PART: Final = re.compile(r"[^/\\:&=#*]+")
"""Splits a word at the separators that payers put between invoice numbers.

A reference may also contain these characters.
"""
_REFERENCE_BOUNDARY: Final = re.compile(r"(/{2,}|/(?=[a-z]{2,9}/)|[:&=#*])")
"""Finds where a payment reference that contains slashes may start or end within a word of statement text.

A bank's `/CODE/` tag is such a boundary too.
"""
_ABBREVIATION_PREFIX: Final = re.compile(r"^(?:[^\W\d]+\.)+")
"""Matches abbreviations that precede a reference without a space, such as `inv.no.`."""
_DIGIT: Final = re.compile(r"[0-9]")
_HEXADECIMAL: Final = re.compile(r"[0-9A-Fa-f]{32}|[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")
_DECIMAL: Final = re.compile(r"[0-9]{1,38}", re.ASCII)


class EntryTable:
    """An account's entries, stored as columns and indexed by id and by reference.

    `money_in_side` is the side of the account on which money comes in.
    """

    def __init__(self, entries: Iterable[Entry] = (), money_in_side: Side = Side.DEBIT) -> None:
        self.ids: list[bytes] = []
        self.amounts: list[int] = []
        """Amounts in minor units, positive if money came in."""
        self.days = array("i")
        """Business dates, as `date.toordinal` values."""
        self.keys: list[ReferenceKey] = []
        """The reference of each entry, or an empty value if it has none."""
        self.original_ids: dict[int, bytes] = {}
        self.repairs: set[int] = set()
        """The indexes of the entries posted by `match repair` to correct a difference.

        No bank statement will ever report them.
        """
        self.words_max = 1
        """The word count of the longest reference, capped at `REFERENCE_WORDS_MAX`."""
        self._by_id: dict[ReferenceKey, int] = {}
        self._by_key: dict[ReferenceKey, int | list[int]] = {}
        """Entry indexes by reference. Text is case-folded, because banks often convert references to upper case."""
        self._money_in_side = money_in_side
        self.last_ns = 0
        """The engine's timestamp of the latest entry."""
        self.extend(to_entry_page(entries))

    def extend(self, columns: EntryPage) -> None:
        """Append a page of entries, skipping those that are already present.

        An entry of zero, such as a source that had nothing, is skipped too, because no bank reports it.
        """
        start = len(self.ids)
        index_by_id = dict[ReferenceKey, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        has_repeats = len(index_by_id) < len(columns.ids) or not self._by_id.keys().isdisjoint(index_by_id)
        if has_repeats or not all(columns.amounts):
            columns = columns.select_new(self._by_id.keys())
            index_by_id = dict[ReferenceKey, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        self._by_id |= index_by_id
        self.ids += columns.ids
        self.last_ns = max(self.last_ns, columns.last_ns)
        self.amounts += (
            columns.amounts if self._money_in_side is Side.CREDIT else [-amount for amount in columns.amounts]
        )
        self.days.extend([EPOCH_DAY + day for day in columns.days])
        self.keys += columns.keys
        self.original_ids |= {start + index: original_id for index, original_id in columns.original_ids.items()}
        repair_rows = (index for index, text in columns.descriptions.items() if text.startswith(REPAIR_PREFIX))
        self.repairs.update(start + row for row in repair_rows if (key := columns.keys[row]) and isinstance(key, bytes))
        self._index_references(columns.keys, start)

    def _index_references(self, keys: Sequence[ReferenceKey], start: int) -> None:
        by_key = self._by_key
        for index, key in enumerate(keys, start):
            if not key:
                continue
            if isinstance(key, str):
                key = key.casefold()  # noqa: PLW2901
            existing_indexes = by_key.setdefault(key, index)
            if existing_indexes == index:
                if isinstance(key, str) and " " in key:
                    self.words_max = max(self.words_max, min(key.count(" ") + 1, REFERENCE_WORDS_MAX))
            elif isinstance(existing_indexes, list):
                existing_indexes.append(index)
            else:
                by_key[key] = [existing_indexes, index]

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self.amounts)

    def id(self, index: int) -> bytes:
        """Return the id of an entry's transfer."""
        return self.ids[index]

    def day(self, index: int) -> date:
        """Return the business date of an entry."""
        return date.fromordinal(self.days[index])

    def find_by_id(self, id: bytes) -> int | None:
        """Return the index of a transfer's entry, or None if the account has no such entry."""
        return self._by_id.get(id)

    def find_by_key(self, key: ReferenceKey) -> list[int]:
        """Return the index of the entry with this id, followed by those with this reference.

        A text key must be case-folded.
        """
        stored_indexes = self._by_key.get(key, [])
        by_reference = stored_indexes if isinstance(stored_indexes, list) else [stored_indexes]
        by_id = self._by_id.get(key)
        return by_reference if by_id is None else [by_id, *(entry for entry in by_reference if entry != by_id)]

    def __contains__(self, key: ReferenceKey) -> bool:
        """Return whether any entry has this key as its id or reference."""
        return key in self._by_id or key in self._by_key

    def list_dependent_pairs(self) -> Iterator[tuple[int, int]]:
        """Yield an (entry index, original index) pair for each ledger entry that reverses, commits or refers to another
        entry.
        """
        for index, original in self.original_ids.items():
            yield from ((index, entry) for entry in self.find_by_key(original) if entry != index)
        for key in self._by_key:
            if key in self._by_id:
                referenced_entry, *dependent_entries = self.find_by_key(key)
                yield from ((entry, referenced_entry) for entry in dependent_entries)


def derive_reference_keys(reference: str) -> Iterator[ReferenceKey]:
    """Yield the keys under which a statement line's reference could match a ledger entry.

    The keys are the text itself, the id that the text spells out, and the id derived from the text as a name.
    """
    if not reference:
        return
    yield reference.casefold()
    yield from _parse_ids(reference)
    if "/" in reference and _DIGIT.search(first_segment := _REFERENCE_BOUNDARY.split(reference.casefold(), 1)[0]):
        yield first_segment
    if not reference.startswith(NAME_PREFIX):
        yield id_of_name(reference.strip()).bytes


def _parse_ids(text: str) -> Iterator[bytes]:
    """Yield the id that the text denotes in hexadecimal, UUID or decimal form, if it denotes one."""
    if _HEXADECIMAL.fullmatch(text):
        yield bytes.fromhex(text.replace("-", ""))
    elif _DECIMAL.fullmatch(text) and int(text):
        yield int(text).to_bytes(ID_BYTES, "big")


def extract_text_keys(text: str, words_max: int = 1) -> Iterator[ReferenceKey]:
    """Yield the possible payment references in a statement line's text: each word with a digit, alone and with its
    neighbours, and the parts of such words.
    """
    words = [stripped_word for word in _WORD.findall(text.casefold()) if (stripped_word := word.strip(".:/-"))]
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
                yield from _parse_ids(key)
                yield from _split_word(key)


def _split_word(word: str) -> Iterator[str]:
    word_parts = _WORD_PART.findall(word)
    if "." in word:
        word_parts.append(_ABBREVIATION_PREFIX.sub("", word))
    if len(word_parts) > 1:
        segments = _REFERENCE_BOUNDARY.split(word)
        runs = (
            "".join(segments[start : start + length])
            for start in range(0, len(segments), 2)
            for length in range(1, 2 * REFERENCE_WORDS_MAX, 2)
        )
        candidates = dict.fromkeys(candidate.strip("./-") for candidate in (*word_parts, *runs))
        yield from (
            candidate
            for candidate in candidates
            if len(candidate) >= WORD_CHARACTERS_MIN and _DIGIT.search(candidate) and candidate != word
        )
