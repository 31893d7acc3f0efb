"""The entries of an account, a million of them in little memory, and how lines find them."""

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

# Entries of an account, a page at a time and as columns: there may be a million, and no object is made for each.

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
"""`PostTransfersRequest.packed` says what these are."""
_SIGN_BIT: Final = np.uint64(1 << 63)

Key = str | bytes
"""A reference as text, or 16 bytes: a reference, or the id of a transfer or line."""
ReadPage = Callable[[ListEntriesRequest], ListEntriesResponse]


class Columns(NamedTuple):
    """Some entries of one account, in the order in which they were booked."""

    ids: list[bytes]
    """Of their transfers."""
    amounts: list[int]
    """Minor units; above zero: the account was credited."""
    days: list[int]
    """Business dates, days since 1970."""
    codes: list[int]
    keys: list[Key]
    """References; empty: none."""
    descriptions: dict[int, str]
    """By place, of those that have one."""
    followed: dict[int, bytes]
    """Likewise: what they reverse or commit."""
    last_ns: int
    """When the engine booked the last."""

    def without(self, known: Collection[object]) -> "Columns":
        """Return the entries whose ids are not known, each once."""
        first = dict[bytes, int]()
        for place, id in enumerate(self.ids):
            if id not in known:
                first.setdefault(id, place)
        places = list(first.values())
        at = {place: new for new, place in enumerate(places)}
        return Columns(
            [self.ids[place] for place in places],
            [self.amounts[place] for place in places],
            [self.days[place] for place in places],
            [self.codes[place] for place in places],
            [self.keys[place] for place in places],
            {at[place]: text for place, text in self.descriptions.items() if place in at},
            {at[place]: id for place, id in self.followed.items() if place in at},
            self.last_ns,
        )


