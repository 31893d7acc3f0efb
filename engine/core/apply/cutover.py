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

from engine.core.checks.balance_sums import require_even_accounts
from engine.core.formats.records import (
    COUNTER_MODULUS,
    CREDIT,
    DEBIT,
    FLAGS_WORD,
    ID,
    LEDGER,
    LEDGER_WORD,
    AccountFlag,
    Words,
)
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32, Mask
from engine.core.kernel.reservations import ROWS
from engine.core.ledger_state import LedgerState
from engine.core.pinned_accounts import unpack_ids
from engine.core.reshard_history import INTERNAL_ID_PREFIX, MovedAccounts
from engine.core.routing.id_tables import hash_ids
from engine.core.settings import SlotCutover

Rows = npt.NDArray[np.int64]

_COUNTERS: Final = slice(2, 10)
_DEBITS, _CREDITS, _DEBITS_RESERVED, _CREDITS_RESERVED = 2, 4, 6, 8
_OVERDRAFT: Final = slice(10, 12)
"""The position of the overdraft limit in an account row.

A share account, which books money moved between the buckets of a split account, reuses this field. There it holds the
total amount that was reserved and then returned.
"""
_TRANSIT: Final = np.uint64(AccountFlag.TRANSIT << 16)
_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
_SHARE: Final = np.uint64(AccountFlag.SHARE << 16)
_LIMITS_AND_CODE: Final = np.uint64(
    (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) << 16 | 0xFFFF
)
_TRANSIT_KIND: Final = 1
_SHARE_KIND: Final = 2
# Word offsets in the row of an open reservation (`engine.core.ledger_state`).
_REMAINING: Final = slice(6, 8)
_NO_ROWS: Final = np.uint64((1 << 64) - 1)


def can_apply_cutover(ledger_state: LedgerState, cutover: SlotCutover) -> bool:
    """Return whether this group can apply a cutover now.

    No cross-group transaction may be waiting for a decision. The cutover must pin exactly the split accounts of its
    slots, because their home cannot change. An account may have been split since the cutover was planned.
    """
    if ledger_state.open_transaction_count:
        return False
    return ledger_state.group != cutover.source or (
        sorted(unpack_ids(cutover.pinned_accounts or b"")) == list_split_accounts(ledger_state, cutover)
    )


def list_split_accounts(ledger_state: LedgerState, cutover: SlotCutover) -> list[bytes]:
    """Return the sorted ids of the split accounts in a cutover's slots, given the source group's state."""
    rows = ledger_state.account_rows()
    ids = rows[rows[:, FLAGS_WORD] & _BUCKET != 0, ID : ID + 2]
    return sorted(unpack_ids(ids[_select_moved(ledger_state, cutover).mask_slots(ids)].tobytes()))


def apply_slot_cutover(ledger_state: LedgerState, cutover: SlotCutover, time_ns: int) -> None:
    """Apply a resharding cutover to this group's accounts and reservations.

    Call this before adopting the settings that result from the cutover. `time_ns` and the ledger state's next position
    belong to the journal row that marks the cutover. Raises `BalancesDamaged`.
    """
    if ledger_state.group == cutover.source:  # The new group's transit accounts would absorb an error and hide it.
        require_even_accounts(ledger_state.account_rows(), ledger_state.next_position)
    if ledger_state.group != cutover.source:
        _apply_as_other_group(ledger_state, cutover, time_ns)
    elif ledger_state.future_groups[:1] == (cutover.group,):
        _apply_as_new_group(ledger_state, cutover, time_ns)
    else:
        _apply_as_source(ledger_state, cutover, time_ns)
    ledger_state.tables.dirty_accounts[:] = 1


def _select_moved(ledger_state: LedgerState, cutover: SlotCutover) -> MovedAccounts:
    if ledger_state.settings is None:
        raise AssertionError("a cutover needs settings")
    return MovedAccounts(ledger_state.settings, cutover)


def _is_moved(ledger_state: LedgerState, ids: Words, cutover: SlotCutover) -> Mask:
    """Return which account ids, shape (n, 2), the resharding cutover moves to the new group."""
    return _select_moved(ledger_state, cutover).mask(ids)


