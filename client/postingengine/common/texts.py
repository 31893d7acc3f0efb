"""Validates and encodes the descriptions, text references and metadata of transfers and accounts.

A packed record has only 16 bytes for its reference, so it stores a hash in place of these strings. The hash is a
version 8 UUID (RFC 9562) made from the first 16 bytes of a SHA-256. It never changes, so a retry with the same
description, reference and metadata produces an identical record.
"""

import hashlib
from collections.abc import Mapping
from typing import Final, TypeAlias

from postingengine.common.faults import invalid, wrong_type
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID, Id, as_id, custom
from postingengine.common.metadata import NO_METADATA, check_metadata, encode_pairs
from postingengine.common.text_rules import fault_in
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import PackedText

REFERENCE_BYTES_MAX: Final = 64
DESCRIPTION_BYTES_MAX: Final = 256
NAME_BYTES_MAX: Final = 256
KEPT_BY_BYTES_MAX: Final = 64
OWNER_BYTES_MAX: Final = 64
_REFERENCE_HASH_PREFIX: Final = b"posting-engine reference\0"
_DESCRIPTION_HASH_PREFIX: Final = b"posting-engine description\0"
_METADATA_HASH_PREFIX: Final = b"posting-engine metadata\0"


def reference_of(text: str) -> bytes:
    """Return the 16-byte hash that stands in for a reference that was given as text, such as an invoice number."""
    return custom(hashlib.sha256(_REFERENCE_HASH_PREFIX + text.encode()).digest())


def described(reference: bytes, description: str) -> bytes:
    """Return the 16-byte hash that stands in for a transfer's description and reference together.

    Pass all zeros as `reference` if there is none.
    """
    return custom(hashlib.sha256(_DESCRIPTION_HASH_PREFIX + reference + description.encode()).digest())


def encode_metadata_text(kind: int, reference: bytes, description: str, metadata: Mapping[str, str]) -> bytes:
    """Encode a 16-byte reference, a description and valid metadata as the engine stores them."""
    return bytes((kind,)) + reference + "\0".join((description, *encode_pairs(metadata))).encode()


def compute_metadata_key(encoded_text: bytes) -> bytes:
    """Return the 16-byte hash that stands in for the result of `encode_metadata_text`."""
    return custom(hashlib.sha256(_METADATA_HASH_PREFIX + encoded_text).digest())


Reference: TypeAlias = Id | str
"""A business key: an id, or a text of up to 64 bytes."""
METADATA_TEXT_KIND: Final = 4
"""The type byte of a stored text that holds the metadata of a transfer or of a new account."""


def checked(text: str, field: str, bytes_max: int) -> str:
    """Return a description, name or reference unchanged if it is valid.

    Otherwise raise `InvalidItem` that names the field.
    """
    if not isinstance(text, str):
        raise wrong_type(f"{field} is a {type(text).__name__}; it must be a str", field)
    if text and (fault := fault_in(text, field, bytes_max)) is not None:
        raise invalid(fault, field, "TEXT_INVALID")
    return text


class TextReference(IdBytes):
    """The 16-byte hash of a reference that was given as text, with the original string in `text`."""

    def __new__(cls, reference: bytes, text: str) -> TextReference:
        """Combine a reference's 16-byte hash with its original string, both taken from a response."""
        instance = super().__new__(cls, reference)
        instance.text = text
        return instance

    def __getnewargs__(self) -> tuple[bytes, str]:  # type: ignore[override]
        """Support copying and pickling."""
        return bytes(self), self.text


class Record(bytes):
    """One or more packed 128-byte transfer records, together with their descriptions and text references, which do not
    fit in a record.
    """

    texts: bytes
    """The descriptions and text references as serialized `PostTransfersRequest` fields, ready to append to a
    request.
    """

    def __new__(cls, record: bytes, texts: bytes) -> Record:
        """Attach serialized descriptions and text references to packed transfer records."""
        instance = super().__new__(cls, record)
        instance.texts = texts
        return instance

    def __getnewargs__(self) -> tuple[bytes, bytes]:  # type: ignore[override]
        """Support copying and pickling."""
        return bytes(self), self.texts


def is_text(reference: Reference) -> bool:
    """Return whether a reference is text rather than an id: either a string, or a `TextReference` read from the
    engine.
    """
    return isinstance(reference, str | TextReference)


def reference_told(reference: bytes, text: str) -> IdBytes:
    """Decode a reference from a response.

    Return a `TextReference` if it was given as text, and otherwise its 16-byte id.
    """
    return TextReference(reference, text) if text else IdBytes(reference or NO_ID)


def reference_fields(reference: Reference) -> tuple[bytes, str]:
    """Encode a reference as the `reference` and `reference_text` fields of a message, of which at most one is set.

    Raises `InvalidItem` if the reference is invalid.
    """
    if isinstance(reference, str | TextReference):
        text = reference if isinstance(reference, str) else reference.text
        return b"", checked(text, "reference", REFERENCE_BYTES_MAX)
    id_bytes = as_id(reference, "reference")
    return b"" if id_bytes == NO_ID else id_bytes, ""


def with_texts(
    reference: Reference, description: str, metadata: Mapping[str, str] = NO_METADATA
) -> tuple[bytes, bytes]:
    """Return the 16 bytes for a transfer record's reference field, and the serialized texts that they stand in for.

    Raises `InvalidItem` if the reference, the description or the metadata is invalid.
    """
    id_bytes, text = reference_fields(reference)
    checked(description, "description", DESCRIPTION_BYTES_MAX)
    key = reference_of(text) if text else id_bytes or NO_ID
    if metadata is not NO_METADATA and check_metadata(metadata):
        key = compute_metadata_key(encode_metadata_text(METADATA_TEXT_KIND, key, description, metadata))
        packed_text = PackedText(
            metadata_key=key, reference=id_bytes, reference_text=text, description=description, metadata=metadata
        )
        return key, PostTransfersRequest(texts=[packed_text]).SerializeToString()
    if description:
        key = described(key, description)
    if key in (id_bytes, NO_ID):
        return key, b""
    packed_text = PackedText(key=key, reference=id_bytes, reference_text=text, description=description)
    return key, PostTransfersRequest(texts=[packed_text]).SerializeToString()
