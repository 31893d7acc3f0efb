"""What an auditor asks of a book: does every ledger's trial balance come out even, do reservations explain what is
held?

Of a book in use all who post wait for the answer, so its rows are gone through once, by compiled loops."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.required_funds import own_legs, secured_by_ledger
from engine.core.cross_group.states import ChainState
from engine.core.kernel.arrays import I64_NUMBER, RESERVATION_HIGH, TABLES_TYPE, U64_TYPE, WORDS_TYPE, Tables, U64Array
from engine.core.kernel.tables import is_ours
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO
from engine.core.ledger_state import Book
from engine.core.records import AccountFlag, Words, evened, signed
from engine.storage.jit import HALF, SHIFT_32, entry, helper

_FLAGS_SHIFT: Final = np.uint64(16)
_OTHER_SHIFT: Final = np.uint64(16)
"""Of the other group, in the upper word of a transit account's id."""
_FLAGS_MASK: Final = np.uint64(0xFFFF)
# Words of an account's row, and of an open reservation's (`engine.core.ledger_state`).
_COUNTERS: Final = 2
_LEDGER: Final = 13
_META: Final = 14
_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
_LEFT: Final = 6
_ACCOUNT_ROWS: Final = 13
_RESERVED_IN: Final = 14
_OPEN: Final = 15

_ROWS: Final = 16
_CUSTOMERS: Final = 17
_SUMS: Final = 18
"""Words of a ledger's sums: of each word of four numbers both halves, as no carry can get lost then; of how many rows;
and how many of these are customers'."""


class TrialBalance(NamedTuple):
    """Sums over all accounts of one ledger, in minor units, of any size: what transit accounts have turned over is put
    back as far as the other side shows it."""

    ledger: int
    accounts: int
    """Customers' accounts, and buckets of other groups' accounts; the engine's own are in the sums alone."""
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int

    @property
    def is_even(self) -> bool:
        """I1: the book of a group sums to zero."""
        return self.debits_posted == self.credits_posted and self.debits_reserved == self.credits_reserved

    def is_held_by(self, explained: int) -> bool:
        """I7: what is reserved is what `reserved_totals` and `secured_totals` add up to."""
        return self.debits_reserved == self.credits_reserved and not signed(self.debits_reserved - explained)


class TransitBalance(NamedTuple):
    """One transit account: money on its way between this group and another, in minor units. Credits say what left this
    group for the other one, debits what came from there, each modulo 2^128."""

    other_group: int
    ledger: int
    debits_posted: int
    credits_posted: int
    debits_reserved: int
    credits_reserved: int

    @property
    def balance(self) -> int:
        """What left this group for the other one, less what came from there."""
        return signed(self.credits_posted - self.debits_posted)


@helper
def _place_of(ledgers: U64Array, ledger: U64, before: I64) -> I64:
    """Return the place of a ledger, -1 if it has none; mostly it is that of the row before."""
    if before < len(ledgers) and ledgers[before] == ledger:
        return before
    for at in range(len(ledgers)):
        if ledgers[at] == ledger:
            return np.int64(at)
    return np.int64(-1)


@helper
def _add(sums: Words, at: I64, word: I64, value: U64) -> None:
    sums[at, 2 * word] += value & HALF
    sums[at, 2 * word + 1] += value >> SHIFT_32


@entry((TABLES_TYPE, I64_NUMBER, I64_NUMBER, U64_TYPE, WORDS_TYPE))
def _add_accounts(tables: Tables, count: int, is_cut: int, ledgers: U64Array, sums: Words) -> bool:
    """Add the first `count` accounts to the sums of their `ledgers`; False if one of these is missing. is_cut: whether
    some accounts have gone to another group."""
    rows, at = tables.accounts, np.int64(0)
    for row in range(count):
        low = rows[row, 0]
        if is_cut and low != FULL and rows[row, _META] & _BUCKET == ZERO and not is_ours(tables, low, rows[row, 1]):
            continue
        at = _place_of(ledgers, rows[row, _LEDGER] & HALF, at)
        if at < 0:
            return False
        for word in range(8):
            _add(sums, at, np.int64(word), rows[row, _COUNTERS + word])
        sums[at, _ROWS] += ONE
        if low != FULL:
            sums[at, _CUSTOMERS] += ONE
    return True