# ---- The source group, the new group and the other groups ----


def _apply_as_source(ledger_state: LedgerState, cutover: SlotCutover, time_ns: int) -> None:
    """Apply a cutover in the source group, which moves the balances of the moved accounts to transit accounts.

    The source group remains the coordinator of the reservations that it coordinated before.
    """
    transit_rows = _ensure_transit_accounts(ledger_state, cutover, cutover.group, time_ns)
    accounts = ledger_state.account_rows()
    is_moved_account = _is_moved(ledger_state, accounts[:, ID : ID + 2], cutover)
    reservations = ledger_state.open_reservations()
    debit, credit = _unpack_account_rows(reservations)
    side_moves = (_select_by_row(is_moved_account, debit), _select_by_row(is_moved_account, credit))
    affected_indices = np.flatnonzero(side_moves[0] | side_moves[1])
    affected_reservations = reservations[affected_indices]
    _adjust_reserved(accounts, debit[affected_indices], credit[affected_indices], affected_reservations, -1)
    side_stays = [
        _is_non_transit(accounts, rows[affected_indices]) & ~is_moved[affected_indices]
        for rows, is_moved in zip((debit, credit), side_moves, strict=True)
    ]
    transit_by_reservation = _map_to_transit_rows(transit_rows, affected_reservations)
    has_local_side = side_stays[0] | side_stays[1]
    debit = np.where(has_local_side, np.where(side_stays[0], debit[affected_indices], transit_by_reservation), -1)
    credit = np.where(has_local_side, np.where(side_stays[1], credit[affected_indices], transit_by_reservation), -1)
    _adjust_reserved(accounts, debit, credit, affected_reservations, +1)
    _reassign_reservations(affected_reservations, debit, credit, cutover)
    reservations[affected_indices] = affected_reservations
    is_coordinated_here = _read_coordinators(reservations) == cutover.source
    ledger_state.replace_reservations(reservations[is_coordinated_here | (reservations[:, ROWS] != _NO_ROWS)])
    for ledger, row in transit_rows.items():
        sums = _sum_posted(accounts, is_moved_account & (accounts[:, LEDGER_WORD] & LOW_32_MASK == ledger))
        for word in (_DEBITS, _CREDITS):
            _add_to_counter(accounts, row, word, sums[word])
    _clear_accounts(accounts, is_moved_account)


def _apply_as_new_group(ledger_state: LedgerState, cutover: SlotCutover, time_ns: int) -> None:
    """Apply a resharding cutover in the new group, turning its copy of the source group's ledger state into its own.

    All accounts except the moved accounts are zeroed.
    """
    transit_rows = _ensure_transit_accounts(ledger_state, cutover, cutover.source, time_ns)
    accounts = ledger_state.account_rows()
    is_moved_account = _is_moved(ledger_state, accounts[:, ID : ID + 2], cutover)
    reservations = ledger_state.open_reservations()
    debit, credit = _unpack_account_rows(reservations)
    reservations = reservations[
        is_kept := _select_by_row(is_moved_account, debit) | _select_by_row(is_moved_account, credit)
    ]
    transit_by_reservation = _map_to_transit_rows(transit_rows, reservations)
    debit, credit = (
        np.where(
            _is_non_transit(accounts, rows) & ~_select_by_row(is_moved_account, rows), transit_by_reservation, rows
        )
        for rows in (debit[is_kept], credit[is_kept])
    )
    _clear_accounts(accounts, ~is_moved_account)
    is_remote = [~_select_by_row(is_moved_account, rows) for rows in (debit, credit)]
    _adjust_reserved(accounts, np.where(is_remote[0], debit, -1), np.where(is_remote[1], credit, -1), reservations, +1)
    _reassign_reservations(reservations, debit, credit, cutover)
    for ledger, row in transit_rows.items():
        sums = _sum_posted(accounts, is_moved_account & (accounts[:, LEDGER_WORD] & LOW_32_MASK == ledger))
        _add_to_counter(accounts, row, _DEBITS, sums[_CREDITS])
        _add_to_counter(accounts, row, _CREDITS, sums[_DEBITS])
    # Only an account's home group keeps its overdraft limit.
    accounts[accounts[:, FLAGS_WORD] & (_BUCKET | _SHARE) != 0, _OVERDRAFT] = 0
    _recreate_share_accounts(ledger_state, cutover.group, time_ns)
    first_position = ledger_state.next_position + 1
    ledger_state.cursors = tuple(
        msgspec.structs.replace(cursor, position=first_position, before_ns=time_ns) for cursor in ledger_state.cursors
    )
    ledger_state.proposals = ()  # They stay with the first group.
    ledger_state.assume_group(cutover.group, ledger_state.future_groups[1:])
    ledger_state.replace_reservations(reservations)


