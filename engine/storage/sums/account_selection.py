"""Selects the accounts that a total covers, from the account table and the index of names.

An account is selected by its home group. The other groups do not know its name, so each of them also selects all of its
buckets of split accounts, and the router drops those that the home group did not select.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import ACCOUNT_DTYPE, FLAGS_WORD, ID, AccountFlag, Words
from engine.core.formats.words import Mask
from engine.core.kernel.accounts import CLOSED
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.storage.accounts.account_metadata import NAMES_PER_STEP, AccountMetadataStore, NameBatch
from engine.storage.sums.account_copy import get_account_rows

NOT_SELECTED: Final = 0
NO_LEVEL: Final = 1
"""The level number of a selected account if no levels were requested, or if its level is beyond the limit."""
UNNAMED_LEVEL: Final = 2
ROWS_PER_STEP: Final = 1 << 12
"""Number of rows of the account table that are examined between two pauses."""
METADATA_VALUES_MAX: Final = 8190
_SEPARATOR: Final = b":"


class AccountFilter(NamedTuple):
    """The conditions that every account of a total must meet."""

    ledgers: tuple[int, ...] | None
    """None selects all ledgers."""
    codes: tuple[int, ...]
    """An empty tuple selects all codes."""
    name: str
    """An exact name in NFC form, a prefix with a final asterisk, or empty for all accounts."""
    created_until_ns: int
    levels_max: int
    """The number of levels of the names to distinguish, which may be 0."""
    owners: frozenset[str] = frozenset()
    """An empty set selects the accounts of all owners, and those without an owner."""
    metadata_key: str = ""
    """If set, each value of this key is a level. `levels_max` must then be 0."""


class TooManyLines(Exception):
    """Raised if the selected accounts form too many lines, or have too many values of a metadata key."""


class Level(NamedTuple):
    """One level of the names: a branch whose name ends in a colon, a single account, or all unnamed accounts.

    With a metadata key, a level holds the accounts with one value instead.
    """

    name: bytes = b""
    account: bytes = b""


class AccountSelection(NamedTuple):
    """The accounts that one group adds up."""

    level_numbers: npt.NDArray[np.uint16]
    """For each row of the account table, `NOT_SELECTED`, `NO_LEVEL`, or `UNNAMED_LEVEL` plus an index into `levels`."""
    levels: list[Level]
    buckets: npt.NDArray[np.int64]
    """The rows of the buckets of split accounts. Those whose home is another group are `NOT_SELECTED`."""


def select_accounts(
    ledger_state: LedgerState, names: AccountMetadataStore, wanted: AccountFilter, pause: Callable[[], None]
) -> AccountSelection:
    """Select the accounts that pass a filter, calling `pause` between short steps. Any thread may call this."""
    table = get_account_rows(ledger_state)
    is_candidate, buckets = np.zeros(len(table), np.bool_), [np.empty(0, np.int64)]
    level_numbers = np.zeros(len(table), np.uint16)
    for first in range(0, len(table), ROWS_PER_STEP):
        step = slice(first, first + ROWS_PER_STEP)
        is_candidate[step], is_bucket = _match_rows(ledger_state, table[step], wanted)
        if wanted.owners:
            items = first + np.flatnonzero(is_candidate[step])
            for part in np.array_split(items, ROWS_PER_STEP // NAMES_PER_STEP):
                is_candidate[part] = names.match_owners(table[part, ID : ID + 2], wanted.owners)
                pause()
        buckets.append(first + np.flatnonzero(is_bucket))
        if not wanted.name:
            level_numbers[step] = is_candidate[step] * (UNNAMED_LEVEL if wanted.levels_max else NO_LEVEL)
        pause()
    selection = AccountSelection(level_numbers, [Level()], np.concatenate(buckets))
    if wanted.name or wanted.levels_max:
        prefix = wanted.name.removesuffix("*")
        is_exact, level_start = bool(wanted.name) and prefix == wanted.name, len(prefix.encode())
        for batch in names.scan_names(prefix, is_exact=is_exact):
            rows = ledger_state.find_accounts(np.frombuffer(batch.ids, np.uint64).reshape(-1, 2))
            items = np.flatnonzero((rows >= 0) & (rows < len(table)))
            items = items[is_candidate[rows[items]]]
            closed = {batch.read_entry(item)[1]: item for item in items[table[rows[items], FLAGS_WORD] & CLOSED != 0]}
            if redacted := names.texts.select_redacted(closed):
                items = np.setdiff1d(items, [closed[account] for account in redacted])
            level_numbers[rows[items]] = NO_LEVEL
            if wanted.levels_max:
                for level_items in _divide_by_level(batch, items, level_start, selection.levels, wanted.levels_max):
                    level_numbers[rows[level_items]] = UNNAMED_LEVEL + len(selection.levels) - 1
                    pause()
            pause()
    if wanted.metadata_key:
        _divide_by_metadata(table, names, wanted.metadata_key, selection, pause)
    return selection


def _divide_by_metadata(
    table: Words, names: AccountMetadataStore, key: str, selection: AccountSelection, pause: Callable[[], None]
) -> None:
    """Give each selected account the level of its value of `key`. Raises `TooManyLines`."""
    prefix, numbers = f"{key}=".encode(), {b"": UNNAMED_LEVEL}
    for first in range(0, len(table), NAMES_PER_STEP):
        rows = first + np.flatnonzero(selection.level_numbers[first : first + NAMES_PER_STEP])
        selection.level_numbers[rows] = UNNAMED_LEVEL
        row_by_id = dict(zip(table[rows, ID : ID + 2].view("V16").reshape(-1).tolist(), rows.tolist(), strict=True))
        for account, texts in names.texts.read(row_by_id).items():
            for pair in () if texts.is_redacted else texts.pairs:
                if pair.startswith(prefix):
                    number = numbers.setdefault(pair[len(prefix) :], UNNAMED_LEVEL + len(numbers))
                    selection.level_numbers[row_by_id[account]] = number
        if len(numbers) > 1 + METADATA_VALUES_MAX:
            raise TooManyLines
        pause()
    selection.levels[:] = map(Level, numbers)


def _match_rows(ledger_state: LedgerState, rows: Words, wanted: AccountFilter) -> tuple[Mask, Mask]:
    """Return which rows are at home here and pass the filter apart from the name, and which are matching buckets."""
    accounts = rows.reshape(-1).view(ACCOUNT_DTYPE)
    is_match = rows[:, ID] != ALL_ONES  # Skip system accounts.
    if wanted.ledgers is not None:
        is_match &= np.isin(accounts["ledger"], wanted.ledgers)
    if wanted.codes:
        is_match &= np.isin(accounts["code"], wanted.codes)
    is_bucket = is_match & (accounts["flags"] & int(AccountFlag.BUCKET) != 0)
    if ledger_state.reshard_view is not None or is_bucket.any():
        is_match &= ledger_state.mask_home_accounts(rows[:, ID : ID + 2])
    return is_match & (accounts["created_at"] <= wanted.created_until_ns), is_bucket


def _divide_by_level(
    batch: NameBatch, items: npt.NDArray[np.int64], level_start: int, levels: list[Level], levels_max: int
) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the `items` of a batch per level, while that level is the last of `levels`. Stop at `levels_max`."""
    while len(items):
        name, account = batch.read_entry(items.item(0))
        branch = name[: name.find(_SEPARATOR, level_start) + 1]
        level = Level(branch) if branch else Level(name, account)
        if level != levels[-1]:
            if len(levels) > levels_max:
                return
            levels.append(level)
        count = int(items.searchsorted(batch.find_prefix_end(branch))) if branch else 1
        yield items[:count]
        items = items[count:]
