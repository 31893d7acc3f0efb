"""Stores each imported bank statement line exactly once, as a transfer in a separate statement ledger, and builds the
transfers that correct discrepancies.
"""

import hashlib
import uuid
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date
from itertools import batched
from typing import Final, NamedTuple

from apps.matching.deduplicate import LineIdsByFile, decode_spans, encode_spans
from apps.matching.entries import (
    EPOCH_DAY,
    NS_PER_DAY,
    PAGE_ENTRIES,
    REFERENCE_WORDS_MAX,
    REPAIR_PREFIX,
    EntryPage,
    EntryTable,
    ReadPage,
    derive_reference_keys,
    extract_text_keys,
    read_entry_pages,
)
from apps.matching.lines import DayBalances, StoredLine, attach_previous_ids, first_unspent_id
from apps.matching.matcher import MatchResult, MatchState, OpenItem
from apps.matching.ordering import StatementNumber
from apps.matching.redacted_lines import DayRanges, describe_redacted
from apps.matching.repair_checks import OpenAmount
from apps.matching.suggestions import ExhaustiveSumSearch, SumSearch, SumTerm
from operations.files.errors import MatchingError
from postingengine import Account, Client, Entry, Result, Side, StoredTransfer, Transfer, id_of_name
from postingengine.accounts import AccountState
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID, as_id, custom
from postingengine.results import TOOK_EFFECT_MAX
from postingengine.texts import fitted

BATCH_TRANSFERS: Final = 1500
"""Number of transfers per posted batch, small enough to fit into one request together with their descriptions and text
references.
"""
ACCOUNT_OWNER: Final = "match"
"""The `kept_by` value that marks the statement ledger's accounts as owned by `match`."""
_ACCEPTED_HASH_PREFIX: Final = b"posting-engine accepted\0"
_REVERSAL_HASH_PREFIX: Final = b"posting-engine taken back\0"
_NOTE_HASH_PREFIX: Final = b"posting-engine number of a statement\0"
_FILE_NOTE_HASH_PREFIX: Final = b"posting-engine lines of a file\0"
SPANS_PER_NOTE_MAX: Final = 5
"""The maximum number of id ranges in the description of one metadata transfer.

These ranges record which statement lines an imported file contains.
"""
_BANK_ACCOUNT_NOTE_PREFIX: Final = "account "
"""Description prefix of the metadata transfer that stores the account's number at the bank."""
_ZERO_BALANCE_NOTE_PREFIX: Final = "nothing before "
"""Description prefix of the metadata transfer that stores the date of a zero opening balance.

That balance cannot be stored as a statement line, because a transfer needs an amount.
"""
_BALANCES_NOTE_PREFIX: Final = "balances "
"""Description prefix of the metadata transfer that stores a statement file's opening and closing balance for
one day.
"""
_SIDE_FLIPPED_NOTE: Final = "money comes in on the other side"
"""Description of the metadata transfer that records a changed `--money-in` setting.

While it is in force, money comes in on the opposite side (debit or credit) from the one chosen at the first import.
"""
_CODE_BY_MONEY_IN_SIDE: Final = {Side.DEBIT: 0, Side.CREDIT: 1}
"""The `code` of the account that stores the statement lines, keyed by the side (debit or credit) on which the
reconciled account receives money.
"""


class _AcceptedMatch(NamedTuple):
    """A user's stored decision that a statement line and a ledger entry are the same payment."""

    id: bytes
    """The id of the transfer that records the decision."""
    line: bytes
    entry: bytes


