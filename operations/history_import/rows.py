"""Converts the rows of a file to the 128-byte requests that a client would have sent, with their original times."""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.metadata import normalize_account_name
from engine.core.bounds import TIMEOUT_S_MAX
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import AMOUNT, AMOUNT_ALL, RECORD_WORDS, AccountFlag, Flag, Kind, Words, as_records
from engine.core.formats.texts import encode_description, encode_reference_text
from engine.core.roles import check_owner
from engine.core.settings import Ledger, Settings
from engine.formatting import NS_PER_S
from operations.common.chart import ChartOfAccounts
from operations.common.values import id_text
from operations.files.csv_tables import SIGN_BY_SIDE
from operations.files.currencies import names_currency
from operations.history_import.cells import (
    AmountColumn,
    choose_values,
    is_decimal_id,
    parse_identity,
    parse_ids,
    require_no_total,
    require_unformatted_ids,
)
from operations.history_import.mapping import METADATA_PREFIX, STATE_FIELDS, Column, FileKind
from operations.history_import.tables import Chunk, FileFormats, Table
from operations.history_import.times import FileOrder, TimeColumn
from postingengine.common import texts
from postingengine.common.account_settings import BLOCK_REASON_BYTES_MAX
from postingengine.common.metadata import check_metadata
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import METADATA_TEXT_KIND, checked
from postingengine.messages import CODE_MAX

CACHED_ACCOUNTS_MAX: Final = 1 << 18
_LIMIT_FLAGS: Final = {
    "": 0,
    "none": 0,
    "debits": int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS),
    "credits": int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS),
}
_BOOLEANS: Final = dict.fromkeys(("true", "t", "yes", "y", "1"), True)
_BOOLEANS.update(dict.fromkeys(("", "false", "f", "no", "n", "0"), False))
BLOCK_REASON: Final = "blocked in the imported books"
"""The reason of a block for which a file gives none."""


class AccountState(NamedTuple):
    """The restrictions of an account at the end of the import."""

    status: str = ""
    """"frozen", "closed", or empty for an open account."""
    debit_block: str = ""
    credit_block: str = ""


OPEN_STATE: Final = AccountState()
_STATES: Final = {
    **dict.fromkeys(("", "open", "active"), OPEN_STATE),
    "frozen": AccountState("frozen"),
    "closed": AccountState("closed"),
    "blocked": AccountState("", BLOCK_REASON, BLOCK_REASON),
}
_ACCOUNT: Final = np.dtype([("id", "V16"), ("ledger", "<u4")])
Accounts = npt.NDArray[np.void]


class EncodedRows(NamedTuple):
    """The requests for `n` rows of a file."""

    rows: Words
    """The requests with the file's times as timestamps, shape (n, 16). An unknown opening time is 0."""
    texts: list[list[bytes]]
    """Columns of `n` encoded texts that the rows refer to. A row without such a text has an empty string."""
    row_texts: list[bytes]
    """The text under each row's own key, without that key."""
    names: Sequence[str] = ()
    """The name of each new account."""
    states: Sequence[AccountState] = ()
    owners: Sequence[str] = ()
    are_debits: npt.NDArray[np.bool_] | None = None
    """For the rows of a statement, whether each debits the statement's account."""


