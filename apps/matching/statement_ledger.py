"""The statement ledger, which stores each statement line exactly once as a transfer, and the construction of
repairs.
"""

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
"""Transfers per batch, small enough to fit into one request together with their texts."""
KEPT_BY: Final = "match"
"""The `kept_by` value that marks the statement ledger's accounts as owned by `match`."""
_ACCEPTED: Final = b"posting-engine accepted\0"
_TAKEN_BACK: Final = b"posting-engine taken back\0"
_NUMBERED: Final = b"posting-engine number of a statement\0"
_FILED: Final = b"posting-engine lines of a file\0"
SPANS_TOLD_MAX: Final = 5
"""Most ranges of line ids that are stored in one transfer's description."""
LEDGER_SUFFIX: Final = "-STATEMENTS"
_BANKS_ACCOUNT: Final = "account "
"""Prefix of the note that stores the account's number at the bank."""
_EMPTY: Final = "nothing before "
"""Prefix of the note that stores the date of a zero opening balance.

A line cannot store it, because it has no amount.
"""
_STATED: Final = "balances "
"""Prefix of the note that stores a file's opening and closing balance for one day."""
_TURNED: Final = "money comes in on the other side"
"""The note that is present while the money-in side is the opposite of the side chosen at the first import."""
_CODES: Final = {Side.DEBIT: 0, Side.CREDIT: 1}
"""The `code` of a statement account, by the side of our account on which money comes in."""


class _Said(NamedTuple):
    """A user's stored decision that a line and an entry are the same payment."""

    id: bytes
    """The id of the transfer that records the decision."""
    line: bytes
    entry: bytes


def is_of_statements(ledger: str) -> bool:
    """Return whether the ledger code names a statement ledger rather than one of the user's own ledgers."""
    return ledger.endswith(LEDGER_SUFFIX)