def _apply_as_other_group(ledger_state: LedgerState, cutover: SlotCutover, time_ns: int) -> None:
    """Apply a resharding cutover in a group that neither loses nor gains accounts.

    If a reservation's remote account moved, the reservation now uses the transit account with the new group.
    """
    reservations = ledger_state.open_reservations()
    debit, credit = _unpack_account_rows(reservations)
    remote_side_moves = [
        _is_transit_with(ledger_state.account_rows(), rows, cutover.source)
        & _is_moved(ledger_state, reservations[:, word : word + 2], cutover)
        for rows, word in ((debit, DEBIT), (credit, CREDIT))
    ]
    affected_indices = np.flatnonzero(remote_side_moves[0] | remote_side_moves[1])
    if not len(affected_indices):
        return
    ledgers = np.unique(reservations[affected_indices, LEDGER] & LOW_32_MASK)
    transit_rows = {
        ledger: _ensure_transit_account(ledger_state, cutover.group, ledger, time_ns) for ledger in ledgers.tolist()
    }
    accounts, affected_reservations = ledger_state.account_rows(), reservations[affected_indices]
    transit_by_reservation = _map_to_transit_rows(transit_rows, affected_reservations)
    old_account_rows = debit[affected_indices], credit[affected_indices]
    new_account_rows = tuple(
        np.where(is_moved[affected_indices], transit_by_reservation, rows)
        for is_moved, rows in zip(remote_side_moves, old_account_rows, strict=True)
    )
    _adjust_reserved(accounts, *old_account_rows, affected_reservations, -1)
    _adjust_reserved(accounts, new_account_rows[0], new_account_rows[1], affected_reservations, +1)
    affected_reservations[:, ROWS] = _pack_account_rows(new_account_rows[0], new_account_rows[1])
    reservations[affected_indices] = affected_reservations
    ledger_state.replace_reservations(reservations)


# ---- Reservations ----


def _unpack_account_rows(reservations: Words) -> tuple[Rows, Rows]:
    """Return the account table indices of the debit and credit accounts of reservations, each of shape (n,).

    Both indices are -1 if both accounts belong to other groups.
    """
    packed_rows = reservations[:, ROWS]
    has_no_rows = packed_rows == _NO_ROWS
    return (
        np.where(has_no_rows, -1, (packed_rows & LOW_32_MASK).astype(np.int64)),
        np.where(has_no_rows, -1, (packed_rows >> SHIFT_32).astype(np.int64)),
    )


def _pack_account_rows(debit: Rows, credit: Rows) -> npt.NDArray[np.uint64]:
    packed_rows: npt.NDArray[np.uint64] = debit.astype(np.uint64) | credit.astype(np.uint64) << SHIFT_32
    return np.where(debit < 0, _NO_ROWS, packed_rows)


def _reassign_reservations(reservations: Words, debit: Rows, credit: Rows, cutover: SlotCutover) -> None:
    """Point reservations at new debit and credit rows of the account table, after a resharding cutover.

    Local reservations become cross-group reservations, with the source group as coordinator.
    """
    reservations[:, ROWS] = _pack_account_rows(debit, credit)
    is_local = reservations[:, LEDGER] >> SHIFT_32 == 0
    groups = np.uint64(cutover.source + 1) | np.uint64(cutover.group + 1) << SHIFT_16
    reservations[is_local, LEDGER] |= groups << SHIFT_32


