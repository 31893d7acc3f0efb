"""Plans a transaction: which group runs each side of each leg, and which group is the coordinator.

A *plan* lists the debit group and the credit group of every leg, in the order of the row's accounts. The coordinator is
the home group of the last leg's credit account, unless `router.cross_group.coordinator_choice` finds a reason for
another. A dependent transfer (COMMIT, RELEASE or REVERSE) ignores the current placement and takes the groups and
coordinator of its original transfer, so that one log orders the whole life of a reservation. If that is not enough, a
chain gets a resolved plan (`engine.core.cross_group.resolved_plan`). A `PlannedTransaction` holds the rows, their plan
and the digest by which groups identify both.

The encoding is little-endian, format version 1::

    header   8 bytes   version u16, coordinator u16, legs u16, zero u16
    sides    4 bytes per leg: group of the debit account u16, group of the credit account u16
    padding  zeros up to a multiple of 8, so that the rows are aligned
    rows     128 bytes per leg, as the caller sent them (`engine.core.formats.records`)

Format version 2 is used only for resolved plans. The header's last field counts the resolved legs, which follow the
rows::

    resolved 36 bytes each: leg u16, coordinator of its original u16, amount u128, returned amount u128
"""

import hashlib
import struct
from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import lru_cache
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.bounds import CHAIN_LEGS_MAX, GROUPS_MAX, TRANSACTION_GROUPS_MAX
from engine.core.formats.records import (
    AMOUNT_ALL,
    FLAGS_SHIFT,
    KIND_BYTE,
    LAST_WORD,
    RECORD_BYTES,
    RECORD_DTYPE,
    TIMESTAMP,
    Flag,
    Kind,
    Words,
)
from engine.core.formats.words import LOW_32_MASK
from engine.core.outcomes import Outcome

PLAN_VERSION: Final = 1
RESOLVED_PLAN_VERSION: Final = 2
DIGEST_BYTES: Final = 16
DIGEST_PERSON: Final = b"chain"
"""The BLAKE2b personalization string for the hash that identifies a transaction's transfers and their groups.

The hash must be cryptographic, because two different transfers with the same id and digest would let a participant post
amounts that the coordinator did not decide.
"""