@entry((TABLES_TYPE, I64_NUMBER, I64_NUMBER, U64_TYPE, WORDS_TYPE))
def _add_reservations(tables: Tables, count: int, _: int, ledgers: U64Array, sums: Words) -> bool:
    """Likewise add what is left of the open reservations, among the first `count` rows, of accounts here."""
    rows, at = tables.reservations, np.int64(0)
    for row in range(count):
        if rows[row, _OPEN] == ZERO or rows[row, _ACCOUNT_ROWS] == FULL:
            continue
        at = _place_of(ledgers, rows[row, _RESERVED_IN] & HALF, at)
        if at < 0:
            return False
        for word in range(2):
            _add(sums, at, np.int64(word), rows[row, _LEFT + word])
        sums[at, _ROWS] += ONE
    return True


def trial_balances(book: Book) -> list[TrialBalance]:
    """Return the trial balance of every ledger that has accounts, by ledger. Reads the book, which must not change."""
    found = _summed(_add_accounts, book, book.account_count, book.tables.accounts[: book.account_count, _LEDGER])
    return [
        TrialBalance(
            ledger, own[_CUSTOMERS], *evened(_whole(own, 0), _whole(own, 1)), *evened(_whole(own, 2), _whole(own, 3))
        )
        for ledger, own in found.items()
    ]


def transit_balances(book: Book) -> list[TransitBalance]:
    """Return every transit account, by other group and ledger. Reads the book: call it at rest."""
    rows = book.account_rows()
    found = [
        TransitBalance(
            *(int(row[1] >> _OTHER_SHIFT & _FLAGS_MASK), int(row[_LEDGER] & HALF)),
            *(_number(row, word) for word in (2, 4, 6, 8)),
        )
        for row in rows[_are_transit(rows)]
    ]
    return sorted(found)


def _are_transit(rows: Words) -> npt.NDArray[np.bool_]:
    flags = (rows[:, _META] >> _FLAGS_SHIFT) & _FLAGS_MASK
    found: npt.NDArray[np.bool_] = (flags & np.uint64(AccountFlag.TRANSIT)) != 0
    return found


def _number(row: npt.NDArray[np.uint64], word: int) -> int:
    return int(row[word]) | int(row[word + 1]) << 64


def reserved_totals(book: Book) -> dict[int, int]:
    """Return what is left of all open reservations of this group's accounts, by ledger (I7: with what open chains have
    secured, what the accounts hold as reserved, on each side). Reads the book, which must not change."""
    count = int(book.tables.counters[RESERVATION_HIGH])
    found = _summed(_add_reservations, book, count, book.tables.reservations[:count, _RESERVED_IN])
    return {ledger: _whole(own, 0) for ledger, own in found.items()}


def secured_totals(group: int, states: Iterable[ChainState], older: Iterable[ChainState] = ()) -> dict[int, int]:
    """Return what chains that are RESERVED in this group have secured, by ledger. older: those that log records before
    `log_record.RULES_3` secured."""
    totals = defaultdict[int, int](int)
    for each, state in (*((True, one) for one in states), *((False, one) for one in older)):
        legs = own_legs(state.chain, state.amounts, group, state.given_back)
        for ledger, amount in secured_by_ledger(legs, each=each).items():
            totals[ledger] += amount
    return dict(totals)


def _summed(
    add: Callable[[Tables, int, int, U64Array, Words], bool], book: Book, count: int, words: npt.NDArray[np.uint64]
) -> dict[int, list[int]]:
    """Return the sums of each ledger that has any. words: they name it for each row, should the settings lack one."""
    is_cut, ledgers = int(book.relaid is not None), book.tables.ledgers
    sums = np.zeros((len(ledgers), _SUMS), np.uint64)
    if not add(book.tables, count, is_cut, ledgers, sums):
        ledgers = np.unique(words & HALF)
        sums = np.zeros((len(ledgers), _SUMS), np.uint64)
        add(book.tables, count, is_cut, ledgers, sums)
    return {ledger: own for ledger, own in zip(ledgers.tolist(), sums.tolist(), strict=True) if own[_ROWS]}


def _whole(sums: list[int], number: int) -> int:
    """Put one of the four numbers together: of its low word, and of its high one, both halves."""
    return sum(half << (32 * at) for at, half in enumerate(sums[4 * number : 4 * number + 4]))