def _read_coordinators(reservations: Words) -> npt.NDArray[np.int64]:
    """Return the coordinator group of each reservation, or -1 for a local reservation."""
    return ((reservations[:, LEDGER] >> SHIFT_32) & LOW_16_MASK).astype(np.int64) - 1


def _adjust_reserved(accounts: Words, debit: Rows, credit: Rows, reservations: Words, sign: int) -> None:
    """Add (`sign` +1) or subtract (-1) the remaining amounts of reservations on their accounts' reserved counters.

    Row -1 is skipped. The work is vectorized because there may be millions of reservations, and posting waits for it.
    """
    for rows, word in ((debit, _DEBITS_RESERVED), (credit, _CREDITS_RESERVED)):
        local_indices = np.flatnonzero(rows >= 0)
        account_rows, sum_indices = np.unique(rows[local_indices], return_inverse=True)
        sums = np.zeros((len(account_rows), 4), np.uint64)
        np.add.at(sums, sum_indices, _split_into_limbs(reservations[local_indices, _REMAINING]))
        accounts[account_rows, word : word + 2] = _add_limb_sums(accounts[account_rows, word : word + 2], sums, sign)


# ---- Accounts ----


def _select_by_row(account_mask: Mask, rows: Rows) -> Mask:
    """Look up a per-account boolean mask at each account table index in `rows`. Index -1 gives False."""
    mask: Mask = account_mask[rows] & (rows >= 0)
    return mask


def _is_non_transit(accounts: Words, rows: Rows) -> Mask:
    """Return which account table indices refer to an account other than a transit account. Index -1 gives False."""
    mask: Mask = (accounts[rows, FLAGS_WORD] & _TRANSIT == 0) & (rows >= 0)
    return mask


def _is_transit_with(accounts: Words, rows: Rows, group: int) -> Mask:
    mask: Mask = (
        ~_is_non_transit(accounts, rows) & (rows >= 0) & (accounts[rows, ID + 1] >> SHIFT_16 & LOW_16_MASK == group)
    )
    return mask


def _ensure_transit_accounts(
    ledger_state: LedgerState, cutover: SlotCutover, other_group: int, time_ns: int
) -> dict[int, int]:
    """Create any missing transit accounts with `other_group`, one per ledger in which the cutover moves an account.

    Returns their account table indices, keyed by ledger.
    """
    accounts = ledger_state.account_rows()
    ledgers = np.unique(accounts[_is_moved(ledger_state, accounts[:, ID : ID + 2], cutover), LEDGER_WORD] & LOW_32_MASK)
    return {ledger: _ensure_transit_account(ledger_state, other_group, ledger, time_ns) for ledger in ledgers.tolist()}


def _ensure_transit_account(ledger_state: LedgerState, other_group: int, ledger: int, time_ns: int) -> int:
    """Return the account table index of a ledger's transit account with `other_group`, creating it if it is missing."""
    account_id = np.array([[INTERNAL_ID_PREFIX, _TRANSIT_KIND | other_group << 16 | ledger << 32]], np.uint64)
    row = int(ledger_state.find_accounts(account_id)[0])
    if row >= 0:
        return row
    new_account = np.zeros(16, np.uint64)
    new_account[ID : ID + 2], new_account[12], new_account[15] = account_id[0], time_ns, ledger_state.next_position
    new_account[LEDGER_WORD], new_account[FLAGS_WORD] = ledger | 1 << 32, _TRANSIT
    return ledger_state.add_account(new_account, int(hash_ids(account_id, ledger_state.hash_seed)[0]))


def _map_to_transit_rows(transit_rows: dict[int, int], reservations: Words) -> Rows:
    """Return, for each reservation, the account table index of the transit account in the reservation's ledger."""
    return np.array([transit_rows[ledger] for ledger in (reservations[:, LEDGER] & LOW_32_MASK).tolist()], np.int64)