class AccountDirectory:
    """The accounts of this run and of all earlier runs."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._find_cached = settings, lru_cache(CACHED_ACCOUNTS_MAX)(self._find_account)
        self.ledgers_by_number = {ledger.ledger: ledger for ledger in settings.ledgers}
        self._ledgers_by_code = {ledger.code.upper(): ledger for ledger in settings.ledgers}
        self._ledgers_by_code |= {ledger.code: ledger for ledger in settings.ledgers}
        self._chart = ChartOfAccounts.from_chart(settings.books.chart)
        self._codes_by_number = self._chart.map_codes()
        self.ledgers: dict[bytes, Ledger] = {}
        """The ledger of each account, by id."""
        self.names: dict[bytes, str] = {}
        """The names of this run's accounts, by id, for messages."""
        self.padded_numbers: dict[bytes, str] = {}
        """The account numbers that have leading zeros, by id."""

    def find_code(self, text: str) -> int:
        """Return the account code for a cell, which may be an account number in the chart. Raises `ValueError`."""
        if (code := self._codes_by_number.get(text)) is not None:
            return code
        code = _parse_code(text, "list it in the file of --chart, or translate it with --mapping")
        if (number := self._chart.format_code(code)).lstrip("0") != str(code).lstrip("0"):
            raise ValueError(f"the code {text!r} is not in the chart, whose {number} is stored as {code}: add it there")
        return code

    def add_account(self, account_id: bytes, text: str, ledger: Ledger) -> None:
        """Add the account whose id a file writes as `text`, unless it is known. Raises `ValueError`."""
        if account_id not in self.ledgers:
            self.ledgers[account_id] = ledger
            if text.startswith("0") and is_decimal_id(text):
                self.padded_numbers[account_id] = text
        if (known := self.ledgers[account_id]) != ledger:
            raise ValueError(
                f"the account {text!r} is in {ledger.code}, but was imported in {known.code}: use one id per ledger"
            )
        self._require_same_digits(account_id, text)

    def describe(self, account_id: bytes) -> str:
        """Return an account's name if this run has it, and otherwise its id."""
        return self.names.get(account_id) or id_text(account_id)

    def require_ledgers(self, codes: Column, accounts: Accounts, role: str) -> None:
        """Raise `ValueError` if a row names another ledger than that of its account."""
        for code, number in set(zip(codes, accounts["ledger"].tolist(), strict=True)) if any(codes) else ():
            if code and self.find_ledger(code).ledger != number:
                account_code = self.ledgers_by_number[number].code
                raise ValueError(f"the row is in {code}, but its {role} is in {account_code}: correct either")

    def _require_same_digits(self, account_id: bytes, text: str) -> None:
        if is_decimal_id(text) and text != (known := self.padded_numbers.get(account_id, text.lstrip("0"))):
            raise ValueError(
                f"the account {text!r} differs from the account {known!r} only in leading zeros: write {known} if they "
                f"are the same account, and otherwise name:{text}"
            )

    def find_ledger(self, code: str) -> Ledger:
        """Return the ledger with a code, which may be empty if the cluster has one ledger. Raises `ValueError`."""
        ledgers = self._settings.ledgers
        if not code and len(ledgers) == 1:
            return ledgers[0]
        if (ledger := self._ledgers_by_code.get(code) or self._ledgers_by_code.get(code.upper())) is None:
            if len(named_by_symbol := [known for known in ledgers if names_currency(code, known.code)]) == 1:
                return named_by_symbol[0]
            raise ValueError(
                f"the ledger {code!r} is not one of {', '.join(known.code for known in ledgers)}: correct the column "
                "`ledger`, or name all ledgers with --ledger in the first import"
            )
        return ledger

    def find_accounts(self, cells: Column) -> Accounts:
        """Return the `id` and the `ledger` number of the account in each cell. Raises `ValueError`."""
        return np.frombuffer(b"".join(map(self._find_cached, cells)), _ACCOUNT)

    def _find_account(self, text: str) -> bytes:
        account_id, _ = parse_identity(text, "account")
        if account_id not in self.ledgers:
            raise ValueError(f"the account {text!r} is in no file of accounts: add it to one")
        self._require_same_digits(account_id, text)
        return account_id + self.ledgers[account_id].ledger.to_bytes(4, "little")


