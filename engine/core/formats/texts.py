"""Encodes the descriptions, reference texts and metadata of transfers and accounts, which are all called texts.

A row has 16 bytes for a reference, and no room for text. Each text is therefore stored once, outside the rows, under a
16-byte key derived from it. The row holds that key, so comparing two rows also compares their texts. Rows without texts
are unaffected.

The key of a reference text acts like a 16-byte reference chosen by the caller. The key of a description is derived from
the description and the transfer's reference, and replaces the reference in the row. Metadata is stored together with
the description, under one key that is derived from both and from the reference. `postingengine.common.texts` generates
all keys as version 8 UUIDs, so that readers can skip the lookup for all other references.

From format level 13 on, servers replace the key of a transfer's description and metadata with an *opaque key*, which
does not depend on them (`engine.messages.opaque_keys`). It consists of six bytes of a hash of a transfer's id, the five
bytes of `OPAQUE_MARK`, and five bytes of a hash of that transfer's other fields. Its first eleven bytes are its *stem*.

Log records and journal blocks store texts one after another, little-endian::

    offset  size  field
    0       16    key
    16      2     number of bytes that follow
    18      1     `TextKind`
    19            from DESCRIPTION_WITH_REFERENCE on, the 16-byte reference; then the text in UTF-8

From METADATA on, the text is the description, followed by a zero byte and `key=value` for each pair, in sorted order.
This is unambiguous, because no text contains a zero byte and no key contains "=".

An account command that blocks debits or credits has a text of the kind BLOCK_REASONS. Three pairs precede its metadata:
`kind=` with the number of the kind that the text would have without reasons, `debits=reason` and `credits=reason`.

From log record version 23 on, all texts except references are sealed (`engine.storage.erasure`). Only
`extract_reference` may be used on such a text before it is opened.
"""

import struct
from collections.abc import Iterable, Mapping
from enum import IntEnum
from hashlib import sha256
from itertools import compress
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import REFERENCE, Words

_TEXT_HEADER: Final = struct.Struct("<16sH")
REDACTED_TEXT: Final = "(redacted)"
OPAQUE_MARK: Final = bytes.fromhex("8e5aa73cd1")
"""It makes an opaque key a version 8 UUID too. Callers cannot use a reference that has it in the same place."""
OPAQUE_STEM_BYTES: Final = 11

_VERSION: Final = np.uint64(0xF << 52)
_VERSION_8: Final = np.uint64(0x8 << 52)
_VERSION_BYTE: Final = 6
_HAS_VERSION_8: Final = bytes(byte >> 4 == 8 for byte in range(256))
_VARIANT: Final = np.uint64(0xC0)
_VARIANT_RFC: Final = np.uint64(0x80)


class TextKind(IntEnum):
    """The type of a stored text. This format is replicated: append members, and never renumber them."""

    REFERENCE = 1
    DESCRIPTION = 2
    DESCRIPTION_WITH_REFERENCE = 3
    METADATA = 4
    """The metadata and the description of a transfer or a new account. Older engines stop at this kind and above."""
    NEW_DESCRIPTION = 5
    """The description that an account update sets. It may be empty."""
    NEW_METADATA = 6
    """The metadata that an account update sets. It may be empty."""
    NEW_DESCRIPTION_AND_METADATA = 7
    BLOCK_REASONS = 8
    """The reasons for the blocks that an account command sets, together with the command's other texts, if any."""
    SEALED = 9
    """An account command's text of another kind, encrypted with the account's key."""
    SEALED_TRANSFER = 10
    """A transfer's description or metadata, encrypted with a key of its own."""


_FIRST_KIND_WITH_REFERENCE: Final = int(TextKind.DESCRIPTION_WITH_REFERENCE)
_DESCRIPTION_PREFIX: Final = bytes((TextKind.DESCRIPTION,))
_DESCRIPTION_WITH_REFERENCE_PREFIX: Final = bytes((TextKind.DESCRIPTION_WITH_REFERENCE,))
_KINDS: Final = frozenset(map(int, TextKind))
FIRST_METADATA_KIND: Final = int(TextKind.METADATA)
BLOCK_REASONS_KIND: Final = int(TextKind.BLOCK_REASONS)
_BLOCK_PAIR_COUNT: Final = 3
_UPDATE_KINDS_WITH_DESCRIPTION: Final = frozenset((TextKind.NEW_DESCRIPTION, TextKind.NEW_DESCRIPTION_AND_METADATA))
_UPDATE_KINDS_WITH_METADATA: Final = frozenset((TextKind.NEW_METADATA, TextKind.NEW_DESCRIPTION_AND_METADATA))

