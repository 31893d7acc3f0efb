"""Checks that debits equal credits in each ledger of an account table, both posted and reserved (invariant I1).

The sums are exact in the arithmetic of the counters, which is modulo 2^128 because transit accounts wrap around.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import entry, helper
from engine.core.formats.records import DEBITS_POSTED, LEDGER_WORD, Words, to_signed
from engine.core.formats.words import LOW_32_MASK
from engine.core.kernel.arrays import I64_NUMBER, WORDS_TYPE
from engine.core.kernel.u128 import I64, U64, add, subtract
from engine.exit_codes import BalancesDamaged

# A table of differences has one row per ledger, sorted by ledger. The columns are the ledger, the posted debits minus
# credits (low and high word), and the reserved debits minus credits.

_DIFFERENCE_WORDS: Final = 5
_NO_DIFFERENCES: Final[Words] = np.empty((0, _DIFFERENCE_WORDS), np.uint64)

_ROWS_PER_CALL: Final = 1 << 15
"""Bounds the rows that are searched for their ledgers, and summed again, after a new ledger appears."""


@helper
def _find_ledger_row(differences: Words, ledger: U64) -> I64:
    """Return the row of a ledger in a table of differences, or -1."""
    low, high = 0, len(differences)
    while low < high:
        middle = (low + high) >> 1
        if differences[middle, 0] == ledger:
            return np.int64(middle)
        if differences[middle, 0] < ledger:
            low = middle + 1
        else:
            high = middle
    return np.int64(-1)


@helper
def _add_difference(differences: Words, row: I64, side: I64, low: U64, high: U64) -> None:
    word = 1 + 2 * side
    differences[row, word], differences[row, word + 1] = add(
        differences[row, word], differences[row, word + 1], low, high
    )


@entry((WORDS_TYPE, WORDS_TYPE))
def _add_accounts(differences: Words, accounts: Words) -> bool:
    """Add account rows, shape (n, 16), to a table of differences. Return False if a ledger is missing from it."""
    for index in range(len(accounts)):
        row = _find_ledger_row(differences, accounts[index, LEDGER_WORD] & LOW_32_MASK)
        if row < 0:
            return False
        for side in range(2):
            word = DEBITS_POSTED + 4 * side
            low, high = subtract(
                accounts[index, word], accounts[index, word + 1], accounts[index, word + 2], accounts[index, word + 3]
            )
            _add_difference(differences, row, np.int64(side), low, high)
    return True


@entry((WORDS_TYPE, WORDS_TYPE, I64_NUMBER))
def _add_table(differences: Words, other: Words, sign: int) -> None:
    """Add or subtract another table of differences, all of whose ledgers are in `differences`."""
    for index in range(len(other)):
        row = _find_ledger_row(differences, other[index, 0])
        for side in range(2):
            low, high = other[index, 1 + 2 * side], other[index, 2 + 2 * side]
            if sign < 0:
                low, high = subtract(np.uint64(0), np.uint64(0), low, high)
            _add_difference(differences, row, np.int64(side), low, high)


class BalanceSums:
    """Running sums of debits minus credits by ledger, over an account table that is summed one chunk at a time.

    Only one thread at a time may use it.
    """

    def __init__(self) -> None:
        self._totals = _NO_DIFFERENCES
        self._chunks: dict[int, Words] = {}
        """The nonzero differences that each chunk has contributed to the totals."""

    def update(self, chunk: int, accounts: Words) -> None:
        """Replace a chunk's part of the sums with that of `accounts`, which must be writable. Shape (n, 16)."""
        while not _add_accounts(differences := _allocate_differences(self._totals[:, 0]), accounts):
            totals = _allocate_differences(np.union1d(self._totals[:, 0], accounts[:, LEDGER_WORD] & LOW_32_MASK))
            _add_table(totals, self._totals, 1)
            self._totals = totals
        _add_table(self._totals, self._chunks.get(chunk, _NO_DIFFERENCES), -1)
        _add_table(self._totals, differences, 1)
        self._chunks[chunk] = _select_nonzero(differences)

    def require_even(self, position: int) -> None:
        """Raise `BalancesDamaged` unless every ledger balances. All chunks must be as of the journal `position`."""
        if self._totals[:, 1:].any():
            ledger, *words = _select_nonzero(self._totals)[0].tolist()
            posted, reserved = (to_signed(words[word] | words[word + 1] << 64) for word in (0, 2))
            raise BalancesDamaged(
                f"in ledger {ledger} at journal position {position}, debits minus credits are {posted} posted and "
                f"{reserved} reserved, in minor units"
            )


def require_even_accounts(accounts: Words, position: int) -> None:
    """Raise `BalancesDamaged` unless every ledger of a whole account table, shape (n, 16), balances."""
    sums = BalanceSums()
    for first_row in range(0, len(accounts), _ROWS_PER_CALL):
        sums.update(first_row, accounts[first_row : first_row + _ROWS_PER_CALL])
    sums.require_even(position)


def _allocate_differences(ledgers: Words) -> Words:
    differences = np.zeros((len(ledgers), _DIFFERENCE_WORDS), np.uint64)
    differences[:, 0] = ledgers
    return differences


def _select_nonzero(differences: Words) -> Words:
    selected: Words = differences[differences[:, 1:].any(axis=1)]
    return selected
