"""Converts between descriptions, text references or metadata and the 16-byte keys that stand for them in stored rows.

Callers send these texts in full. The 128-byte row of a transfer or account has only 16 bytes for all of
them, so it stores a key that is derived from the texts. Responses expand the key to the full texts again.
"""

import unicodedata
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Final, Literal, Protocol, TypeAlias

import numpy as np

from engine.core.bounds import ID_BYTES
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import REFERENCE, Words
from engine.core.formats.texts import (
    FIRST_METADATA_KIND,
    NO_BLOCK_REASONS,
    BlockReasons,
    ResolvedReference,
    TextKind,
    add_block_reasons,
    decode_pairs,
    decode_texts,
    encode_description,
    encode_reference_text,
    encode_texts,
    extract_encoded_pairs,
    extract_reference,
    extract_text,
    is_opaque_key,
    list_text_keys,
)
from engine.peer.v1.peer_service_pb2 import KeepTextsRequest
from engine.rpc.faults import CallFailed, Logged, Reason, invalid
from engine.rpc.groups.group_client import GroupClient
from postingengine.common.metadata import encode_pairs, metadata_fault
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import (
    DESCRIPTION_BYTES_MAX,
    REFERENCE_BYTES_MAX,
    compute_metadata_key,
    described,
    encode_metadata_text,
    reference_of,
)
from postingengine.v1.account_pb2 import AccountUpdate
from postingengine.v1.transfer_pb2 import PackedText

Texts: TypeAlias = dict[bytes, bytes]
"""Maps the 16-byte key in a transfer's or account's reference field to its encoded description or text reference.

See `engine.core.formats.texts` for the encoding.
"""
NO_TEXTS: Final[Texts] = {}
BLOCK_FIELDS: Final = ("debit_block", "credit_block")
UNICODE_FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


class MessageWithTexts(Protocol):
    """Any message that has a reference and may have a reference text, a description and metadata."""

    reference: bytes
    reference_text: str
    description: str

    @property
    def metadata(self) -> MutableMapping[str, str]:
        """The protobuf map of the caller's own pairs."""


class ReferenceSearch(Protocol):
    """Any request that searches by reference."""

    reference: bytes
    reference_text: str