Pairs: TypeAlias = tuple[tuple[str, str], ...]
"""Metadata as pairs of key and value."""
BlockReasons: TypeAlias = tuple[str, str]
"""The reasons for the blocks on an account's debits and on its credits. A side without a block has an empty string."""
NO_BLOCK_REASONS: Final[BlockReasons] = ("", "")


class ResolvedReference(NamedTuple):
    """The reference and the texts of a transfer or an account command, looked up by the key in its row."""

    reference: bytes
    """The caller's 16-byte reference, the key of the reference text, or zeros if the transfer has no reference."""
    reference_text: str
    description: str
    metadata: Pairs = ()
    replaces_metadata: bool = False
    """Whether an account update replaces the account's metadata with `metadata`."""
    new_description: str | None = None
    """The description that an account update sets, if any."""
    block_reasons: BlockReasons = NO_BLOCK_REASONS
    """The reasons for the blocks that an account command sets."""


class TextsDamaged(ValueError):
    """Raised if the encoded descriptions and reference texts in a log record cannot be decoded."""


def encode_reference_text(text: str) -> bytes:
    """Encode a transfer's free-text reference for storage, as a type byte followed by UTF-8."""
    return bytes((TextKind.REFERENCE,)) + text.encode()


def encode_description(reference: bytes, text: str) -> bytes:
    """Encode a transfer's description and its 16-byte reference for storage. A reference of zeros is omitted."""
    if reference == NO_ID:
        return _DESCRIPTION_PREFIX + text.encode()
    return _DESCRIPTION_WITH_REFERENCE_PREFIX + reference + text.encode()


def add_block_reasons(value: bytes, reasons: BlockReasons) -> bytes:
    """Add the reasons for an account command's blocks to its encoded text, which has a kind from METADATA on."""
    description, *pairs = value[1 + ID_BYTES :].split(b"\0")
    block_pairs = (pair.encode() for pair in (f"kind={value[0]}", f"debits={reasons[0]}", f"credits={reasons[1]}"))
    return bytes((BLOCK_REASONS_KIND,)) + extract_reference(value) + b"\0".join((description, *block_pairs, *pairs))


def split_block_reasons(value: bytes) -> tuple[bytes, BlockReasons]:
    """Return the arguments that `add_block_reasons` was given. Any other text is returned with empty reasons."""
    if value[0] != BLOCK_REASONS_KIND:
        return value, NO_BLOCK_REASONS
    description, *pairs = value[1 + ID_BYTES :].split(b"\0")
    (_, kind), (_, debit_reason), (_, credit_reason) = decode_pairs(pairs[:_BLOCK_PAIR_COUNT])
    text = b"\0".join((description, *pairs[_BLOCK_PAIR_COUNT:]))
    return bytes((int(kind),)) + extract_reference(value) + text, (debit_reason, credit_reason)


