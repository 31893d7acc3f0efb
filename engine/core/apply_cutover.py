"""What a cut does to the books: the source gives accounts away, its copy becomes the new group, others note where they
went (`engine.core.reshard_history`).

Money neither comes nor goes: what leaves one book stands on its transit account with the other, on both sides alike.
A reservation that has a side on moved accounts goes on as one over groups, which the source decides, or whoever did.
Nothing else is open between groups at that moment: a cut waits for it.
"""

from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.id_tables import hashes_of
from engine.core.ledger_state import Book
from engine.core.records import CREDIT, DEBIT, ID, TURN, AccountFlag, Words
from engine.core.reshard_history import ENGINES_OWN, has_slots
from engine.core.settings import Cut

Mask = npt.NDArray[np.bool_]
Rows = npt.NDArray[np.int64]

_COUNTERS: Final = slice(2, 10)
_DEBITS, _CREDITS, _DEBITS_HELD, _CREDITS_HELD = 2, 4, 6, 8
_OVERDRAFT: Final = slice(10, 12)
"""Of a share account: what was given back."""
_LEDGER_WORD: Final = 13
_FLAGS_WORD: Final = 14
_TRANSIT: Final = np.uint64(AccountFlag.TRANSIT << 16)
_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
_SHARE: Final = np.uint64(AccountFlag.SHARE << 16)
_LIMITS_AND_CODE: Final = np.uint64(
    (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) << 16 | 0xFFFF
)
_TRANSIT_KIND: Final = 1
_SHARE_KIND: Final = 2
_M16: Final = np.uint64(0xFFFF)
_M32: Final = np.uint64(0xFFFF_FFFF)
_16: Final = np.uint64(16)
_32: Final = np.uint64(32)
_48: Final = np.uint64(48)
# Words of an open reservation (`engine.core.ledger_state`).
_REMAINING: Final = slice(6, 8)
_ROWS_WORD: Final = 13
_GROUPS_WORD: Final = 14
_NO_ROWS: Final = np.uint64((1 << 64) - 1)


def may_cut(book: Book, cut: Cut) -> bool:
    """Whether a cut can be made here now: nothing waits for another group's decision, and no account that would go is
    split (each group has a bucket of those)."""
    if book.open_chain_count:
        return False
    flags = book.account_rows()[:, _FLAGS_WORD]
    return book.group != cut.source or not (flags[_on_slots(book, book.account_rows()[:, :2], cut)] & _BUCKET).any()


def make_cut(book: Book, cut: Cut, time_ns: int) -> None:
    """Let a cut take effect on the accounts and reservations of a book, before it adopts the settings behind it.

    time_ns, and the next position: of the journal row that marks it.
    """
    if book.group != cut.source:
        _note_moved(book, cut, time_ns)
    elif book.becomes[:1] == (cut.group,):
        _become(book, cut, time_ns)
    else:
        _give_away(book, cut, time_ns)
    book.tables.dirty_accounts[:] = 1


def _on_slots(book: Book, ids: Words, cut: Cut) -> Mask:
    """Return which accounts, ids of shape (n, 2), are on slots that a cut moves."""
    found: Mask = has_slots(cut)[book.slots_of(ids)] & (ids[:, 0] != ENGINES_OWN)
    return found


# ---- the three parts ----


def _give_away(book: Book, cut: Cut, time_ns: int) -> None:
    """The source's part: what it gave away is worth nothing here; what it decides of that, it still decides."""
    away = _transits(book, cut, cut.group, time_ns)
    accounts = book.account_rows()
    moved = _on_slots(book, accounts[:, :2], cut)
    held = book.open_reservations()
    debit, credit = _accounts_of(held)
    goes = (_is(moved, debit), _is(moved, credit))
    changed = np.flatnonzero(goes[0] | goes[1])
    part = held[changed]
    _hold(accounts, debit[changed], credit[changed], part, -1)
    stays = [
        _is_own(accounts, rows[changed]) & ~gone[changed] for rows, gone in zip((debit, credit), goes, strict=True)
    ]
    other = _of_ledgers(away, part)
    runs = stays[0] | stays[1]
    debit = np.where(runs, np.where(stays[0], debit[changed], other), -1)
    credit = np.where(runs, np.where(stays[1], credit[changed], other), -1)
    _hold(accounts, debit, credit, part, +1)
    _lay_out(part, debit, credit, cut)
    held[changed] = part
    decided_here = _deciders(held) == cut.source
    book.replace_reservations(held[decided_here | (held[:, _ROWS_WORD] != _NO_ROWS)])
    for ledger, row in away.items():
        sums = _sums(accounts, moved & (accounts[:, _LEDGER_WORD] & _M32 == ledger))
        for word in (_DEBITS, _CREDITS):
            _add(accounts, row, word, sums[word])
    _let_go(accounts, moved)


