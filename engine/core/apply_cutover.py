"""Applies a resharding cutover to the ledger state.

The same record has three effects. The source group gives up the moved accounts. Its copy becomes the new group and
keeps only those accounts. Every other group updates its reservations that involve a moved account. See
`engine.core.reshard_history`.

No money is created or lost, because each of the two groups books the balances that it does not keep on its transit
account with the other. A reservation on a moved account continues as a cross-group reservation. It keeps its
coordinator, which is the source group if the reservation was local. No cross-group transaction is open at that time,
because the cutover waits for them to finish.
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
"""The words of the overdraft limit. A share account keeps its total of returned reservations there."""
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
# Word offsets in the row of an open reservation (`engine.core.ledger_state`).
_REMAINING: Final = slice(6, 8)
_ROWS_WORD: Final = 13
_GROUPS_WORD: Final = 14
_NO_ROWS: Final = np.uint64((1 << 64) - 1)


def may_cut(book: Book, cut: Cut) -> bool:
    """Return whether this group can apply a cutover now.

    No cross-group transaction may be waiting for a decision. No account that would move may be split, because every
    group has a bucket of a split account.
    """
    if book.open_chain_count:
        return False
    flags = book.account_rows()[:, _FLAGS_WORD]
    return book.group != cut.source or not (flags[_on_slots(book, book.account_rows()[:, :2], cut)] & _BUCKET).any()


def make_cut(book: Book, cut: Cut, time_ns: int) -> None:
    """Apply a cutover to accounts and reservations. Call this before adopting the settings that result from it.

    `time_ns` and the ledger state's next position belong to the journal row that marks the cutover.
    """
    if book.group != cut.source:
        _note_moved(book, cut, time_ns)
    elif book.becomes[:1] == (cut.group,):
        _become(book, cut, time_ns)
    else:
        _give_away(book, cut, time_ns)
    book.tables.dirty_accounts[:] = 1


def _on_slots(book: Book, ids: Words, cut: Cut) -> Mask:
    """Return a mask of the account ids, shape (n, 2), whose slots the cutover moves."""
    mask: Mask = has_slots(cut)[book.slots_of(ids)] & (ids[:, 0] != ENGINES_OWN)
    return mask


# ---- The source group, the new group and the other groups ----


def _give_away(book: Book, cut: Cut, time_ns: int) -> None:
    """Apply a cutover in the source group, which moves the balances of the moved accounts to transit accounts.

    The source group remains the coordinator of the reservations that it coordinated before.
    """
    transit_rows = _transits(book, cut, cut.group, time_ns)
    accounts = book.account_rows()
    moved = _on_slots(book, accounts[:, :2], cut)
    reservations = book.open_reservations()
    debit, credit = _accounts_of(reservations)
    side_moves = (_is(moved, debit), _is(moved, credit))
    changed = np.flatnonzero(side_moves[0] | side_moves[1])
    affected = reservations[changed]
    _hold(accounts, debit[changed], credit[changed], affected, -1)
    side_stays = [
        _is_own(accounts, rows[changed]) & ~is_moved[changed]
        for rows, is_moved in zip((debit, credit), side_moves, strict=True)
    ]
    transit_by_reservation = _of_ledgers(transit_rows, affected)
    has_local_side = side_stays[0] | side_stays[1]
    debit = np.where(has_local_side, np.where(side_stays[0], debit[changed], transit_by_reservation), -1)
    credit = np.where(has_local_side, np.where(side_stays[1], credit[changed], transit_by_reservation), -1)
    _hold(accounts, debit, credit, affected, +1)
    _lay_out(affected, debit, credit, cut)
    reservations[changed] = affected
    decided_here = _deciders(reservations) == cut.source
    book.replace_reservations(reservations[decided_here | (reservations[:, _ROWS_WORD] != _NO_ROWS)])
    for ledger, row in transit_rows.items():
        sums = _sums(accounts, moved & (accounts[:, _LEDGER_WORD] & _M32 == ledger))
        for word in (_DEBITS, _CREDITS):
            _add(accounts, row, word, sums[word])
    _let_go(accounts, moved)


def _become(book: Book, cut: Cut, time_ns: int) -> None:
    """Turn a copy of the source group's ledger state into the new group's. All but the moved accounts are zeroed."""
    transit_rows = _transits(book, cut, cut.source, time_ns)
    accounts = book.account_rows()
    moved = _on_slots(book, accounts[:, :2], cut)
    reservations = book.open_reservations()
    debit, credit = _accounts_of(reservations)
    reservations = reservations[is_kept := _is(moved, debit) | _is(moved, credit)]
    transit_by_reservation = _of_ledgers(transit_rows, reservations)
    debit, credit = (
        np.where(_is_own(accounts, rows) & ~_is(moved, rows), transit_by_reservation, rows)
        for rows in (debit[is_kept], credit[is_kept])
    )
    _let_go(accounts, ~moved)
    is_remote = [~_is(moved, rows) for rows in (debit, credit)]
    _hold(accounts, np.where(is_remote[0], debit, -1), np.where(is_remote[1], credit, -1), reservations, +1)
    _lay_out(reservations, debit, credit, cut)
    for ledger, row in transit_rows.items():
        sums = _sums(accounts, moved & (accounts[:, _LEDGER_WORD] & _M32 == ledger))
        _add(accounts, row, _DEBITS, sums[_CREDITS])
        _add(accounts, row, _CREDITS, sums[_DEBITS])
    # Only an account's home group keeps its overdraft limit.
    accounts[accounts[:, _FLAGS_WORD] & (_BUCKET | _SHARE) != 0, _OVERDRAFT] = 0
    _own_shares(book, cut.group, time_ns)
    first_position = book.next_position + 1
    book.places = tuple(
        msgspec.structs.replace(cursor, position=first_position, before_ns=time_ns) for cursor in book.places
    )
    book.become(cut.group, book.becomes[1:])
    book.replace_reservations(reservations)


def _note_moved(book: Book, cut: Cut, time_ns: int) -> None:
    """Apply a cutover in an uninvolved group: reservations whose remote side moved now use the new group's transit
    account.
    """
    reservations = book.open_reservations()
    debit, credit = _accounts_of(reservations)
    remote_side_moves = [
        _is_transit_with(book.account_rows(), rows, cut.source) & _on_slots(book, reservations[:, word : word + 2], cut)
        for rows, word in ((debit, DEBIT), (credit, CREDIT))
    ]
    changed = np.flatnonzero(remote_side_moves[0] | remote_side_moves[1])
    if not len(changed):
        return
    ledgers = np.unique(reservations[changed, _GROUPS_WORD] & _M32)
    transit_rows = {ledger: _transit(book, cut.group, ledger, time_ns) for ledger in ledgers.tolist()}
    accounts, affected = book.account_rows(), reservations[changed]
    transit_by_reservation = _of_ledgers(transit_rows, affected)
    before = debit[changed], credit[changed]
    after = tuple(
        np.where(is_moved[changed], transit_by_reservation, rows)
        for is_moved, rows in zip(remote_side_moves, before, strict=True)
    )
    _hold(accounts, *before, affected, -1)
    _hold(accounts, after[0], after[1], affected, +1)
    affected[:, _ROWS_WORD] = _packed(after[0], after[1])
    reservations[changed] = affected
    book.replace_reservations(reservations)


# ---- Reservations ----


def _accounts_of(held: Words) -> tuple[Rows, Rows]:
    """Return the debit and credit account rows of reservations, each of shape (n,), with -1 if both sides are
    remote.
    """
    packed_rows = held[:, _ROWS_WORD]
    has_no_rows = packed_rows == _NO_ROWS
    return (
        np.where(has_no_rows, -1, (packed_rows & _M32).astype(np.int64)),
        np.where(has_no_rows, -1, (packed_rows >> _32).astype(np.int64)),
    )


def _packed(debit: Rows, credit: Rows) -> npt.NDArray[np.uint64]:
    packed: npt.NDArray[np.uint64] = debit.astype(np.uint64) | credit.astype(np.uint64) << _32
    return np.where(debit < 0, _NO_ROWS, packed)


def _lay_out(held: Words, debit: Rows, credit: Rows, cut: Cut) -> None:
    """Assign reservations to these account rows.

    Local ones become cross-group, with the source group as coordinator.
    """
    held[:, _ROWS_WORD] = _packed(debit, credit)
    local = held[:, _GROUPS_WORD] >> _32 == 0
    groups = np.uint64(cut.source + 1) | np.uint64(cut.group + 1) << _16
    held[local, _GROUPS_WORD] |= groups << _32


def _deciders(held: Words) -> npt.NDArray[np.int64]:
    """Return the coordinator group of each reservation, or -1 for a local reservation."""
    return ((held[:, _GROUPS_WORD] >> _32) & _M16).astype(np.int64) - 1


def _hold(accounts: Words, debit: Rows, credit: Rows, held: Words, sign: int) -> None:
    """Add (`sign` +1) or subtract (-1) the remaining amounts of reservations on their accounts' reserved counters.

    Row -1 is skipped. The work is vectorized because there may be millions of reservations, and posting waits for it.
    """
    for rows, word in ((debit, _DEBITS_HELD), (credit, _CREDITS_HELD)):
        local_indices = np.flatnonzero(rows >= 0)
        account_rows, sum_indices = np.unique(rows[local_indices], return_inverse=True)
        sums = np.zeros((len(account_rows), 4), np.uint64)
        np.add.at(sums, sum_indices, _halves(held[local_indices, _REMAINING]))
        accounts[account_rows, word : word + 2] = _behind(accounts[account_rows, word : word + 2], sums, sign)


# ---- Accounts ----


def _is(flags: Mask, rows: Rows) -> Mask:
    """Return the value of a per-account mask for each account row, and False for row -1."""
    mask: Mask = flags[rows] & (rows >= 0)
    return mask


def _is_own(accounts: Words, rows: Rows) -> Mask:
    """Return a mask of the rows that refer to an account other than a transit account."""
    mask: Mask = (accounts[rows, _FLAGS_WORD] & _TRANSIT == 0) & (rows >= 0)
    return mask


def _is_transit_with(accounts: Words, rows: Rows, group: int) -> Mask:
    mask: Mask = ~_is_own(accounts, rows) & (rows >= 0) & (accounts[rows, 1] >> _16 & _M16 == group)
    return mask


def _transits(book: Book, cut: Cut, other: int, time_ns: int) -> dict[int, int]:
    """Return the rows of the transit accounts with a group, by ledger, for every ledger that has a moved account."""
    accounts = book.account_rows()
    ledgers = np.unique(accounts[_on_slots(book, accounts[:, :2], cut), _LEDGER_WORD] & _M32)
    return {ledger: _transit(book, other, ledger, time_ns) for ledger in ledgers.tolist()}


def _transit(book: Book, other: int, ledger: int, time_ns: int) -> int:
    """Return the row of the transit account with a group, and create the account if it does not exist."""
    account_id = np.array([[ENGINES_OWN, _TRANSIT_KIND | other << 16 | ledger << 32]], np.uint64)
    row = int(book.find_accounts(account_id)[0])
    if row >= 0:
        return row
    new_account = np.zeros(16, np.uint64)
    new_account[ID : ID + 2], new_account[12], new_account[15] = account_id[0], time_ns, book.next_position
    new_account[_LEDGER_WORD], new_account[_FLAGS_WORD] = ledger | 1 << 32, _TRANSIT
    return book.add_account(new_account, int(hashes_of(account_id, book.hash_seed)[0]))


def _of_ledgers(rows: dict[int, int], held: Words) -> Rows:
    """Return, for each reservation, the row of the transit account of its ledger."""
    return np.array([rows[ledger] for ledger in (held[:, _GROUPS_WORD] & _M32).tolist()], np.int64)


def _own_shares(book: Book, group: int, time_ns: int) -> None:
    """Create a new share account for each bucket, because a share account's id contains its group's number.

    The old share accounts are no longer used.
    """
    for head in np.flatnonzero(book.account_rows()[:, _FLAGS_WORD] & _BUCKET != 0).tolist():
        head_account = book.account_rows()[head].copy()
        new_account = np.zeros(16, np.uint64)
        new_account[0], new_account[1] = ENGINES_OWN, _SHARE_KIND | group << 16 | book.account_count << 32
        new_account[12], new_account[15] = time_ns, book.next_position
        new_account[_LEDGER_WORD] = int(head_account[_LEDGER_WORD] & _M32) | 1 << 32
        new_account[_FLAGS_WORD] = head_account[_FLAGS_WORD] & _LIMITS_AND_CODE | _SHARE | np.uint64(head + 1 << 32)
        share = book.add_account(new_account, int(hashes_of(new_account[None, :2], book.hash_seed)[0]))
        book.account_rows()[head, _FLAGS_WORD] = head_account[_FLAGS_WORD] & _M32 | np.uint64(share + 1 << 32)


def _let_go(accounts: Words, gone: Mask) -> None:
    """Zero the balances of accounts that belong to another group.

    The version is also reset. If such an account is split later, its row becomes this group's bucket, and must accept
    the home group's flags as newer.
    """
    accounts[gone, _COUNTERS] = 0
    gone &= accounts[:, _FLAGS_WORD] & (_TRANSIT | _SHARE | _BUCKET) == 0
    accounts[gone, _OVERDRAFT] = 0
    accounts[gone, _LEDGER_WORD] &= _M32


def _sums(accounts: Words, which: Mask) -> dict[int, int]:
    """Return the total posted debits and credits of the selected accounts, keyed by the counter's word offset."""
    return {word: _total(accounts[which, word : word + 2]) for word in (_DEBITS, _CREDITS)}


