"""Writes missing and damaged objects of cold history again, from the blocks that a backup archive holds."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import zstandard
from blake3 import blake3

from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.reader import BlockIterator, read_held_blocks
from engine.storage.cold.chunks import COMPRESSION_LEVEL
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.records import AddObject, Boundary, Chunk, decode_cold_change
from engine.storage.journal.block import HEADER_BYTES


def repair_objects(archive: Path, storage: ColdStorage) -> Iterator[tuple[str, bool]]:
    """Check each object that the archived journals list, and yield its name and whether it was written again.

    Objects to which the archive only refers are skipped. Raises `EngineStopped`.
    """
    for group in read_manifest(archive).groups:
        blocks = read_held_blocks(archive, group)
        start = Boundary() if group.cold is None else Boundary(group.cold.position, group.cold.log_index)
        for chunks in _list_objects(read_held_blocks(archive, group), start):
            if is_damaged := not _is_intact(storage, chunks):
                try:
                    storage.write_verified(chunks[0].name, b"".join(_rebuild_chunk(chunk, blocks) for chunk in chunks))
                except ColdStorageFailed as error:
                    raise EngineStopped(ExitCode.UNREACHABLE, str(error)) from error
            yield chunks[0].name, is_damaged


def _list_objects(blocks: BlockIterator, end: Boundary) -> Iterator[Sequence[Chunk]]:
    for header, data in blocks:
        if header.extra_bytes and read_record_kind(memoryview(data)[HEADER_BYTES:]) == RecordKind.COLD:
            change = decode_cold_change(bytes(data[header.extra_offset :]))
            if isinstance(change, AddObject) and change.chunks[0].start == end:
                end = change.chunks[-1].end
                yield change.chunks


def _is_intact(storage: ColdStorage, chunks: Sequence[Chunk]) -> bool:
    try:
        storage.read_back(chunks)
    except ColdStorageFailed:  # A bucket may report a missing or empty object as a forbidden or invalid request.
        return False
    return True


def _rebuild_chunk(chunk: Chunk, blocks: BlockIterator) -> bytes:
    """Return a chunk's compressed bytes, and leave `blocks` at the chunk's end."""
    content = bytearray()
    for header, data in blocks:
        if header.log_index > chunk.start.log_index:
            content += data
        if header.log_index >= chunk.end.log_index:
            break
    frame = zstandard.compress(content, COMPRESSION_LEVEL)
    require(
        blake3(frame).digest() == chunk.digest,
        ExitCode.CHECK_FAILED,
        f"{chunk.name} was compressed by another version of Zstandard: repair it with the release that wrote it",
    )
    return frame
