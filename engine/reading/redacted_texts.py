"""Hides the texts of a redacted account in the messages that describe its past: its changes and its events."""

from typing import Final

from engine.core.formats.texts import REDACTED_TEXT
from engine.messages.account_codec import REDACTED_SETTINGS
from postingengine.v1.account_pb2 import Account, AccountUpdate, ControlChanges
from postingengine.v1.event_pb2 import EventTexts

REDACTED_FIELDS: Final = ("description", "metadata", *REDACTED_SETTINGS)
"""The fields of an account that a redaction removes."""


def hide_account_texts(
    message: Account | AccountUpdate | ControlChanges | EventTexts, fields: tuple[str, ...] = REDACTED_FIELDS
) -> None:
    """Replace the texts in `fields` with a placeholder. An empty text would read as a removal or as a lifted block."""
    for field in fields:
        if not getattr(message, field, None):
            continue
        if field == "metadata":
            message.ClearField(field)
            getattr(message, field)["redacted"] = REDACTED_TEXT
        else:
            setattr(message, field, REDACTED_TEXT)
