"""Encodes the descriptions and reference texts of transfers and accounts.

A row has 16 bytes for a reference, and no room for text. Each text is therefore stored once, outside the rows, under a
16-byte key derived from it. The row holds that key, so comparing two rows also compares their texts. Rows without texts
are unaffected.

The key of a reference text acts like a 16-byte reference chosen by the caller. The key of a description is derived from
the description and the transfer's reference, and replaces the reference in the row. `postingengine.texts` generates
both as version 8 UUIDs, so that readers can skip the lookup for all other references.

Log records and journal blocks store texts one after another, little-endian::

    offset  size  field
    0       16    key
    16      2     number of bytes that follow
    18      1     `TextKind`
    19            for DESCRIPTION_WITH_REFERENCE, the 16-byte reference; then the text in UTF-8
"""

import struct
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.record_objects import NO_ID
from engine.core.records import REFERENCE, Words

_TEXT_HEADER: Final = struct.Struct("<16sH")
ID_BYTES: Final = 16

_VERSION: Final = np.uint64(0xF << 52)
_VERSION_8: Final = np.uint64(0x8 << 52)
_VARIANT: Final = np.uint64(0xC0)
_VARIANT_RFC: Final = np.uint64(0x80)


class TextKind(IntEnum):
    """The type of a stored text. This format is replicated: append members, and never renumber them."""

    REFERENCE = 1
    DESCRIPTION = 2
    DESCRIPTION_WITH_REFERENCE = 3


class ResolvedReference(NamedTuple):
    """The reference, reference text and description that a row's 16-byte reference field stands for."""

    reference: bytes
    """The caller's 16-byte reference, the key of the reference text, or zeros if the transfer has no reference."""
    reference_text: str
    description: str


class TextsDamaged(ValueError):
    """Raised if a payload is not a valid encoding of texts."""


def encode_reference_text(text: str) -> bytes:
    """Encode a reference text as a stored value."""
    return bytes((TextKind.REFERENCE,)) + text.encode()


def encode_description(reference: bytes, text: str) -> bytes:
    """Encode a description and its transfer's reference as a stored value. A reference of zeros is omitted."""
    if reference == NO_ID:
        return bytes((TextKind.DESCRIPTION,)) + text.encode()
    return bytes((TextKind.DESCRIPTION_WITH_REFERENCE,)) + reference + text.encode()


def encode_texts(texts: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode pairs of key and stored value as the payload of a TEXTS record."""
    return b"".join(piece for key, value in texts for piece in (_TEXT_HEADER.pack(key, len(value)), value))


def decode_texts(payload: bytes) -> list[tuple[bytes, bytes]]:
    """Decode a TEXTS payload into pairs of key and stored value. Raises `TextsDamaged` if the payload is invalid."""
    texts, offset, end = [], 0, len(payload)
    while offset < end:
        if offset + _TEXT_HEADER.size >= end:
            raise TextsDamaged("the texts of a log record are truncated")
        key, size = _TEXT_HEADER.unpack_from(payload, offset)
        offset += _TEXT_HEADER.size
        value = payload[offset : offset + size]
        if len(value) < size or not value or value[0] not in TextKind._value2member_map_:
            raise TextsDamaged(
                "the texts of a log record are truncated, or of a type that this engine does not know: upgrade it"
            )
        texts.append((key, value))
        offset += size
    return texts


def may_have_texts(references: Words) -> npt.NDArray[np.bool_]:
    """Return a mask of the references, shape (n, 2), that are version 8 UUIDs and so may be keys of texts."""
    version, variant = references[:, 0] & _VERSION, references[:, 1] & _VARIANT
    is_text_key: npt.NDArray[np.bool_] = (version == _VERSION_8) & (variant == _VARIANT_RFC)
    return is_text_key


def may_have_text(reference: bytes) -> bool:
    """Return whether a 16-byte reference is a version 8 UUID, and so may be the key of a text."""
    return reference[6] >> 4 == 8 and reference[8] >> 6 == 2


def list_text_keys(rows: Words) -> list[bytes]:
    """Return the distinct references in rows, shape (n, 16), that may be keys of texts."""
    references = rows[:, REFERENCE : REFERENCE + 2]
    is_text_key = may_have_texts(references)
    if not is_text_key.any():
        return []
    packed = np.ascontiguousarray(references[is_text_key]).tobytes()
    return list(dict.fromkeys(packed[offset : offset + ID_BYTES] for offset in range(0, len(packed), ID_BYTES)))


def extract_reference(value: bytes) -> bytes:
    """Return the reference inside a description's stored value, or zeros if it has none."""
    return value[1 : 1 + ID_BYTES] if value[0] == TextKind.DESCRIPTION_WITH_REFERENCE else NO_ID


def extract_text(value: bytes) -> str:
    """Return the text inside a stored value."""
    return value[1 + ID_BYTES if value[0] == TextKind.DESCRIPTION_WITH_REFERENCE else 1 :].decode()


def resolve_reference(key: bytes, values: Mapping[bytes, bytes]) -> ResolvedReference:
    """Resolve a row's reference field to its reference and texts, using stored values by key."""
    value, description = values[key], ""
    if value[0] != TextKind.REFERENCE:
        key, description = extract_reference(value), extract_text(value)
        value = values.get(key, b"")
    is_text = value[:1] == bytes((TextKind.REFERENCE,))
    return ResolvedReference(key, extract_text(value) if is_text else "", description)
