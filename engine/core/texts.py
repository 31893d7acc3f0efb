"""Texts that go with transfers and accounts, and how rows refer to them.

A row has 16 bytes for a reference, and no room for text. So a text is kept beside the rows, once, and what stands in
them is made from it: whatever compares two rows compares their texts, and a row without any is as it ever was.

There are two sorts. The text of a reference is found by 16 bytes of its own, which do what a caller's 16 bytes do. A
description is found by 16 bytes made from it and from the reference that was given beside it, which stand in the row in
its place. `postingengine.texts` makes both: UUIDs of version 8, so that nobody looks for the texts of what is none.

What a log record and a journal block keep of each text, one after the other, little-endian::

    0   16  what it is found by
    16  2   bytes that follow
    18  1   which sort: see `Sort`
    19      of a description with a reference: that, 16 bytes; then the text, UTF-8
"""

import struct
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.record_objects import NO_ID
from engine.core.records import REFERENCE, Words

_HEAD: Final = struct.Struct("<16sH")
ID_BYTES: Final = 16

_VERSION: Final = np.uint64(0xF << 52)
_VERSION_8: Final = np.uint64(0x8 << 52)
_VARIANT: Final = np.uint64(0xC0)
_VARIANT_RFC: Final = np.uint64(0x80)


class Sort(IntEnum):
    """What a text is. Replicated format: append members, never renumber."""

    REFERENCE = 1
    DESCRIPTION = 2
    DESCRIPTION_WITH_REFERENCE = 3


class Said(NamedTuple):
    """All that the 16 bytes of a row's reference stand for."""

    reference: bytes
    """As it was given; of a text what it is found by; zeros if there was none."""
    reference_text: str
    description: str


class TextsDamaged(ValueError):
    """The bytes are no texts."""


def reference_value(text: str) -> bytes:
    """Return what is kept of the text of a reference."""
    return bytes((Sort.REFERENCE,)) + text.encode()


def description_value(reference: bytes, text: str) -> bytes:
    """Return what is kept of a description that was given beside a reference; zeros: beside none."""
    if reference == NO_ID:
        return bytes((Sort.DESCRIPTION,)) + text.encode()
    return bytes((Sort.DESCRIPTION_WITH_REFERENCE,)) + reference + text.encode()


def encode_texts(texts: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return texts, each as what it is found by and what is kept of it, as a log record has them."""
    return b"".join(piece for name, value in texts for piece in (_HEAD.pack(name, len(value)), value))


def decode_texts(payload: bytes) -> list[tuple[bytes, bytes]]:
    """Inverse of `encode_texts`; raises `TextsDamaged`."""
    found, at, end = [], 0, len(payload)
    while at < end:
        if at + _HEAD.size >= end:
            raise TextsDamaged("the texts of a log record end within one of them")
        name, size = _HEAD.unpack_from(payload, at)
        at += _HEAD.size
        value = payload[at : at + size]
        if len(value) < size or not value or value[0] not in Sort._value2member_map_:
            raise TextsDamaged("the texts of a log record hold one that this engine does not know: upgrade it")
        found.append((name, value))
        at += size
    return found


def may_have_texts(references: Words) -> npt.NDArray[np.bool_]:
    """Tell which references, shape (n, 2), may stand for texts: those that are UUIDs of version 8."""
    version, variant = references[:, 0] & _VERSION, references[:, 1] & _VARIANT
    found: npt.NDArray[np.bool_] = (version == _VERSION_8) & (variant == _VARIANT_RFC)
    return found


def may_have_text(reference: bytes) -> bool:
    """Tell the same of one, of 16 bytes."""
    return reference[6] >> 4 == 8 and reference[8] >> 6 == 2


def names_in(rows: Words) -> list[bytes]:
    """Return the references in rows, shape (n, 16), that may stand for texts, each once."""
    references = rows[:, REFERENCE : REFERENCE + 2]
    chosen = may_have_texts(references)
    if not chosen.any():
        return []
    packed = np.ascontiguousarray(references[chosen]).tobytes()
    return list(dict.fromkeys(packed[at : at + ID_BYTES] for at in range(0, len(packed), ID_BYTES)))


def beside(value: bytes) -> bytes:
    """Return the reference that goes with what is kept of a description; zeros where there is none."""
    return value[1 : 1 + ID_BYTES] if value[0] == Sort.DESCRIPTION_WITH_REFERENCE else NO_ID


def text_of(value: bytes) -> str:
    """Return the text in what is kept of it."""
    return value[1 + ID_BYTES if value[0] == Sort.DESCRIPTION_WITH_REFERENCE else 1 :].decode()


def said_by(name: bytes, values: Mapping[bytes, bytes]) -> Said:
    """Spell a reference out by what is kept of it, and of the one that it goes with."""
    value, description = values[name], ""
    if value[0] != Sort.REFERENCE:
        name, description = beside(value), text_of(value)
        value = values.get(name, b"")
    is_text = value[:1] == bytes((Sort.REFERENCE,))
    return Said(name, text_of(value) if is_text else "", description)
