"""The ledger of statements: each line of a bank is a transfer there, durable and taken once; asks and posts."""

import hashlib
import uuid
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date
from typing import Final, NamedTuple

from apps.matching.deduplicate import Files, lines_in_spans, spans_of
from apps.matching.entries import (
    PAGE_ENTRIES,
    REPAIR,
    WORDS_MAX,
    Columns,
    Entries,
    ReadPage,
    keys_of,
    keys_within,
    pages_of,
)
from apps.matching.lines import Refused, Stated, Stored, unspent, with_earlier
from apps.matching.matcher import Decision, Item, State
from apps.matching.ordering import Numbered
from apps.matching.repair_checks import Open
from apps.matching.suggestions import EverySum, Part, Sums
from postingengine import Account, Client, Entry, Result, Side, StoredTransfer, Transfer, id_of_name
from postingengine.ids import NO_ID, IdBytes, as_id, custom
from postingengine.results import TOOK_EFFECT_MAX
from postingengine.texts import fitted

BATCH_TRANSFERS: Final = 1500
"""With their texts they fit into a call."""
KEPT_BY: Final = "match"
"""Whose the accounts here are."""
_ACCEPTED: Final = b"posting-engine accepted\0"
_TAKEN_BACK: Final = b"posting-engine taken back\0"
_NUMBERED: Final = b"posting-engine number of a statement\0"
_FILED: Final = b"posting-engine lines of a file\0"
SPANS_TOLD_MAX: Final = 5
"""In one description."""
LEDGER_SUFFIX: Final = "-STATEMENTS"
_BANKS_ACCOUNT: Final = "account "
"""Before its number, where the numbers of statements are kept."""
_EMPTY: Final = "nothing before "
"""Likewise, before the day of an opening balance of zero, which no line can tell."""
_STATED: Final = "balances "
"""Likewise, before what a file states of a day."""
_TURNED: Final = "money comes in on the other side"
"""Likewise, while it is not the side that the first statement was taken with."""
_CODES: Final = {Side.DEBIT: 0, Side.CREDIT: 1}
"""Of accounts of statements, by the side of ours on which money comes in."""


class _Said(NamedTuple):
    id: bytes
    """Of the transfer that keeps it."""
    line: bytes
    entry: bytes


def is_of_statements(ledger: str) -> bool:
    """Whether a ledger, by its code, keeps what banks say, and is none of the caller's own books."""
    return ledger.endswith(LEDGER_SUFFIX)


