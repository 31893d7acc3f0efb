"""Reads the journal blocks that a replica has dropped: from retained rows, thawed chunks, the cache or cold storage."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import TIMESTAMP
from engine.storage.cold.catalog import ColdCatalog
from engine.storage.cold.chunks import UnpackedChunk
from engine.storage.cold.cold_storage import PARALLEL_CHUNKS, ColdStorage, ColdStorageFailed
from engine.storage.cold.records import Chunk
from engine.storage.cold.retained_rows import is_excerpt
from engine.storage.journal.block import BlockLayout, read_block_layout
from engine.storage.journal.rows import BlockLocator

UNPACKED_CHUNKS_MAX: Final = 8
NOT_CONFIGURED_MESSAGE: Final = (
    "the journal before position {} is in cold storage, but cluster.yml has no `cold_history` section: restore it"
)
_job_chunks: Final = ContextVar[dict[bytes, bytes] | None]("job_chunks", default=None)


class ChunksMissing(Exception):
    """Raised instead of fetching from cold storage on a thread that must not wait for it."""

    def __init__(self, chunks: Sequence[Chunk]) -> None:
        super().__init__(f"{len(chunks)} chunks of old history must be fetched from cold storage first")
        self.chunks = chunks


@contextmanager
def limit_fetching(fetched_chunks: dict[bytes, bytes] | None) -> Iterator[None]:
    """Make this thread's reads raise `ChunksMissing` instead of fetching, or lift that limit if given None.

    `fetched_chunks` holds compressed chunks by digest, so that a job can read more chunks than fit in the cache.
    """
    token = _job_chunks.set(fetched_chunks)
    try:
        yield
    finally:
        _job_chunks.reset(token)


class ColdBlocks:
    """Reads blocks before `ColdCatalog.hot_start`, on any thread. Raises `ColdStorageFailed` or `ChunksMissing`."""

    def __init__(self, catalog: ColdCatalog, storage: ColdStorage | None) -> None:
        self.catalog, self.storage = catalog, storage
        self._unpacked: dict[bytes, UnpackedChunk] = {}

    def locate_block(self, position: int) -> tuple[BlockLayout, memoryview]:
        """Return the layout and bytes of the complete block that holds `position`."""
        return self.open_locator(np.array([position], np.uint64), accepts_excerpts=False)(position)

    def open_locator(self, sorted_positions: npt.NDArray[np.uint64], *, accepts_excerpts: bool) -> BlockLocator:
        """Return a function that locates `sorted_positions`. It must be called in ascending order."""
        sources, index = list[tuple[int, Chunk | memoryview]](), 0
        while index < len(sorted_positions):
            position = int(sorted_positions[index])
            retained = self.catalog.find_retained_block(position)
            if retained is not None and (accepts_excerpts or not is_excerpt(retained)):
                sources.append((read_block_layout(retained).end_position, retained))
            else:
                chunk = self.catalog.find_chunk(position)
                sources.append((chunk.end.position, chunk))
            index = int(sorted_positions.searchsorted(np.uint64(sources[-1][0])))
        chunks = self._unpack_all([source for _, source in sources if isinstance(source, Chunk)])
        contents = ((end, next(chunks) if isinstance(source, Chunk) else source) for end, source in sources)
        end, content = next(contents)

        def locate(position: int) -> tuple[BlockLayout, memoryview]:
            nonlocal end, content
            while position >= end:
                end, content = next(contents)
            block = content.block_at(position) if isinstance(content, UnpackedChunk) else content
            return read_block_layout(block), block

        return locate

    def find_block(self, log_index: int) -> memoryview | None:
        """Return the block of a log record, or None if that record has no block."""
        if (chunk := self.catalog.find_chunk_by_log_index(log_index)) is None:
            return None
        span = self.unpack(chunk).span
        return next(map(span.encoded, np.flatnonzero(span.log_indexes == log_index).tolist()), None)

    def find_position_after_time(self, time_ns: int, end_position: int) -> int | None:
        """Return the position of the first row later than `time_ns`, or None unless it precedes `end_position`."""
        chunk = self.catalog.find_chunk_after_time(time_ns)
        if chunk is None or chunk.end.position > end_position:
            return None
        rows = self.unpack(chunk).span.rows
        return chunk.start.position + int((rows[:, TIMESTAMP] <= np.uint64(time_ns)).sum())

    def unpack(self, chunk: Chunk) -> UnpackedChunk:
        """Return the blocks of a chunk."""
        return next(self._unpack_all([chunk]))

    def _unpack_all(self, chunks: Sequence[Chunk]) -> Iterator[UnpackedChunk]:
        fetched: dict[Chunk, bytes] = {}
        for index, chunk in enumerate(chunks):
            if (unpacked := self._unpacked.get(chunk.digest)) is None:
                if (data := fetched.get(chunk) or self._read_local(chunk)) is None:
                    fetched = self._fetch(chunk, chunks[index + 1 :])
                    data = fetched[chunk]
                if len(self._unpacked) >= UNPACKED_CHUNKS_MAX:
                    self._unpacked.clear()
                unpacked = self._unpacked[chunk.digest] = UnpackedChunk(data)
            yield unpacked

    def _read_local(self, chunk: Chunk) -> bytes | None:
        data = (_job_chunks.get() or {}).get(chunk.digest) or self.catalog.read_thawed(chunk)
        return data if data or self.storage is None else self.storage.get_cached(chunk)

    def _fetch(self, chunk: Chunk, later_chunks: Sequence[Chunk]) -> dict[Chunk, bytes]:
        """Fetch a chunk, together with the next few chunks that the same read needs."""
        if self.storage is None:
            raise ColdStorageFailed(NOT_CONFIGURED_MESSAGE.format(self.catalog.hot_start.position))
        may_fetch = _job_chunks.get() is None
        candidates = later_chunks[: PARALLEL_CHUNKS - 1] if may_fetch else later_chunks
        missing = [chunk, *(later for later in candidates if self._read_local(later) is None)]
        if not may_fetch:
            raise ChunksMissing(missing)
        return dict(zip(missing, self.storage.fetch(missing), strict=True))
