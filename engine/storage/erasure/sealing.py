"""Encrypts and decrypts the texts of account commands with their accounts' keys.

The cipher is AES-SIV (RFC 5297), which is deterministic. A retry therefore has the same sealed text and the same key in
its row, and nobody can confirm a guess against either after the account's key is gone. Texts are padded to a multiple
of 32 bytes.

A *box* is the 8-byte id of a key tree, followed by the ciphertext. The tagged setting `sealed_name` is a box in Base64.
A text of the kind SEALED (`engine.core.formats.texts`) has this layout::

    offset  size  field
    0       1     `TextKind.SEALED`
    1       16    the command's reference, which a redaction keeps
    17      16    the account's id
    33      1     the kind of the encrypted text, without its block reasons
    34      1     one bit each for a description, metadata, a debit block's reason and a credit block's reason
    35            the box of the whole text, or nothing if the account was redacted before the command
"""

from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final

from engine.core.formats.tagged_settings import NAME, SEALED_NAME, AccountSettings
from engine.core.formats.texts import (
    FIRST_METADATA_KIND,
    NO_BLOCK_REASONS,
    REDACTED_TEXT,
    TextKind,
    add_block_reasons,
    encode_description,
    extract_encoded_pairs,
    extract_reference,
    extract_text,
    split_block_reasons,
)
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import TREE_ID_BYTES

PADDING_BYTES: Final = 32
SEALED_KIND: Final = int(TextKind.SEALED)
_PADDING: Final = b"\xff"
"""UTF-8 never contains this byte."""
_ACCOUNT: Final = slice(17, 33)
_OUTLINE: Final = slice(33, 35)
BOX_TREE: Final = slice(_OUTLINE.stop, _OUTLINE.stop + TREE_ID_BYTES)


class NoKey(Enum):
    """The reason why a box cannot be opened. The value is shown in place of each text."""

    DESTROYED = REDACTED_TEXT
    MISSING = "(unavailable)"
    """The ring does not have the box's tree yet."""

    @property
    def pair(self) -> str:
        """The `key=value` that is shown in place of metadata or annotations."""
        return f"{self.value.strip('()')}={self.value}"


type AccountKey = tuple[bytes, bytes]
"""The id of a key tree, and the account's key in that tree."""


def has_erasable_texts(value: bytes) -> bool:
    """Return whether an encoded text has a description, metadata or a block reason that is not empty."""
    return value[0] != TextKind.REFERENCE and bool(_describe_outline(value)[1])


def seal_text(value: bytes, account: bytes, key: AccountKey | None) -> bytes:
    """Return the SEALED form of an encoded text. Without a key, only the reference and the outline remain."""
    box = b"" if key is None else _close_box(value, key)
    return bytes((SEALED_KIND,)) + extract_reference(value) + account + _describe_outline(value) + box


def seal_name(name: str, key: AccountKey) -> str:
    """Return the value of the tagged setting `sealed_name`."""
    return b64encode(_close_box(name.encode(), key)).decode()


def open_texts[K](values: Mapping[K, bytes], ring: KeyRing) -> tuple[dict[K, bytes], dict[K, NoKey]]:
    """Return the plain form of each SEALED text in `values`, and the reasons for those that have only placeholders."""
    sealed = {key: value for key, value in values.items() if value[0] == SEALED_KIND}
    opened, failures = dict[K, bytes](), dict[K, NoKey]()
    boxes = [(value[_ACCOUNT], value[_OUTLINE.stop :]) for value in sealed.values()]
    for (key, value), content in zip(sealed.items(), _open_boxes(boxes, ring), strict=True):
        if isinstance(content, NoKey):
            failures[key] = content
            opened[key] = _fill_outline(extract_reference(value), value[_OUTLINE], content.value, content.pair)
        else:
            opened[key] = content
    return opened, failures


def open_names(sealed_names: Sequence[tuple[bytes, str]], ring: KeyRing) -> list[str | NoKey]:
    """Return the name for each account id and value of `sealed_name`."""
    contents = _open_boxes([(account, b64decode(name)) for account, name in sealed_names], ring)
    return [content if isinstance(content, NoKey) else content.decode() for content in contents]


def open_settings(account: bytes, settings: AccountSettings, ring: KeyRing) -> AccountSettings:
    """Return a command's tagged settings with the name, or a placeholder, in place of the sealed name."""
    if SEALED_NAME not in settings:
        return settings
    (name,) = open_names([(account, str(settings[SEALED_NAME]))], ring)
    return {**settings, NAME: name.value if isinstance(name, NoKey) else name}


def fill_outline(value: bytes, placeholder: str) -> bytes:
    """Return the plain form of a SEALED text without using a key, with `placeholder` for each text and its metadata."""
    return _fill_outline(extract_reference(value), value[_OUTLINE], placeholder, placeholder)


def could_be_same_text(stored: bytes, sent: bytes, ring: KeyRing) -> bool:
    """Return whether a stored text equals a plain text. Without its key, only the reference and the outline count."""
    opened, failures = open_texts({0: stored}, ring)
    if failures:
        return (extract_reference(stored), stored[_OUTLINE]) == (extract_reference(sent), _describe_outline(sent))
    return opened.get(0, stored) == sent


def _describe_outline(value: bytes) -> bytes:
    value, reasons = split_block_reasons(value)
    parts = extract_text(value), extract_encoded_pairs(value), *reasons
    return bytes((value[0], sum(bool(part) << bit for bit, part in enumerate(parts))))


def _fill_outline(reference: bytes, outline: bytes, placeholder: str, pair: str) -> bytes:
    """Return an encoded text that has a placeholder wherever the sealed text had a text."""
    kind, flags = outline
    description, has_pairs, debit_reason, credit_reason = (placeholder * (flags >> bit & 1) for bit in range(4))
    if kind < FIRST_METADATA_KIND:
        return encode_description(reference, description)
    value = bytes((kind,)) + reference + (description + (has_pairs and f"\0{pair}")).encode()
    reasons = debit_reason, credit_reason
    return value if reasons == NO_BLOCK_REASONS else add_block_reasons(value, reasons)


def _close_box(content: bytes, key: AccountKey) -> bytes:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 - slow to import

    return key[0] + AESSIV(key[1]).encrypt(content + _PADDING * (-len(content) % PADDING_BYTES), None)


def _open_boxes(boxes: Sequence[tuple[bytes, bytes]], ring: KeyRing) -> list[bytes | NoKey]:
    """Return the content of each box, which is given after its account's id."""
    if not boxes:
        return []
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415 - slow to import
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415

    accounts_by_tree, contents = defaultdict[bytes, set[bytes]](set), list[bytes | NoKey]()
    for account, box in boxes:
        accounts_by_tree[box[:TREE_ID_BYTES]].add(account)
    keys = {id: ring.trees[id].derive_keys(accounts) for id, accounts in accounts_by_tree.items() if id in ring.trees}
    for account, box in boxes:
        if (tree_keys := keys.get(box[:TREE_ID_BYTES])) is None:
            contents.append(NoKey.MISSING if box else NoKey.DESTROYED)
        elif (key := tree_keys.get(account)) is None:
            contents.append(NoKey.DESTROYED)
        else:
            try:
                contents.append(AESSIV(key).decrypt(box[TREE_ID_BYTES:], None).rstrip(_PADDING))
            except InvalidTag:  # The stored copy is damaged, which must not stop payments.
                contents.append(NoKey.MISSING)
    return contents