class Books:
    """An account, and what its bank says of it."""

    def __init__(self, client: Client, account: bytes, read: ReadPage, until_ns: int = 0) -> None:
        """`read` asks for a page of a long statement. until_ns: read as of then; 0: as of now."""
        self._client, self.account, self._read = client, account, read
        self._to_ns = until_ns and until_ns + 1
        self.statements = id_of_name(f"statements of {uuid.UUID(bytes=account)}").bytes
        """The account whose entries are the lines, with the bank's signs: its balance is what the bank says."""
        self._accepted = id_of_name(f"accepted for {uuid.UUID(bytes=account)}").bytes
        """Each transfer to it, of one minor unit, says that a line is an entry."""
        self._numbered = id_of_name(f"numbers of statements of {uuid.UUID(bytes=account)}").bytes
        """Each transfer to it, of one minor unit, says that a statement of the bank's was taken."""
        self._files = id_of_name(f"files of statements of {uuid.UUID(bytes=account)}").bytes
        """Each transfer to it, of one minor unit, names lines of a file that was taken."""
        self._other_side = b""
        """Of new lines, once it is known."""
        self._order: dict[bytes, None] = {}
        """The ids of all lines as they were booked, those that were taken back too."""
        self.gone: dict[bytes, Stored] = {}
        """Lines that were taken back, by ids, as of the last time that `lines` was asked."""

    def kept_side(self) -> Side | None:
        """Return the side of ours on which money comes in; None before the first statement."""
        (found,) = self._client.accounts([self.statements])
        if found is None:
            return None
        return Side.CREDIT if (found.code == _CODES[Side.CREDIT]) != bool(self._turned()) else Side.DEBIT

    def _turned(self) -> list[bytes]:
        return [one.transfer_id for one in self._notes(self._numbered)[0] if one.description == _TURNED]

    def keep_side(self, comes_in: Side, ledger: int) -> None:
        """Keep another one than that; a repetition changes nothing."""
        turned = self._turned()
        if self.kept_side() is not comes_in:
            self._forget_told(turned, ledger)
            self._keep_told([] if turned else [_TURNED], ledger)

    def ledger(self) -> int | None:
        """Return the ledger that the statements are in; None before the first."""
        (found,) = self._client.accounts([self.statements])
        return None if found is None else found.ledger

    def open(self, ledger: int, comes_in: Side) -> None:
        """Make the accounts that lines are booked on; a repetition changes nothing. `comes_in`: the side of ours on
        which money does."""
        about = f"what the bank says of {uuid.UUID(bytes=self.account)}"
        made = [
            Account(
                self.statements,
                ledger,
                code=_CODES[comes_in],
                reference=self.account,
                description=about,
                kept_by=KEPT_BY,
            ),
            Account(
                self._accepted,
                ledger,
                reference=self.account,
                description="which entries lines were said to be",
                kept_by=KEPT_BY,
            ),
            Account(_banks(ledger), ledger, description="the other side of all statements", kept_by=KEPT_BY),
        ]
        _require_posted(self._client.create_accounts(made).results())

    def lines(self) -> list[Stored]:
        """Return all lines that were taken so far, but those that somebody reversed."""
        if self.ledger() is None:
            return []
        found, reversed_ = dict[bytes, Stored](), Counter[bytes]()
        for page in pages_of(self._read, self.statements, to_ns=self._to_ns):
            for place, line in enumerate(_stored(page)):
                if (followed := page.followed.get(place)) in found:
                    reversed_[followed] += abs(line.amount)
                elif line.is_dated:
                    found[line.id] = line
        self._order = dict.fromkeys(found)
        self.gone = {id: found[id] for id, amount in reversed_.items() if amount >= abs(found[id].amount)}
        return with_earlier((line for line in found.values() if line.id not in self.gone), self.gone)

    def accept(
        self, line: bytes, entries: Sequence[bytes], ledger: int, earlier: Collection[bytes] = ()
    ) -> list[bytes]:
        """Keep that a line is these entries, or a part of them, and none that it was said to be before; return the ids
        of the transfers that say so. A repetition changes nothing. earlier: other ids of the line."""
        said, gone = self._said()
        before = {one.entry: one for one in said if one.line == line or one.line in earlier}
        made = []
        for entry in entries:
            id = unspent(custom(hashlib.sha256(_ACCEPTED + line + entry).digest()), gone)
            told = str(uuid.UUID(bytes=entry))
            made.append(Transfer(_banks(ledger), self._accepted, 1, ledger, id=id, reference=line, description=told))
        for one in (one for entry, one in before.items() if entry not in entries):
            kept = Transfer(_banks(ledger), self._accepted, 1, ledger, id=one.id)
            made.append(_reversed(kept))
        for transfer in made:
            _require_posted([self._client.post_transfer(transfer)])
        return [as_id(one.id) for one in made[: len(entries)]]

    def accepted(self) -> list[tuple[bytes, bytes]]:
        """Return lines with the entries that they were said to be, but what was reversed."""
        return [(one.line, one.entry) for one in self._said()[0]]

    def _said(self) -> tuple[list[_Said], set[bytes]]:
        """Return what was accepted and holds, and the ids of what was reversed."""
        kept, gone = self._notes(self._accepted)
        said = (_Said(bytes(one.transfer_id), bytes(one.reference), _entry_of(one.description)) for one in kept)
        return [one for one in said if one.entry], gone

    def numbers(self) -> set[Numbered]:
        """Return the numbers of the bank's statements that were taken."""
        return set(self._numbers()[0].values())

    def banks_accounts(self) -> set[str]:
        """Return the numbers that the account has at its bank, as its statements said."""
        return {told for one in self._notes(self._numbered)[0] if (told := _banks_account_in(one.description))}

    def empty_before(self) -> date | None:
        """Return the first day of the first statement, if that opened with nothing."""
        days = []
        for one in self._notes(self._numbered)[0]:
            if one.description.startswith(_EMPTY):
                with suppress(ValueError):  # somebody posted something else there
                    days.append(date.fromisoformat(one.description.removeprefix(_EMPTY)))
        return min(days, default=None)

    def keep_empty_before(self, day: date, ledger: int) -> None:
        """Keep it."""
        self._keep_told([f"{_EMPTY}{day}"], ledger)

    def _numbers(self) -> tuple[dict[bytes, Numbered], set[bytes]]:
        """Return the numbers kept, by the ids of the transfers that say so, and the ids of what was reversed."""
        kept, gone = self._notes(self._numbered)
        said = {bytes(one.transfer_id): _number_of(one.description) for one in kept}
        return {id: one for id, one in said.items() if one is not None}, gone

    def _notes(self, account: bytes) -> tuple[list[Entry], set[bytes]]:
        """Return what was said by transfers to an account and holds, and the ids of what was reversed."""
        if self._client.accounts([account]) == [None]:
            return [], set()
        found = list(self._client.statement(account, to_time=self._to_ns, page_entries=PAGE_ENTRIES))
        gone = {bytes(one.followed) for one in found if one.followed != NO_ID}
        return [one for one in found if one.side == Side.CREDIT and one.transfer_id not in gone], gone

    def keep_numbers(self, numbers: Iterable[Numbered], ledger: int) -> None:
        """Keep that statements were taken."""
        self._keep_told((f"{one.day} {one.number}" for one in sorted(numbers)), ledger)

    def keep_banks_account(self, number: str, ledger: int) -> None:
        """Keep which number the account has at its bank."""
        self._keep_told([_BANKS_ACCOUNT + number], ledger)

    def stated(self) -> list[tuple[bytes, Stated]]:
        """Return the balances that files stated, with the ids of these, as they were taken."""
        notes = self._notes(self._numbered)[0]
        return [(bytes(one.reference), told) for one in notes if (told := _stated_in(one.description))]

    def keep_stated(self, file: bytes, stated: Iterable[Stated], ledger: int) -> None:
        """Keep them."""
        notes = (" ".join([f"{_STATED}{one.day}", *(f"{number:d}" for number in one[1:])]) for one in stated)
        self._keep_told(notes, ledger, file)

    def forget_stated(self, file: bytes, ledger: int) -> None:
        """Keep them no more."""
        self._forget_told((one.transfer_id for one in self._notes(self._numbered)[0] if one.reference == file), ledger)

    def _keep_told(self, notes: Iterable[str], ledger: int, file: bytes = b"") -> None:
        account = Account(
            self._numbered, ledger, reference=self.account, description="which statements were taken", kept_by=KEPT_BY
        )
        _require_posted(self._client.create_accounts([account]).results())
        gone = self._notes(self._numbered)[1]
        for told in notes:
            id = unspent(custom(hashlib.sha256(_NUMBERED + self.account + file + told.encode()).digest()), gone)
            kept = Transfer(_banks(ledger), self._numbered, 1, ledger, id=id, reference=file or NO_ID, description=told)
            _require_posted([self._client.post_transfer(kept)])

    def forget_numbers(self, numbers: Collection[Numbered], ledger: int) -> None:
        """Keep it no more."""
        self._forget_told((id for id, one in self._numbers()[0].items() if one in numbers), ledger)

    def forget_banks_accounts(self, ledger: int) -> None:
        """Keep no number of the account, and no first day, any more: nothing of a bank is left."""
        notes = self._notes(self._numbered)[0]
        told = (one for one in notes if one.description.startswith((_BANKS_ACCOUNT, _EMPTY)))
        self._forget_told((one.transfer_id for one in told), ledger)

    def _forget_told(self, ids: Iterable[bytes], ledger: int) -> None:
        for id in ids:
            kept = Transfer(_banks(ledger), self._numbered, 1, ledger, id=id)
            _require_posted([self._client.post_transfer(_reversed(kept))])

    def files(self) -> Files:
        """Return the files that were taken, with the ids of their lines, as of the last time that `lines` was asked."""
        notes, order = self._notes(self._files)[0], list(self._order)
        places = {id: place for place, id in enumerate(order)}
        found: dict[bytes, set[bytes]] = defaultdict(set)
        for one in notes:
            with suppress(ValueError):  # somebody posted something else there
                found[bytes(one.reference)].update(lines_in_spans(one.description.split(), places, order))
        return {file: frozenset(lines) for file, lines in found.items()}

    def keep_file(self, file: bytes, lines: Collection[bytes], ledger: int) -> None:
        """Keep which lines a file told."""
        account = Account(
            self._files, ledger, reference=self.account, description="which lines each file told", kept_by=KEPT_BY
        )
        _require_posted(self._client.create_accounts([account]).results())
        gone, spans = self._notes(self._files)[1], list(spans_of(lines, self._order))
        made = []
        for start in range(0, len(spans), SPANS_TOLD_MAX):
            told = " ".join(spans[start : start + SPANS_TOLD_MAX])
            id = unspent(custom(hashlib.sha256(_FILED + self.account + file + told.encode()).digest()), gone)
            made.append(Transfer(_banks(ledger), self._files, 1, ledger, id=id, reference=file, description=told))
        for one in made:
            _require_posted([self._client.post_transfer(one)])

    def forget_file(self, file: bytes, ledger: int) -> None:
        """Keep it no more."""
        for id in (one.transfer_id for one in self._notes(self._files)[0] if one.reference == file):
            _require_posted(
                [self._client.post_transfer(_reversed(Transfer(_banks(ledger), self._files, 1, ledger, id=id)))]
            )

    def entries(self, from_ns: int = 0) -> Iterator[Columns]:
        """Yield the account's own entries, from a time of booking on."""
        return pages_of(self._read, self.account, from_ns, self._to_ns)

    def balance(self) -> int:
        """Return what the account has posted: credits less debits."""
        (found,) = self._client.balances([self.account])
        return 0 if found is None else found.credits_posted - found.debits_posted

    def turnover(self) -> int:
        """Return what all lines add up to without their signs."""
        (found,) = self._client.balances([self.statements])
        return 0 if found is None else found.credits_posted + found.debits_posted

    def version(self) -> tuple[object, ...]:
        """Return what changes with each entry, with each decision, and, in the last two places, with each file."""
        found = self._client.balances([self.account, self._accepted, self.statements, self._numbered])
        return tuple(None if one is None else (one.debits_posted, one.credits_posted) for one in found)

    def take(self, lines: Sequence[Stored], ledger: int) -> None:
        """Book lines in their order. The first one is answered before the others are sent: it may be the opening
        balance, without which no later file would fit."""
        other = self._other_side or self._find_other_side(ledger)
        start, size = 0, 1
        while start < len(lines):
            batch = [_transfer(one, self.statements, other, ledger) for one in lines[start : start + size]]
            _require_posted(self._client.post_batch(batch).results())
            start, size = start + size, BATCH_TRANSFERS
        self._order |= dict.fromkeys(one.id for one in lines)

    def _find_other_side(self, ledger: int) -> bytes:
        """Return the account that lines are booked against. It lives with the statements: a batch has an order only
        within a group, and what the bank's account held after each line tells where files begin.

        Of several, made at the same time, all take the first.
        """
        made = self._made_beside(ledger)
        if not made:
            about = f"the other side of what the bank says of {uuid.UUID(bytes=self.account)}"
            (id,) = self._client.ids_near(self.statements)
            account = Account(id, ledger, reference=self.statements, description=about, kept_by=KEPT_BY)
            _require_posted(self._client.create_accounts([account]).results())
            made = self._made_beside(ledger)
        self._other_side = min(made)[1]
        return self._other_side

    def _made_beside(self, ledger: int) -> list[tuple[int, bytes]]:
        found = self._client.find_accounts(ledger=ledger, reference=self.statements)
        return [(one.created_at, bytes(one.id)) for one in found]

    def take_back(self, lines: Sequence[Stored]) -> None:
        """Reverse lines, whatever they were booked against; a repetition changes nothing."""
        for start in range(0, len(lines), BATCH_TRANSFERS):
            found = self._client.transfers([one.id for one in lines[start : start + BATCH_TRANSFERS]])
            booked = (one.transfer for one in found if one is not None)
            _require_posted(self._client.post_batch([_reversed(one) for one in booked]).results())


