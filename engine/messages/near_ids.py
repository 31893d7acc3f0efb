"""MakeIds: generates account ids that are placed in the same group as a given account.

Accounts that often pay each other are cheaper to serve in one group. An account's group depends only on the slot of its
id, a hash with 4096 values. This module draws random ids until they fall into the given account's slot, so the accounts
also stay together after resharding.
"""

import os
import time
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES, SLOTS
from engine.core.placement import compute_account_slots
from engine.core.settings import Settings
from engine.messages.message_codec import ids_to_words
from engine.rpc.faults import CallFailed, Reason, invalid
from postingengine.common.spelling import MisspelledField, parse_id
from postingengine.v1.posting_service_pb2 import MakeIdsRequest, MakeIdsResponse

IDS_MAX: Final = 1000
CANDIDATES_PER_ROUND: Final = 8 * SLOTS
_NS_PER_MS: Final = 10**6


def make_ids(settings: Settings, request: MakeIdsRequest) -> MakeIdsResponse:
    """Generate account ids that are placed in the same group as the account `request.near`.

    This takes a few milliseconds per hundred ids. Raises `CallFailed`.
    """
    if request.spellings:
        return _convert_spellings(request)
    if len(request.near) != ID_BYTES:
        message = f"near must be an account id of {ID_BYTES} bytes; got {len(request.near)} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="near"))
    if not 1 <= request.count <= IDS_MAX:
        message = f"count must be from 1 to {IDS_MAX}, not {request.count}"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="count"))
    hash_arguments = settings.hash_seed, settings.placement_hash
    target_slot, ids = compute_account_slots(ids_to_words([request.near]), 0, *hash_arguments)[0], list[bytes]()
    while len(ids) < request.count:
        candidates = _random_ids(time.time_ns() // _NS_PER_MS)
        ids += [
            candidate.tobytes()
            for candidate in candidates[
                compute_account_slots(candidates.view("<u8"), 0, *hash_arguments) == target_slot
            ]
        ]
    return MakeIdsResponse(ids=ids[: request.count])


def _convert_spellings(request: MakeIdsRequest) -> MakeIdsResponse:
    if request.near or request.count or len(request.spellings) > IDS_MAX:
        message = f"spellings must have at most {IDS_MAX} ids, and cannot be combined with near and count"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="spellings"))
    try:
        return MakeIdsResponse(
            ids=[parse_id(text, f"spellings[{index}]") for index, text in enumerate(request.spellings)]
        )
    except MisspelledField as error:
        raise CallFailed(invalid(error.reason, str(error), field=error.field)) from None


def _random_ids(time_ms: int) -> npt.NDArray[np.uint8]:
    """Return random version 7 UUIDs, shape (`CANDIDATES_PER_ROUND`, 16)."""
    ids = np.frombuffer(os.urandom(CANDIDATES_PER_ROUND * ID_BYTES), np.uint8).reshape(-1, ID_BYTES).copy()
    ids[:, :6] = np.frombuffer(time_ms.to_bytes(6, "big"), np.uint8)
    ids[:, 6] = ids[:, 6] & 0x0F | 0x70
    ids[:, 8] = ids[:, 8] & 0x3F | 0x80
    return ids
