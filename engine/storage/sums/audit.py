"""Audits the ledger state: whether every ledger's trial balance is even, and whether reservations explain the reserved
amounts.

Payments wait while a live ledger state is audited, so compiled loops read each row once.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.required_funds import legs_in_group, prepared_by_ledger
from engine.core.cross_group.states import TransactionState
from engine.core.formats.records import (
    DEBITS_POSTED,
    FLAGS_WORD,
    ID,
    LEDGER,
    LEDGER_WORD,
    OPEN,
    AccountFlag,
    Words,
    to_signed,
    unwrap_totals,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.arrays import (
    I64_NUMBER,
    RESERVATION_HIGH_WATER,
    TABLES_TYPE,
    U64_TYPE,
    WORDS_TYPE,
    LedgerTables,
    U64Array,
)
from engine.core.kernel.reservations import REMAINING, ROWS
from engine.core.kernel.tables import is_home_group
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, U64, ZERO
from engine.core.ledger_state import LedgerState
from engine.storage.jit import entry, helper

_FLAGS_SHIFT: Final = np.uint64(16)
_OTHER_GROUP_SHIFT: Final = np.uint64(16)
"""Bit offset of the counterparty group's number within the upper 64 bits of a transit account's id."""
_BUCKET_BIT: Final = np.uint64(AccountFlag.BUCKET << 16)

_ROW_COUNT_WORD: Final = 16
_CUSTOMER_COUNT_WORD: Final = 17
_ACCUMULATOR_WORDS: Final = 18
"""Number of 64-bit words in which the audit accumulates one ledger's totals.

