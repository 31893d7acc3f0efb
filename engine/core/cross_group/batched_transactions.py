"""Lookup tables and digests that drive thousands of single cross-group transfers without a Python object for each.

A *batched* transaction is one transfer between two groups. Its next step depends only on the two groups' states, so a
table lookup can drive a whole array of them. The table is computed by calling `driver`, and the digests equal those of
`plan`, so the fast paths cannot diverge from the general path. A transaction with more legs, or one that meets another
plan or a reused id, uses `driver` directly.
"""

import hashlib
import struct
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.digests import digest_all
from engine.core.cross_group.driver import answer, next_steps
from engine.core.cross_group.plan import DIGEST_BYTES, DIGEST_PERSON, PLAN_VERSION, Chain, Plan, Side, chain_of
from engine.core.cross_group.states import ChainState, Hold, State, Step
from engine.core.records import RECORD_BYTES, Kind, Words, kinds_of

_FEW: Final = 8
"""Below this number of rows, hashing them one at a time is faster than the compiled loop."""
_BLANK: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)
_HEAD_PARTS: Final = 8
"""The number of 16-bit fields (header, sides and padding) before the row of an encoded one-leg transaction."""
_HEAD: Final = struct.Struct("<HHH2xHH4x")
"""The bytes before the row of an encoded one-leg transaction: version, coordinator, leg count and both groups."""
_FAMILIES: Final = (Kind.POST, Kind.RESERVE, Kind.REVERSE, Kind.RELEASE)
GIVES_BACK: Final = 3
"""The table family of a transfer for which the coordinator returned part of a reservation.

Only the coordinator's response reveals this (`TransactionState.given_back`). Until then a RELEASE is in the family of
POST and a COMMIT is in the family of REVERSE, which is safe because all of them are sent the same steps.
"""
_KIND_AT: Final = 122


class BatchedTable(NamedTuple):
    """The driver's behavior for a single transfer between two groups, as lookup tables.

    The tables are indexed by [family, participant's state, coordinator's state]. The family depends on the transfer's
    kind (see `batched_families`), and both states must belong to the transfer's own plan. Amounts and reasons are
    passed from one group to the other unchanged.
    """

    step: npt.NDArray[np.uint8]
    """The next `Step`, shape (4, 9, 9).

    DECIDE, ABORT and ASK go to the coordinator, and all others to the participant.
    """
    answered: npt.NDArray[np.bool_]
    """Whether the coordinator's decision may be reported to the caller, shape (4, 9, 9)."""


def batched_table() -> BatchedTable:
    """Build the tables by calling `next_steps` and `reportable_decision` for every combination of states."""
    step = np.zeros((len(_FAMILIES), len(State), len(State)), np.uint8)
    can_respond = np.zeros(step.shape, np.bool_)
    for family, kind in enumerate(_FAMILIES):
        transaction = _batched_chain(kind)
        for participant_state in State:
            for coordinator_state in State:
                states = {
                    group: _batched_state(transaction, state)
                    for group, state in ((0, participant_state), (1, coordinator_state))
                    if state
                }
                commands = next_steps(transaction, states)
                step[family, participant_state, coordinator_state] = commands[0].step if commands else Step.NONE
                can_respond[family, participant_state, coordinator_state] = answer(transaction, states) is not None
    return BatchedTable(step, can_respond)


def batched_families(words: Words) -> npt.NDArray[np.uint8]:
    """Return the table family of each row, shape (n,), for rows of shape (n, 16).

    RESERVE is family 1. REVERSE and COMMIT are family 2, because they deliver money or end a reservation at the
    participant. All other kinds are family 0.
    """
    kinds = kinds_of(words[:, 15])
    families: npt.NDArray[np.uint8] = np.zeros(len(words), np.uint8)
    families[kinds == np.uint64(Kind.RESERVE)] = 1
    families[(kinds == np.uint64(Kind.REVERSE)) | (kinds == np.uint64(Kind.COMMIT))] = 2
    return families


def _batched_chain(kind: Kind) -> Chain:
    row = bytearray(RECORD_BYTES)
    row[_KIND_AT] = kind
    return chain_of(bytes(row), Plan((Side(0, 1),), 1))


def _batched_state(chain: Chain, state: State) -> ChainState:
    given_back = (1,) if chain.rows[_KIND_AT] == Kind.RELEASE else ()
    return ChainState(chain, state, (1,), given_back, holds=tuple(Hold(State.HELD, 1) for _ in chain.holds))


def batched_digests(
    words: Words, sides: npt.NDArray[np.uint16], deciders: npt.NDArray[np.uint16] | None = None
) -> npt.NDArray[np.uint8]:
    """Return the digest of each row as a one-leg transaction, shape (n, 16).

    `rows` has shape (n, 16) and is C-contiguous. `sides` has shape (n, 2) and holds the groups of both accounts.
    `coordinators` has shape (n,); if it is None, each credit account's group is the coordinator.
    """
    if len(words) < _FEW:
        plans = zip(sides.tolist(), (sides[:, 1] if deciders is None else deciders).tolist(), strict=True)
        packed_heads = (_HEAD.pack(PLAN_VERSION, coordinator, 1, *groups) for groups, coordinator in plans)
        return np.frombuffer(b"".join(map(_digest, packed_heads, words)), np.uint8).reshape(-1, DIGEST_BYTES)
    heads = np.zeros((len(words), _HEAD_PARTS), "<u2")
    heads[:, 0], heads[:, 2], heads[:, 4:6] = PLAN_VERSION, 1, sides
    heads[:, 1] = sides[:, 1] if deciders is None else deciders
    digests = np.empty((len(words), 2), np.uint64)
    digest_all(heads.view(np.uint64), words, digests)
    return digests.view(np.uint8)


def _digest(head: bytes, row: npt.NDArray[np.uint64]) -> bytes:
    hashed = _BLANK.copy()  # Copying is a third faster than initializing a new hash.
    hashed.update(head)
    hashed.update(row.data)
    return hashed.digest()
