"""Writes missing and damaged objects of cold history again, from the blocks that a backup archive holds."""

from collections.abc import Iterator, Sequence

from blake3 import blake3

from engine.core.formats.log_record import RecordKind
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_held_spans
from engine.storage.cold.chunks import compress_chunk
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.records import AddObject, Boundary, Chunk, decode_cold_change
from engine.storage.journal.block_span import BlockSpan


def repair_objects(archive: ArchivePath, storage: ColdStorage) -> Iterator[tuple[str, bool]]:
    """Check each object that the archived journals list, and yield its name and whether it was written again.

    Objects to which the archive only refers are skipped. Raises `EngineStopped`.
    """
    for group in read_manifest(archive).groups:
        reader = _ChunkReader(read_held_spans(archive, group))
        start = Boundary() if group.cold is None else Boundary(group.cold.position, group.cold.log_index)
        for chunks in _list_objects(read_held_spans(archive, group), start):
            if is_damaged := not _is_intact(storage, chunks):
                try:
                    storage.write_verified(chunks[0].name, b"".join(_rebuild_chunk(chunk, reader) for chunk in chunks))
                except ColdStorageFailed as error:
                    raise EngineStopped(ExitCode.UNREACHABLE, str(error)) from error
            yield chunks[0].name, is_damaged


class _ChunkReader:
    """Cuts the blocks of ascending chunks out of an archived journal."""

    def __init__(self, spans: Iterator[BlockSpan]) -> None:
        self._spans, self._span = spans, next(spans, None)

    def read(self, chunk: Chunk) -> bytearray:
        """Return the chunk's full blocks."""
        content = bytearray()
        while self._span is not None:
            first, end = self._span.log_indexes.searchsorted((chunk.start.log_index, chunk.end.log_index), "right")
            content += self._span.slice(first, end).data
            if end < len(self._span):
                break
            self._span = next(self._spans, None)
        return content


def _list_objects(spans: Iterator[BlockSpan], end: Boundary) -> Iterator[Sequence[Chunk]]:
    for span in spans:
        for change in map(decode_cold_change, filter(None, span.extras(span.kinds == RecordKind.COLD))):
            if isinstance(change, AddObject) and change.chunks[0].start == end:
                end = change.chunks[-1].end
                yield change.chunks


def _is_intact(storage: ColdStorage, chunks: Sequence[Chunk]) -> bool:
    try:
        storage.read_back(chunks)
    except ColdStorageFailed:  # A bucket may report a missing or empty object as a forbidden or invalid request.
        return False
    return True


def _rebuild_chunk(chunk: Chunk, reader: _ChunkReader) -> bytes:
    """Return a chunk's compressed bytes, in the form that matches its digest."""
    content = reader.read(chunk)
    for uses_packs in (True, False):
        if blake3(frame := compress_chunk(content, uses_packs=uses_packs)).digest() == chunk.digest:
            return frame
    raise EngineStopped(
        ExitCode.CHECK_FAILED,
        f"{chunk.name} was compressed by another version of Zstandard: repair it with the release that wrote it",
    )