LEG_SUMMARY: Final = struct.Struct("<16x16s16s74xBB4x")
"""Reads the debit account, credit account, kind and flags of a row, far faster than building an `Event`."""
_HEADER: Final = struct.Struct("<HHHH")
_RESOLVED_LEG: Final = struct.Struct("<HH16s16s")
_SIDE: Final = struct.Struct("<HH")
_AMOUNT: Final = struct.Struct("<48xQQ64x")
_EMPTY_HASH: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)
_CACHED_LEGS_MAX: Final = 8
_Roles = tuple[bytes, tuple[int, ...], tuple[int, ...], tuple[int, ...], frozenset[int], tuple[int, ...]]
"""The fields of a `PlannedTransaction` from `packed_sides` on."""
_FLAGS_OFFSET: Final = 123
_WITHOUT_LINK: Final = 0xFF ^ Flag.LINKED.value
_AMOUNT_OFFSET: Final = 48
_ORIGINAL_ID_OFFSET: Final = 64
_AMOUNT_ALL_BYTES: Final = AMOUNT_ALL.to_bytes(16, "little")
_DEPENDENT_KINDS: Final = frozenset({Kind.COMMIT, Kind.RELEASE, Kind.REVERSE, Kind.ADJUST})
_CONFLICT_FIELDS: Final = (
    (Outcome.ID_REUSED_WITH_DIFFERENT_KIND, ("kind",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER, ("ledger",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT, ("debit",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT, ("credit",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, ("amount_low", "amount_high")),
    (Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID, ("followed",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS, ("flags",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT, ("timeout_s",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_CODE, ("code",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE, ("reference",)),
    (Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT, ("effective_at",)),
)
_FIELD_OFFSETS: Final = {name: field[1] for name, field in (RECORD_DTYPE.fields or {}).items()}
_CONFLICT_RANGES: Final = tuple(
    (outcome, _FIELD_OFFSETS[names[0]], _FIELD_OFFSETS[names[-1]] + RECORD_DTYPE[names[-1]].itemsize)
    for outcome, names in _CONFLICT_FIELDS
)
_LINKED: Final = np.uint64(Flag.LINKED)


class PlanFault(StrEnum):
    """The reasons why a transfer or chain cannot be assigned to groups for two-phase commit.

    The whole transaction fails and nothing is logged. The values are `ErrorInfo` reasons.
    """

    CHAIN_TOO_LONG = "CHAIN_TOO_LONG"
    """The chain has more than `CHAIN_LEGS_MAX` legs."""
    CHAIN_OVER_TOO_MANY_GROUPS = "CHAIN_OVER_TOO_MANY_GROUPS"
    """The chain touches more than `TRANSACTION_GROUPS_MAX` groups, including the coordinator."""
    CHAIN_OF_SEVERAL_DECIDERS = "CHAIN_OF_SEVERAL_DECIDERS"
    """Returned only by earlier releases, if the chain's original transfers have different coordinators."""
    BALANCING_IN_CHAIN = "BALANCING_IN_CHAIN"
    """The amounts of a cross-group chain depend on each other across groups."""
    GROUP_UNKNOWN = "GROUP_UNKNOWN"
    """An account's slot maps to a group number of `GROUPS_MAX` or more."""


class TransactionDecodeError(ValueError):
    """Raised if bytes are not an encoded transaction of a known format version."""


class LegGroups(NamedTuple):
    """The groups that run the debit side and the credit side of one leg."""

    debit: int
    """The group that books the transfer's debit account."""
    credit: int
    """The group that books the transfer's credit account."""


class OriginalPlacement(NamedTuple):
    """The groups and the coordinator of a transfer, which any commit, release or reversal of it must use too."""

    side: LegGroups
    coordinator: int


class ResolvedLeg(NamedTuple):
    """The part of a resolved plan that describes one commit, release or reversal."""

    leg: int
    coordinator: int
    """The coordinator of the leg's original transfer, which need not coordinate the transaction."""
    amount: int
    """The amount that the leg moves."""
    returned: int
    """The unused amount that the leg frees from its reservation."""


class TransactionPlan(NamedTuple):
    """The groups of each leg of a transaction, and its coordinator."""

    sides: tuple[LegGroups, ...]
    coordinator: int
    resolved: tuple[ResolvedLeg, ...] = ()
    """In a resolved plan, one entry for each commit, release and reversal, in the order of the legs."""


NO_ORIGINALS: Final[Mapping[int, OriginalPlacement]] = MappingProxyType({})


class PlannedTransaction(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A transfer or chain together with its *plan*: the groups that book each leg, and the coordinator.

    Compare two instances by `digest`, or by `rows` if the plan does not matter.
    """

    rows: bytes
    """The legs as the caller sent them, 128 bytes each, with the timestamp, outcome and leg fields set to zero."""
    plan: TransactionPlan
    digest: bytes
    """The 16-byte BLAKE2b hash of the encoded transaction, including its format version."""
    requested_amounts: tuple[int, ...]
    packed_sides: bytes
    """The groups of each leg as they are encoded, with 4 bytes per leg."""
    groups: tuple[int, ...]
    """All groups of the transaction in ascending order, including the coordinator."""
    participants: tuple[int, ...]
    """All groups of the transaction except the coordinator."""
    first_participants: tuple[int, ...]
    """The participants to prepare first, while no group has logged the transaction. This field is not hashed into
    `digest`.

    Normally these are all participants. A commit, release or reversal starts in the home group of its last credit
    account, if that group is a participant. An attempt that did not find the original transfer goes to the same group
    (`plan_in_one_group`), so the two attempts exclude each other.
    """
    credited_groups: frozenset[int]
    """The participants in which this transaction delivers money, ends a reservation or locks an original transfer.

    The caller's response waits for these groups, because the caller may then spend the money.
    """
    reservation_legs: tuple[int, ...]
    """The indexes of the legs that open a reservation (transfers of kind RESERVE)."""

    @property
    def coordinator(self) -> int:
        """The group whose log decides this transaction."""
        return self.plan.coordinator

    @property
    def transaction_id(self) -> bytes:
        """The 16-byte id of the first leg, which identifies the transaction."""
        return self.rows[:16]

    @property
    def leg_count(self) -> int:
        """The number of transfers in the transaction."""
        return len(self.plan.sides)

    @property
    def is_cross_group(self) -> bool:
        """Whether more than one group takes part."""
        return bool(self.participants)


def plan_transaction(
    rows: bytes, sides: Sequence[LegGroups], originals: Mapping[int, OriginalPlacement] = NO_ORIGINALS
) -> PlannedTransaction | PlanFault:
    """Choose the groups and the coordinator of a transfer or chain, or return the reason why that is impossible.

    `rows` holds 128 bytes per leg, as the caller sent them. `sides` holds each leg's present groups.
    `originals` maps the index of each commit, release or reversal to its original transfer's placement, if that is
    known. An unknown original is assumed to be an unlinked transfer; if it does not exist, the coordinator refuses the
    dependent leg.
    """
    coordinator = _choose_coordinator(sides, originals)
    if isinstance(coordinator, PlanFault):
        return coordinator
    placed_sides = tuple(originals[leg].side if leg in originals else side for leg, side in enumerate(sides))
    plan = TransactionPlan(placed_sides, coordinator)
    return check_plan(rows, plan) or build_transaction(rows, plan, sides[-1].credit if originals else None)


def plan_in_one_group(rows: bytes, sides: Sequence[LegGroups]) -> PlannedTransaction | PlanFault:
    """Assign every leg of a transaction to the home group of its last credit account.

    This is used if the original transfer, which a leg commits, releases or reverses, is unknown. The group either
    refuses the transaction because the original is missing, or responds with the original's groups and coordinator.
    """
    group = sides[-1].credit
    plan = TransactionPlan((LegGroups(group, group),) * len(sides), group)
    return check_plan(rows, plan) or build_transaction(rows, plan)


def plan_for_refusal(rows: bytes, sides: Sequence[LegGroups]) -> PlannedTransaction | PlanFault:
    """Assign groups to a transaction that is certain to be refused, so that the refusal can be logged.

    The home group of its last credit account is the coordinator.
    """
    plan = TransactionPlan(tuple(sides), sides[-1].credit)
    is_possible = check_plan(rows, plan) in (None, PlanFault.BALANCING_IN_CHAIN)
    return build_transaction(rows, plan) if is_possible else plan_in_one_group(rows, sides)


def _choose_coordinator(sides: Sequence[LegGroups], originals: Mapping[int, OriginalPlacement]) -> int | PlanFault:
    coordinators = {original.coordinator for original in originals.values()}
    if len(coordinators) > 1:
        return PlanFault.CHAIN_OF_SEVERAL_DECIDERS
    return coordinators.pop() if coordinators else sides[-1].credit


def check_plan(rows: bytes, plan: TransactionPlan) -> PlanFault | None:
    """Return the reason why a plan for these 128-byte rows cannot be run, or None if it can."""
    if len(plan.sides) > CHAIN_LEGS_MAX:
        return PlanFault.CHAIN_TOO_LONG
    groups = _groups_in_plan(plan)
    if groups[-1] >= GROUPS_MAX:
        return PlanFault.GROUP_UNKNOWN
    if len(groups) > TRANSACTION_GROUPS_MAX:
        return PlanFault.CHAIN_OVER_TOO_MANY_GROUPS
    if len(groups) > 1 and len(plan.sides) > 1 and not plan.resolved and takes_all_remaining(rows):
        return PlanFault.BALANCING_IN_CHAIN
    return None


def takes_all_remaining(rows: bytes) -> bool:
    """Return whether any leg commits or reverses all that remains of its original transfer."""
    amount_offsets = range(_AMOUNT_OFFSET, len(rows), RECORD_BYTES)
    kinds = zip(rows[KIND_BYTE::RECORD_BYTES], amount_offsets, strict=True)
    return any(
        kind in (Kind.COMMIT, Kind.REVERSE) and rows[offset : offset + 16] == _AMOUNT_ALL_BYTES
        for kind, offset in kinds
    )


def _groups_in_plan(plan: TransactionPlan) -> tuple[int, ...]:
    return tuple(sorted({plan.coordinator, *(resolved.coordinator for resolved in plan.resolved)}.union(*plan.sides)))


def build_transaction(rows: bytes, plan: TransactionPlan, first: int | None = None) -> PlannedTransaction:
    """Combine 128-byte transfer rows with their assignment to groups, without checking the current size limits.

    `first` is the group to prepare first. It is ignored unless it is a participant.
    """
    is_common = len(plan.sides) <= _CACHED_LEGS_MAX and not plan.resolved
    head, tail, roles = (_lay_out_cached if is_common else _lay_out)(plan, bytes(rows[KIND_BYTE::RECORD_BYTES]), first)
    hasher = _EMPTY_HASH.copy()
    hasher.update(head + rows + tail)
    amounts = [low | high << 64 for low, high in _AMOUNT.iter_unpack(rows)]
    return PlannedTransaction(rows, plan, hasher.digest(), tuple(amounts), *roles)


def _lay_out(plan: TransactionPlan, kinds: bytes, first: int | None) -> tuple[bytes, bytes, _Roles]:
    """Return the bytes before and after the rows of an encoded transaction, and the fields that its plan determines."""
    groups, sides = _groups_in_plan(plan), b"".join([_SIDE.pack(*side) for side in plan.sides])
    participants = tuple(group for group in groups if group != plan.coordinator)
    credited_groups = {
        group for kind, side in set(zip(kinds, plan.sides, strict=True)) for group in _credited_groups(kind, side)
    }
    credited_groups.update(resolved.coordinator for resolved in plan.resolved)
    roles = (
        sides,
        groups,
        participants,
        (first,) if first is not None and first in participants else participants,
        frozenset(credited_groups - {plan.coordinator}),
        tuple(leg for leg, kind in enumerate(kinds) if kind == Kind.RESERVE),
    )
    return *_encode_plan(plan, sides), roles


_lay_out_cached: Final = lru_cache(1 << 12)(_lay_out)


def _credited_groups(kind: int, side: LegGroups) -> tuple[int, ...]:
    if kind in (Kind.COMMIT, Kind.ADJUST):
        return side
    if kind == Kind.POST:
        return (side.credit,)
    return (side.debit,) if kind == Kind.REVERSE else ()  # A REVERSE keeps its original's account order.


def encode_transaction(transaction: PlannedTransaction) -> bytes:
    """Encode a transaction's transfers and their assignment to groups as bytes.

    The encoding is sent between groups, and in a response which reports that a different transaction is logged.
    """
    return transaction.rows.join(_encode_plan(transaction.plan, transaction.packed_sides))


def _encode_plan(plan: TransactionPlan, sides: bytes) -> tuple[bytes, bytes]:
    version = RESOLVED_PLAN_VERSION if plan.resolved else PLAN_VERSION
    header = _HEADER.pack(version, plan.coordinator, len(plan.sides), len(plan.resolved))
    return header + sides + bytes(-len(sides) % 8), b"".join(map(_encode_resolved_leg, plan.resolved))


def _encode_resolved_leg(resolved: ResolvedLeg) -> bytes:
    leg, coordinator, amount, returned = resolved
    return _RESOLVED_LEG.pack(leg, coordinator, amount.to_bytes(16, "little"), returned.to_bytes(16, "little"))


def decode_transaction(data: bytes) -> PlannedTransaction:
    """Decode the result of `encode_transaction`. Raises `TransactionDecodeError` if the bytes are invalid."""
    if len(data) < _HEADER.size:
        raise TransactionDecodeError(
            f"an encoded chain is truncated: its {len(data)} bytes are shorter than its header of {_HEADER.size} bytes"
        )
    version, coordinator, legs, resolved_count = _HEADER.unpack_from(data)
    if version not in (PLAN_VERSION, RESOLVED_PLAN_VERSION):
        raise TransactionDecodeError(
            f"chain format {version} is unknown to this engine, which reads up to {RESOLVED_PLAN_VERSION}, so the "
            "sender may run a newer release"
        )
    rows_offset = _HEADER.size + legs * 4 + (-legs * 4) % 8
    rows_end = rows_offset + legs * RECORD_BYTES
    if not 1 <= legs <= CHAIN_LEGS_MAX or len(data) != rows_end + resolved_count * _RESOLVED_LEG.size:
        raise TransactionDecodeError(f"an encoded chain has the wrong length: {len(data)} bytes for {legs} legs")
    resolved = tuple(
        ResolvedLeg(leg, group, int.from_bytes(amount, "little"), int.from_bytes(returned, "little"))
        for leg, group, amount, returned in _RESOLVED_LEG.iter_unpack(data[rows_end:])
    )
    plan = TransactionPlan(unpack_sides(data[_HEADER.size : _HEADER.size + 4 * legs]), coordinator, resolved)
    transaction = build_transaction(data[rows_offset:rows_end], plan)
    if transaction.groups[-1] >= GROUPS_MAX:
        raise TransactionDecodeError(
            f"a chain names group {transaction.groups[-1]}, but group numbers must be below {GROUPS_MAX}"
        )
    return transaction


def unpack_sides(packed: bytes) -> tuple[LegGroups, ...]:
    """Decode the groups of some legs, which take 4 bytes per leg."""
    return tuple(map(_intern_side, _SIDE.iter_unpack(packed)))


_intern_side: Final = lru_cache(1 << 12)(LegGroups._make)


def conflict_outcomes(own: PlannedTransaction, other: PlannedTransaction) -> tuple[Outcome, ...]:
    """Return an outcome for each leg of transaction `own`, given that transaction `other` has taken some of its ids.

    A leg's outcome names the first field that differs, in the order of the outcome numbers. It is
    ID_REUSED_WITH_DIFFERENT_CHAIN if no field differs, and CHAIN_FAILED if `other` does not have the leg's id.
    """
    other_rows = (_index_rows if other.leg_count <= _CACHED_LEGS_MAX else _index_long_chain)(other)
    rows = [own.rows[offset : offset + RECORD_BYTES] for offset in range(0, len(own.rows), RECORD_BYTES)]
    return tuple(_find_first_difference(row, other_rows.get(row[:16])) for row in rows)


def _index_rows(transaction: PlannedTransaction) -> dict[bytes, bytes]:
    rows = transaction.rows
    return {rows[start : start + 16]: rows[start : start + RECORD_BYTES] for start in range(0, len(rows), RECORD_BYTES)}


_index_long_chain: Final = lru_cache(4)(_index_rows)  # Many transfers of one batch can conflict with the same chain.


def _find_first_difference(row: bytes, other_row: bytes | None) -> Outcome:
    if other_row is None:
        return Outcome.CHAIN_FAILED
    for outcome, start, end in _CONFLICT_RANGES:
        # The flag LINKED describes the chain, not the leg.
        if row[start:end] != other_row[start:end] and (
            start != _FLAGS_OFFSET or (row[start] ^ other_row[start]) & _WITHOUT_LINK
        ):
            return outcome
    return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN


def find_first_differences(rows: npt.NDArray[np.uint8], other_rows: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint16]:
    """Return the conflict of each pair of unlinked transfers, or 0 if they are equal. Both have shape (n, 128)."""
    outcomes, differs = np.zeros(len(rows), np.uint16), rows != other_rows
    for outcome, start, end in reversed(_CONFLICT_RANGES):
        outcomes[differs[:, start:end].any(axis=1)] = outcome
    return outcomes


def leg_ids(transaction: PlannedTransaction) -> tuple[bytes, ...]:
    """Return the 16-byte id of each leg."""
    return tuple(transaction.rows[offset : offset + 16] for offset in range(0, len(transaction.rows), RECORD_BYTES))


def original_ids(rows: bytes) -> dict[int, bytes]:
    """Map the index of each leg that commits, releases or reverses a transfer to the id of that original transfer.

    `rows` holds 128 bytes per leg.
    """
    return {
        leg: rows[leg * RECORD_BYTES + _ORIGINAL_ID_OFFSET : leg * RECORD_BYTES + _ORIGINAL_ID_OFFSET + 16]
        for leg, kind in enumerate(rows[KIND_BYTE::RECORD_BYTES])
        if kind in _DEPENDENT_KINDS
    }


def originals_within_chain(rows: bytes) -> dict[int, int]:
    """Map the index of each leg that commits, releases or reverses an earlier leg of the same chain to that leg's
    index.

    `rows` holds 128 bytes per leg.
    """
    original_id_by_leg, leg_by_id, original_by_leg = original_ids(rows), dict[bytes, int](), dict[int, int]()
    for leg in range(len(rows) // RECORD_BYTES) if original_id_by_leg else ():
        original = leg_by_id.get(original_id_by_leg.get(leg, b""))
        if original is not None:
            original_by_leg[leg] = original
        leg_by_id[rows[leg * RECORD_BYTES : leg * RECORD_BYTES + 16]] = leg
    return original_by_leg


def contains_original(other: PlannedTransaction, own: PlannedTransaction) -> bool:
    """Return whether transaction `other` contains a transfer that `own` commits, releases or reverses.

    The result is false if the two transactions share an id. If `own` assumed the wrong groups for its original
    transfer, a group responds with the transaction that contains the original. The group then logs nothing and has no
    state for `own`.
    """
    if other.transaction_id == own.transaction_id:
        return False
    other_ids = set(leg_ids(other))
    return other_ids.isdisjoint(leg_ids(own)) and not other_ids.isdisjoint(original_ids(own.rows).values())


def chain_starts(rows: Words) -> npt.NDArray[np.int64]:
    """Return the index of the first row of each chain in a batch. An unlinked transfer counts as a chain of one leg."""
    link_flags = (rows[:, LAST_WORD] >> FLAGS_SHIFT) & _LINKED
    return np.flatnonzero(np.concatenate(([True], link_flags[:-1] == 0))) if len(rows) else np.empty(0, np.int64)


def rows_as_requested(stored: Words) -> bytes:
    """Return journal rows as the caller sent them, with the timestamp, outcome and leg fields cleared.

    `stored` has shape (n, 16), must hold the requested amounts, and is not modified.
    """
    rows = stored.copy()
    rows[:, TIMESTAMP] = 0
    rows[:, LAST_WORD] &= LOW_32_MASK
    return rows.tobytes()