class StatementLedger:
    """Reads and writes the reconciliation data of one account: imported statement lines, matches that users accepted,
    and metadata notes.

    A note is a transfer of one minor unit whose description records a fact. Reversing the transfer deletes the note.
    """

    def __init__(self, client: Client, account: bytes, read_page: ReadPage, until_ns: int = 0, owner: str = "") -> None:
        """Derive the ids of the internal accounts in which imported statement lines and their metadata are recorded.

        `read_page` fetches a page of entries. `until_ns` reads the state as of that time, or the current state if it is
        0. `owner` becomes the owner of the internal accounts, unless they exist.
        """
        self._client, self.account, self._read_page, self._owner = client, account, read_page, owner
        self._to_ns = until_ns and until_ns + 1
        self.statements = id_of_name(f"statements of {uuid.UUID(bytes=account)}").bytes
        """The id of the internal account whose entries are the imported statement lines, with the bank's signs.

        Its balance equals the bank balance, unless it also holds lines from a payment provider.
        """
        self._matches_account = id_of_name(f"accepted for {uuid.UUID(bytes=account)}").bytes
        """The id of the internal account whose transfers each record that a statement line and a ledger entry are the
        same payment.
        """
        self._notes_account = id_of_name(f"numbers of statements of {uuid.UUID(bytes=account)}").bytes
        """The id of the internal account whose transfers record imported statement numbers, reported balances and the
        bank account number.
        """
        self._files_account = id_of_name(f"files of statements of {uuid.UUID(bytes=account)}").bytes
        """The id of the internal account whose transfers record which statement lines each imported file contains."""
        self._counter_account = b""
        """The id of the contra account for the transfers that store statement lines, or empty until it has been looked
        up.
        """
        self._posting_order: dict[bytes, None] = {}
        """The ids of all imported statement lines in posting order, including withdrawn lines."""
        self.withdrawn: dict[bytes, StoredLine] = {}
        """The statement lines whose import was undone, keyed by id, as of the last call to `load_lines`."""
        self.redacted: DayRanges = {}
        """The possible dates of the redacted statement lines, as of the last call to `load_lines`."""

    def _load_statements_account(self) -> AccountState | None:
        (account,) = self._client.accounts([self.statements])
        if account is not None:
            self._owner = account.owner
        return account

    def load_money_in_side(self) -> Side | None:
        """Return the side (debit or credit) on which the reconciled account receives money, or None before the first
        import.
        """
        account = self._load_statements_account()
        if account is None:
            return None
        was_credit = account.code == _CODE_BY_MONEY_IN_SIDE[Side.CREDIT]
        return Side.CREDIT if was_credit != bool(self._load_flip_notes()) else Side.DEBIT

    def _load_flip_notes(self) -> list[bytes]:
        return [
            note.transfer_id
            for note in self._load_notes(self._notes_account)[0]
            if note.description == _SIDE_FLIPPED_NOTE
        ]

    def save_money_in_side(self, money_in_side: Side, ledger: int) -> None:
        """Store the side (debit or credit) on which the reconciled account receives money.

        Repeating the call changes nothing.
        """
        flip_notes = self._load_flip_notes()
        if self.load_money_in_side() is not money_in_side:
            self._delete_notes(self._notes_account, flip_notes, ledger)
            self._save_notes([] if flip_notes else [_SIDE_FLIPPED_NOTE], ledger)

    def load_ledger_number(self) -> int | None:
        """Return the number of the internal ledger that stores imported statement lines, or None before the first
        import.
        """
        account = self._load_statements_account()
        return None if account is None else account.ledger

    def create_accounts(self, ledger: int, money_in_side: Side) -> None:
        """Create the internal accounts that store statement lines and accepted matches. Repeating the call changes
        nothing.

        `money_in_side` is the side of our account on which money comes in.
        """
        description = f"what the bank says of {uuid.UUID(bytes=self.account)}"
        code, counter_account = _CODE_BY_MONEY_IN_SIDE[money_in_side], _shared_counter_account_id(ledger, self._owner)
        self._create_internal_accounts(
            Account(self.statements, ledger, code=code, reference=self.account, description=description),
            Account(
                self._matches_account, ledger, reference=self.account, description="which entries lines were said to be"
            ),
            Account(counter_account, ledger, description="the other side of all statements"),
        )

    def _create_internal_accounts(self, *accounts: Account) -> None:
        owned_accounts = [replace(account, kept_by=ACCOUNT_OWNER, owner=self._owner) for account in accounts]
        _require_posted(self._client.create_accounts(owned_accounts).results())

    def load_lines(self) -> list[StoredLine]:
        """Return all imported lines that have not been reversed."""
        if self.load_ledger_number() is None:
            return []
        lines_by_id, reversed_amounts = dict[bytes, StoredLine](), Counter[bytes]()
        for page in read_entry_pages(self._read_page, self.statements, to_ns=self._to_ns):
            for index, line in enumerate(_page_to_lines(page)):
                if (original_id := page.original_ids.get(index)) in lines_by_id:
                    reversed_amounts[original_id] += abs(line.amount)
                elif line.is_dated or not line.description:
                    lines_by_id[line.id] = line
        if import_days := self._find_redacted(lines_by_id):
            balances = (day_balances for _, day_balances in self.load_day_balances())
            self.redacted = describe_redacted(lines_by_id, import_days, balances)
        self._posting_order = dict.fromkeys(lines_by_id)
        self.withdrawn = {
            id: lines_by_id[id] for id, amount in reversed_amounts.items() if amount >= abs(lines_by_id[id].amount)
        }
        return attach_previous_ids(
            (line for line in lines_by_id.values() if line.id not in self.withdrawn), self.withdrawn
        )

    def _find_redacted(self, lines: dict[bytes, StoredLine]) -> dict[bytes, date]:
        """Return the day of each redacted line's import. Remove the other lines without a description."""
        ids, import_days = [id for id, line in lines.items() if not line.description], dict[bytes, date]()
        for batch in batched(ids, BATCH_TRANSFERS, strict=False):
            for id, stored in zip(batch, self._client.transfers(batch), strict=True):
                if stored is not None and stored.redacted:
                    import_days[id] = date.fromordinal(EPOCH_DAY + stored.timestamp // NS_PER_DAY)
                else:
                    del lines[id]
        return import_days

    def accept(
        self, line: bytes, entries: Sequence[bytes], ledger: int, previous_ids: Collection[bytes] = ()
    ) -> list[bytes]:
        """Record that a statement line is the same payment as these ledger entries, or a part of them, replacing any
        earlier decision.

        Return the ids of the transfers that record the decision. Repeating the call changes nothing. `previous_ids` are
        the ids that the line had in earlier imports.
        """
        matches, reversed_ids = self._load_matches()
        previous_matches = {match.entry: match for match in matches if match.line == line or match.line in previous_ids}
        transfers = []
        for entry in entries:
            id = first_unspent_id(custom(hashlib.sha256(_ACCEPTED_HASH_PREFIX + line + entry).digest()), reversed_ids)
            description = str(uuid.UUID(bytes=entry))
            transfers.append(self._build_note(self._matches_account, ledger, id, line, description))
        for match in (note for entry, note in previous_matches.items() if entry not in entries):
            transfers.append(_build_reversal(self._build_note(self._matches_account, ledger, match.id)))
        for transfer in transfers:
            _require_posted([self._client.post_transfer(transfer)])
        return [as_id(recorded_transfer.id) for recorded_transfer in transfers[: len(entries)]]

    def load_accepted_pairs(self) -> list[tuple[bytes, bytes]]:
        """Return the (line id, entry id) pairs that users accepted and have not reversed."""
        return [(match.line, match.entry) for match in self._load_matches()[0]]

    def _load_matches(self) -> tuple[list[_AcceptedMatch], set[bytes]]:
        """Return the accepted matches that are in force, and the ids of those that were reversed."""
        notes, reversed_ids = self._load_notes(self._matches_account)
        matches = (
            _AcceptedMatch(bytes(note.transfer_id), bytes(note.reference), _parse_entry_id(note.description))
            for note in notes
        )
        return [match for match in matches if match.entry], reversed_ids

    def load_statement_numbers(self) -> set[StatementNumber]:
        """Return the numbers of the imported bank statements."""
        return set(self._load_number_notes().values())

    def load_bank_account_numbers(self) -> set[str]:
        """Return the bank account numbers that appeared in the imported statements."""
        return set(filter(None, self._load_note_texts(_BANK_ACCOUNT_NOTE_PREFIX)))

    def _load_note_texts(self, prefix: str) -> list[str]:
        """Return the rest of each note that starts with `prefix`."""
        texts = (note.description for note in self._load_notes(self._notes_account)[0])
        return [text.removeprefix(prefix) for text in texts if text.startswith(prefix)]

    def load_zero_balance_day(self) -> date | None:
        """Return the first day of the first statement if its opening balance was zero, and None otherwise."""
        days = []
        for text in self._load_note_texts(_ZERO_BALANCE_NOTE_PREFIX):
            with suppress(ValueError):  # Ignore a transfer that was posted by hand.
                days.append(date.fromisoformat(text))
        return min(days, default=None)

    def save_zero_balance_day(self, day: date, ledger: int) -> None:
        """Record that the bank account's balance was zero before this day."""
        self._save_notes([f"{_ZERO_BALANCE_NOTE_PREFIX}{day}"], ledger)

    def _load_number_notes(self) -> dict[bytes, StatementNumber]:
        """Return the numbers of imported statements, keyed by the id of the transfer that records each."""
        notes = self._load_notes(self._notes_account)[0]
        numbers = {bytes(note.transfer_id): _parse_statement_number(note.description) for note in notes}
        return {id: number for id, number in numbers.items() if number is not None}

    def _load_notes(self, account: bytes) -> tuple[list[Entry], set[bytes]]:
        """Return an internal account's metadata transfers that have not been reversed, and the ids of those
        that have.
        """
        if self._client.accounts([account]) == [None]:
            return [], set()
        entries = list(self._client.statement(account, to_time=self._to_ns, page_entries=PAGE_ENTRIES))
        reversed_ids = {bytes(entry.followed) for entry in entries if entry.followed != NO_ID}
        return [
            entry for entry in entries if entry.side == Side.CREDIT and entry.transfer_id not in reversed_ids
        ], reversed_ids

    def save_statement_numbers(self, numbers: Iterable[StatementNumber], ledger: int) -> None:
        """Record that the statements with these numbers were imported."""
        self._save_notes((f"{statement.day} {statement.number}" for statement in sorted(numbers)), ledger)

    def save_bank_account_number(self, number: str, ledger: int) -> None:
        """Record the account's number at the bank."""
        self._save_notes([_BANK_ACCOUNT_NOTE_PREFIX + number], ledger)

    def load_day_balances(self) -> list[tuple[bytes, DayBalances]]:
        """Return the daily balances that files stated, each with its file's id, in import order."""
        notes = self._load_notes(self._notes_account)[0]
        return [
            (bytes(note.reference), balances) for note in notes if (balances := _parse_day_balances(note.description))
        ]

    def save_day_balances(self, file: bytes, day_balances: Iterable[DayBalances], ledger: int) -> None:
        """Record the daily balances that a file states."""
        notes = (
            " ".join([f"{_BALANCES_NOTE_PREFIX}{balances.day}", *(f"{field_value:d}" for field_value in balances[1:])])
            for balances in day_balances
        )
        self._save_notes(notes, ledger, file)

    def delete_day_balances(self, file: bytes, ledger: int) -> None:
        """Delete the daily balances that were recorded for a file."""
        self._delete_file_notes(self._notes_account, file, ledger)

    def _save_notes(self, notes: Iterable[str], ledger: int, file: bytes = b"") -> None:
        self._post_notes(self._notes_account, "which statements were taken", _NOTE_HASH_PREFIX, notes, ledger, file)

    def _post_notes(
        self, account_id: bytes, purpose: str, hash_prefix: bytes, notes: Iterable[str], ledger: int, file: bytes
    ) -> None:
        """Store each note as a transfer to an internal account. Repeating the call changes nothing."""
        self._create_internal_accounts(Account(account_id, ledger, reference=self.account, description=purpose))
        reversed_ids = self._load_notes(account_id)[1]
        for note in notes:
            digest = hashlib.sha256(hash_prefix + self.account + file + note.encode()).digest()
            id = first_unspent_id(custom(digest), reversed_ids)
            transfer = self._build_note(account_id, ledger, id, file or NO_ID, note)
            _require_posted([self._client.post_transfer(transfer)])

    def delete_statement_numbers(self, numbers: Collection[StatementNumber], ledger: int) -> None:
        """Delete the records of these statement numbers."""
        ids = (id for id, statement_number in self._load_number_notes().items() if statement_number in numbers)
        self._delete_notes(self._notes_account, ids, ledger)

    def delete_bank_account_notes(self, ledger: int) -> None:
        """Delete the stored bank account numbers and the stored date of a zero opening balance.

        Call this after the last bank statement line is withdrawn.
        """
        notes = self._load_notes(self._notes_account)[0]
        prefixes = (_BANK_ACCOUNT_NOTE_PREFIX, _ZERO_BALANCE_NOTE_PREFIX)
        ids = (note.transfer_id for note in notes if note.description.startswith(prefixes))
        self._delete_notes(self._notes_account, ids, ledger)

    def _delete_file_notes(self, account: bytes, file: bytes, ledger: int) -> None:
        ids = (note.transfer_id for note in self._load_notes(account)[0] if note.reference == file)
        self._delete_notes(account, ids, ledger)

    def _delete_notes(self, account: bytes, ids: Iterable[bytes], ledger: int) -> None:
        for id in ids:
            _require_posted([self._client.post_transfer(_build_reversal(self._build_note(account, ledger, id)))])

    def _build_note(self, account: bytes, ledger: int, id: bytes, reference: bytes = NO_ID, text: str = "") -> Transfer:
        counter_account = _shared_counter_account_id(ledger, self._owner)
        return Transfer(counter_account, account, 1, ledger, id=id, reference=reference, description=text)

    def load_files(self) -> LineIdsByFile:
        """Return the ids of the statement lines in each imported file, keyed by file id, as of the last call to
        `load_lines`.
        """
        notes, order = self._load_notes(self._files_account)[0], list(self._posting_order)
        index_by_id = {id: index for index, id in enumerate(order)}
        lines_by_file: dict[bytes, set[bytes]] = defaultdict(set)
        for note in notes:
            with suppress(ValueError):  # Ignore a transfer that was posted by hand.
                lines_by_file[bytes(note.reference)].update(decode_spans(note.description.split(), index_by_id, order))
        return {file: frozenset(lines) for file, lines in lines_by_file.items()}

    def save_file(self, file: bytes, lines: Collection[bytes], ledger: int) -> None:
        """Record which statement lines an imported file contains."""
        notes = map(" ".join, batched(encode_spans(lines, self._posting_order), SPANS_PER_NOTE_MAX, strict=False))
        self._post_notes(self._files_account, "which lines each file told", _FILE_NOTE_HASH_PREFIX, notes, ledger, file)

    def delete_file(self, file: bytes, ledger: int) -> None:
        """Delete the record of which statement lines an imported file contains."""
        self._delete_file_notes(self._files_account, file, ledger)

    def read_entries(self, from_ns: int = 0) -> Iterator[EntryPage]:
        """Yield pages of our account's entries that were posted at or after `from_ns`."""
        return read_entry_pages(self._read_page, self.account, from_ns, self._to_ns)

    def load_balance(self) -> int:
        """Return our account's posted credits minus its posted debits."""
        (balance,) = self._client.balances([self.account])
        return 0 if balance is None else balance.credits_posted - balance.debits_posted

    def load_turnover(self) -> int:
        """Return the sum of the absolute amounts of all imported statement lines."""
        (balance,) = self._client.balances([self.statements])
        return 0 if balance is None else balance.credits_posted + balance.debits_posted

    def load_version(self) -> tuple[object, ...]:
        """Return a tuple that changes with each new ledger entry, accepted match or imported file.

        Compare two results to detect changes to the reconciliation data. Importing a file changes only the last two
        elements of the tuple.
        """
        balances = self._client.balances([self.account, self._matches_account, self.statements, self._notes_account])
        return tuple(
            None if balance is None else (balance.debits_posted, balance.credits_posted) for balance in balances
        )

    def post_lines(self, lines: Sequence[StoredLine], ledger: int) -> set[bytes]:
        """Store statement lines by posting one transfer per line, in order.

        If a concurrent import has used some of the ids for other texts, stop early and return those ids.

        The first line is acknowledged before the others are sent, because it may be the opening balance, without which
        no later file would fit.
        """
        counter_account = self._counter_account or self._find_counter_account(ledger)
        start, size = 0, 1
        while start < len(lines):
            batch = [
                _build_line_transfer(line, self.statements, counter_account, ledger)
                for line in lines[start : start + size]
            ]
            results = self._client.post_batch(batch).results()
            if taken_ids := {bytes(result.id) for result in results if result.outcome.name.startswith("ID_REUSED")}:
                return taken_ids
            _require_posted(results)
            start, size = start + size, BATCH_TRANSFERS
        self._posting_order |= dict.fromkeys(line.id for line in lines)
        return set()

    def _find_counter_account(self, ledger: int) -> bytes:
        """Return the id of the contra account for the transfers that store statement lines, creating the account if
        necessary.

        The account is in the same group as the statement account, because a batch keeps its order only within a group,
        and the running balance after each line shows where files begin. If several processes create such an account at
        once, all of them use the oldest.
        """
        candidates = self._list_counter_accounts(ledger)
        if not candidates:
            description = f"the other side of what the bank says of {uuid.UUID(bytes=self.account)}"
            (id,) = self._client.ids_near(self.statements)
            self._create_internal_accounts(Account(id, ledger, reference=self.statements, description=description))
            candidates = self._list_counter_accounts(ledger)
        self._counter_account = min(candidates)[1]
        return self._counter_account

    def _list_counter_accounts(self, ledger: int) -> list[tuple[int, bytes]]:
        accounts = self._client.find_accounts(ledger=ledger, reference=self.statements)
        return [(account.created_at, bytes(account.id)) for account in accounts]

    def withdraw_lines(self, lines: Sequence[StoredLine]) -> None:
        """Undo the import of statement lines by reversing their transfers, whichever contra account those used.

        Repeating the call changes nothing.
        """
        for batch in batched(lines, BATCH_TRANSFERS, strict=False):
            records = self._client.transfers([line.id for line in batch])
            reversals = [_build_reversal(record.transfer) for record in records if record is not None]
            _require_posted(self._client.post_batch(reversals).results())


def _shared_counter_account_id(ledger: int, owner: str) -> bytes:
    return id_of_name(f"banks of ledger {ledger}" + (owner and f" for {owner}")).bytes


def _build_line_transfer(line: StoredLine, statements: bytes, counter_account: bytes, ledger: int) -> Transfer:
    debit, credit = (counter_account, statements) if line.amount > 0 else (statements, counter_account)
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


def _build_reversal(transfer: Transfer) -> Transfer:
    """Return the reversal of a transfer. Its id is derived from the transfer's id, so that it posts only once."""
    return transfer.reverse(id=custom(hashlib.sha256(_REVERSAL_HASH_PREFIX + as_id(transfer.id)).digest()))


def _parse_entry_id(description: str) -> bytes:
    """Parse the ledger entry id from the description of a transfer that records an accepted match.

    Return empty bytes for any other text.
    """
    try:
        return uuid.UUID(description).bytes
    except ValueError:
        return b""


def _parse_statement_number(description: str) -> StatementNumber | None:
    """Parse the description of a transfer that records a statement's date and number.

    Return None for any other text.
    """
    day, _, number_text = description.partition(" ")
    try:
        return StatementNumber(date.fromisoformat(day), int(number_text))
    except ValueError:
        return None


def _parse_day_balances(description: str) -> DayBalances | None:
    """Parse the description of a transfer that records one day's opening and closing balance.

    Return None for any other text.
    """
    try:
        day, opening_text, closing_text, of_bank, is_whole = description.removeprefix(_BALANCES_NOTE_PREFIX).split()
        return DayBalances(
            date.fromisoformat(day), int(opening_text), int(closing_text), of_bank == "1", is_whole == "1"
        )
    except ValueError:
        return None


def _page_to_lines(page: EntryPage) -> Iterator[StoredLine]:
    for index, (id, amount, code, key) in enumerate(zip(page.ids, page.amounts, page.codes, page.keys, strict=True)):
        yield StoredLine(id, amount, code, key if isinstance(key, str) else "", page.descriptions.get(index, ""))


def _require_posted(results: Sequence[Result]) -> None:
    for result in results:
        if not result.posted:
            raise MatchingError(
                f"the statement could not be stored, because the engine refused {IdBytes(result.id)} with "
                f"{result.outcome.name}: `posting-engine errors` explains that outcome"
            )


# A repair is an ordinary transfer on our account. Its reference names the repaired item, and its id is derived from the
# item, so that it posts only once.

_REPAIR_HASH_PREFIX: Final = b"posting-engine repair\0"


class AcceptPreview(NamedTuple):
    """The predicted result of accepting that a statement line is the same payment as some ledger entries."""

    lines: list[bytes]
    """The id of the statement line to accept, followed by the ids of any other lines that are needed to add up to the
    ledger entries.
    """
    remaining_difference: int
    """The bank's amount minus our amount after the match is accepted, in minor units."""
    is_free: bool
    """Whether the ledger entries to accept are not already linked to another statement line."""


def find_open_item(decision: MatchResult, lines: list[StoredLine], entries: EntryTable, id: bytes) -> OpenItem | None:
    """Return the unresolved discrepancy that contains the statement line or ledger entry with this id, or None if there
    is none.
    """
    for item in decision.items():
        if id in (lines[index].id for index in item.lines) or id in (entries.id(index) for index in item.entries):
            return item
    return None


def suggest_match_over_repair(
    decision: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, item: OpenItem
) -> tuple[bytes, list[bytes]] | None:
    """Return the ids of a statement line and of ledger entries that the user should match instead of posting a
    correction for this discrepancy, or None.

    A correction in such a case could book money that is already booked.
    """
    if item.lines and item.suggested:
        line, entry_indexes = item.lines[0], [*item.entries, item.suggested[0]]
    elif item.suggested:
        line = item.suggested[0]
        linked_entries = (
            index for linked_item in decision.linked_items if line in linked_item.lines for index in linked_item.entries
        )
        entry_indexes = [*linked_entries, item.entries[0]]
    elif item.lines and (batch := lines[item.lines[0]].batch) in decision.payout_line_by_batch:
        line = decision.payout_line_by_batch[batch]
        entry_indexes = list(decision.suggested.entries_for(line))[:1]
    elif (sum_item := _find_sum_item(decision, item)) is not None:
        line, entry_indexes = sum_item.lines[0], [*sum_item.entries, *sum_item.combination]
    else:
        return None
    return lines[line].id, [entries.id(index) for index in entry_indexes]


def preview_accept(
    decision: MatchResult, lines: Sequence[StoredLine], entries: EntryTable, line: bytes, entry_ids: Collection[bytes]
) -> AcceptPreview:
    """Predict the result of accepting that a statement line is the same payment as some ledger entries.

    `line` and `entry_ids` are transfer ids.
    """
    items = [item for item in decision.linked_items if item.lines]
    entry_indexes = {index for id in entry_ids for index in entries.find_by_key(id)[:1]}
    line_item = next((item for item in items if line in (lines[index].id for index in item.lines)), None)
    if line_item is None:  # The line is a payout that is already settled.
        return AcceptPreview([line], 0, is_free=True)
    holding_items = [item for item in items if item is not line_item and not entry_indexes.isdisjoint(item.entries)]
    sharing_items = [
        item
        for item in items
        if item is not line_item and item not in holding_items and item.combination == line_item.combination != ()
    ]
    previews = []
    for combined_items in ([line_item], [line_item, *sharing_items]):
        linked_entries = {index for item in (*combined_items, *holding_items) for index in item.entries}
        remaining_difference = sum(note.difference for note in (*combined_items, *holding_items)) - sum(
            entries.amounts[note] for note in entry_indexes - linked_entries
        )
        line_ids = [line, *(lines[item.lines[0]].id for item in combined_items[1:])]
        previews.append(AcceptPreview(line_ids, remaining_difference, not holding_items))
    return next((preview for preview in previews if not preview.remaining_difference), previews[0])


def _find_sum_item(decision: MatchResult, item: OpenItem) -> OpenItem | None:
    """Return the discrepancy whose statement line may be a combined payment that includes the ledger entries of `item`.

    If there is no such other discrepancy, return `item` if its own line may be a combined payment, and otherwise None.
    """
    other_lines = (
        line for entry in item.entries for line in decision.sum_lines_by_entry.get(entry, ()) if line not in item.lines
    )
    line = next(other_lines, None)
    if line is None:
        return item if item.combination else None
    return next(linked_item for linked_item in decision.linked_items if line in linked_item.lines)


def list_reserved_amounts(
    reservations: Iterable[StoredTransfer], account: bytes, money_in_side: Side
) -> Iterator[OpenAmount]:
    """Yield the amount that each open reservation on the account will move."""
    for reservation in reservations:
        is_incoming = (as_id(reservation.transfer.debit) == account) == (money_in_side is Side.DEBIT)
        reference = reservation.transfer.reference
        key = reference if isinstance(reference, str) else getattr(reference, "text", "") or as_id(reference)
        amount = reservation.remaining if is_incoming else -reservation.remaining
        yield OpenAmount(
            "reservation", as_id(reservation.transfer.id), amount, key.casefold() if isinstance(key, str) else key
        )


def find_matching_reservations(
    line: StoredLine, missing_amount: int, reservations: Sequence[OpenAmount], *, free_amounts: Iterable[int]
) -> list[bytes] | None:
    """Return the ids of the open reservations that may explain a statement line.

    These are the reservations that the line refers to or, failing that, reservations that add up to `missing_amount`.
    That is the part of the line's amount that the ledger has not booked. `free_amounts` are the amounts of unmatched
    ledger entries, which may make up part of the sum.

    Return None if there are too many reservations to rule out such a sum.
    """
    line_keys = {
        *derive_reference_keys(line.reference),
        *extract_text_keys(f"{line.reference} {line.text}", REFERENCE_WORDS_MAX),
    }
    reservation_terms = [SumTerm(0, reservation.amount, (index,)) for index, reservation in enumerate(reservations)]
    indexes = [
        position
        for position, reservation in enumerate(reservations)
        if reservation.amount * missing_amount > 0 and line_keys & {reservation.id, reservation.reference}
    ]
    if reservation_terms and not indexes:
        sums, entry_terms = SumSearch(reservation_terms), (SumTerm(0, amount, ()) for amount in free_amounts)
        summed_terms = sums.find_on_any_day(missing_amount) or ExhaustiveSumSearch(reservation_terms).find(
            missing_amount
        )
        if not summed_terms and (near_match := sums.find_with_deduction(missing_amount, 0)):
            summed_terms = None if sums.is_crowded(missing_amount, 0) else near_match
        if summed_terms == ():
            summed_terms = ExhaustiveSumSearch([*reservation_terms, *entry_terms]).find(missing_amount)
        if summed_terms is None:
            return None
        indexes = [index for term in summed_terms for index in term.indexes]
    return [reservations[index].id for index in indexes]


def assign_unused_id(client: Client, repair: Transfer, entries: EntryTable) -> Transfer:
    """Return the correcting transfer with an id that can still be posted: the first in its deterministic sequence of
    ids that was neither refused nor reversed.

    Every caller finds the same id.
    """
    id, spent_ids = as_id(repair.id), _collect_undone_ids(entries)
    while (stored_transfer := client.transfers([id])[0]) is not None and stored_transfer.outcome > TOOK_EFFECT_MAX:
        spent_ids.add(id)
        id = first_unspent_id(id, spent_ids)
    return replace(repair, id=id)


def is_tolerated(item: OpenItem, lines: Sequence[StoredLine], entries: EntryTable, tolerance: int) -> bool:
    """Return whether a discrepancy between a statement and the ledger may be corrected automatically.

    The difference must be at most `tolerance` minor units, the money must have moved in the same direction on both
    sides, and no earlier repair of the item may have been reversed.
    """
    if item.state is not MatchState.AMOUNT_DIFFERS or abs(item.difference) > tolerance:
        return False
    our_amount = sum(entries.amounts[index] for index in item.entries)
    repairs = {entries.id(index) for line in item.lines for index in entries.find_by_key(lines[line].id)}
    return our_amount * (our_amount + item.difference) >= 0 and not (repairs and repairs & _collect_undone_ids(entries))


def _collect_undone_ids(entries: EntryTable) -> set[bytes]:
    return {
        *entries.original_ids.values(),
        *(entries.id(original_entry) for _, original_entry in entries.list_dependent_pairs()),
    }


def has_line_or_entry(lines: list[StoredLine], entries: EntryTable, id: bytes) -> bool:
    """Return whether any statement line or ledger entry has this id."""
    return id in entries or any(line.id == id for line in lines)


def build_repair(
    item: OpenItem,
    lines: list[StoredLine],
    entries: EntryTable,
    accounts: tuple[bytes, bytes],
    ledger: int,
    money_in_side: Side,
) -> Transfer:
    """Build the transfer that corrects the ledger by the amount of a discrepancy with the bank statement.

    Its reference is the statement line's id, or the ledger entry's id if there is no line. It gets a new id if an
    earlier repair was reversed or was itself repaired. `accounts` holds our account and the account that takes the
    difference.
    """
    ids = [*(lines[index].id for index in item.lines), *(entries.id(index) for index in item.entries)]
    our_account, other_account = accounts
    is_debit = (item.difference > 0) == (money_in_side is Side.DEBIT)
    debit, credit = (our_account, other_account) if is_debit else (other_account, our_account)
    id = custom(hashlib.sha256(_REPAIR_HASH_PREFIX + str(item.difference).encode() + b"".join(ids)).digest())
    description = " ".join(filter(None, (lines[index].description for index in item.lines)))
    return Transfer(
        debit,
        credit,
        abs(item.difference),
        ledger,
        id=first_unspent_id(id, _collect_undone_ids(entries)),
        reference=ids[0],
        description=fitted(REPAIR_PREFIX + item.state.value + (description and f": {description}")),
    )