def _banks(ledger: int) -> bytes:
    return id_of_name(f"banks of ledger {ledger}").bytes


def _transfer(line: Stored, statements: bytes, banks: bytes, ledger: int) -> Transfer:
    debit, credit = (banks, statements) if line.amount > 0 else (statements, banks)
    return Transfer(
        debit,
        credit,
        abs(line.amount),
        ledger,
        id=line.id,
        code=line.kind,
        reference=line.reference or bytes(16),
        description=line.description,
    )


def _reversed(transfer: Transfer) -> Transfer:
    """Return what takes a transfer back, once."""
    return transfer.reverse(id=custom(hashlib.sha256(_TAKEN_BACK + as_id(transfer.id)).digest()))


def _entry_of(description: str) -> bytes:
    """Return the entry that a line was said to be; empty where somebody posted something else there."""
    try:
        return uuid.UUID(description).bytes
    except ValueError:
        return b""


def _number_of(description: str) -> Numbered | None:
    """Return the number that is kept so; None where somebody posted something else there."""
    day, _, number = description.partition(" ")
    try:
        return Numbered(date.fromisoformat(day), int(number))
    except ValueError:
        return None


def _stated_in(description: str) -> Stated | None:
    """Return the balances that are kept so; None where something else is."""
    try:
        day, opening, closing, of_bank, is_whole = description.removeprefix(_STATED).split()
        return Stated(date.fromisoformat(day), int(opening), int(closing), of_bank == "1", is_whole == "1")
    except ValueError:
        return None


