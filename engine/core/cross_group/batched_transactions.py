"""Batched chains, each of one leg over two groups, by the thousand without a Python object for each.

What the driver does with a batched chain follows from two small states, so that a table does it for thousands at once.
The table is derived from the driver itself, the digests are those of `engine.core.cross_group.plan`: batches and single
chains cannot drift apart. Whatever has more legs, or meets another plan or body, goes through
`engine.core.cross_group.driver`.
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
"""Fewer digests than this are quicker one by one."""
_BLANK: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)
_HEAD_PARTS: Final = 8
"""Of an encoded chain of one leg, two bytes each: header, sides, padding. Its row follows."""
_HEAD: Final = struct.Struct("<HHH2xHH4x")
"""The same: version, coordinator, legs, the groups of both accounts."""
_FAMILIES: Final = (Kind.POST, Kind.RESERVE, Kind.REVERSE, Kind.RELEASE)
GIVES_BACK: Final = 3
"""The family of what the coordinator found to give back some of a hold. Only its answer says so
(`ChainState.given_back`); until then RELEASEs are of the family of POSTs, COMMITs of that of REVERSEs, and all are sent
the same steps."""
_KIND_AT: Final = 122


class BatchedTable(NamedTuple):
    """What the driver does with a chain of one leg over two groups; all of it follows from the two groups' states.

    Indexed [family, state of the other group, state of the coordinator], the family being that of the kind
    (`batched_families`); both states of the chain's own plan. Amounts, reasons and states go from the one group to the
    other as they were answered.
    """

    step: npt.NDArray[np.uint8]
    """Shape (4, 9, 9): `Step`. DECIDE, ABORT and ASK go to the coordinator, all others to the other group."""
    answered: npt.NDArray[np.bool_]
    """Shape (4, 9, 9): the caller may be told the coordinator's decision."""


def batched_table() -> BatchedTable:
    """Derive the table from `next_steps` and `answer`, so that batches and single chains cannot drift apart."""
    step = np.zeros((len(_FAMILIES), len(State), len(State)), np.uint8)
    answered = np.zeros(step.shape, np.bool_)
    for family, kind in enumerate(_FAMILIES):
        chain = _batched_chain(kind)
        for other in State:
            for decider in State:
                words = {group: _batched_state(chain, state) for group, state in ((0, other), (1, decider)) if state}
                orders = next_steps(chain, words)
                step[family, other, decider] = orders[0].step if orders else Step.NONE
                answered[family, other, decider] = answer(chain, words) is not None
    return BatchedTable(step, answered)


def batched_families(words: Words) -> npt.NDArray[np.uint8]:
    """Return for each record, shape (n, 16), the first index into the table, shape (n,): 1 for RESERVE, 2 for REVERSE
    (its money arrives in the other group) and COMMIT (a hold ends there), 0 for all others."""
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
    """Return the digest of each record as a chain of one leg, shape (n, 16).

    words: shape (n, 16), C-contiguous. sides: shape (n, 2), the groups of its accounts. deciders: shape (n,); None: the
    group of each credit account decides.
    """
    if len(words) < _FEW:
        plans = zip(sides.tolist(), (sides[:, 1] if deciders is None else deciders).tolist(), strict=True)
        heads_of_few = (_HEAD.pack(PLAN_VERSION, decider, 1, *groups) for groups, decider in plans)
        return np.frombuffer(b"".join(map(_digest, heads_of_few, words)), np.uint8).reshape(-1, DIGEST_BYTES)
    heads = np.zeros((len(words), _HEAD_PARTS), "<u2")
    heads[:, 0], heads[:, 2], heads[:, 4:6] = PLAN_VERSION, 1, sides
    heads[:, 1] = sides[:, 1] if deciders is None else deciders
    digests = np.empty((len(words), 2), np.uint64)
    digest_all(heads.view(np.uint64), words, digests)
    return digests.view(np.uint8)


def _digest(head: bytes, row: npt.NDArray[np.uint64]) -> bytes:
    hashed = _BLANK.copy()  # a third quicker than to begin with size and person each time
    hashed.update(head)
    hashed.update(row.data)
    return hashed.digest()