def _become(book: Book, cut: Cut, time_ns: int) -> None:
    """The new group's part: of the source's books it keeps what went to it, and begins all else at nothing."""
    source = _transits(book, cut, cut.source, time_ns)
    accounts = book.account_rows()
    moved = _on_slots(book, accounts[:, :2], cut)
    held = book.open_reservations()
    debit, credit = _accounts_of(held)
    held = held[kept := _is(moved, debit) | _is(moved, credit)]
    other = _of_ledgers(source, held)
    debit, credit = (
        np.where(_is_own(accounts, rows) & ~_is(moved, rows), other, rows) for rows in (debit[kept], credit[kept])
    )
    _let_go(accounts, ~moved)
    is_far = [~_is(moved, rows) for rows in (debit, credit)]
    _hold(accounts, np.where(is_far[0], debit, -1), np.where(is_far[1], credit, -1), held, +1)
    _lay_out(held, debit, credit, cut)
    for ledger, row in source.items():
        sums = _sums(accounts, moved & (accounts[:, _LEDGER_WORD] & _M32 == ledger))
        _add(accounts, row, _DEBITS, sums[_CREDITS])
        _add(accounts, row, _CREDITS, sums[_DEBITS])
    accounts[accounts[:, _FLAGS_WORD] & (_BUCKET | _SHARE) != 0, _OVERDRAFT] = 0  # that is the home's
    _own_shares(book, cut.group, time_ns)
    behind = book.next_position + 1
    book.places = tuple(msgspec.structs.replace(one, position=behind, before_ns=time_ns) for one in book.places)
    book.become(cut.group, book.becomes[1:])
    book.replace_reservations(held)


def _note_moved(book: Book, cut: Cut, time_ns: int) -> None:
    """Another group's part: reservations whose far side went lie over this group and the new one."""
    held = book.open_reservations()
    debit, credit = _accounts_of(held)
    far = [
        _is_transit_with(book.account_rows(), rows, cut.source) & _on_slots(book, held[:, word : word + 2], cut)
        for rows, word in ((debit, DEBIT), (credit, CREDIT))
    ]
    changed = np.flatnonzero(far[0] | far[1])
    if not len(changed):
        return
    ledgers = np.unique(held[changed, _GROUPS_WORD] & _M32)
    away = {ledger: _transit(book, cut.group, ledger, time_ns) for ledger in ledgers.tolist()}
    accounts, part = book.account_rows(), held[changed]
    other = _of_ledgers(away, part)
    before = debit[changed], credit[changed]
    after = tuple(np.where(gone[changed], other, rows) for gone, rows in zip(far, before, strict=True))
    _hold(accounts, *before, part, -1)
    _hold(accounts, after[0], after[1], part, +1)
    part[:, _ROWS_WORD] = _packed(after[0], after[1])
    held[changed] = part
    book.replace_reservations(held)


# ---- reservations ----


def _accounts_of(held: Words) -> tuple[Rows, Rows]:
    """Return the account rows of reservations, shape (n,) both; -1 where this group runs neither side."""
    places = held[:, _ROWS_WORD]
    none = places == _NO_ROWS
    return (
        np.where(none, -1, (places & _M32).astype(np.int64)),
        np.where(none, -1, (places >> _32).astype(np.int64)),
    )


def _packed(debit: Rows, credit: Rows) -> npt.NDArray[np.uint64]:
    packed: npt.NDArray[np.uint64] = debit.astype(np.uint64) | credit.astype(np.uint64) << _32
    return np.where(debit < 0, _NO_ROWS, packed)


def _lay_out(held: Words, debit: Rows, credit: Rows, cut: Cut) -> None:
    """Let reservations lie on these accounts, over groups: those that were the source's alone, it decides."""
    held[:, _ROWS_WORD] = _packed(debit, credit)
    local = held[:, _GROUPS_WORD] >> _32 == 0
    groups = np.uint64(cut.source + 1) | np.uint64(cut.group + 1) << _16
    held[local, _GROUPS_WORD] |= groups << _32


def _deciders(held: Words) -> npt.NDArray[np.int64]:
    """Return the group that decides each reservation; -1: this one, as it is no other's affair."""
    return ((held[:, _GROUPS_WORD] >> _32) & _M16).astype(np.int64) - 1


def _hold(accounts: Words, debit: Rows, credit: Rows, held: Words, sign: int) -> None:
    """Count what is left of reservations as reserved on their accounts, or count it no more; -1 is no account.

    All at once: there may be millions of them, and everybody who posts waits."""
    for rows, word in ((debit, _DEBITS_HELD), (credit, _CREDITS_HELD)):
        here = np.flatnonzero(rows >= 0)
        which, numbers = np.unique(rows[here], return_inverse=True)
        sums = np.zeros((len(which), 4), np.uint64)
        np.add.at(sums, numbers, _halves(held[here, _REMAINING]))
        accounts[which, word : word + 2] = _behind(accounts[which, word : word + 2], sums, sign)


# ---- accounts ----


def _is(flags: Mask, rows: Rows) -> Mask:
    """Return whether accounts, by their rows, are among some; -1 is none."""
    found: Mask = flags[rows] & (rows >= 0)
    return found


def _is_own(accounts: Words, rows: Rows) -> Mask:
    """Return whether rows are of accounts that stand for themselves, not for another group."""
    found: Mask = (accounts[rows, _FLAGS_WORD] & _TRANSIT == 0) & (rows >= 0)
    return found