def _banks_account_in(description: str) -> str:
    """Return the number of an account that is kept so; empty where something else is."""
    return description.removeprefix(_BANKS_ACCOUNT) if description.startswith(_BANKS_ACCOUNT) else ""


def _stored(page: Columns) -> Iterator[Stored]:
    for place, (id, amount, code, key) in enumerate(zip(page.ids, page.amounts, page.codes, page.keys, strict=True)):
        yield Stored(id, amount, code, key if isinstance(key, str) else "", page.descriptions.get(place, ""))


def _require_posted(results: Sequence[Result]) -> None:
    for one in results:
        if not one.posted:
            raise Refused(f"the engine refused {IdBytes(one.id)} with {one.outcome.name}")


# What a repair posts: an ordinary transfer on our account that names what it repairs, and is posted once.

_REPAIR: Final = b"posting-engine repair\0"


class Settling(NamedTuple):
    """What is accepted to be some entries."""

    lines: list[bytes]
    """By ids: one, or several that add up to them only together."""
    rest: int
    """What the bank has more even then, minor units."""
    is_free: bool
    """Whether no other line is linked with the entries."""


def item_of(decision: Decision, lines: list[Stored], entries: Entries, id: bytes) -> Item | None:
    """Return what is open about a line or an entry; None if nothing is."""
    for one in decision.items():
        if id in (lines[place].id for place in one.lines) or id in (entries.id(place) for place in one.entries):
            return one
    return None


