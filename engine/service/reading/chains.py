"""GetChain: reads all legs of the chain that a transfer belongs to, as this group stores them.

The legs of a chain are consecutive journal rows. That also holds across groups, because the first step that a group
logs for a cross-group transaction carries every leg.
"""

from functools import partial

import numpy as np

from engine.core.formats.records import ID, LAST_WORD, Words, copy_word_pairs
from engine.rpc.faults import NOT_FOUND, CallFailed, Fault, Reason
from engine.rpc.message_codec import ids_to_words
from engine.rpc.read_checks import require_transfer_id
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import read_transfers
from engine.service.replica import Replica
from engine.storage.journal.rows import has_next_leg
from postingengine.v1.posting_service_pb2 import GetChainRequest, GetChainResponse


async def get_chain(replica: Replica, request: GetChainRequest, deadline_s: float) -> GetChainResponse:
    """Serve GetChain. Raises `CallFailed`, for example if this group does not store the transfer."""
    require_transfer_id(request.id)
    ids = await replica.read(request.consistency, deadline_s, partial(_find_leg_ids, replica, request.id))
    is_stale = request.consistency.WhichOneof("level") == "stale"
    transfers, read_at = await read_transfers(
        replica, ids, request.consistency if is_stale else CURRENT_STATE, deadline_s
    )
    legs = [transfer for transfer in transfers if transfer is not None]
    if not legs:
        raise CallFailed(
            Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "no transfer with that id is stored here", field="id")
        )
    return GetChainResponse(legs=legs, read_at=read_at[:1])


def _find_leg_ids(replica: Replica, transfer_id: bytes) -> Words:
    """Return the ids of the legs of a transfer's chain in order, shape (n, 2). Runs on the apply thread.

    A leg is left out if its id belongs to another transfer, which makes a chain fail.
    """
    loader = replica.machine.loader
    position = int(loader.find_positions(ids_to_words([transfer_id]))[0])
    block = replica.machine.store.journal.block_at(position) if position >= 0 else None
    if block is None:
        return np.empty((0, 2), np.uint64)
    last_words, first_position = block.rows[:, LAST_WORD], block.header.first_position
    chain_numbers = np.cumsum(np.concatenate(([False], ~has_next_leg(last_words[:-1], last_words[1:]))))
    row_indexes = np.flatnonzero(chain_numbers == chain_numbers[position - first_position])
    ids = copy_word_pairs(block.rows[row_indexes], ID)
    own_ids: Words = ids[loader.find_positions(ids) == row_indexes + first_position]
    return own_ids
