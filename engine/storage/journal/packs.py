"""Encodes packs, which are the compressed stored form of consecutive small journal blocks.

The block of a single payment has about 350 bytes. Most of them repeat the previous block, and 64 are hashes that can be
computed again. A pack's *content* is therefore its blocks with every hash zeroed, except for the link that starts the
first block and the hash of the last block. Readers receive the full blocks, so hashes and positions do not change.

The layout is little-endian::

    0    8   magic `PE-PACKS`
    8    4   format version, 1
    12   4   length of the pack in bytes
    16   8   first position of the last block
    24   8   log index of the last block
    32   8   position after the last row
    40       the content, as one Zstandard frame
    -8   8   xxh3-64 of all earlier bytes

The checksum protects a read of rows. A read of full blocks also computes the chain, which must end at the stored hash.
"""

import struct
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import zstandard
from blake3 import blake3

from engine.core.formats.log_record import ISOLATION_RULES, RecordKind
from engine.core.settings import decode_settings
from engine.storage.environment import CHECKSUM_BYTES, has_valid_checksum, with_checksum
from engine.storage.journal.block import (
    GENESIS_HASH,
    HASH_BYTES,
    HASH_OFFSET,
    HEADER_BYTES,
    PREVIOUS_HASH_OFFSET,
    BlockDamaged,
)
from engine.storage.journal.block_span import BlockSpan, scan_blocks

MAGIC: Final = b"PE-PACKS"
FORMAT_VERSION: Final = 1
PACK_HEADER: Final = struct.Struct("<8sIIQQQ")
SMALL_BLOCK_BYTES_MAX: Final = 8 << 10
"""A larger block is never packed, because its fixed bytes matter little and compressing would slow down bulk loads."""
CONTENT_BYTES_MAX: Final = 64 << 10
COMPRESSION_LEVEL: Final = 1
PACKING_RECORD_VERSION: Final = ISOLATION_RULES
"""Every release that can apply a log record of this version can also read packs."""

# Each context serves one thread at a time. They are reused, because creating one takes longer than unpacking.
_idle_compressors: Final = list[zstandard.ZstdCompressor]()
_idle_decompressors: Final = list[zstandard.ZstdDecompressor]()


class PackHeader(NamedTuple):
    """The decoded fields of a pack's header."""

    size: int
    last_key: tuple[int, int]
    """The first position and the log index of the last block."""
    end_position: int


def enables_packs(span: BlockSpan) -> bool:
    """Return whether these blocks show that every reader of their journal supports format level 9.

    The evidence is a record that the upgrade gate has let through, or initial settings that lower levels reject.
    """
    return bool((span.versions >= PACKING_RECORD_VERSION).any()) or any(
        decode_settings(payload).chain_routing for payload in span.extras(span.kinds == RecordKind.SETTINGS)
    )


def is_pack(data: bytes | memoryview) -> bool:
    """Return whether stored bytes start with a pack instead of a block."""
    return data[: len(MAGIC)] == MAGIC


def encode_pack(span: BlockSpan) -> bytes:
    """Return the pack of intact blocks that have at most `CONTENT_BYTES_MAX` in total."""
    try:
        compressor = _idle_compressors.pop()
    except IndexError:
        compressor = zstandard.ZstdCompressor(COMPRESSION_LEVEL)
    frame = compressor.compress(strip_hashes(span))
    _idle_compressors.append(compressor)
    size, last_key = PACK_HEADER.size + len(frame) + CHECKSUM_BYTES, (span.first_positions[-1], span.log_indexes[-1])
    return with_checksum(PACK_HEADER.pack(MAGIC, FORMAT_VERSION, size, *last_key, span.end_position) + frame)


def peek_pack_size(data: bytes | memoryview) -> int:
    """Return the unverified length of the pack that starts `data`, or the header's if that is incomplete."""
    return int(PACK_HEADER.unpack_from(data)[2]) if len(data) >= PACK_HEADER.size else PACK_HEADER.size


