"""The storage side of moving history: choosing the blocks, packing them, and planning to drop the local copies."""

from collections.abc import Sequence
from contextlib import closing

from engine.storage.cold.catalog import BlockDrop, ColdCatalog
from engine.storage.cold.chunks import CHUNK_BYTES, UnpackedChunk, pack_object
from engine.storage.cold.records import Chunk
from engine.storage.cold.retained_rows import list_retained_blocks
from engine.storage.state_machine import StateMachine
from engine.storage.store import Store


def find_movable_end(machine: StateMachine) -> int:
    """Return the position from which the journal must stay hot at any age. Call this on the apply thread.

    Applying reads the rows of prepared transactions without a request naming them, and a start reads the last row.
    """
    return int(machine.list_open_transaction_ages()[:, 0].min(initial=max(0, machine.head.next_position - 1)))


def pack_next_object(
    store: Store, end_position: int, folder: str, term: int, chunk_bytes: int = CHUNK_BYTES
) -> tuple[tuple[Chunk, ...], bytes]:
    """Pack the oldest saved blocks that are not cold yet and end by `end_position`. There may be none.

    The object's name includes the leader's `term`, so that a deposed leader cannot overwrite a verified object.
    """
    start = store.cold.state.end
    with closing(store.journal.raw_blocks_after(*start)) as blocks:
        prefix = f"{folder}/{start.position:016d}-{term}"
        return pack_object((block for _, block in blocks), start, end_position, prefix, chunk_bytes)


def list_droppable_chunks(catalog: ColdCatalog) -> list[Chunk]:
    """Return the chunks of the oldest released object whose blocks this replica still has."""
    chunks, end = list[Chunk](), catalog.hot_start
    while end < catalog.saved_state.released:
        chunk = catalog.find_chunk(end.position, end.log_index + 1)
        if chunks and chunk.name != chunks[0].name:
            break
        chunks.append(chunk)
        end = chunk.end
    return chunks


def plan_drop(store: Store, chunks: Sequence[Chunk], frames: Sequence[bytes]) -> BlockDrop:
    """Plan to drop the blocks of `chunks`, given the bytes that were read back from cold storage."""
    retained_blocks = [block for frame in frames for block in list_retained_blocks(UnpackedChunk(frame))]
    end = chunks[-1].end
    return BlockDrop(chunks[0].start, end, store.journal.find_first_needed_key(end), retained_blocks)
