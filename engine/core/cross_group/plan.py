"""Plans a transaction: which group runs each side of each leg, and which group is the coordinator.

A *plan* lists the debit group and the credit group of every leg, in the order of the row's accounts. The coordinator is
the home group of the last leg's credit account. A dependent transfer (COMMIT, RELEASE or REVERSE) ignores the current
placement and takes the groups and coordinator of its original transfer, so that one log orders the whole life of a
reservation. A `PlannedTransaction` holds the rows, their plan and the digest by which groups identify both.

The encoding is little-endian, format version 1::

    header   8 bytes   version u16, coordinator u16, legs u16, zero u16
    sides    4 bytes per leg: group of the debit account u16, group of the credit account u16
    padding  zeros up to a multiple of 8, so that the rows are aligned
    rows     128 bytes per leg, as the caller sent them (`engine.core.records`)
"""

import hashlib
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import CHAIN_GROUPS_MAX, CHAIN_LEGS_MAX, GROUPS_MAX
from engine.core.outcomes import Outcome
from engine.core.placement import slots_of
from engine.core.records import AMOUNT_ALL, RECORD_BYTES, Flag, Kind, Words, as_records, as_words
from engine.core.settings import FIRST_HASH

PLAN_VERSION: Final = 1
DIGEST_BYTES: Final = 16
DIGEST_PERSON: Final = b"chain"
"""The BLAKE2b personalization string of transaction digests.

The hash must be cryptographic, because two different transfers with the same id and digest would let a participant post
amounts that the coordinator did not decide.
"""

