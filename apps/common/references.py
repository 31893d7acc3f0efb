"""Parses and formats the references of transfers and accounts."""

from typing import Final, NamedTuple

from apps.common.values import id_text
from engine.rpc.texts import Worded
from postingengine.texts import REFERENCE_BYTES_MAX, fault_in

TEXT_PREFIX: Final = "text:"
"""Before the text of a reference that could be an id as well."""


class Reference(NamedTuple):
    """A business key, as messages have it: one of the two."""

    reference: bytes = b""
    reference_text: str = ""


def either_of(read: Reference, typed: str) -> tuple[Reference, ...]:
    """Return what somebody may mean who looks for a reference that was read so."""
    is_text = not read.reference or fault_in(typed, "the reference", REFERENCE_BYTES_MAX)
    return (read,) if is_text else (read, Reference(reference_text=typed))


def reference_of(one: Worded) -> str:
    """Return the reference in an answer as people read it; empty where there is none."""
    return one.reference_text or (id_text(one.reference) if one.reference else "")