def _halves(amounts: Words) -> Words:
    """Split amounts, shape (n, 2), into 32-bit limbs, shape (n, 4), which can be summed without losing a carry."""
    return np.stack((amounts[:, 0] & _M32, amounts[:, 0] >> _32, amounts[:, 1] & _M32, amounts[:, 1] >> _32), axis=1)


def _total(amounts: Words) -> int:
    """Return the sum of 128-bit amounts, shape (n, 2)."""
    limbs: list[int] = _halves(amounts).sum(axis=0, dtype=np.uint64).tolist()
    return sum(limb << 32 * number for number, limb in enumerate(limbs))


def _behind(counters: Words, halves: Words, sign: int) -> Words:
    """Return counters, shape (n, 2), with limb sums, shape (n, 4), added or subtracted modulo 2^128."""
    for limb in range(3):
        halves[:, limb + 1] += halves[:, limb] >> _32
    low, high = (halves[:, limb] & _M32 | halves[:, limb + 1] << _32 for limb in (0, 2))
    if sign < 0:
        return np.stack((counters[:, 0] - low, counters[:, 1] - high - (counters[:, 0] < low)), axis=1)
    after = counters[:, 0] + low
    return np.stack((after, counters[:, 1] + high + (after < low)), axis=1)


def _add(accounts: Words, row: int, word: int, amount: int) -> None:
    """Add an amount to a transit account's counter, modulo 2^128."""
    total = (int(accounts[row, word]) + (int(accounts[row, word + 1]) << 64) + amount) % TURN
    accounts[row, word], accounts[row, word + 1] = total & ((1 << 64) - 1), total >> 64
