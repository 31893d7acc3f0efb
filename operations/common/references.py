"""Parses and formats references, which are the business keys that callers attach to transfers and accounts."""

from typing import NamedTuple

from engine.messages.texts import MessageWithTexts
from operations.common.values import id_text
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import REFERENCE_BYTES_MAX


class Reference(NamedTuple):
    """A business key in the form that requests use: either a 16-byte id or text."""

    reference: bytes = b""
    reference_text: str = ""


def candidate_references(parsed_reference: Reference, typed_text: str) -> tuple[Reference, ...]:
    """Return the references (business keys) to search for.

    Input that parses as an id is also searched as text, if it is valid reference text.
    """
    is_text = not parsed_reference.reference or fault_in(typed_text, "the reference", REFERENCE_BYTES_MAX)
    return (parsed_reference,) if is_text else (parsed_reference, Reference(reference_text=typed_text))


def format_reference(record: MessageWithTexts) -> str:
    """Format the reference of a transfer or account for display. Returns "" if there is no reference."""
    return record.reference_text or (id_text(record.reference) if record.reference else "")
