"""Compiled loops with which a router finds out which transfers of a batch depend on earlier ones.

A transfer can *need* or *supply* a *resource*. Each account has two resources: its funds, which a debit needs and a
credit supplies, and its room for credits, for which the opposite holds. Each id is a resource too, which its transfer
supplies, and which a dependent transfer or a transfer with the same id needs.

The dependent transfers of one original keep their order around each *final* one, which ends or adjusts the original or
takes all that is left. A final transfer therefore supplies its original again, and needs a second resource of that
original, which the partial commits and reversals supply.

A condition needs the funds of its account for a lower bound, and the room for an upper bound, whatever the account's
limits. It supplies only a *guard* of that resource. Later transfers that need the resource also need the guard, so
that they cannot break the condition by overtaking it. Chains with the same test need no guard from each other.

A *stage* is a set of transfers and chains that may be sent at the same time. A transfer gets a later stage than its
suppliers. It may share their stage if all of them run in the same single group, because that group keeps their order.

Example: `bank -> alice` crosses groups, and `alice -> bob` and `bob -> shop` run in one group. The first transfer has
stage 0, and the other two have stage 1.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import REQUEST_ROWS_TYPE, cached_jit
from engine.core.conditions import AT_MOST, AVAILABLE, mask_conditions
from engine.core.formats.records import (
    AMOUNT,
    AMOUNT_ALL,
    CREDIT,
    DEBIT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LINKED_BIT,
    Flag,
    Kind,
    Words,
)
from engine.core.formats.words import Mask
from engine.core.kernel.stored_records import is_condition
from engine.core.placement import hash_id

Integers = npt.NDArray[np.int64]
Amounts = npt.NDArray[np.float64]

FUNDS: Final = 0
ROOM: Final = 1
"""An account with the key number `k` has the resources `2 * k + FUNDS` and `2 * k + ROOM`."""
BLOCKED: Final = 1 << 32
"""The lowest stage of a transfer that is blocked, or that depends on a blocked transfer."""
ROUNDING_FACTOR: Final = 1 + 1e-9
"""The margin by which one estimated amount must exceed another, because both are floating-point numbers."""

_KEY_WORDS: Final = (DEBIT, CREDIT, ID, FOLLOWED)
_SEVERAL_GROUPS: Final = -1
_NONE: Final = -1
_UNUSED: Final = -2
_POST, _RESERVE, _COMMIT, _REVERSE = (int(kind) for kind in (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.REVERSE))
_ADJUST: Final = int(Kind.ADJUST)
_BALANCING_BITS: Final = np.uint64((Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << 24)
_VARIABLE_BITS: Final = _BALANCING_BITS | np.uint64(Flag.REMAINDER << 24)
_FORCE_BIT: Final = np.uint64(Flag.FORCE << 24)
_KEEP_REST_BIT: Final = np.uint64(Flag.KEEP_REST << 24)
_AT_MOST, _AVAILABLE = np.uint64(AT_MOST), np.uint64(AVAILABLE)
_GUARDS: Final = 5
"""The first of the two columns with the guards that a transfer needs."""
_ALL_HIGH_WORD: Final = np.uint64(AMOUNT_ALL >> 64)
_COVER_MAX: Final = np.uint64(1 << 48)
"""The largest amount that counts as covered within a chain, so that the sum over a whole batch fits in 64 bits."""
_SIDES_TYPE: Final = types.Array(types.uint16, 2, "A", readonly=True)
_KEYS_TYPE: Final = types.int64[:, ::1]
_MASK_TYPE: Final = types.boolean[::1]


@cached_jit((REQUEST_ROWS_TYPE,), nogil=True)
def _number_keys(rows: Words) -> tuple[Integers, int]:
    """Number the distinct accounts and ids of a batch, and return the numbers, shape (n, 4), and their count.

    Keys with the same 64-bit hash get the same number, which can only add a dependency.
    """
    size = 8
    while size < 6 * len(rows):
        size *= 2
    numbers, hashes = np.zeros(size, np.int32), np.empty(4 * len(rows), np.uint64)
    keys, count = np.empty((len(rows), 4), np.int64), 0
    for row in range(len(rows)):
        for column, word in enumerate(_KEY_WORDS):
            key_hash = hash_id(rows[row, word], rows[row, word + 1], np.uint64(column // 2))
            slot = np.int64(key_hash & np.uint64(size - 1))
            while numbers[slot] and hashes[numbers[slot] - 1] != key_hash:
                slot = (slot + 1) & (size - 1)
            if not numbers[slot]:
                hashes[count], numbers[slot] = key_hash, count + 1
                count += 1
            keys[row, column] = numbers[slot] - 1
    return keys, count


@cached_jit((REQUEST_ROWS_TYPE, types.int64), inline="always")
def _is_final(rows: Words, row: int) -> bool:
    """Return whether a dependent transfer is anything but a commit or reversal of a stated part of its original."""
    kind = np.int64(rows[row, LAST_WORD] >> np.uint64(16)) & 0xFF
    is_partial = kind == _REVERSE or (kind == _COMMIT and rows[row, LAST_WORD] & _KEEP_REST_BIT != 0)
    return bool(not is_partial or rows[row, AMOUNT + 1] == _ALL_HIGH_WORD)


@cached_jit((REQUEST_ROWS_TYPE, _SIDES_TYPE, _KEYS_TYPE, types.int64), nogil=True)
def _mask_overtaking(rows: Words, sides: npt.NDArray[np.uint16], keys: Integers, key_count: int) -> Mask:
    has_final, is_overtaking = np.zeros(key_count, np.bool_), np.zeros(len(rows), np.bool_)
    groups = np.full(key_count, _UNUSED)
    for row in range(len(rows)):
        if np.int64(rows[row, LAST_WORD] >> np.uint64(16)) & 0xFF > _RESERVE:
            original = keys[row, 3]
            is_leg = (rows[row, LAST_WORD] | rows[max(row - 1, 0), LAST_WORD]) & LINKED_BIT != 0
            group = _SEVERAL_GROUPS if is_leg or sides[row, 0] != sides[row, 1] else np.int64(sides[row, 0])
            has_final[original] |= _is_final(rows, row)
            if groups[original] != _UNUSED and (group == _SEVERAL_GROUPS or groups[original] != group):
                is_overtaking[row], group = has_final[original], _SEVERAL_GROUPS
            groups[original] = group
    return is_overtaking


@cached_jit((REQUEST_ROWS_TYPE, _KEYS_TYPE, types.int64), inline="always")
def _find_tested_resources(rows: Words, keys: Integers, row: int) -> tuple[int, int]:
    """Return the range of the resources that a row tests, which is empty unless the row is a condition.

    A release raises the available balance without needing room, so an upper bound on that balance tests both.
    """
    last_word, funds = rows[row, LAST_WORD], 2 * keys[row, 0]
    is_upper_bound = last_word & _AT_MOST != 0
    first, end = funds + int(is_upper_bound and last_word & _AVAILABLE == 0), funds + 1 + int(is_upper_bound)
    return first, end if is_condition(last_word) else first


@cached_jit((REQUEST_ROWS_TYPE, _KEYS_TYPE, types.int64), nogil=True)
def _mask_tested(rows: Words, keys: Integers, resource_count: int) -> Mask:
    is_tested = np.zeros(resource_count, np.bool_)
    for row in range(len(rows)):
        first, end = _find_tested_resources(rows, keys, row)
        is_tested[first:end] = True
    return is_tested


@cached_jit((REQUEST_ROWS_TYPE, _KEYS_TYPE, _MASK_TYPE, _KEYS_TYPE, _KEYS_TYPE), nogil=True)
def _add_conditions(rows: Words, keys: Integers, is_tested: Mask, needs: Integers, supplies: Integers) -> None:
    """Correct the result of `_list_resources` for conditions. The guard of resource `r` is `len(is_tested) + r`."""
    testing_chain, chain = np.full(len(is_tested), _NONE), 0
    for row in range(len(rows)):
        if is_condition(rows[row, LAST_WORD]):
            needs[row, :2] = supplies[row, :2] = _NONE
            first, end = _find_tested_resources(rows, keys, row)
            for resource in range(first, end):
                needs[row, resource % 2], supplies[row, resource % 2] = resource, len(is_tested) + resource
                testing_chain[resource] = chain
        for column in range(2):
            if needs[row, column] != _NONE and testing_chain[needs[row, column]] not in (_NONE, chain):
                needs[row, _GUARDS + column] = len(is_tested) + needs[row, column]
        kind, payer_room = np.int64(rows[row, LAST_WORD] >> np.uint64(16)) & 0xFF, 2 * keys[row, 0] + ROOM
        if kind in (_RESERVE, _ADJUST) and is_tested[payer_room]:  # A reservation lowers the available balance.
            supplies[row, 1] = payer_room
        chain += rows[row, LAST_WORD] & LINKED_BIT == 0


@cached_jit((REQUEST_ROWS_TYPE, _KEYS_TYPE, _MASK_TYPE), nogil=True)
def _list_resources(rows: Words, keys: Integers, is_limited: Mask) -> tuple[Integers, Integers]:
    """Return the resources that each transfer needs, shape (n, 7), and supplies, shape (n, 6), padded with `_NONE`.

    A leg does not need a resource if the earlier legs of its chain supply the whole amount.
    """
    needs, supplies = np.full((len(rows), _GUARDS + 2), _NONE), np.full((len(rows), 6), _NONE)
    covered, covering_chain, chain = np.zeros(len(is_limited), np.uint64), np.full(len(is_limited), _NONE), 0
    for row in range(len(rows)):
        last_word, amount = rows[row, LAST_WORD], rows[row, AMOUNT]
        kind, is_balancing = np.int64(last_word >> np.uint64(16)) & 0xFF, last_word & _BALANCING_BITS != 0
        is_fixed = last_word & _VARIABLE_BITS == 0 and rows[row, AMOUNT + 1] == 0 and amount <= _COVER_MAX
        payer, payee = 2 * keys[row, int(kind == _REVERSE)], 2 * keys[row, int(kind != _REVERSE)]
        needs[row, 2] = supplies[row, 4] = 2 * keys[row, 2]
        if kind > _RESERVE:
            needs[row, 3], supplies[row, 5] = 2 * keys[row, 3], 2 * keys[row, 3] + 1
            if _is_final(rows, row):
                needs[row, 4], supplies[row, 5] = 2 * keys[row, 3] + 1, 2 * keys[row, 3]
        if kind <= _RESERVE or kind >= _REVERSE:
            for column, resource in enumerate((payer + FUNDS, payee + ROOM)):
                if is_fixed and covering_chain[resource] == chain and covered[resource] >= amount:
                    covered[resource] -= amount
                    continue
                covering_chain[resource] = _NONE
                if is_limited[resource] or is_balancing:
                    needs[row, column] = resource
        if kind > _RESERVE and kind != _REVERSE:  # A commit, release or adjustment can return a reserved amount.
            supplies[row, 2], supplies[row, 3] = payer + FUNDS, payee + ROOM
        # A balancing transfer waits for undecided amounts on both sides of its account. Two opposite balancing
        # reservations would deadlock in one stage (`regressions/opposite-balancing-reservations.txt`).
        if kind in (_POST, _COMMIT, _REVERSE) or is_balancing:
            for column, resource in enumerate((payee + FUNDS, payer + ROOM)):
                supplies[row, column] = resource
                if is_fixed and kind == _POST:
                    covered[resource] = amount + (
                        covered[resource] if covering_chain[resource] == chain else np.uint64(0)
                    )
                    covering_chain[resource] = chain
        chain += last_word & LINKED_BIT == 0
    return needs, supplies


@cached_jit((_KEYS_TYPE, _KEYS_TYPE, types.int64, types.int64, types.int64), inline="always")
def _find_stage_after(users: Integers, resources: Integers, start: int, end: int, group: int) -> int:
    """Return the first stage in which the rows start..end-1 run after the recorded users of their `resources`."""
    stage = 0
    for row in range(start, end):
        for column in range(resources.shape[1]):
            resource = resources[row, column]
            if resource != _NONE and users[resource, 0]:
                is_kept_in_order = group != _SEVERAL_GROUPS and users[resource, 1] == group
                stage = max(stage, users[resource, 0] - is_kept_in_order)
    return stage


@cached_jit((_KEYS_TYPE, _KEYS_TYPE, types.int64, types.int64, types.int64, types.int64), inline="always")
def _record_users(users: Integers, resources: Integers, start: int, end: int, group: int, stage: int) -> None:
    """Record that the rows start..end-1 use their `resources`.

    `users` holds, per resource, its last stage plus one (or 0), and the group in which that stage uses it.
    """
    for row in range(start, end):
        for column in range(resources.shape[1]):
            resource = resources[row, column]
            if resource == _NONE:
                continue
            if users[resource, 0] <= stage:
                users[resource, 0], users[resource, 1] = stage + 1, group
            elif users[resource, 0] == stage + 1 and users[resource, 1] != group:
                users[resource, 1] = _SEVERAL_GROUPS


@cached_jit(
    (REQUEST_ROWS_TYPE, _SIDES_TYPE, _KEYS_TYPE, _KEYS_TYPE, types.int64, _MASK_TYPE, types.boolean), nogil=True
)
def _assign_stages(
    rows: Words,
    sides: npt.NDArray[np.uint16],
    needs: Integers,
    supplies: Integers,
    resource_count: int,
    is_blocked: Mask,
    is_strict: bool,
) -> Integers:
    suppliers, consumers = np.zeros((resource_count, 2), np.int64), np.zeros((resource_count, 2), np.int64)
    stages, start = np.empty(len(rows), np.int64), 0
    while start < len(rows):
        end, group = start + 1, int(np.int64(sides[start, 0]))
        while end < len(rows) and rows[end - 1, LAST_WORD] & LINKED_BIT:
            end += 1
        for row in range(start, end):
            original = needs[row, 3]
            # A dependent transfer is redirected to the groups of its original, which are known only within the batch.
            may_be_redirected = original != _NONE and not (suppliers[original, 0] and suppliers[original, 1] == group)
            if may_be_redirected or sides[row, 0] != group or sides[row, 1] != group:
                group = _SEVERAL_GROUPS
        stage = max(_find_stage_after(suppliers, needs, start, end, group), BLOCKED * is_blocked[start])
        if is_strict:
            stage = max(stage, _find_stage_after(consumers, needs, start, end, group))
            stage = max(stage, _find_stage_after(consumers, supplies, start, end, group))
            _record_users(consumers, needs, start, end, group, stage)
        _record_users(suppliers, supplies, start, end, group, stage)
        stages[start:end], start = stage, end
    return stages


@cached_jit((REQUEST_ROWS_TYPE, _KEYS_TYPE, _KEYS_TYPE, types.float64[::1]), nogil=True)
def _drop_hopeless_supplies(rows: Words, needs: Integers, supplies: Integers, bounds: Amounts) -> None:
    """Clear the account resources in `supplies` of each transfer that needs more than there can be at its turn.

    `bounds` holds the most that each resource has before the batch, and is overwritten.
    """
    for row in range(len(rows)):
        is_fixed = rows[row, AMOUNT + 1] == 0 and rows[row, LAST_WORD] & (_VARIABLE_BITS | _FORCE_BIT) == 0
        amount, is_hopeless = np.float64(rows[row, AMOUNT]), False
        for resource in needs[row, :2]:
            if is_fixed and resource != _NONE and amount > max(bounds[resource], 0.0) * ROUNDING_FACTOR:
                is_hopeless = True
        if is_hopeless:
            supplies[row, :4] = _NONE
        for column in range(0 if is_condition(rows[row, LAST_WORD]) else 4):
            if supplies[row, column] != _NONE:
                bounds[supplies[row, column]] += amount if is_fixed and column < 2 else np.inf


class RepeatedAccounts(NamedTuple):
    """The accounts that several transfers of a batch use, most frequent first."""

    ids: Words
    """Shape (k, 2)."""
    keys: Integers
    """The key number of each account, shape (k,)."""


class BatchDependencies:
    """The resources that `n` transfers need and supply. The transfers form complete chains and are in batch order."""

    def __init__(self, transfers: Words, sides: npt.NDArray[np.uint16]) -> None:
        """Analyze transfers, shape (n, 16), with their debit and credit groups, shape (n, 2).

        Every account is assumed to have both balance limits until `set_limits` is called.
        """
        self._transfers, self._sides = transfers, sides
        self._keys, key_count = _number_keys(transfers)
        self._is_limited = np.ones(2 * key_count, np.bool_)
        self._is_tested = _mask_tested(transfers, self._keys, 2 * key_count)
        self._needs, self._supplies = self._list_resources()

    def _list_resources(self) -> tuple[Integers, Integers]:
        needs, supplies = _list_resources(self._transfers, self._keys, self._is_limited | self._is_tested)
        if self._is_tested.any():
            _add_conditions(self._transfers, self._keys, self._is_tested, needs, supplies)
        return needs, supplies

    def mask_guarded(self) -> Mask:
        """Return a mask of the transfers that could break a condition of an earlier chain."""
        is_guarded: Mask = (self._needs[:, _GUARDS] != _NONE) | (self._needs[:, _GUARDS + 1] != _NONE)
        return is_guarded

    def mask_overtaking(self) -> Mask:
        """Return a mask of the dependent transfers that could overtake an earlier transfer with the same original.

        A group keeps the order of such transfers only if all of them are unlinked and go to that group, because it then
        redirects either all of them or none.
        """
        return _mask_overtaking(self._transfers, self._sides, self._keys, len(self._is_limited) // 2)

    def find_repeated_accounts(self, count_max: int) -> RepeatedAccounts:
        """Return at most `count_max` of the accounts through which transfers can depend on each other."""
        keys, first_indexes, counts = np.unique(self._keys[:, :2], return_index=True, return_counts=True)
        chosen = np.argsort(-counts, kind="stable")[: min(count_max, np.count_nonzero(counts > 1))]
        return RepeatedAccounts(
            self._transfers[:, DEBIT : CREDIT + 2].reshape(-1, 2)[first_indexes[chosen]], keys[chosen]
        )

    def set_limits(self, keys: Integers, has_limit: Mask) -> None:
        """State whether the `FUNDS` and the `ROOM` of some accounts are limited. `has_limit` has shape (k, 2).

        An account that a transfer balances stays limited, because every earlier transfer changes the balanced amount.
        """
        is_limited = self._is_limited.reshape(-1, 2)
        is_limited[keys], last_words = has_limit, self._transfers[:, LAST_WORD]
        for resource, flag in ((FUNDS, Flag.BALANCING_DEBIT), (ROOM, Flag.BALANCING_CREDIT)):
            is_balanced = (last_words & np.uint64(flag << 24) != 0) & ~mask_conditions(last_words)
            is_limited[self._keys[is_balanced, resource], resource] = True
        self._needs, self._supplies = self._list_resources()

    def order_by_accounts(self) -> None:
        """Let each transfer need both of its accounts, so that strict stages keep the order of every statement."""
        self._needs[:, :2] = 2 * self._keys[:, :2] + FUNDS

    def assume_headroom(self, keys: Integers, headroom: Amounts) -> None:
        """Assume that only these transfers change the `FUNDS` and the `ROOM` of some accounts, shape (k, 2).

        A resource that suffices for all transfers then needs no supplier. A transfer that must fail supplies nothing.
        """
        amounts = self._transfers[:, AMOUNT] + self._transfers[:, AMOUNT + 1] * 2.0**64
        rows, columns = np.nonzero(self._needs[:, :2] != _NONE)
        totals = np.bincount(self._needs[rows, columns], amounts[rows], len(self._is_limited))
        self.set_limits(keys, headroom < totals.reshape(-1, 2)[keys] * ROUNDING_FACTOR)
        bounds = np.full(len(self._is_limited), np.inf)
        bounds.reshape(-1, 2)[keys] = headroom
        _drop_hopeless_supplies(self._transfers, self._needs, self._supplies, bounds)

    def ignore_funds(self, is_prepared: Mask) -> None:
        """State that the transfers in the mask `is_prepared` have already reserved the funds that they need."""
        self._needs[is_prepared, 0] = _NONE

    def ignore_supplies(self, is_ignored: Mask) -> None:
        """State that no transfer waits for the money or room that the transfers in the mask `is_ignored` bring."""
        self._supplies[is_ignored, :4] = _NONE

    def assign_stages(self, *, is_strict: bool = False, is_blocked: Mask | None = None) -> Integers:
        """Return the stage of each transfer, shape (n,).

        With `is_strict`, a transfer also follows the earlier transfers that need a resource which it needs or supplies.
        The stages then give exactly the outcomes of the batch's order. The transfers in the mask `is_blocked`, and all
        that follow them, get a stage of at least `BLOCKED`.
        """
        is_blocked = np.zeros(len(self._keys), np.bool_) if is_blocked is None else is_blocked
        return _assign_stages(
            self._transfers, self._sides, self._needs, self._supplies, 2 * len(self._is_limited), is_blocked, is_strict
        )