def check_pack(pack: bytes | memoryview) -> PackHeader:
    """Verify a pack's checksum, and return its header. Raises `BlockDamaged`."""
    if len(pack) < PACK_HEADER.size or not has_valid_checksum(pack):
        raise BlockDamaged("the checksum of the pack that starts with this block does not match its contents")
    _, version, size, last_position, last_log_index, end_position = PACK_HEADER.unpack_from(pack)
    if version != FORMAT_VERSION:
        raise BlockDamaged(f"pack format {version} is unknown to this engine, which reads up to {FORMAT_VERSION}")
    return PackHeader(size, (last_position, last_log_index), end_position)


def read_pack(pack: bytes | memoryview) -> tuple[PackHeader, bytes]:
    """Verify a pack's checksum, and return its header and its content. Raises `BlockDamaged`."""
    header, frame = check_pack(pack), pack[PACK_HEADER.size : -CHECKSUM_BYTES]
    try:
        decompressor = _idle_decompressors.pop()
    except IndexError:
        decompressor = zstandard.ZstdDecompressor()
    try:
        if not HEADER_BYTES <= (size := zstandard.frame_content_size(frame)) <= CONTENT_BYTES_MAX:
            raise BlockDamaged(f"a pack must hold {HEADER_BYTES} to {CONTENT_BYTES_MAX} bytes of blocks, not {size}")
        content = decompressor.decompress(frame)
    except zstandard.ZstdError as error:
        raise BlockDamaged(f"a pack cannot be decompressed: {error}") from error
    _idle_decompressors.append(decompressor)
    return header, content


def expand_pack(pack: bytes | memoryview) -> BlockSpan:
    """Return the full blocks of a pack, verified by their hashes. Raises `BlockDamaged`."""
    header, content = read_pack(pack)
    span = restore_hashes(content)
    if header[1:] != ((span.first_positions.item(-1), span.log_indexes.item(-1)), span.end_position):
        raise BlockDamaged("the header of a pack does not match its blocks")
    return span


def strip_hashes(span: BlockSpan) -> bytearray:
    """Return the bytes of intact blocks, with zeros in place of the hashes that `restore_hashes` can compute."""
    content = bytearray(span.data)
    hashes = _view_hash_at_each_offset(content)
    hashes[span.offsets[1:] + PREVIOUS_HASH_OFFSET] = hashes[span.offsets[:-1] + HASH_OFFSET] = GENESIS_HASH
    return content


def has_stripped_hashes(span: BlockSpan) -> bool:
    """Return whether any of these blocks has zeros in place of its hash."""
    return bool((_view_hash_at_each_offset(span.data)[span.offsets + HASH_OFFSET] == np.void(GENESIS_HASH)).any())


def restore_hashes(content: bytes) -> BlockSpan:
    """Reverse `strip_hashes`. Raises `BlockDamaged` unless the computed chain ends at the stored hash."""
    span = scan_blocks(blocks := bytearray(content), are_hashes_checked=True)
    if not span or len(span.data) != len(content):
        raise BlockDamaged("a pack holds a malformed block")
    digest = content[PREVIOUS_HASH_OFFSET:HASH_OFFSET]
    digests = [
        digest := blake3(
            content[start : start + PREVIOUS_HASH_OFFSET] + digest + content[start + HEADER_BYTES : end]
        ).digest()
        for start, end in zip(span.offsets.tolist(), span.ends.tolist(), strict=True)
    ]
    if digest != span.encoded(-1)[HASH_OFFSET:HEADER_BYTES]:
        raise BlockDamaged("the hash of the pack that starts with this block does not match its contents")
    hashes = _view_hash_at_each_offset(blocks)
    inner_hashes = np.frombuffer(b"".join(digests), hashes.dtype)[:-1]
    hashes[span.offsets[1:] + PREVIOUS_HASH_OFFSET] = hashes[span.offsets[:-1] + HASH_OFFSET] = inner_hashes
    return span


def _view_hash_at_each_offset(data: bytearray | memoryview) -> npt.NDArray[np.void]:
    """Return a view whose element i is the 32 bytes from offset i."""
    return np.ndarray(len(data) - HASH_BYTES + 1, f"V{HASH_BYTES}", data, strides=(1,))