def better_accepted(
    decision: Decision, lines: Sequence[Stored], entries: Entries, item: Item
) -> tuple[bytes, list[bytes]] | None:
    """Return a line and the entries that it may be, by ids, where a repair may book again what is there; else None."""
    if item.lines and item.suggested:
        line, found = item.lines[0], [*item.entries, item.suggested[0]]
    elif item.suggested:
        line = item.suggested[0]
        linked = (place for one in decision.linked if line in one.lines for place in one.entries)
        found = [*linked, item.entries[0]]
    elif item.lines and (batch := lines[item.lines[0]].batch) in decision.sums:
        line = decision.sums[batch]
        found = list(decision.suggested.entries_for(line))[:1]
    elif (own := _summed(decision, item)) is not None:
        line, found = own.lines[0], [*own.entries, *own.together]
    else:
        return None
    return lines[line].id, [entries.id(place) for place in found]


def settled_by(
    decision: Decision, lines: Sequence[Stored], entries: Entries, line: bytes, found: Collection[bytes]
) -> Settling:
    """Return what comes of accepting that a line is some entries, all by ids."""
    items = [one for one in decision.linked if one.lines]
    places = {place for id in found for place in entries.places(id)[:1]}
    own = next((one for one in items if line in (lines[place].id for place in one.lines)), None)
    if own is None:  # a payout, which is settled
        return Settling([line], 0, is_free=True)
    holding = [one for one in items if one is not own and not places.isdisjoint(one.entries)]
    sharing = [one for one in items if one is not own and one not in holding and one.together == own.together != ()]
    rests = []
    for some in ([own], [own, *sharing]):
        linked = {place for one in (*some, *holding) for place in one.entries}
        rest = sum(one.difference for one in (*some, *holding)) - sum(entries.amounts[one] for one in places - linked)
        rests.append(Settling([line, *(lines[one.lines[0]].id for one in some[1:])], rest, not holding))
    return next((one for one in rests if not one.rest), rests[0])


def _summed(decision: Decision, item: Item) -> Item | None:
    """Return what is open about the line that an item makes up together with others: itself, or another one."""
    others = (line for entry in item.entries for line in decision.parts.get(entry, ()) if line not in item.lines)
    line = next(others, None)
    if line is None:
        return item if item.together else None
    return next(one for one in decision.linked if line in one.lines)