The first 16 hold four 128-bit totals in 32-bit pieces, so that no carry is lost. The last two count all accounts and
customer accounts.
"""


class TrialBalance(NamedTuple):
    """The totals over all accounts of one ledger, in minor units.

    The totals can exceed 128 bits. Wraparound in the transit accounts' counters is undone as far as the opposite total
    reveals it.
    """

    ledger: int
    accounts: int
    """The number of customer accounts in the ledger, including local buckets of split accounts based in other groups.

    System-owned accounts count only in the totals.
    """
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int

    @property
    def is_even(self) -> bool:
        """Whether debits equal credits, for both posted and reserved amounts (invariant I1)."""
        return self.debits_posted == self.credits_posted and self.debits_reserved == self.credits_reserved

    def matches_reserved_total(self, explained_total: int) -> bool:
        """Return whether the ledger's reserved debits and credits both equal `explained_total` (invariant I7).

        `explained_total` is the amount held by open reservations and prepared cross-group transactions.
        """
        return self.debits_reserved == self.credits_reserved and not to_signed(self.debits_reserved - explained_total)


class TransitBalance(NamedTuple):
    """The counters of one transit account, which tracks money moving between this group and another.

    Credits are the amounts sent to the other group, and debits are the amounts received from it. Both are in minor
    units, modulo 2^128.
    """

    other_group: int
    ledger: int
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int

    @property
    def balance(self) -> int:
        """The net amount that this group has sent to the other group."""
        return to_signed(self.credits_posted - self.debits_posted)


@helper
def _find_ledger_index(ledgers: U64Array, ledger: U64, hint: I64) -> I64:
    """Return the index of `ledger` in `ledgers`, or -1.

    `hint` is tried first, because adjacent rows usually share a ledger.
    """
    if hint < len(ledgers) and ledgers[hint] == ledger:
        return hint
    for index in range(len(ledgers)):
        if ledgers[index] == ledger:
            return np.int64(index)
    return np.int64(-1)


@helper
def _accumulate(sums: Words, index: I64, word: I64, value: U64) -> None:
    sums[index, 2 * word] += value & LOW_32_MASK
    sums[index, 2 * word + 1] += value >> SHIFT_32


@entry((TABLES_TYPE, I64_NUMBER, I64_NUMBER, U64_TYPE, WORDS_TYPE))
def _add_accounts(tables: LedgerTables, count: int, is_resharded: int, ledgers: U64Array, sums: Words) -> bool:
    """Add the counters of the first `count` accounts to the trial balance sums of their ledgers.

    If `is_resharded` is set, accounts that moved to another group are skipped. Returns False if a ledger is missing
    from `ledgers`.
    """
    rows, index = tables.accounts, np.int64(0)
    for row in range(count):
        low = rows[row, ID]
        if (
            is_resharded
            and low != ALL_ONES
            and rows[row, FLAGS_WORD] & _BUCKET_BIT == ZERO
            and not is_home_group(tables, low, rows[row, ID + 1])
        ):
            continue
        index = _find_ledger_index(ledgers, rows[row, LEDGER_WORD] & LOW_32_MASK, index)
        if index < 0:
            return False
        for word in range(8):
            _accumulate(sums, index, np.int64(word), rows[row, DEBITS_POSTED + word])
        sums[index, _ROW_COUNT_WORD] += ONE
        if low != ALL_ONES:
            sums[index, _CUSTOMER_COUNT_WORD] += ONE
    return True


@entry((TABLES_TYPE, I64_NUMBER, I64_NUMBER, U64_TYPE, WORDS_TYPE))
def _add_reservations(tables: LedgerTables, count: int, _: int, ledgers: U64Array, sums: Words) -> bool:
    """Add the remaining amounts of the open reservations on this group's accounts to their ledgers' sums.

    Only the first `count` rows are read. Returns False if a ledger is missing from `ledgers`.
    """
    rows, index = tables.reservations, np.int64(0)
    for row in range(count):
        if rows[row, OPEN] == ZERO or rows[row, ROWS] == ALL_ONES:
            continue
        index = _find_ledger_index(ledgers, rows[row, LEDGER] & LOW_32_MASK, index)
        if index < 0:
            return False
        for word in range(2):
            _accumulate(sums, index, np.int64(word), rows[row, REMAINING + word])
        sums[index, _ROW_COUNT_WORD] += ONE
    return True


def trial_balances(ledger_state: LedgerState) -> list[TrialBalance]:
    """Return the trial balance of every ledger that has accounts. The ledger state must not change during the call."""
    sums_by_ledger = _sum_by_ledger(
        _add_accounts,
        ledger_state,
        ledger_state.account_count,
        ledger_state.tables.accounts[: ledger_state.account_count, LEDGER_WORD],
    )
    return [
        TrialBalance(
            ledger,
            ledger_sums[_CUSTOMER_COUNT_WORD],
            *unwrap_totals(_assemble_total(ledger_sums, 0), _assemble_total(ledger_sums, 1)),
            *unwrap_totals(_assemble_total(ledger_sums, 2), _assemble_total(ledger_sums, 3)),
        )
        for ledger, ledger_sums in sums_by_ledger.items()
    ]


def transit_balances(ledger_state: LedgerState) -> list[TransitBalance]:
    """Return all transit accounts, sorted by other group and ledger.

    The ledger state must not change during the call.
    """
    rows = ledger_state.account_rows()
    balances = [
        TransitBalance(
            *(int(row[1] >> _OTHER_GROUP_SHIFT & LOW_16_MASK), int(row[LEDGER_WORD] & LOW_32_MASK)),
            *(_read_amount(row, word) for word in (2, 4, 6, 8)),
        )
        for row in rows[_are_transit(rows)]
    ]
    return sorted(balances)


def _are_transit(rows: Words) -> npt.NDArray[np.bool_]:
    flags = (rows[:, FLAGS_WORD] >> _FLAGS_SHIFT) & LOW_16_MASK
    is_transit: npt.NDArray[np.bool_] = (flags & np.uint64(AccountFlag.TRANSIT)) != 0
    return is_transit


def _read_amount(row: npt.NDArray[np.uint64], word: int) -> int:
    return int(row[word]) | int(row[word + 1]) << 64


def reserved_totals(ledger_state: LedgerState) -> dict[int, int]:
    """Return the total remaining amount of open reservations on this group's accounts, by ledger.

    Together with `prepared_totals`, this equals the accounts' reserved amounts on each side (I7). The ledger state must
    not change during the call.
    """
    count = int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])
    sums_by_ledger = _sum_by_ledger(
        _add_reservations, ledger_state, count, ledger_state.tables.reservations[:count, LEDGER]
    )
    return {ledger: _assemble_total(ledger_sums, 0) for ledger, ledger_sums in sums_by_ledger.items()}


def prepared_totals(
    group: int, states: Iterable[TransactionState], legacy_states: Iterable[TransactionState] = ()
) -> dict[int, int]:
    """Return the total amount that prepared cross-group transactions reserve in this group, by ledger.

    `legacy_states` holds the transactions prepared by log records older than format version 3. Their reserved amounts
    follow different rules.
    """
    totals = defaultdict[int, int](int)
    for uses_peak, state in (
        *((True, transaction) for transaction in states),
        *((False, transaction) for transaction in legacy_states),
    ):
        legs = legs_in_group(state.transaction, state.amounts, group, state.given_back)
        for ledger, amount in prepared_by_ledger(legs, each=uses_peak).items():
            totals[ledger] += amount
    return dict(totals)


def _sum_by_ledger(
    add: Callable[[LedgerTables, int, int, U64Array, Words], bool],
    ledger_state: LedgerState,
    count: int,
    ledger_words: npt.NDArray[np.uint64],
) -> dict[int, list[int]]:
    """Sum the account or reservation table by ledger with the compiled function `add`, omitting ledgers without rows.

    `ledger_words` holds each row's ledger, and is used if the settings do not list every ledger.
    """
    is_resharded, ledgers = int(ledger_state.reshard_view is not None), ledger_state.tables.ledgers
    sums = np.zeros((len(ledgers), _ACCUMULATOR_WORDS), np.uint64)
    if not add(ledger_state.tables, count, is_resharded, ledgers, sums):
        ledgers = np.unique(ledger_words & LOW_32_MASK)
        sums = np.zeros((len(ledgers), _ACCUMULATOR_WORDS), np.uint64)
        add(ledger_state.tables, count, is_resharded, ledgers, sums)
    return {
        ledger: ledger_sums
        for ledger, ledger_sums in zip(ledgers.tolist(), sums.tolist(), strict=True)
        if ledger_sums[_ROW_COUNT_WORD]
    }


def _assemble_total(sums: list[int], total_index: int) -> int:
    """Assemble one of a ledger's 128-bit totals, such as posted debits, from the sums of its four 32-bit pieces."""
    return sum(piece << (32 * index) for index, piece in enumerate(sums[4 * total_index : 4 * total_index + 4]))