def _is_transit_with(accounts: Words, rows: Rows, group: int) -> Mask:
    found: Mask = ~_is_own(accounts, rows) & (rows >= 0) & (accounts[rows, 1] >> _16 & _M16 == group)
    return found


def _transits(book: Book, cut: Cut, other: int, time_ns: int) -> dict[int, int]:
    """Return the rows of the transit accounts with a group, by ledger, for all ledgers of accounts that go."""
    accounts = book.account_rows()
    ledgers = np.unique(accounts[_on_slots(book, accounts[:, :2], cut), _LEDGER_WORD] & _M32)
    return {ledger: _transit(book, other, ledger, time_ns) for ledger in ledgers.tolist()}


def _transit(book: Book, other: int, ledger: int, time_ns: int) -> int:
    """Return the row of the transit account with a group; it is made if there is none yet."""
    name = np.array([[ENGINES_OWN, _TRANSIT_KIND | other << 16 | ledger << 32]], np.uint64)
    row = int(book.find_accounts(name)[0])
    if row >= 0:
        return row
    made = np.zeros(16, np.uint64)
    made[ID : ID + 2], made[12], made[15] = name[0], time_ns, book.next_position
    made[_LEDGER_WORD], made[_FLAGS_WORD] = ledger | 1 << 32, _TRANSIT
    return book.add_account(made, int(hashes_of(name, book.hash_seed)[0]))


def _of_ledgers(rows: dict[int, int], held: Words) -> Rows:
    """Return for each reservation the row that its ledger has."""
    return np.array([rows[ledger] for ledger in (held[:, _GROUPS_WORD] & _M32).tolist()], np.int64)


def _own_shares(book: Book, group: int, time_ns: int) -> None:
    """Give each bucket a share account of the new group's: their ids name their group. The old ones are nobody's."""
    for head in np.flatnonzero(book.account_rows()[:, _FLAGS_WORD] & _BUCKET != 0).tolist():
        before = book.account_rows()[head].copy()
        made = np.zeros(16, np.uint64)
        made[0], made[1] = ENGINES_OWN, _SHARE_KIND | group << 16 | book.account_count << 32
        made[12], made[15] = time_ns, book.next_position
        made[_LEDGER_WORD] = int(before[_LEDGER_WORD] & _M32) | 1 << 32
        made[_FLAGS_WORD] = before[_FLAGS_WORD] & _LIMITS_AND_CODE | _SHARE | np.uint64(head + 1 << 32)
        share = book.add_account(made, int(hashes_of(made[None, :2], book.hash_seed)[0]))
        book.account_rows()[head, _FLAGS_WORD] = before[_FLAGS_WORD] & _M32 | np.uint64(share + 1 << 32)


def _let_go(accounts: Words, gone: Mask) -> None:
    """Let nothing stand on accounts that are another group's. Should one be split later, its row becomes this group's
    bucket, and takes what the home says of it for newer than what is here."""
    accounts[gone, _COUNTERS] = 0
    gone &= accounts[:, _FLAGS_WORD] & (_TRANSIT | _SHARE | _BUCKET) == 0
    accounts[gone, _OVERDRAFT] = 0
    accounts[gone, _LEDGER_WORD] &= _M32


def _sums(accounts: Words, which: Mask) -> dict[int, int]:
    """Return the sums of what is posted on some accounts, by the word of the counter."""
    return {word: _total(accounts[which, word : word + 2]) for word in (_DEBITS, _CREDITS)}


def _halves(amounts: Words) -> Words:
    """Return amounts, shape (n, 2), as numbers of 32 bits, shape (n, 4): added up, these lose no carry."""
    return np.stack((amounts[:, 0] & _M32, amounts[:, 0] >> _32, amounts[:, 1] & _M32, amounts[:, 1] >> _32), axis=1)


def _total(amounts: Words) -> int:
    """Add up amounts, shape (n, 2)."""
    halves: list[int] = _halves(amounts).sum(axis=0, dtype=np.uint64).tolist()
    return sum(half << 32 * number for number, half in enumerate(halves))


def _behind(counters: Words, halves: Words, sign: int) -> Words:
    """Return counters, shape (n, 2), with sums of halves, shape (n, 4), added to or taken off them, modulo 2^128."""
    for half in range(3):
        halves[:, half + 1] += halves[:, half] >> _32
    low, high = (halves[:, half] & _M32 | halves[:, half + 1] << _32 for half in (0, 2))
    if sign < 0:
        return np.stack((counters[:, 0] - low, counters[:, 1] - high - (counters[:, 0] < low)), axis=1)
    after = counters[:, 0] + low
    return np.stack((after, counters[:, 1] + high + (after < low)), axis=1)


def _add(accounts: Words, row: int, word: int, amount: int) -> None:
    """Add to a counter, modulo 2^128, as those of transit accounts count."""
    total = (int(accounts[row, word]) + (int(accounts[row, word + 1]) << 64) + amount) % TURN
    accounts[row, word], accounts[row, word + 1] = total & ((1 << 64) - 1), total >> 64
