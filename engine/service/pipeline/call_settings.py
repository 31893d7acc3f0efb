"""Carries the tagged settings of account commands (`engine.core.formats.tagged_settings`) into their log record."""

from collections.abc import Iterable
from typing import Final

from engine.core.accounts.amounts import has_amounts
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Kind
from engine.core.formats.tagged_settings import (
    AccountSettings,
    SettingsPayload,
    encode_settings_payload,
    encode_tagged_settings,
)

SETTINGS_BYTES_TARGET: Final = 128 << 10
"""The size of the tagged settings at which a call is divided, and at which a log record takes no further call."""
_ENTRY_BYTES: Final = 6
"""The size of the row index and the length that precede each command's settings."""


class CallSettings:
    """The encoded tagged settings of one call.

    They are found by the bytes of their command's row, because the rows are filtered, divided and logged again on their
    way to a result.
    """

    def __init__(self) -> None:
        self.by_command = dict[bytes, bytes]()
        self.size_bytes = 0
        self._has_amounts = False

    def add(self, row: bytes, settings: AccountSettings) -> None:
        """Add the call's next command. An equal later row is a replay, so the first update's settings win."""
        if settings or row[KIND_BYTE] == Kind.UPDATE_ACCOUNT:
            encoded = self.by_command.setdefault(row, encode_tagged_settings(settings) if settings else b"")
            self.size_bytes += _ENTRY_BYTES + len(encoded) if encoded else 0
            self._has_amounts |= has_amounts(settings)

    @property
    def record_bytes(self) -> int:
        """The size that the call counts toward `SETTINGS_BYTES_TARGET` in a log record.

        A call with a tagged amount fills its record, because no transfer may follow it
        (`engine.core.accounts.amounts`).
        """
        return SETTINGS_BYTES_TARGET if self._has_amounts else self.size_bytes


def encode_record_settings(calls: Iterable[CallSettings | None], pieces: Iterable[memoryview]) -> bytes:
    """Return the payload of an EVENTS record, given the settings and the rows of each of its calls in order."""
    by_row, first_row = dict[int, bytes](), 0
    for settings, rows in zip(calls, pieces, strict=True):
        if settings is not None:
            for row, offset in enumerate(range(0, len(rows), RECORD_BYTES), first_row):
                if encoded := settings.by_command.get(bytes(rows[offset : offset + RECORD_BYTES])):
                    by_row[row] = encoded
        first_row += len(rows) // RECORD_BYTES
    return encode_settings_payload(SettingsPayload(by_row))