def _recreate_share_accounts(ledger_state: LedgerState, group: int, time_ns: int) -> None:
    """Give each bucket of a split account a new internal share account, after resharding has changed the group number.

    This is necessary because a share account's id contains its group's number. The old share accounts are no longer
    used.
    """
    for head in np.flatnonzero(ledger_state.account_rows()[:, FLAGS_WORD] & _BUCKET != 0).tolist():
        head_account = ledger_state.account_rows()[head].copy()
        new_account = np.zeros(16, np.uint64)
        new_account[0], new_account[1] = (
            INTERNAL_ID_PREFIX,
            _SHARE_KIND | group << 16 | ledger_state.account_count << 32,
        )
        new_account[12], new_account[15] = time_ns, ledger_state.next_position
        new_account[LEDGER_WORD] = int(head_account[LEDGER_WORD] & LOW_32_MASK) | 1 << 32
        new_account[FLAGS_WORD] = head_account[FLAGS_WORD] & _LIMITS_AND_CODE | _SHARE | np.uint64(head + 1 << 32)
        share = ledger_state.add_account(new_account, int(hash_ids(new_account[None, :2], ledger_state.hash_seed)[0]))
        ledger_state.account_rows()[head, FLAGS_WORD] = head_account[FLAGS_WORD] & LOW_32_MASK | np.uint64(
            share + 1 << 32
        )


def _clear_accounts(accounts: Words, is_foreign: Mask) -> None:
    """Zero the balances of accounts that belong to another group.

    Each account's version is also reset, because the account may be split across groups later. Its row then becomes
    this group's bucket, and must accept the flags from the account's home group as newer.
    """
    accounts[is_foreign, _COUNTERS] = 0
    is_foreign &= accounts[:, FLAGS_WORD] & (_TRANSIT | _SHARE | _BUCKET) == 0
    accounts[is_foreign, _OVERDRAFT] = 0
    accounts[is_foreign, LEDGER_WORD] &= LOW_32_MASK


def _sum_posted(accounts: Words, account_mask: Mask) -> dict[int, int]:
    """Return the total posted debits and credits of the selected accounts, keyed by each counter's offset in an account
    row.
    """
    return {word: _sum_amounts(accounts[account_mask, word : word + 2]) for word in (_DEBITS, _CREDITS)}


def _split_into_limbs(amounts: Words) -> Words:
    """Split amounts, shape (n, 2), into 32-bit limbs, shape (n, 4), which can be summed without losing a carry."""
    return np.stack(
        (
            amounts[:, 0] & LOW_32_MASK,
            amounts[:, 0] >> SHIFT_32,
            amounts[:, 1] & LOW_32_MASK,
            amounts[:, 1] >> SHIFT_32,
        ),
        axis=1,
    )


def _sum_amounts(amounts: Words) -> int:
    """Return the sum of 128-bit amounts, shape (n, 2)."""
    limbs: list[int] = _split_into_limbs(amounts).sum(axis=0, dtype=np.uint64).tolist()
    return sum(limb << 32 * limb_index for limb_index, limb in enumerate(limbs))


def _add_limb_sums(counters: Words, limbs: Words, sign: int) -> Words:
    """Add sums held as four 32-bit limbs, shape (n, 4), to 128-bit counters, shape (n, 2), and return the results.

    A negative `sign` subtracts instead. The arithmetic is modulo 2^128.
    """
    for limb in range(3):
        limbs[:, limb + 1] += limbs[:, limb] >> SHIFT_32
    low, high = (limbs[:, limb] & LOW_32_MASK | limbs[:, limb + 1] << SHIFT_32 for limb in (0, 2))
    if sign < 0:
        return np.stack((counters[:, 0] - low, counters[:, 1] - high - (counters[:, 0] < low)), axis=1)
    new_low = counters[:, 0] + low
    return np.stack((new_low, counters[:, 1] + high + (new_low < low)), axis=1)


def _add_to_counter(accounts: Words, row: int, word: int, amount: int) -> None:
    """Add an amount to a transit account's counter, modulo 2^128."""
    total = (int(accounts[row, word]) + (int(accounts[row, word + 1]) << 64) + amount) % COUNTER_MODULUS
    accounts[row, word], accounts[row, word + 1] = total & ((1 << 64) - 1), total >> 64