class TextRefused(Exception):
    """Raised if a text is invalid, or if a text reference contradicts the binary reference sent with it."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


def refuse_opaque_reference(reference: bytes) -> None:
    """Raise `TextRefused` if a caller's reference could name the texts of another caller's transfer."""
    if is_opaque_key(reference):
        raise TextRefused(
            "reference", f"the reference {reference.hex()} has a form that the engine reserves: use another"
        )


def register_item_texts(
    raw_reference: bytes, item: MessageWithTexts, texts: Texts, reasons: BlockReasons = NO_BLOCK_REASONS
) -> bytes:
    """Return the 16-byte key that stands for a transfer's or account's reference and texts in its stored row.

    The texts are added to `texts`. `raw_reference` is the item's binary reference, or zeros. `reasons` are those of a
    new account's blocks. Raises `TextRefused`.
    """
    return register_texts(raw_reference, item.reference_text, item.description, item.metadata, texts, reasons)


def register_texts(
    raw_reference: bytes,
    text: str,
    description: str,
    metadata: Mapping[str, str],
    texts: Texts,
    reasons: BlockReasons = NO_BLOCK_REASONS,
) -> bytes:
    """Do the work of `register_item_texts` for separate fields. `text` is the text reference, or empty."""
    refuse_opaque_reference(reference := raw_reference)
    if text:
        reference = _reference_text_key(raw_reference, text)
        texts[reference] = encode_reference_text(text)
    if metadata or reasons != NO_BLOCK_REASONS:
        return _register_metadata(TextKind.METADATA, reference, description, metadata, texts, reasons)
    if description:
        _check_text(description, "description", DESCRIPTION_BYTES_MAX)
        inner_reference, reference = reference, described(reference, description)
        texts[reference] = encode_description(inner_reference, description)
    return reference


def register_update_texts(raw_reference: bytes, update: AccountUpdate, texts: Texts) -> bytes:
    """Do the work of `register_item_texts` for the description, metadata and block reasons of an account update."""
    refuse_opaque_reference(raw_reference)
    sets_description = update.HasField("description") or update.redact
    sets_metadata = bool(update.metadata) or update.clear_metadata or update.redact
    reasons = (update.debit_block, update.credit_block)
    if sets_metadata:
        kind = TextKind.NEW_DESCRIPTION_AND_METADATA if sets_description else TextKind.NEW_METADATA
    elif sets_description:
        kind = TextKind.NEW_DESCRIPTION
    elif reasons != NO_BLOCK_REASONS:
        kind = TextKind.BLOCK_REASONS
    else:
        return raw_reference
    return _register_metadata(kind, raw_reference, update.description, update.metadata, texts, reasons)


def _register_metadata(
    kind: TextKind,
    reference: bytes,
    description: str,
    protobuf_map: Mapping[str, str],
    texts: Texts,
    reasons: BlockReasons,
) -> bytes:
    metadata = {key: protobuf_map[key] for key in protobuf_map}  # Each pass over a protobuf map is slow.
    if description:
        _check_text(description, "description", DESCRIPTION_BYTES_MAX)
    if (fault := metadata_fault(metadata)) is not None:
        raise TextRefused("metadata", fault)
    value = encode_metadata_text(kind, reference, description, metadata)
    if reasons != NO_BLOCK_REASONS:
        value = add_block_reasons(value, reasons)
    key = compute_metadata_key(value)
    texts[key] = value
    return key


def attach_packed_texts(rows: Words, packed: Iterable[PackedText], *, has_final_keys: bool = False) -> Texts:
    """Validate the descriptions and text references sent with packed transfers, and return them by key for storing.

    In `rows`, shape (n, 16), each key that the caller chose for a text is replaced in place with the key that the
    engine derives from that text. With `has_final_keys`, a router's opaque keys stay. Raises `CallFailed`
    (INVALID_ARGUMENT).
    """
    texts, replacements = Texts(), dict[bytes, bytes]()
    for index, packed_text in enumerate(packed):
        try:
            raw_reference = _require_id(packed_text.reference, "reference") if packed_text.reference else NO_ID
            key = register_item_texts(raw_reference, packed_text, texts)
            sent_key = _require_id(packed_text.metadata_key or packed_text.key, "key")
            if has_final_keys and is_opaque_key(sent_key) and key in texts:
                texts[sent_key] = texts[key]
            elif sent_key != key:
                replacements[sent_key] = key
        except TextRefused as error:
            message = f"texts[{index}]: {error}"
            raise CallFailed(invalid(Reason.TEXT_INVALID, message, field="texts")) from error
    if replacements:
        for row in rows:
            key = replacements.get(row[REFERENCE : REFERENCE + 2].tobytes(), b"")
            if key:
                row[REFERENCE : REFERENCE + 2] = np.frombuffer(key, np.uint64)
    return texts


def select_referenced_texts(rows: Words, texts: Texts) -> Texts:
    """Return the descriptions and text references in `texts` that the given transfers use.

    `rows` has shape (n, 16). A description can itself refer to a text reference, which is then included too.
    """
    direct_texts = {key: texts[key] for key in list_text_keys(rows) if key in texts}
    inner_keys = {extract_reference(value) for value in direct_texts.values()}
    return direct_texts | {key: texts[key] for key in inner_keys if key in texts}


def packed_texts(texts: Texts) -> list[PackedText]:
    """Convert stored descriptions and text references to the protobuf messages that accompany packed transfers.

    This is the inverse of `attach_packed_texts`.
    """
    return [_build_packed_text(key, value) for key, value in texts.items()]


def _build_packed_text(key: bytes, value: bytes) -> PackedText:
    text, reference = extract_text(value), _reference_or_empty(extract_reference(value))
    if value[0] == TextKind.REFERENCE:
        return PackedText(key=key, reference_text=text)
    if value[0] < FIRST_METADATA_KIND:
        return PackedText(key=key, reference=reference, description=text)
    metadata = dict(decode_pairs(extract_encoded_pairs(value)))
    return PackedText(metadata_key=key, reference=reference, description=text, metadata=metadata)


def read_texts(payload: bytes) -> Texts:
    """Decode and verify the descriptions and text references that a router or another group sent.

    Raises `CallFailed` (INVALID_ARGUMENT).
    """
    try:
        texts = Texts(decode_texts(payload))
        is_valid = all(_is_valid_key(key, value) for key, value in texts.items())
    except ValueError:  # For example `TextsDamaged`, or invalid UTF-8.
        is_valid = False
    if not is_valid:
        raise CallFailed(
            invalid(
                Reason.TEXT_INVALID,
                "the field `texts` is damaged or has an unknown format: encode it with a client of this release",
                field="texts",
            )
        )
    return texts


def _is_valid_key(key: bytes, value: bytes) -> bool:
    if is_opaque_key(key) and TextKind.DESCRIPTION <= value[0] <= FIRST_METADATA_KIND:
        return True
    return key == compute_text_key(value)


def compute_text_key(value: bytes) -> bytes:
    """Compute the 16-byte key under which an encoded text is stored. Raises ValueError for invalid UTF-8."""
    text = "" if value[0] == TextKind.SEALED else extract_text(value)
    if value[0] >= FIRST_METADATA_KIND:
        return compute_metadata_key(value)
    return reference_of(text) if value[0] == TextKind.REFERENCE else described(extract_reference(value), text)


def expand_texts(message: MessageWithTexts, texts_by_key: Mapping[bytes, ResolvedReference]) -> None:
    """Fill in the text reference, description and metadata of a response message, in place.

    If the message's 16-byte `reference` is a key in `texts_by_key`, they are copied from that entry, and `reference`
    gets the original binary reference back. Otherwise the message is unchanged.
    """
    texts = texts_by_key.get(message.reference)
    if texts is not None:
        message.reference = _reference_or_empty(texts.reference)
        message.reference_text, message.description = texts.reference_text, texts.description
        for key, value in texts.metadata:
            message.metadata[key] = value


def resolve_search_reference(request: ReferenceSearch) -> tuple[bytes, ...]:
    """Replace a search request's `reference_text` in place with the 16-byte key that stored records hold for it.

    Returns the keys of the text's other Unicode forms (NFC and NFD). The search must include them, because texts are
    stored as they were sent. Raises `CallFailed`.
    """
    text = request.reference_text
    if not text:
        return ()
    try:
        request.reference = _reference_text_key(request.reference or NO_ID, text)
    except TextRefused as error:
        raise CallFailed(invalid(Reason.TEXT_INVALID, str(error), field=error.field)) from error
    request.reference_text = ""
    forms = {unicodedata.normalize(form, text): None for form in UNICODE_FORMS}
    return tuple(reference_of(variant) for variant in forms if variant != text)


def parse_metadata_filter(metadata: Mapping[str, str], field: str = "metadata") -> frozenset[bytes]:
    """Return the pairs of a search request in their stored form. Raises `CallFailed` (INVALID_ARGUMENT)."""
    if (fault := metadata_fault(metadata, field)) is not None:
        raise CallFailed(invalid(Reason.TEXT_INVALID, fault, field=field))
    return frozenset(pair.encode() for pair in encode_pairs(metadata))


def _reference_or_empty(reference: bytes) -> bytes:
    return b"" if reference == NO_ID else reference


def _reference_text_key(raw_reference: bytes, text: str) -> bytes:
    """Validate a text reference and return the 16-byte key that is derived from it.

    A request may carry both the key and the text if they agree, because responses contain both.
    """
    _check_text(text, "reference_text", REFERENCE_BYTES_MAX)
    key = reference_of(text)
    if raw_reference not in (NO_ID, key):
        raise TextRefused("reference", "reference does not match reference_text: give only one of them")
    return key


def _check_text(text: str, field: str, bytes_max: int) -> None:
    fault = fault_in(text, field, bytes_max)
    if fault is not None:
        raise TextRefused(field, fault)


def _require_id(value: bytes, field: str) -> bytes:
    if len(value) != ID_BYTES or value == NO_ID:
        raise TextRefused(field, f"{field} must be {ID_BYTES} bytes and not all zeros; got {len(value)} bytes")
    return value


# Sends texts to other groups before the steps whose rows refer to them.

KEEP_TEXTS: Final = "/engine.peer.v1.PeerService/KeepTexts"


class GroupTexts:
    """Sends transfer descriptions and text references to one group."""

    def __init__(self, cluster_id: str, client: GroupClient) -> None:
        self._cluster_id, self._client = cluster_id, client

    async def store(self, texts: Texts, deadline_s: float, *, frees: bool = False) -> None:
        """Store descriptions and text references in a group, retrying until `deadline_s` on the monotonic clock.

        Set `frees` if the two-phase commit steps that follow reserve no funds, so that a group with a nearly full disk
        still accepts the texts. Raises `CallFailed`.
        """
        client, payload = self._client, encode_texts(texts.items())
        request = KeepTextsRequest(cluster_id=self._cluster_id, group=client.group, texts=payload, frees=frees)
        try:
            await client.call(KEEP_TEXTS, request.SerializeToString(), deadline_s)
        except CallFailed as error:  # None of the rows that refer to these texts has been logged yet.
            is_timeout = error.fault.reason == Reason.FATE_UNKNOWN
            fault = client.build_timeout_fault() if is_timeout else error.fault._replace(logged=Logged.NO)
            raise CallFailed(fault) from error