def pages_of(read: ReadPage, account: bytes, from_ns: int = 0, to_ns: int = 0) -> Iterator[Columns]:
    """Yield an account's entries, from a time of booking on and before another; 0: until now."""
    request = ListEntriesRequest(account=account, from_time=from_ns, to_time=to_ns, page_size=PAGE_ENTRIES, packed=True)
    while True:
        page = read(request)
        if page.HasField("packed"):
            yield _unpacked(account, page)
        elif page.entries:
            yield columns_of(entry_of(one, 0) for one in page.entries)
        elif request.packed:  # an older router asked for lines one by one, and newer nodes told it none
            request.packed = False
            continue
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def columns_of(entries: Iterable[Entry]) -> Columns:
    """Return entries that were read one by one."""
    found = list(entries)
    return Columns(
        [bytes(one.transfer_id) for one in found],
        [one.amount if one.side == Side.CREDIT else -one.amount for one in found],
        [one.effective_at // NS_PER_DAY for one in found],
        [one.code for one in found],
        [one.reference.text or (b"" if one.reference == NO_ID else bytes(one.reference)) for one in found],
        {place: one.description for place, one in enumerate(found) if one.description},
        {place: bytes(one.followed) for place, one in enumerate(found) if one.followed != NO_ID},
        max((one.timestamp for one in found), default=0),
    )


def _unpacked(account: bytes, page: ListEntriesResponse) -> Columns:
    rows = np.frombuffer(page.packed, RECORD)
    none = np.void(NO_ID)
    keys: list[Key] = rows["reference"].tolist()
    for place in np.flatnonzero(rows["reference"] == none).tolist():
        keys[place] = b""
    descriptions = dict[int, str]()
    if page.texts:
        told = {one.key: (one.reference_text or one.reference, one.description) for one in page.texts}
        for place, key in enumerate(keys):
            if key in told:
                keys[place], description = told[key]
                if description:
                    descriptions[place] = description
    followed = np.flatnonzero(rows["followed"] != none)
    effective_at = np.where(rows["effective_at"] == 0, rows["timestamp"], rows["effective_at"])
    return Columns(
        rows["id"].tolist(),
        _amounts(rows, (rows["debit"] == np.void(account)) == (rows["kind"] == Kind.REVERSE)),
        (effective_at // np.uint64(NS_PER_DAY)).tolist(),
        rows["code"].tolist(),
        keys,
        descriptions,
        dict(zip(followed.tolist(), rows["followed"][followed].tolist(), strict=True)),
        int(rows["timestamp"].max(initial=0)),
    )


def _amounts(rows: npt.NDArray[np.void], is_credited: npt.NDArray[np.bool_]) -> list[int]:
    low, high = rows["amount"], rows["amount_high"]
    if not high.any() and not (low & _SIGN_BIT).any():
        amounts: list[int] = np.where(is_credited, low.astype(np.int64), -low.astype(np.int64)).tolist()
        return amounts
    whole = (here | above << 64 for here, above in zip(low.tolist(), high.tolist(), strict=True))
    return [one if is_in else -one for one, is_in in zip(whole, is_credited.tolist(), strict=True)]


EPOCH_DAY: Final = date(1970, 1, 1).toordinal()
WORDS_MAX: Final = 4
"""In a reference within a bank's text."""
WORD_CHARACTERS_MIN: Final = 5
"""Shorter ones, and those without a digit, are found by chance."""
REPAIR: Final = "repair, "
"""How the description of a repair begins."""
_WORD: Final = re.compile(r"[^\s,;|()\[\]\"'+?]+")
_PART: Final = re.compile(r"[^/\\:&=#*]+")
"""Of a word: who pays several invoices at once writes them so. References may have these signs, too."""
_BEFORE_CODE: Final = re.compile(r"(/{2,}|/(?=[a-z]{2,9}/)|[:&=#*])")
"""Where a reference with slashes may end or begin within a word: any `/CODE/` of a bank, known or not."""
_SHORTENED: Final = re.compile(r"^(?:[^\W\d]+\.)+")
"""Words that stand before a reference without a blank: `inv.no.`."""
_DIGIT: Final = re.compile(r"[0-9]")
_HEXADECIMAL: Final = re.compile(r"[0-9A-Fa-f]{32}|[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")
_DECIMAL: Final = re.compile(r"[0-9]{1,38}", re.ASCII)


class Entries:
    """Columns, a row for each entry; `comes_in`: the side of the account on which money comes in."""

    def __init__(self, entries: Iterable[Entry] = (), comes_in: Side = Side.DEBIT) -> None:
        self.ids: list[bytes] = []
        self.amounts: list[int] = []
        """Minor units; above zero: money came in."""
        self.days = array("i")
        """Ordinals."""
        self.keys: list[Key] = []
        """Its reference; empty: none."""
        self.followed: dict[int, bytes] = {}
        self.repairs: set[int] = set()
        """What was posted to make both sides the same: no bank will tell it."""
        self.words_max = 1
        """In a reference, as far as it is looked for within texts."""
        self._by_id: dict[Key, int] = {}
        self._by_key: dict[Key, int | list[int]] = {}
        """Texts in small letters: banks write in capitals what customers did not."""
        self._comes_in = comes_in
        self.last_ns = 0
        """When the engine booked the latest."""
        self.extend(columns_of(entries))

    def extend(self, columns: Columns) -> None:
        """Add entries, but those that are there."""
        start = len(self.ids)
        new = dict[Key, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        if len(new) < len(columns.ids) or not self._by_id.keys().isdisjoint(new):
            columns = columns.without(self._by_id.keys())
            new = dict[Key, int](zip(columns.ids, range(start, start + len(columns.ids)), strict=True))
        self._by_id |= new
        self.ids += columns.ids
        self.last_ns = max(self.last_ns, columns.last_ns)
        self.amounts += columns.amounts if self._comes_in is Side.CREDIT else [-one for one in columns.amounts]
        self.days.extend([EPOCH_DAY + day for day in columns.days])
        self.keys += columns.keys
        self.followed |= {start + place: followed for place, followed in columns.followed.items()}
        told = (place for place, text in columns.descriptions.items() if text.startswith(REPAIR))
        self.repairs.update(start + one for one in told if (key := columns.keys[one]) and isinstance(key, bytes))
        self._know(columns.keys, start)

    def _know(self, keys: Sequence[Key], start: int) -> None:
        known = self._by_key
        for place, key in enumerate(keys, start):
            if not key:
                continue
            if isinstance(key, str):
                key = key.casefold()  # noqa: PLW2901
            found = known.setdefault(key, place)
            if found == place:
                if isinstance(key, str) and " " in key:
                    self.words_max = max(self.words_max, min(key.count(" ") + 1, WORDS_MAX))
            elif isinstance(found, list):
                found.append(place)
            else:
                known[key] = [found, place]

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self.amounts)

    def id(self, place: int) -> bytes:
        """Return the id of an entry's transfer."""
        return self.ids[place]

    def day(self, place: int) -> date:
        """Return its business date."""
        return date.fromordinal(self.days[place])

    def place(self, id: bytes) -> int | None:
        """Return the entry of a transfer."""
        return self._by_id.get(id)

    def places(self, key: Key) -> list[int]:
        """Return the entries that have a key, a text in small letters: first that of this id, then those with this
        reference."""
        found = self._by_key.get(key, [])
        named = found if isinstance(found, list) else [found]
        own = self._by_id.get(key)
        return named if own is None else [own, *(one for one in named if one != own)]

    def __contains__(self, key: Key) -> bool:
        """Whether any entry has this key."""
        return key in self._by_id or key in self._by_key

    def followers(self) -> Iterator[tuple[int, int]]:
        """Yield entries with one that they reverse, or that their reference names."""
        for place, original in self.followed.items():
            yield from ((place, one) for one in self.places(original) if one != place)
        for key in self._by_key:
            if key in self._by_id:
                named, *others = self.places(key)
                yield from ((one, named) for one in others)


def keys_of(reference: str) -> Iterator[Key]:
    """Yield what a reference of a line may be among ours: a text, an id as people write it, or the name of one."""
    if not reference:
        return
    yield reference.casefold()
    yield from _ids_of(reference)
    if "/" in reference and _DIGIT.search(first := _BEFORE_CODE.split(reference.casefold(), 1)[0]):
        yield first
    if not reference.startswith(NAME_PREFIX):
        yield id_of_name(reference.strip()).bytes


def _ids_of(text: str) -> Iterator[bytes]:
    """Yield the id that a text is on the command line."""
    if _HEXADECIMAL.fullmatch(text):
        yield bytes.fromhex(text.replace("-", ""))
    elif _DECIMAL.fullmatch(text) and int(text):
        yield int(text).to_bytes(ID_BYTES, "big")


def keys_within(text: str, words_max: int = 1) -> Iterator[Key]:
    """Yield what may be a reference within a text: each word with a digit, alone or with its neighbours, and each part
    of a word."""
    words = [found for word in _WORD.findall(text.casefold()) if (found := word.strip(".:/-"))]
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
        cut = _BEFORE_CODE.split(word)
        runs = ("".join(cut[at : at + more]) for at in range(0, len(cut), 2) for more in range(1, 2 * WORDS_MAX, 2))
        found = dict.fromkeys(one.strip("./-") for one in (*parts, *runs))
        yield from (one for one in found if len(one) >= WORD_CHARACTERS_MIN and _DIGIT.search(one) and one != word)
