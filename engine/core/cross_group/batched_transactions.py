"""Lookup tables and hashes that drive thousands of unlinked cross-group transfers without a Python object for each.

A *batched* transaction is one transfer between two groups. Its next two-phase commit step depends only on the two
groups' states, so a table lookup can drive a whole array of them. The table is computed by calling `driver`, and the
digests equal those of `plan`, so the fast paths cannot diverge from the general path. A transaction with more legs, or
one that meets another plan or a reused id, uses `driver` directly.
"""

import hashlib
import struct
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.digests import digest_all
from engine.core.cross_group.driver import next_steps, reportable_decision
from engine.core.cross_group.plan import (
    DIGEST_BYTES,
    DIGEST_PERSON,
    PLAN_VERSION,
    LegGroups,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    rows_as_requested,
)
from engine.core.cross_group.states import ReservationState, State, Step, TransactionState
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import RECORD_BYTES, Kind, Words, as_words, extract_kinds

_COMPILED_HASH_ROWS_MIN: Final = 8
"""Below this number of transfers, hashing them one at a time is faster than the compiled loop."""
_EMPTY_HASH: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)
_HEAD_FIELD_COUNT: Final = 8
"""The number of 16-bit fields (header, groups and padding) that precede the transfer in an encoded one-leg
transaction.
"""
_HEAD: Final = struct.Struct("<HHH2xHH4x")
"""The layout of the bytes that precede the transfer in an encoded one-leg transaction.

They hold the version, the coordinator, the leg count and both groups.
"""
_FAMILY_KINDS: Final = (Kind.POST, Kind.RESERVE, Kind.REVERSE, Kind.RELEASE)
RETURNS_FUNDS_FAMILY: Final = 3
"""The first index into the `BatchedTable` lookup tables, if the coordinator freed reserved money for a transfer.

Only the coordinator's response reveals that money was freed (`TransactionState.given_back`). Until that response, a
RELEASE uses the same index as a POST, and a COMMIT the same as a REVERSE. This is safe because all these transfers are
sent the same two-phase commit steps.
"""
_KIND_OFFSET: Final = 122


class BatchedTable(NamedTuple):
    """Lookup tables that give the next two-phase commit step of one transfer between two groups, and when to respond.

    The tables are indexed by [family, participant's state, coordinator's state]. A *family* is a set of transfer kinds
    that behave alike (see `batched_families`). Both states must refer to this transfer, with the same assignment to
    groups. Amounts and refusal reasons are passed from one group to the other unchanged.
    """

    step: npt.NDArray[np.uint8]
    """The next two-phase commit `Step`, indexed by [class of transfer kind, participant's state, coordinator's state].

    The shape is (4, 9, 9). DECIDE, ABORT and ASK go to the coordinator, and all others to the participant.
    """
    can_respond: npt.NDArray[np.bool_]
    """Whether the coordinator's decision may be reported to the caller, indexed like `step`, shape (4, 9, 9)."""


def build_batched_table() -> BatchedTable:
    """Build the two-phase commit lookup tables by running the general driver's rules on every combination of states."""
    step = np.zeros((len(_FAMILY_KINDS), len(State), len(State)), np.uint8)
    can_respond = np.zeros(step.shape, np.bool_)
    for family, kind in enumerate(_FAMILY_KINDS):
        transaction = _sample_transaction(kind)
        for participant_state in State:
            for coordinator_state in State:
                states = {
                    group: _sample_state(transaction, state)
                    for group, state in ((0, participant_state), (1, coordinator_state))
                    if state
                }
                commands = next_steps(transaction, states)
                step[family, participant_state, coordinator_state] = commands[0].step if commands else Step.NONE
                can_respond[family, participant_state, coordinator_state] = (
                    reportable_decision(transaction, states) is not None
                )
    return BatchedTable(step, can_respond)


