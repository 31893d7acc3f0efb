"""MakeIds: ids for accounts that pay each other all day, and so are to live in one group.

Where an account lives follows from its id alone, by a hash of 4096 values. Whoever wants two accounts together chooses
the second id until it has the hash of the first: so they stay together when groups are added, too.
"""

import os
import time
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import SLOTS
from engine.core.placement import slots_of
from engine.core.settings import Settings
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.message_codec import words_of_ids
from postingengine.v1.posting_service_pb2 import MakeIdsRequest, MakeIdsResponse

ID_BYTES: Final = 16
IDS_MAX: Final = 1000
TRIED_AT_ONCE: Final = 8 * SLOTS
_NS_PER_MS: Final = 10**6


def make_ids(settings: Settings, request: MakeIdsRequest) -> MakeIdsResponse:
    """Answer one call, within milliseconds for each hundred ids; raises `CallFailed`."""
    if len(request.near) != ID_BYTES:
        message = f"near has {len(request.near)} bytes; an id has {ID_BYTES}"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="near"))
    if not 1 <= request.count <= IDS_MAX:
        message = f"count must be from 1 to {IDS_MAX}, not {request.count}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="count"))
    placed_by = settings.hash_seed, settings.placement_hash
    wanted, found = slots_of(words_of_ids([request.near]), 0, *placed_by)[0], list[bytes]()
    while len(found) < request.count:
        tried = _random_ids(time.time_ns() // _NS_PER_MS)
        found += [one.tobytes() for one in tried[slots_of(tried.view("<u8"), 0, *placed_by) == wanted]]
    return MakeIdsResponse(ids=found[: request.count])


def _random_ids(time_ms: int) -> npt.NDArray[np.uint8]:
    """Return UUIDs of version 7, shape (`TRIED_AT_ONCE`, 16)."""
    ids = np.frombuffer(os.urandom(TRIED_AT_ONCE * ID_BYTES), np.uint8).reshape(-1, ID_BYTES).copy()
    ids[:, :6] = np.frombuffer(time_ms.to_bytes(6, "big"), np.uint8)
    ids[:, 6] = ids[:, 6] & 0x0F | 0x70
    ids[:, 8] = ids[:, 8] & 0x3F | 0x80
    return ids