def reserved(holds: Iterable[StoredTransfer], account: bytes, comes_in: Side) -> Iterator[Open]:
    """Yield what the reservations of an account will move."""
    for one in holds:
        is_in = (as_id(one.transfer.debit) == account) == (comes_in is Side.DEBIT)
        reference = one.transfer.reference
        key = reference if isinstance(reference, str) else getattr(reference, "text", "") or as_id(reference)
        amount = one.remaining if is_in else -one.remaining
        yield Open("reservation", as_id(one.transfer.id), amount, key.casefold() if isinstance(key, str) else key)


def reserved_for(line: Stored, lacking: int, holds: Sequence[Open], *, free: Iterable[int]) -> list[bytes] | None:
    """Return the reservations that a line names, or that add up to what it lacks, by ids; None where they are too many
    to be certain that none do. free: the amounts of open entries, which may be the rest of a sum."""
    named = {*keys_of(line.reference), *keys_within(f"{line.reference} {line.text}", WORDS_MAX)}
    parts = [Part(0, one.amount, (place,)) for place, one in enumerate(holds)]
    found = [at for at, one in enumerate(holds) if one.amount * lacking > 0 and named & {one.id, one.reference}]
    if parts and not found:
        sums, posted = Sums(parts), (Part(0, amount, ()) for amount in free)
        summed = sums.of_any_day(lacking) or EverySum(parts).of(lacking)
        if not summed and (short := sums.nearly(lacking, 0)):
            summed = None if sums.is_crowded(lacking, 0) else short
        if summed == ():
            summed = EverySum([*parts, *posted]).of(lacking)
        if summed is None:
            return None
        found = [place for one in summed for place in one.places]
    return [holds[place].id for place in found]


def with_free_id(client: Client, repair: Transfer, entries: Entries) -> Transfer:
    """Return a repair under the first of its ids that was neither refused nor undone: all who ask find the same."""
    id, spent = as_id(repair.id), _undone(entries)
    while (before := client.transfers([id])[0]) is not None and before.outcome > TOOK_EFFECT_MAX:
        spent.add(id)
        id = unspent(id, spent)
    return replace(repair, id=id)


def is_tolerated(item: Item, lines: Sequence[Stored], entries: Entries, tolerance: int) -> bool:
    """Whether a difference is booked unasked: up to a tolerance, minor units, unless the money went the other way, or
    somebody has reversed its repair."""
    if item.state is not State.AMOUNT_DIFFERS or abs(item.difference) > tolerance:
        return False
    ours = sum(entries.amounts[place] for place in item.entries)
    repairs = {entries.id(place) for line in item.lines for place in entries.places(lines[line].id)}
    return ours * (ours + item.difference) >= 0 and not (repairs and repairs & _undone(entries))


def _undone(entries: Entries) -> set[bytes]:
    return {*entries.followed.values(), *(entries.id(named) for _, named in entries.followers())}


def knows(lines: list[Stored], entries: Entries, id: bytes) -> bool:
    """Whether there is a line or an entry of this id."""
    return id in entries or any(one.id == id for one in lines)


def repair_of(
    item: Item, lines: list[Stored], entries: Entries, accounts: tuple[bytes, bytes], ledger: int, comes_in: Side
) -> Transfer:
    """Return the transfer that makes an item add up. Its reference is the line's id, or the entry's where no line is.
    After an earlier repair was reversed, or repaired, it is another one.

    accounts: ours, and the one that takes the difference.
    """
    ids = [*(lines[place].id for place in item.lines), *(entries.id(place) for place in item.entries)]
    ours, other = accounts
    is_debit = (item.difference > 0) == (comes_in is Side.DEBIT)
    debit, credit = (ours, other) if is_debit else (other, ours)
    id = custom(hashlib.sha256(_REPAIR + str(item.difference).encode() + b"".join(ids)).digest())
    told = " ".join(filter(None, (lines[place].description for place in item.lines)))
    return Transfer(
        debit,
        credit,
        abs(item.difference),
        ledger,
        id=unspent(id, _undone(entries)),
        reference=ids[0],
        description=fitted(f"{REPAIR}{item.state.value}: {told}" if told else f"{REPAIR}{item.state.value}"),
    )