def batched_families(rows: Words) -> npt.NDArray[np.uint8]:
    """Classify each transfer by kind into a *family*, which is its first index into the `BatchedTable` lookup tables.

    `rows` has shape (n, 16), and the result has shape (n,). RESERVE is family 1. REVERSE, COMMIT and ADJUST are
    family 2, because they deliver money or change a reservation at the participant.
    All other kinds are family 0.
    """
    kinds = extract_kinds(rows[:, 15])
    families: npt.NDArray[np.uint8] = np.zeros(len(rows), np.uint8)
    families[kinds == np.uint64(Kind.RESERVE)] = 1
    families[(kinds >= np.uint64(Kind.REVERSE)) | (kinds == np.uint64(Kind.COMMIT))] = 2
    return families


def _sample_transaction(kind: Kind) -> PlannedTransaction:
    row = bytearray(RECORD_BYTES)
    row[_KIND_OFFSET] = kind
    return build_transaction(bytes(row), TransactionPlan((LegGroups(0, 1),), 1))


def _sample_state(transaction: PlannedTransaction, state: State) -> TransactionState:
    given_back = (1,) if transaction.rows[_KIND_OFFSET] == Kind.RELEASE else ()
    return TransactionState(
        transaction,
        state,
        (1,),
        given_back,
        reservations=tuple(ReservationState(State.HELD, 1) for _ in transaction.reservation_legs),
    )


def batched_digests(
    rows: Words, sides: npt.NDArray[np.uint16], coordinators: npt.NDArray[np.uint16] | None = None
) -> npt.NDArray[np.uint8]:
    """Return the 16-byte hash that identifies each transfer and its groups as a one-leg transaction, shape (n, 16).

    `rows` has shape (n, 16) and is C-contiguous. `sides` has shape (n, 2) and holds the groups of both accounts.
    `coordinators` has shape (n,); if it is None, each credit account's group is the coordinator.
    """
    if len(rows) < _COMPILED_HASH_ROWS_MIN:
        plans = zip(sides.tolist(), (sides[:, 1] if coordinators is None else coordinators).tolist(), strict=True)
        packed_heads = (_HEAD.pack(PLAN_VERSION, coordinator, 1, *groups) for groups, coordinator in plans)
        return np.frombuffer(b"".join(map(_digest, packed_heads, rows)), np.uint8).reshape(-1, DIGEST_BYTES)
    heads = np.zeros((len(rows), _HEAD_FIELD_COUNT), "<u2")
    heads[:, 0], heads[:, 2], heads[:, 4:6] = PLAN_VERSION, 1, sides
    heads[:, 1] = sides[:, 1] if coordinators is None else coordinators
    digests = np.empty((len(rows), 2), np.uint64)
    digest_all(heads.view(np.uint64), rows, digests)
    return digests.view(np.uint8)


def single_digest(row: bytes, debit_group: int, credit_group: int, coordinator: int) -> bytes:
    """Return the same digest as `batched_digests` for one packed transfer, without building arrays."""
    hasher = _EMPTY_HASH.copy()
    hasher.update(_HEAD.pack(PLAN_VERSION, coordinator, 1, debit_group, credit_group) + row)
    return hasher.digest()


def compute_stored_digests(rows: Words, sides: npt.NDArray[np.uint16]) -> Words:
    """Return the digests, shape (n, 2), of plain posts that runs stored without one, given their journal rows."""
    return batched_digests(as_words(rows_as_requested(rows)), sides).view(np.uint64)


def with_digests(record: StepRecord) -> StepRecord:
    """Return steps that were decoded from a journal block, with their digests even if the block stores none."""
    if record.stores_digests:
        return record
    steps = record.steps.copy()
    steps["digest"] = compute_stored_digests(record.rows, record.sides).view("V16").reshape(-1)
    return record._replace(steps=steps)


def _digest(head: bytes, row: npt.NDArray[np.uint64]) -> bytes:
    hasher = _EMPTY_HASH.copy()  # Copying is a third faster than initializing a new hash.
    hasher.update(head)
    hasher.update(row.data)
    return hasher.digest()