_HEADER: Final = struct.Struct("<HHHH")
_AMOUNT: Final = 48
_FOLLOWED: Final = 64
_KIND: Final = 122
_FLAGS: Final = 123
_ALL: Final = AMOUNT_ALL.to_bytes(16, "little")
_BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
_FOLLOWERS: Final = frozenset({Kind.COMMIT, Kind.RELEASE, Kind.REVERSE})
_COMPARED: Final = (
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
_M32: Final = np.uint64(0xFFFF_FFFF)
_LINKED: Final = np.uint64(Flag.LINKED)
_FLAGS_SHIFT: Final = np.uint64(24)


class ChainFault(StrEnum):
    """The reasons why a transaction cannot be planned.

    The whole transaction fails and nothing is logged. The values are `ErrorInfo` reasons.
    """

    CHAIN_TOO_LONG = "CHAIN_TOO_LONG"
    """The chain has more than `CHAIN_LEGS_MAX` legs."""
    CHAIN_OVER_TOO_MANY_GROUPS = "CHAIN_OVER_TOO_MANY_GROUPS"
    """The chain touches more than `CHAIN_GROUPS_MAX` groups, including the coordinator."""
    CHAIN_OF_SEVERAL_DECIDERS = "CHAIN_OF_SEVERAL_DECIDERS"
    """The chain's original transfers have different coordinators, so no single log could order it with all of them."""
    BALANCING_IN_CHAIN = "BALANCING_IN_CHAIN"
    """A cross-group chain has a balancing leg, or a COMMIT or REVERSE of the whole remaining amount.

    This is not allowed because the amounts to prepare in the other groups would depend on that leg.
    """
    GROUP_UNKNOWN = "GROUP_UNKNOWN"
    """An account's slot maps to a group number of `GROUPS_MAX` or more."""


class ChainDamaged(ValueError):
    """Raised if bytes are not an encoded transaction of a known format version."""


class Side(NamedTuple):
    """The groups that run the debit side and the credit side of one leg."""

    debit: int
    """The group that runs the row's debit account."""
    credit: int
    """The group that runs the row's credit account."""


class Original(NamedTuple):
    """The groups and the coordinator of an original transfer, which its dependent transfers must use too."""

    side: Side
    decider: int


class Plan(NamedTuple):
    """The groups of each leg of a transaction, and its coordinator."""

    sides: tuple[Side, ...]
    decider: int


NO_ORIGINALS: Final[Mapping[int, Original]] = MappingProxyType({})


@dataclass(frozen=True, slots=True, eq=False)
class Chain:
    """The rows of a transfer or chain together with their plan.

    Compare two instances by `digest`, or by `rows` if the plan does not matter.
    """

    rows: bytes
    """The legs as the caller sent them, 128 bytes each, with the timestamp, outcome and leg fields set to zero."""
    plan: Plan
    digest: bytes
    """The 16-byte BLAKE2b hash of the encoded transaction, including its format version."""
    groups: tuple[int, ...]
    """All groups of the transaction in ascending order, including the coordinator."""
    others: tuple[int, ...]
    """All groups of the transaction except the coordinator."""
    first: tuple[int, ...]
    """The participants to prepare first, while no group has the transaction on record. Not part of the digest.

    Normally these are all participants. A dependent transfer starts in the group that `plan_in_one_group` would choose,
    if that group is a participant, so that it excludes an attempt that did not find the original transfer.
    """
    credited: frozenset[int]
    """The participants in which this transaction delivers money or ends a reservation.

    The caller's response waits for these groups, because the caller may then spend the money.
    """
    holds: tuple[int, ...]
    """The indexes of the legs of kind RESERVE."""

    @property
    def decider(self) -> int:
        """The group whose log decides this transaction."""
        return self.plan.decider

    @property
    def chain_id(self) -> bytes:
        """The 16-byte id of the first leg, which identifies the transaction."""
        return self.rows[:16]

    @property
    def legs(self) -> int:
        """The number of transfers in the transaction."""
        return len(self.plan.sides)

    @property
    def crosses(self) -> bool:
        """Whether more than one group takes part."""
        return bool(self.others)


def lay_out(rows: bytes, sides: Sequence[Side], originals: Mapping[int, Original] = NO_ORIGINALS) -> Chain | ChainFault:
    """Plan a transaction, or return the reason why that is impossible.

    `rows` holds 128 bytes per leg, as the caller sent them. `sides` holds each leg's groups under the current placement
    (see `locate_accounts`). `originals` maps the index of each dependent leg to its original's placement, if that is
    known. An unknown original is assumed to be a single transfer; if it does not exist, the coordinator refuses the
    dependent leg.
    """
    coordinator = _decider(sides, originals)
    if isinstance(coordinator, ChainFault):
        return coordinator
    placed = tuple(originals[leg].side if leg in originals else side for leg, side in enumerate(sides))
    plan = Plan(placed, coordinator)
    return _fault(rows, plan) or chain_of(rows, plan, sides[-1].credit if originals else None)


def lay_out_alone(rows: bytes, sides: Sequence[Side]) -> Chain | ChainFault:
    """Plan a transaction entirely in the home group of its last credit account.

    This is used if the original transfer is unknown. The group either refuses the transaction because the original is
    missing, or responds with the original's plan.
    """
    group = sides[-1].credit
    plan = Plan((Side(group, group),) * len(sides), group)
    return _fault(rows, plan) or chain_of(rows, plan)


def lay_out_refused(rows: bytes, sides: Sequence[Side]) -> Chain | ChainFault:
    """Plan a transaction that is certain to be refused, with the home of its last credit account as coordinator."""
    plan = Plan(tuple(sides), sides[-1].credit)
    is_possible = _fault(rows, plan) in (None, ChainFault.BALANCING_IN_CHAIN)
    return chain_of(rows, plan) if is_possible else lay_out_alone(rows, sides)


def _decider(sides: Sequence[Side], originals: Mapping[int, Original]) -> int | ChainFault:
    coordinators = {original.decider for original in originals.values()}
    if len(coordinators) > 1:
        return ChainFault.CHAIN_OF_SEVERAL_DECIDERS
    return coordinators.pop() if coordinators else sides[-1].credit


def _fault(rows: bytes, plan: Plan) -> ChainFault | None:
    if len(plan.sides) > CHAIN_LEGS_MAX:
        return ChainFault.CHAIN_TOO_LONG
    groups = _groups(plan)
    if groups[-1] >= GROUPS_MAX:
        return ChainFault.GROUP_UNKNOWN
    if len(groups) > CHAIN_GROUPS_MAX:
        return ChainFault.CHAIN_OVER_TOO_MANY_GROUPS
    if len(groups) > 1 and len(plan.sides) > 1 and depends_on_balances(rows):
        return ChainFault.BALANCING_IN_CHAIN
    return None


def depends_on_balances(rows: bytes) -> bool:
    """Return whether the amount of any leg depends on a balance or on a remaining amount."""
    if any(flags & _BALANCING for flags in rows[_FLAGS::RECORD_BYTES]):
        return True
    amount_offsets = range(_AMOUNT, len(rows), RECORD_BYTES)
    kinds = zip(rows[_KIND::RECORD_BYTES], amount_offsets, strict=True)
    return any(kind in (Kind.COMMIT, Kind.REVERSE) and rows[offset : offset + 16] == _ALL for kind, offset in kinds)


def _groups(plan: Plan) -> tuple[int, ...]:
    return tuple(sorted({plan.decider}.union(*plan.sides)))


def chain_of(rows: bytes, plan: Plan, first: int | None = None) -> Chain:
    """Combine rows with a plan, without checking the current size limits.

    `first` is the group to prepare first. It is ignored unless it is a participant.
    """
    groups = _groups(plan)
    participants = tuple(group for group in groups if group != plan.decider)
    kinds = rows[_KIND::RECORD_BYTES]
    credited = {group for kind, side in zip(kinds, plan.sides, strict=True) for group in _credited(kind, side)}
    return Chain(
        rows,
        plan,
        hashlib.blake2b(_encode(rows, plan), digest_size=DIGEST_BYTES, person=DIGEST_PERSON).digest(),
        groups,
        participants,
        (first,) if first is not None and first in participants else participants,
        frozenset(credited - {plan.decider}),
        tuple(leg for leg, kind in enumerate(kinds) if kind == Kind.RESERVE),
    )


def _credited(kind: int, side: Side) -> tuple[int, ...]:
    if kind == Kind.COMMIT:
        return side
    if kind == Kind.POST:
        return (side.credit,)
    return (side.debit,) if kind == Kind.REVERSE else ()  # A REVERSE keeps its original's account order.


def encode_chain(chain: Chain) -> bytes:
    """Encode a transaction for sending between groups, or for a response that reports another plan."""
    return _encode(chain.rows, chain.plan)


def _encode(rows: bytes, plan: Plan) -> bytes:
    sides = np.array(plan.sides, "<u2").tobytes() if len(plan.sides) > 1 else struct.pack("<HH", *plan.sides[0])
    header = _HEADER.pack(PLAN_VERSION, plan.decider, len(plan.sides), 0)
    return b"".join((header, sides, bytes(-len(sides) % 8), rows))


def decode_chain(data: bytes) -> Chain:
    """Decode the result of `encode_transaction`. Raises `TransactionDecodeError` if the bytes are invalid."""
    if len(data) < _HEADER.size:
        raise ChainDamaged(f"a chain of {len(data)} bytes is shorter than its header of {_HEADER.size}")
    version, coordinator, legs, _ = _HEADER.unpack_from(data)
    if version != PLAN_VERSION:
        raise ChainDamaged(f"chain format {version} is unknown to this engine, which reads {PLAN_VERSION}")
    rows_offset = _HEADER.size + legs * 4 + (-legs * 4) % 8
    if not 1 <= legs <= CHAIN_LEGS_MAX or len(data) != rows_offset + legs * RECORD_BYTES:
        raise ChainDamaged(f"a chain of {legs} legs cannot have {len(data)} bytes")
    sides = np.frombuffer(data, "<u2", 2 * legs, _HEADER.size).reshape(legs, 2).tolist()
    plan = Plan(tuple(Side(debit, credit) for debit, credit in sides), coordinator)
    if _groups(plan)[-1] >= GROUPS_MAX:
        raise ChainDamaged(f"a chain names group {_groups(plan)[-1]}, and groups are below {GROUPS_MAX}")
    return chain_of(data[rows_offset:], plan)


def sides_of(
    words: Words, group_of_slot: npt.NDArray[np.uint16], seed: int, placement_hash: int = FIRST_HASH
) -> npt.NDArray[np.uint16]:
    """Return the debit group and credit group of each row under the current placement, shape (n, 2).

    `rows` has shape (n, 16) and `group_of_slot` has shape (4096,). `seed` and `placement_hash` come from the cluster's
    settings.
    """
    writable = words if words.flags.writeable else words.copy()  # The compiled loop accepts only writable arrays.
    debit, credit = (slots_of(writable, word, seed, placement_hash) for word in (2, 4))
    return np.stack((group_of_slot[debit], group_of_slot[credit]), axis=1)


def differences(own: Chain, other: Chain) -> tuple[Outcome, ...]:
    """Return an outcome for each leg of `own`, given that `other` has already taken some of its ids.

    A leg's outcome names the first field that differs, in the order of the outcome numbers. It is
    ID_REUSED_WITH_DIFFERENT_CHAIN if no field differs, and CHAIN_FAILED if `other` does not have the leg's id.
    """
    theirs = {row["id"].tobytes(): row for row in _unlinked(other)}
    ours = ((row, theirs.get(row["id"].tobytes())) for row in _unlinked(own))
    return tuple(Outcome.CHAIN_FAILED if their is None else _difference(row, their) for row, their in ours)


def _unlinked(chain: Chain) -> npt.NDArray[np.void]:
    rows = as_records(as_words(chain.rows)).copy()
    rows["flags"] &= np.uint8(0xFF ^ Flag.LINKED)  # The flag describes the chain, not the leg.
    return rows


def _difference(one: np.void, other: np.void) -> Outcome:
    for outcome, fields in _COMPARED:
        if any(one[field].tobytes() != other[field].tobytes() for field in fields):
            return outcome
    return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN


def ids_of(chain: Chain) -> tuple[bytes, ...]:
    """Return the 16-byte id of each leg."""
    return tuple(chain.rows[offset : offset + 16] for offset in range(0, len(chain.rows), RECORD_BYTES))


def followed_by(rows: bytes) -> dict[int, bytes]:
    """Map the index of each dependent leg to the id of its original transfer. `rows` holds 128 bytes per leg."""
    return {
        leg: rows[leg * RECORD_BYTES + _FOLLOWED : leg * RECORD_BYTES + _FOLLOWED + 16]
        for leg, kind in enumerate(rows[_KIND::RECORD_BYTES])
        if kind in _FOLLOWERS
    }


def inner_originals(rows: bytes) -> dict[int, int]:
    """Map the index of each leg whose original is in the same chain to that original's index.

    `rows` holds 128 bytes per leg.
    """
    original_id_by_leg, leg_by_id, original_by_leg = followed_by(rows), dict[bytes, int](), dict[int, int]()
    for leg in range(len(rows) // RECORD_BYTES) if original_id_by_leg else ():
        original = leg_by_id.get(original_id_by_leg.get(leg, b""))
        if original is not None:
            original_by_leg[leg] = original
        leg_by_id[rows[leg * RECORD_BYTES : leg * RECORD_BYTES + 16]] = leg
    return original_by_leg


def is_followed(other: Chain, own: Chain) -> bool:
    """Return whether `other` contains the original of a leg of `own` and shares no id with `own`.

    A group responds with such a transaction if `own` assumed the wrong plan for the original. The group then logs
    nothing and has no state for `own`.
    """
    theirs = set(ids_of(other))
    return theirs.isdisjoint(ids_of(own)) and not theirs.isdisjoint(followed_by(own.rows).values())


def original_in(chain: Chain, followed: bytes) -> Original | None:
    """Return the groups and coordinator of the leg with the given id, or None if the transaction has no such leg."""
    ids = ids_of(chain)
    return Original(chain.plan.sides[ids.index(followed)], chain.decider) if followed in ids else None


def chain_starts(words: Words) -> npt.NDArray[np.int64]:
    """Return the index of the first row of each chain in a batch. An unlinked transfer counts as a chain of one leg."""
    linked = (words[:, 15] >> _FLAGS_SHIFT) & _LINKED
    return np.flatnonzero(np.concatenate(([True], linked[:-1] == 0))) if len(words) else np.empty(0, np.int64)


def bodies(stored: Words) -> bytes:
    """Return journal rows as the caller sent them, with the timestamp, outcome and leg fields cleared.

    `stored` has shape (n, 16), must hold the requested amounts, and is not modified.
    """
    rows = stored.copy()
    rows[:, 13] = 0
    rows[:, 15] &= _M32
    return rows.tobytes()