def encode_texts(texts: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode descriptions and reference texts, given as pairs of key and encoded value, as a TEXTS log record's
    payload.
    """
    return b"".join([_TEXT_HEADER.pack(key, len(value)) + value for key, value in texts])


def decode_texts(payload: bytes) -> list[tuple[bytes, bytes]]:
    """Decode the descriptions and reference texts in a TEXTS log record into pairs of key and encoded value.

    Raises `TextsDamaged` if the payload is invalid.
    """
    texts, offset, end = [], 0, len(payload)
    header_bytes, unpack_header = _TEXT_HEADER.size, _TEXT_HEADER.unpack_from
    while offset < end:
        if (start := offset + header_bytes) >= end:
            raise TextsDamaged("the descriptions and metadata in a log record are truncated")
        key, size = unpack_header(payload, offset)
        if (offset := start + size) > end or not size or payload[start] not in _KINDS:
            raise TextsDamaged(
                "the descriptions and metadata in a log record are truncated, or of a type that this engine does not "
                "know"
            )
        texts.append((key, payload[start:offset]))
    return texts


def may_have_texts(references: Words) -> npt.NDArray[np.bool_]:
    """Return which 16-byte references, shape (n, 2), may be the key of a stored description or reference text.

    Such keys are version 8 UUIDs.
    """
    version, variant = references[:, 0] & _VERSION, references[:, 1] & _VARIANT
    is_text_key: npt.NDArray[np.bool_] = (version == _VERSION_8) & (variant == _VARIANT_RFC)
    return is_text_key


def may_have_text(reference: bytes) -> bool:
    """Return whether a 16-byte reference may be the key of a stored description or reference text.

    Such keys are version 8 UUIDs.
    """
    return reference[6] >> 4 == 8 and reference[8] >> 6 == 2


def is_opaque_key(key: bytes) -> bool:
    """Return whether a 16-byte reference has the form of an opaque key."""
    return key.startswith(OPAQUE_MARK, _VERSION_BYTE)


def derive_opaque_stem(transfer_id: bytes) -> bytes:
    """Return the start of every opaque key that derives from a transfer with this id."""
    return sha256(transfer_id).digest()[:_VERSION_BYTE] + OPAQUE_MARK


def find_text_keys(rows: Words) -> dict[int, bytes]:
    """Return the references that may be the key of a text, by ascending index in `rows`, shape (n, 16)."""
    data = rows[:, REFERENCE : REFERENCE + 2].tobytes()
    has_version = data[_VERSION_BYTE::ID_BYTES].translate(_HAS_VERSION_8)
    indexes = compress(range(len(has_version.rstrip(b"\0"))), has_version)
    return {index: key for index in indexes if may_have_text(key := data[index * ID_BYTES : (index + 1) * ID_BYTES])}


def list_text_keys(rows: Words) -> list[bytes]:
    """Return the distinct references of these transfers that may be the key of a stored description or reference text.

    `rows` has shape (n, 16).
    """
    return list(dict.fromkeys(find_text_keys(rows).values()))


def extract_reference(value: bytes) -> bytes:
    """Return the 16-byte transfer reference that is stored with an encoded description, or zeros if there is none."""
    return value[1 : 1 + ID_BYTES] if value[0] >= _FIRST_KIND_WITH_REFERENCE else NO_ID


def extract_text(value: bytes) -> str:
    """Decode the string from a stored description or reference text."""
    return value[1 + ID_BYTES if value[0] >= _FIRST_KIND_WITH_REFERENCE else 1 :].decode().partition("\0")[0]


def extract_encoded_pairs(value: bytes) -> list[bytes]:
    """Return the metadata in a stored text as `key=value` in UTF-8, which is the form that searches compare."""
    return value[1 + ID_BYTES :].split(b"\0")[1:] if value[0] >= FIRST_METADATA_KIND else []


def decode_pairs(encoded_pairs: Iterable[bytes]) -> Pairs:
    """Split each `key=value` into its key and its value."""
    return tuple([pair.decode().partition("=")[::2] for pair in encoded_pairs])


def resolve_reference(key: bytes, values: Mapping[bytes, bytes]) -> ResolvedReference:
    """Look up the reference and the texts for the 16-byte key in a transfer's reference field.

    `values` maps keys to the encoded descriptions and reference texts.
    """
    value, block_reasons = split_block_reasons(values[key])
    kind, text = value[0], extract_text(value)
    if kind == TextKind.REFERENCE:
        return ResolvedReference(key, text, "")
    reference = extract_reference(value)
    reference_value = values.get(reference)
    reference_text = (
        extract_text(reference_value) if reference_value and reference_value[0] == TextKind.REFERENCE else ""
    )
    if kind < FIRST_METADATA_KIND:
        return ResolvedReference(reference, reference_text, text)
    return ResolvedReference(
        reference,
        reference_text,
        text if kind == FIRST_METADATA_KIND else "",
        decode_pairs(extract_encoded_pairs(value)),
        kind in _UPDATE_KINDS_WITH_METADATA,
        text if kind in _UPDATE_KINDS_WITH_DESCRIPTION else None,
        block_reasons,
    )