class RowEncoder:
    """Encodes the rows of one file.

    Its methods raise `ValueError` if any row of a chunk is bad. The message is meant for a chunk of only that row.
    """

    def __init__(
        self, table: Table, formats: FileFormats, directory: AccountDirectory, order: FileOrder, now_ns: int
    ) -> None:
        self._directory, self._order, self._now_ns = directory, order, now_ns
        amount_field = {FileKind.ACCOUNTS: "overdraft", FileKind.BALANCES: "balance"}.get(table.layout.kind, "amount")
        self._amounts = AmountColumn(table, amount_field, formats)
        time_fields = ("booked_at", "opened_at", "value_date", "expires_at")
        self._times = {field: TimeColumn(table, field, formats) for field in time_fields}

    def encode_accounts(self, chunk: Chunk) -> EncodedRows:
        """Add accounts to the directory, and return their creations."""
        require_unformatted_ids(chunk)
        ids, id_names = zip(*(parse_identity(cell, "id") for cell in chunk.read("id")), strict=True)
        ledgers = list(map(self._directory.find_ledger, chunk.read("ledger")))
        names = [
            normalize_account_name(name or other) for name, other in zip(chunk.read("name"), id_names, strict=True)
        ]
        overdraft_cells = chunk.read(self._amounts.field)
        overdrafts = list(map(self._amounts.parse, [cell or "0" for cell in overdraft_cells], ledgers, strict=True))
        if min(overdrafts) < 0:
            raise ValueError(f"the overdraft {overdraft_cells[0]!r} is negative: write it without a sign")
        limits = [cell or "debits" * bool(amount) for cell, amount in zip(chunk.read("limit"), overdrafts, strict=True)]
        encoded = self._encode_shared_fields(chunk, b"".join(ids), overdrafts, "opened_at")
        fields = as_records(encoded.rows)
        fields["kind"], fields["flags"] = Kind.CREATE_ACCOUNT, choose_values(_LIMIT_FLAGS, limits, "limit")
        fields["ledger"] = [ledger.ledger for ledger in ledgers]
        encoded = encoded._replace(
            names=_clean_texts(names, "name", texts.NAME_BYTES_MAX),
            states=_parse_states(chunk),
            owners=_parse_owners(chunk),
        )
        for account_id, cell, ledger, name in zip(ids, chunk.read("id"), ledgers, encoded.names, strict=True):
            self._directory.add_account(account_id, cell, ledger)
            if name:
                self._directory.names[account_id] = name
        return encoded

    def encode_transfers(self, chunk: Chunk) -> EncodedRows:
        """Return posts and reversals, or reservations if the file holds those."""
        require_unformatted_ids(chunk)
        debits, credits, amounts, are_debits = self._read_sides(chunk)
        self._directory.require_ledgers(chunk.read("ledger"), debits, "debit account")
        encoded = self._encode_shared_fields(chunk, parse_ids(chunk.read("id")), amounts, "booked_at")
        fields = as_records(encoded.rows)
        if not fields["timestamp"].all():
            raise ValueError("booked_at is empty: fill in the date or time")
        fields["debit"], fields["credit"], fields["ledger"] = debits["id"], credits["id"], debits["ledger"]
        fields["kind"] = Kind.RESERVE if chunk.layout.kind is FileKind.HOLDS else Kind.POST
        for field, flag in (("force", Flag.FORCE), ("linked", Flag.LINKED)):
            if chunk.has(field):
                fields["flags"] |= np.array(choose_values(_BOOLEANS, chunk.read(field), field)) * np.uint8(flag)
        if are_debits is not None and (fields["flags"] & Flag.LINKED).any():
            raise ValueError("a row of a statement cannot be linked: name its accounts as `debit` and `credit`")
        if chunk.has("value_date"):
            fields["effective_at"] = self._times["value_date"].parse(chunk.read("value_date"))
        if chunk.has("reverses"):
            _convert_to_reversals(encoded.rows, chunk.read("reverses"))
        if chunk.has("expires_at"):
            expiries_ns = self._times["expires_at"].parse(chunk.read("expires_at"))
            if ((expiries_ns > 0) & (expiries_ns <= self._now_ns)).any():
                raise ValueError(
                    f"the hold expired at {chunk.read('expires_at')[0]!r}: if the old system has released it, leave it "
                    'out with `skip` under [holds] in --mapping; otherwise write expires_at = { value = "" } there to '
                    "import all holds without a deadline"
                )
            timeouts_s = -((fields["timestamp"].astype(np.int64) - expiries_ns) // NS_PER_S)
            fields["timeout_s"] = timeouts_s.clip(0, TIMEOUT_S_MAX)
        return encoded._replace(are_debits=are_debits)

    def read_balances(self, chunk: Chunk) -> tuple[Accounts, list[int]]:
        """Return the account and the balance of each row."""
        return self._read_amounts(chunk, "account")

    def _read_amounts(self, chunk: Chunk, account_field: str) -> tuple[Accounts, list[int]]:
        """Return an account of each row, and the row's signed amount or balance in that account's minor units."""
        try:
            accounts = self._directory.find_accounts(chunk.read(account_field))
        except ValueError:
            require_no_total(chunk)
            raise
        numbers, indexes = np.unique(accounts["ledger"], return_inverse=True)
        ledgers = [self._directory.ledgers_by_number[number] for number in numbers.tolist()]
        cells, scales = chunk.read(self._amounts.field), np.array([ledger.scale for ledger in ledgers])[indexes]
        amounts = self._amounts.parse_plain(cells, scales)
        return accounts, amounts or list(
            map(self._amounts.parse, cells, map(ledgers.__getitem__, indexes.tolist()), strict=True)
        )

    def _read_sides(self, chunk: Chunk) -> tuple[Accounts, Accounts, list[int], npt.NDArray[np.bool_] | None]:
        if chunk.layout.kind is FileKind.ENTRIES:
            debits, credits = (self._directory.find_accounts(chunk.read(side)) for side in ("debit", "credit"))
            return debits, credits, list(map(int, chunk.read("amount_minor"))), None
        is_one_sided = chunk.layout.is_one_sided
        accounts, amounts = self._read_amounts(chunk, "account" if is_one_sided else "debit")
        others = self._directory.find_accounts(chunk.read("counterparty" if is_one_sided else "credit"))
        has_negatives, rule = min(amounts) < 0, chunk.layout.negative_amounts
        if not (is_one_sided or has_negatives):
            return accounts, others, amounts, None
        if is_one_sided and not chunk.has("side"):
            is_debit = np.array([amount < 0 for amount in amounts])
        else:
            if has_negatives and not rule:
                raise ValueError(
                    f"the amount {chunk.read(self._amounts.field)[0]!r} is negative, although the row names its sides: "
                    f'under [{chunk.layout.kind}] in --mapping, write negative_amounts = "absolute" if the sides are '
                    'right and the sign only repeats them, or negative_amounts = "swap" if the money moved the '
                    "other way"
                )
            signs = choose_values(SIGN_BY_SIDE, chunk.read("side"), "side") if is_one_sided else [-1] * len(amounts)
            is_debit = np.array(signs) < 0
            if has_negatives and rule == "swap":
                is_debit ^= np.array([amount < 0 for amount in amounts])
        return (
            np.where(is_debit, accounts, others),
            np.where(is_debit, others, accounts),
            list(map(abs, amounts)),
            is_debit if is_one_sided else None,
        )

    def _encode_shared_fields(self, chunk: Chunk, ids: bytes, amounts: Sequence[int], time_field: str) -> EncodedRows:
        column, rows = self._times[time_field], np.zeros((len(amounts), RECORD_WORDS), np.uint64)
        cells, is_transfer = chunk.read(time_field), chunk.layout.kind in (FileKind.TRANSFERS, FileKind.ENTRIES)
        times_ns = column.parse_bookings(cells, self._order) if is_transfer else column.parse(cells)
        if (amount_max := max(amounts)) >= AMOUNT_ALL:  # A reversal would take this amount to mean all that is left.
            raise ValueError(f"the amount of {amount_max} minor units is too large: correct it")
        if times_ns.max() > self._now_ns:
            raise ValueError(f"{cells[0]!r} is in the future: correct it, or pass --zone or a pattern as --dates")
        fields, (keys, text_columns, row_texts) = as_records(rows), _encode_texts(chunk)
        fields["id"], fields["timestamp"] = np.frombuffer(ids, "V16"), times_ns
        fields["reference"] = np.frombuffer(b"".join(keys), "V16")
        if amount_max >> 64:
            packed_amounts = b"".join([amount.to_bytes(16, "little") for amount in amounts])
            rows[:, AMOUNT : AMOUNT + 2] = np.frombuffer(packed_amounts, np.uint64).reshape(-1, 2)
        else:
            rows[:, AMOUNT] = np.array(amounts, np.uint64)
        if chunk.has("code"):
            parse_code = self._directory.find_code if chunk.layout.kind is FileKind.ACCOUNTS else _parse_code
            fields["code"] = list(map(parse_code, chunk.read("code")))
        return EncodedRows(rows, text_columns, row_texts)


def _convert_to_reversals(rows: Words, originals: Column) -> None:
    """Turn the posts that name an original into reversals, which list their accounts in the original's order."""
    fields, is_reversal = as_records(rows), np.array(list(map(bool, originals)))
    ids = b"".join([parse_identity(cell, "reversed id")[0] for cell in originals if cell])
    fields["kind"][is_reversal], fields["followed"][is_reversal] = Kind.REVERSE, np.frombuffer(ids, "V16")
    posts = fields[is_reversal]
    fields["debit"][is_reversal], fields["credit"][is_reversal] = posts["credit"], posts["debit"]


def _encode_texts(chunk: Chunk) -> tuple[list[bytes], list[list[bytes]], list[bytes]]:
    """Return the keys that the client's `with_texts` would give the rows, and the texts of `EncodedRows`."""
    keys, reference_values, columns = [NO_ID] * len(chunk.lines), [b""] * len(chunk.lines), list[list[bytes]]()
    if chunk.has("reference"):
        references = _clean_texts(chunk.read("reference"), "reference", texts.REFERENCE_BYTES_MAX)
        keys = [texts.reference_of(text) if text else NO_ID for text in references]
        reference_values = [encode_reference_text(text) if text else b"" for text in references]
        columns.append(_attach_keys(keys, reference_values))
    descriptions = _clean_texts(chunk.read("description"), "description", texts.DESCRIPTION_BYTES_MAX)
    described = list(zip(keys, descriptions, strict=True))
    values = [encode_description(key, text) if text else b"" for key, text in described]
    keys = [texts.described(key, text) if text else key for key, text in described]
    metadata = {
        field.removeprefix(METADATA_PREFIX): chunk.read(field)
        for field in chunk.layout.sources
        if field.startswith(METADATA_PREFIX)
    }
    for index, cells in enumerate(zip(*metadata.values(), strict=True)):
        if pairs := {name: cell for name, cell in zip(metadata, cells, strict=True) if cell}:
            check_metadata(pairs)
            values[index] = texts.encode_metadata_text(METADATA_TEXT_KIND, *described[index], pairs)
            keys[index] = texts.compute_metadata_key(values[index])
    row_texts = values
    if chunk.has("reference"):
        row_texts = [value or reference for value, reference in zip(values, reference_values, strict=True)]
    return keys, [*columns, _attach_keys(keys, values)], row_texts


def _attach_keys(keys: Iterable[bytes], values: Iterable[bytes]) -> list[bytes]:
    """Return what `encode_texts` returns for each single text, in a fraction of its time."""
    return [value and key + len(value).to_bytes(2, "little") + value for key, value in zip(keys, values, strict=True)]


def _clean_texts(cells: Column, field: str, bytes_max: int) -> Column:
    """Return valid texts unchanged, and any other text on one line."""
    if "".join(cells).isprintable() and max(map(len, map(str.encode, cells))) <= bytes_max:
        return cells
    return [
        checked(" ".join(text.split()), field, bytes_max) if fault_in(text, field, bytes_max) else text
        for text in cells
    ]


def _parse_code(text: str, advice: str = "translate it with --mapping") -> int:
    if text and not (text.isdecimal() and int(text) <= CODE_MAX):
        raise ValueError(f"the code {text!r} is not a number from 0 to {CODE_MAX}: {advice}")
    return int(text) if text else 0


def _parse_owners(chunk: Chunk) -> Column:
    owners = chunk.read("owner")
    for owner in dict.fromkeys(filter(None, owners)):
        if (problem := check_owner(owner)) is not None:
            advice = "if this column names no tenant, remove `owner` from the mapping"
            raise ValueError(f"{problem}: {advice}")
    return owners


def _parse_states(chunk: Chunk) -> list[AccountState]:
    states = choose_values(_STATES, chunk.read("status"), "status")
    for field in filter(chunk.has, STATE_FIELDS[1:]):
        for index, cell in enumerate(_clean_texts(chunk.read(field), field, BLOCK_REASON_BYTES_MAX)):
            if _BOOLEANS.get(cell.lower(), True):
                states[index] = states[index]._replace(**{field: BLOCK_REASON if cell.lower() in _BOOLEANS else cell})
    return states