class Books:
    """Reads and writes everything that matching stores for one account: lines, accepted matches and notes.

    A note is a transfer of one minor unit whose description records a fact. Reversing the transfer deletes the note.
    """

    def __init__(self, client: Client, account: bytes, read: ReadPage, until_ns: int = 0) -> None:
        """Derive the ids of the helper accounts.

        `read_page` fetches a page of entries. `until_ns` reads the state as of that time, or the current state if it is
        0.
        """
        self._client, self.account, self._read = client, account, read
        self._to_ns = until_ns and until_ns + 1
        self.statements = id_of_name(f"statements of {uuid.UUID(bytes=account)}").bytes
        """The account whose entries are the statement lines, with the bank's signs.

        Without provider lines, its balance is the bank's.
        """
        self._accepted = id_of_name(f"accepted for {uuid.UUID(bytes=account)}").bytes
        """The account whose notes each record that a line and an entry are the same payment."""
        self._numbered = id_of_name(f"numbers of statements of {uuid.UUID(bytes=account)}").bytes
        """The account whose notes record imported statement numbers, stated balances and the bank account number."""
        self._files = id_of_name(f"files of statements of {uuid.UUID(bytes=account)}").bytes
        """The account whose notes record which lines each imported file contains."""
        self._other_side = b""
        """The account that new lines are posted against, or empty until it has been looked up."""
        self._order: dict[bytes, None] = {}
        """The ids of all lines in posting order, including withdrawn lines."""
        self.gone: dict[bytes, Stored] = {}
        """Withdrawn lines by id, as of the last call to `load_lines`."""

    def kept_side(self) -> Side | None:
        """Return the side of our account on which money comes in, or None before the first import."""
        (account,) = self._client.accounts([self.statements])
        if account is None:
            return None
        return Side.CREDIT if (account.code == _CODES[Side.CREDIT]) != bool(self._turned()) else Side.DEBIT

    def _turned(self) -> list[bytes]:
        return [note.transfer_id for note in self._notes(self._numbered)[0] if note.description == _TURNED]

    def keep_side(self, comes_in: Side, ledger: int) -> None:
        """Store the side on which money comes in. Repeating the call changes nothing."""
        flip_notes = self._turned()
        if self.kept_side() is not comes_in:
            self._forget_told(flip_notes, ledger)
            self._keep_told([] if flip_notes else [_TURNED], ledger)

    def ledger(self) -> int | None:
        """Return the number of the statement ledger, or None before the first import."""
        (account,) = self._client.accounts([self.statements])
        return None if account is None else account.ledger

    def open(self, ledger: int, comes_in: Side) -> None:
        """Create the accounts that lines and decisions are posted to. Repeating the call changes nothing.

        `money_in_side` is the side of our account on which money comes in.
        """
        description = f"what the bank says of {uuid.UUID(bytes=self.account)}"
        accounts = [
            Account(
                self.statements,
                ledger,
                code=_CODES[comes_in],
                reference=self.account,
                description=description,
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
        _require_posted(self._client.create_accounts(accounts).results())

    def lines(self) -> list[Stored]:
        """Return all imported lines that have not been reversed."""
        if self.ledger() is None:
            return []
        lines_by_id, reversed_amounts = dict[bytes, Stored](), Counter[bytes]()
        for page in pages_of(self._read, self.statements, to_ns=self._to_ns):
            for index, line in enumerate(_stored(page)):
                if (original_id := page.followed.get(index)) in lines_by_id:
                    reversed_amounts[original_id] += abs(line.amount)
                elif line.is_dated:
                    lines_by_id[line.id] = line
        self._order = dict.fromkeys(lines_by_id)
        self.gone = {
            id: lines_by_id[id] for id, amount in reversed_amounts.items() if amount >= abs(lines_by_id[id].amount)
        }
        return with_earlier((line for line in lines_by_id.values() if line.id not in self.gone), self.gone)

    def accept(
        self, line: bytes, entries: Sequence[bytes], ledger: int, earlier: Collection[bytes] = ()
    ) -> list[bytes]:
        """Record that the line is the same payment as these entries, or a part of them, replacing any earlier decision.

        Return the ids of the transfers that record the decision. Repeating the call changes nothing. `previous_ids` are
        the ids that the line had in earlier imports.
        """
        matches, reversed_ids = self._said()
        previous_matches = {match.entry: match for match in matches if match.line == line or match.line in earlier}
        transfers = []
        for entry in entries:
            id = unspent(custom(hashlib.sha256(_ACCEPTED + line + entry).digest()), reversed_ids)
            description = str(uuid.UUID(bytes=entry))
            transfers.append(
                Transfer(_banks(ledger), self._accepted, 1, ledger, id=id, reference=line, description=description)
            )
        for match in (note for entry, note in previous_matches.items() if entry not in entries):
            note_transfer = Transfer(_banks(ledger), self._accepted, 1, ledger, id=match.id)
            transfers.append(_reversed(note_transfer))
        for transfer in transfers:
            _require_posted([self._client.post_transfer(transfer)])
        return [as_id(posted.id) for posted in transfers[: len(entries)]]

    def accepted(self) -> list[tuple[bytes, bytes]]:
        """Return the (line id, entry id) pairs that users accepted and have not reversed."""
        return [(match.line, match.entry) for match in self._said()[0]]

    def _said(self) -> tuple[list[_Said], set[bytes]]:
        """Return the accepted matches that are in force, and the ids of those that were reversed."""
        notes, reversed_ids = self._notes(self._accepted)
        matches = (_Said(bytes(note.transfer_id), bytes(note.reference), _entry_of(note.description)) for note in notes)
        return [match for match in matches if match.entry], reversed_ids

    def numbers(self) -> set[Numbered]:
        """Return the numbers of the imported bank statements."""
        return set(self._numbers()[0].values())

    def banks_accounts(self) -> set[str]:
        """Return the bank account numbers that appeared in the imported statements."""
        return {number for note in self._notes(self._numbered)[0] if (number := _banks_account_in(note.description))}

    def empty_before(self) -> date | None:
        """Return the first day of the first statement if its opening balance was zero, and None otherwise."""
        days = []
        for note in self._notes(self._numbered)[0]:
            if note.description.startswith(_EMPTY):
                with suppress(ValueError):  # Ignore a transfer that was posted by hand.
                    days.append(date.fromisoformat(note.description.removeprefix(_EMPTY)))
        return min(days, default=None)

    def keep_empty_before(self, day: date, ledger: int) -> None:
        """Record that the bank account's balance was zero before this day."""
        self._keep_told([f"{_EMPTY}{day}"], ledger)

    def _numbers(self) -> tuple[dict[bytes, Numbered], set[bytes]]:
        """Return the stored statement numbers by the id of their note, and the ids of reversed notes."""
        notes, reversed_ids = self._notes(self._numbered)
        numbers = {bytes(note.transfer_id): _number_of(note.description) for note in notes}
        return {id: number for id, number in numbers.items() if number is not None}, reversed_ids

    def _notes(self, account: bytes) -> tuple[list[Entry], set[bytes]]:
        """Return the account's notes that are in force, and the ids of reversed notes."""
        if self._client.accounts([account]) == [None]:
            return [], set()
        entries = list(self._client.statement(account, to_time=self._to_ns, page_entries=PAGE_ENTRIES))
        reversed_ids = {bytes(entry.followed) for entry in entries if entry.followed != NO_ID}
        return [
            entry for entry in entries if entry.side == Side.CREDIT and entry.transfer_id not in reversed_ids
        ], reversed_ids

    def keep_numbers(self, numbers: Iterable[Numbered], ledger: int) -> None:
        """Record that the statements with these numbers were imported."""
        self._keep_told((f"{statement.day} {statement.number}" for statement in sorted(numbers)), ledger)

    def keep_banks_account(self, number: str, ledger: int) -> None:
        """Record the account's number at the bank."""
        self._keep_told([_BANKS_ACCOUNT + number], ledger)

    def stated(self) -> list[tuple[bytes, Stated]]:
        """Return the daily balances that files stated, each with its file's id, in import order."""
        notes = self._notes(self._numbered)[0]
        return [(bytes(note.reference), balances) for note in notes if (balances := _stated_in(note.description))]

    def keep_stated(self, file: bytes, stated: Iterable[Stated], ledger: int) -> None:
        """Record the daily balances that a file states."""
        notes = (
            " ".join([f"{_STATED}{balances.day}", *(f"{number:d}" for number in balances[1:])]) for balances in stated
        )
        self._keep_told(notes, ledger, file)

    def forget_stated(self, file: bytes, ledger: int) -> None:
        """Delete the daily balances that were recorded for a file."""
        self._forget_told(
            (note.transfer_id for note in self._notes(self._numbered)[0] if note.reference == file), ledger
        )

    def _keep_told(self, notes: Iterable[str], ledger: int, file: bytes = b"") -> None:
        account = Account(
            self._numbered, ledger, reference=self.account, description="which statements were taken", kept_by=KEPT_BY
        )
        _require_posted(self._client.create_accounts([account]).results())
        reversed_ids = self._notes(self._numbered)[1]
        for description in notes:
            id = unspent(
                custom(hashlib.sha256(_NUMBERED + self.account + file + description.encode()).digest()), reversed_ids
            )
            note_transfer = Transfer(
                _banks(ledger), self._numbered, 1, ledger, id=id, reference=file or NO_ID, description=description
            )
            _require_posted([self._client.post_transfer(note_transfer)])

    def forget_numbers(self, numbers: Collection[Numbered], ledger: int) -> None:
        """Delete the records of these statement numbers."""
        self._forget_told((id for id, number in self._numbers()[0].items() if number in numbers), ledger)

    def forget_banks_accounts(self, ledger: int) -> None:
        """Delete the stored bank account numbers and the zero-balance date.

        Call this after the last bank line is withdrawn.
        """
        notes = self._notes(self._numbered)[0]
        bank_notes = (note for note in notes if note.description.startswith((_BANKS_ACCOUNT, _EMPTY)))
        self._forget_told((note.transfer_id for note in bank_notes), ledger)

    def _forget_told(self, ids: Iterable[bytes], ledger: int) -> None:
        for id in ids:
            note_transfer = Transfer(_banks(ledger), self._numbered, 1, ledger, id=id)
            _require_posted([self._client.post_transfer(_reversed(note_transfer))])

    def files(self) -> Files:
        """Return the line ids of each imported file, as of the last call to `load_lines`."""
        notes, order = self._notes(self._files)[0], list(self._order)
        index_by_id = {id: index for index, id in enumerate(order)}
        lines_by_file: dict[bytes, set[bytes]] = defaultdict(set)
        for note in notes:
            with suppress(ValueError):  # Ignore a transfer that was posted by hand.
                lines_by_file[bytes(note.reference)].update(
                    lines_in_spans(note.description.split(), index_by_id, order)
                )
        return {file: frozenset(lines) for file, lines in lines_by_file.items()}

    def keep_file(self, file: bytes, lines: Collection[bytes], ledger: int) -> None:
        """Record which lines a file contains."""
        account = Account(
            self._files, ledger, reference=self.account, description="which lines each file told", kept_by=KEPT_BY
        )
        _require_posted(self._client.create_accounts([account]).results())
        reversed_ids, spans = self._notes(self._files)[1], list(spans_of(lines, self._order))
        transfers = []
        for start in range(0, len(spans), SPANS_TOLD_MAX):
            description = " ".join(spans[start : start + SPANS_TOLD_MAX])
            id = unspent(
                custom(hashlib.sha256(_FILED + self.account + file + description.encode()).digest()), reversed_ids
            )
            transfers.append(
                Transfer(_banks(ledger), self._files, 1, ledger, id=id, reference=file, description=description)
            )
        for transfer in transfers:
            _require_posted([self._client.post_transfer(transfer)])

    def forget_file(self, file: bytes, ledger: int) -> None:
        """Delete the record of which lines a file contains."""
        for id in (note.transfer_id for note in self._notes(self._files)[0] if note.reference == file):
            _require_posted(
                [self._client.post_transfer(_reversed(Transfer(_banks(ledger), self._files, 1, ledger, id=id)))]
            )

    def entries(self, from_ns: int = 0) -> Iterator[Columns]:
        """Yield pages of our account's entries that were posted at or after `from_ns`."""
        return pages_of(self._read, self.account, from_ns, self._to_ns)

    def balance(self) -> int:
        """Return our account's posted credits minus its posted debits."""
        (balance,) = self._client.balances([self.account])
        return 0 if balance is None else balance.credits_posted - balance.debits_posted

    def turnover(self) -> int:
        """Return the sum of the absolute amounts of all lines."""
        (balance,) = self._client.balances([self.statements])
        return 0 if balance is None else balance.credits_posted + balance.debits_posted

    def version(self) -> tuple[object, ...]:
        """Return a value that changes with each new entry, accepted match or file.

        Only the last two elements change with a file.
        """
        balances = self._client.balances([self.account, self._accepted, self.statements, self._numbered])
        return tuple(
            None if balance is None else (balance.debits_posted, balance.credits_posted) for balance in balances
        )

    def take(self, lines: Sequence[Stored], ledger: int) -> None:
        """Post the lines in order.

        The first line is acknowledged before the others are sent, because it may be the opening balance, without which
        no later file would fit.
        """
        counter_account = self._other_side or self._find_other_side(ledger)
        start, size = 0, 1
        while start < len(lines):
            batch = [_transfer(line, self.statements, counter_account, ledger) for line in lines[start : start + size]]
            _require_posted(self._client.post_batch(batch).results())
            start, size = start + size, BATCH_TRANSFERS
        self._order |= dict.fromkeys(line.id for line in lines)

    def _find_other_side(self, ledger: int) -> bytes:
        """Return the account that lines are posted against, creating it if necessary.

        The account is in the same group as the statement account, because a batch keeps its order only within a group,
        and the running balance after each line shows where files begin. If several processes create such an account at
        once, all of them use the oldest.
        """
        candidates = self._made_beside(ledger)
        if not candidates:
            description = f"the other side of what the bank says of {uuid.UUID(bytes=self.account)}"
            (id,) = self._client.ids_near(self.statements)
            account = Account(id, ledger, reference=self.statements, description=description, kept_by=KEPT_BY)
            _require_posted(self._client.create_accounts([account]).results())
            candidates = self._made_beside(ledger)
        self._other_side = min(candidates)[1]
        return self._other_side

    def _made_beside(self, ledger: int) -> list[tuple[int, bytes]]:
        accounts = self._client.find_accounts(ledger=ledger, reference=self.statements)
        return [(account.created_at, bytes(account.id)) for account in accounts]

    def take_back(self, lines: Sequence[Stored]) -> None:
        """Reverse the lines, whichever account they were posted against. Repeating the call changes nothing."""
        for start in range(0, len(lines), BATCH_TRANSFERS):
            records = self._client.transfers([line.id for line in lines[start : start + BATCH_TRANSFERS]])
            booked = (record.transfer for record in records if record is not None)
            _require_posted(self._client.post_batch([_reversed(transfer) for transfer in booked]).results())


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
    """Return the reversal of a transfer. Its id is derived from the transfer's id, so that it posts only once."""
    return transfer.reverse(id=custom(hashlib.sha256(_TAKEN_BACK + as_id(transfer.id)).digest()))


def _entry_of(description: str) -> bytes:
    """Parse the entry id in an accepted match's description. Return empty bytes for any other text."""
    try:
        return uuid.UUID(description).bytes
    except ValueError:
        return b""


def _number_of(description: str) -> Numbered | None:
    """Parse a statement number note. Return None for any other text."""
    day, _, number = description.partition(" ")
    try:
        return Numbered(date.fromisoformat(day), int(number))
    except ValueError:
        return None


def _stated_in(description: str) -> Stated | None:
    """Parse a daily balances note. Return None for any other text."""
    try:
        day, opening, closing, of_bank, is_whole = description.removeprefix(_STATED).split()
        return Stated(date.fromisoformat(day), int(opening), int(closing), of_bank == "1", is_whole == "1")
    except ValueError:
        return None


def _banks_account_in(description: str) -> str:
    """Parse a bank account number note. Return an empty string for any other text."""
    return description.removeprefix(_BANKS_ACCOUNT) if description.startswith(_BANKS_ACCOUNT) else ""


def _stored(page: Columns) -> Iterator[Stored]:
    for index, (id, amount, code, key) in enumerate(zip(page.ids, page.amounts, page.codes, page.keys, strict=True)):
        yield Stored(id, amount, code, key if isinstance(key, str) else "", page.descriptions.get(index, ""))


def _require_posted(results: Sequence[Result]) -> None:
    for result in results:
        if not result.posted:
            raise Refused(f"the engine refused {IdBytes(result.id)} with {result.outcome.name}")


# A repair is an ordinary transfer on our account. Its reference names the repaired item, and its id is derived from the
# item, so that it posts only once.

_REPAIR: Final = b"posting-engine repair\0"


class Settling(NamedTuple):
    """The predicted result of accepting that a line is the same payment as some entries."""

    lines: list[bytes]
    """The id of the line, followed by the ids of any other lines that are needed to add up to the entries."""
    rest: int
    """The bank's amount minus our amount after the match is accepted, in minor units."""
    is_free: bool
    """Whether no other line is linked to the entries."""


def item_of(decision: Decision, lines: list[Stored], entries: Entries, id: bytes) -> Item | None:
    """Return the open item that contains the line or entry with this id, or None if there is none."""
    for item in decision.items():
        if id in (lines[index].id for index in item.lines) or id in (entries.id(index) for index in item.entries):
            return item
    return None


def better_accepted(
    decision: Decision, lines: Sequence[Stored], entries: Entries, item: Item
) -> tuple[bytes, list[bytes]] | None:
    """Return a line id and entry ids to accept instead of repairing the item, or None if there is no such suggestion.

    A repair of such an item could book money that is already booked.
    """
    if item.lines and item.suggested:
        line, entry_indexes = item.lines[0], [*item.entries, item.suggested[0]]
    elif item.suggested:
        line = item.suggested[0]
        linked = (
            index for linked_item in decision.linked if line in linked_item.lines for index in linked_item.entries
        )
        entry_indexes = [*linked, item.entries[0]]
    elif item.lines and (batch := lines[item.lines[0]].batch) in decision.sums:
        line = decision.sums[batch]
        entry_indexes = list(decision.suggested.entries_for(line))[:1]
    elif (sum_item := _summed(decision, item)) is not None:
        line, entry_indexes = sum_item.lines[0], [*sum_item.entries, *sum_item.together]
    else:
        return None
    return lines[line].id, [entries.id(index) for index in entry_indexes]


def settled_by(
    decision: Decision, lines: Sequence[Stored], entries: Entries, line: bytes, found: Collection[bytes]
) -> Settling:
    """Predict the result of accepting that a line is the same payment as some entries. All arguments are ids."""
    items = [item for item in decision.linked if item.lines]
    entry_indexes = {index for id in found for index in entries.places(id)[:1]}
    line_item = next((item for item in items if line in (lines[index].id for index in item.lines)), None)
    if line_item is None:  # The line is a payout that is already settled.
        return Settling([line], 0, is_free=True)
    holding = [item for item in items if item is not line_item and not entry_indexes.isdisjoint(item.entries)]
    sharing = [
        item
        for item in items
        if item is not line_item and item not in holding and item.together == line_item.together != ()
    ]
    previews = []
    for combined in ([line_item], [line_item, *sharing]):
        linked = {index for item in (*combined, *holding) for index in item.entries}
        remaining = sum(note.difference for note in (*combined, *holding)) - sum(
            entries.amounts[note] for note in entry_indexes - linked
        )
        previews.append(Settling([line, *(lines[item.lines[0]].id for item in combined[1:])], remaining, not holding))
    return next((preview for preview in previews if not preview.rest), previews[0])


def _summed(decision: Decision, item: Item) -> Item | None:
    """Return the item of the line that this item helps to add up to. That may be the item itself, or None."""
    others = (line for entry in item.entries for line in decision.parts.get(entry, ()) if line not in item.lines)
    line = next(others, None)
    if line is None:
        return item if item.together else None
    return next(linked_item for linked_item in decision.linked if line in linked_item.lines)


def reserved(holds: Iterable[StoredTransfer], account: bytes, comes_in: Side) -> Iterator[Open]:
    """Yield the amount that each open reservation on the account will move."""
    for reservation in holds:
        is_incoming = (as_id(reservation.transfer.debit) == account) == (comes_in is Side.DEBIT)
        reference = reservation.transfer.reference
        key = reference if isinstance(reference, str) else getattr(reference, "text", "") or as_id(reference)
        amount = reservation.remaining if is_incoming else -reservation.remaining
        yield Open(
            "reservation", as_id(reservation.transfer.id), amount, key.casefold() if isinstance(key, str) else key
        )


def reserved_for(line: Stored, lacking: int, holds: Sequence[Open], *, free: Iterable[int]) -> list[bytes] | None:
    """Return the ids of the reservations that the line refers to, or that add up to its missing amount.

    Return None if there are too many reservations to rule that out. `free_amounts` are the amounts of open entries,
    which may supply the remainder of a sum.
    """
    line_keys = {*keys_of(line.reference), *keys_within(f"{line.reference} {line.text}", WORDS_MAX)}
    parts = [Part(0, reservation.amount, (index,)) for index, reservation in enumerate(holds)]
    indexes = [
        position
        for position, reservation in enumerate(holds)
        if reservation.amount * lacking > 0 and line_keys & {reservation.id, reservation.reference}
    ]
    if parts and not indexes:
        sums, posted = Sums(parts), (Part(0, amount, ()) for amount in free)
        summed = sums.of_any_day(lacking) or EverySum(parts).of(lacking)
        if not summed and (near_match := sums.nearly(lacking, 0)):
            summed = None if sums.is_crowded(lacking, 0) else near_match
        if summed == ():
            summed = EverySum([*parts, *posted]).of(lacking)
        if summed is None:
            return None
        indexes = [index for part in summed for index in part.places]
    return [holds[index].id for index in indexes]


def with_free_id(client: Client, repair: Transfer, entries: Entries) -> Transfer:
    """Return the repair with the first of its derived ids that was neither refused nor reversed.

    Every caller finds the same id.
    """
    id, spent_ids = as_id(repair.id), _undone(entries)
    while (existing := client.transfers([id])[0]) is not None and existing.outcome > TOOK_EFFECT_MAX:
        spent_ids.add(id)
        id = unspent(id, spent_ids)
    return replace(repair, id=id)


def is_tolerated(item: Item, lines: Sequence[Stored], entries: Entries, tolerance: int) -> bool:
    """Return whether the item's difference may be repaired automatically.

    The difference must be at most `tolerance` minor units, the money must have moved in the same direction on both
    sides, and no earlier repair of the item may have been reversed.
    """
    if item.state is not State.AMOUNT_DIFFERS or abs(item.difference) > tolerance:
        return False
    our_amount = sum(entries.amounts[index] for index in item.entries)
    repairs = {entries.id(index) for line in item.lines for index in entries.places(lines[line].id)}
    return our_amount * (our_amount + item.difference) >= 0 and not (repairs and repairs & _undone(entries))


def _undone(entries: Entries) -> set[bytes]:
    return {*entries.followed.values(), *(entries.id(named) for _, named in entries.followers())}


def knows(lines: list[Stored], entries: Entries, id: bytes) -> bool:
    """Return whether a line or an entry has this id."""
    return id in entries or any(line.id == id for line in lines)


def repair_of(
    item: Item, lines: list[Stored], entries: Entries, accounts: tuple[bytes, bytes], ledger: int, comes_in: Side
) -> Transfer:
    """Build the transfer that posts an item's difference.

    Its reference is the line's id, or the entry's id if the item has no line. It gets a new id if an earlier repair was
    reversed or was itself repaired. `accounts` holds our account and the account that takes the difference.
    """
    ids = [*(lines[index].id for index in item.lines), *(entries.id(index) for index in item.entries)]
    our_account, other_account = accounts
    is_debit = (item.difference > 0) == (comes_in is Side.DEBIT)
    debit, credit = (our_account, other_account) if is_debit else (other_account, our_account)
    id = custom(hashlib.sha256(_REPAIR + str(item.difference).encode() + b"".join(ids)).digest())
    description = " ".join(filter(None, (lines[index].description for index in item.lines)))
    return Transfer(
        debit,
        credit,
        abs(item.difference),
        ledger,
        id=unspent(id, _undone(entries)),
        reference=ids[0],
        description=fitted(
            f"{REPAIR}{item.state.value}: {description}" if description else f"{REPAIR}{item.state.value}"
        ),
    )
