"""Encodes the settings that an account command carries outside its row, in the payload of the same EVENTS record.

The 128-byte row of a command has no room for a name, or for all digits of every limit. From log record version 19 on,
such settings are *tagged*: they form a msgpack map from the setting's name to a string, or to an amount as 16
little-endian bytes.

1. The leader logs the rows and their tagged settings in one record.
2. The kernel decides each command from its row alone.
3. The journal block keeps the settings of the commands that it stores. A replay or a conflict stores no row, so its
   settings are dropped. The settings of a refused update are stored, but have no effect.

A setting therefore takes effect exactly if its command does, and at the same log index. A crash cannot separate them,
because every store derives the settings from the journal block.

For example, the update U closes an account. A second request repeats U with the name "Written off". Its row is a
replay, so the block stores neither the row nor the name.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

import msgspec

AccountSettings: TypeAlias = Mapping[str, str | int]
"""The settings that one command sets, by name (`postingengine.common.account_settings`). Amounts are in minor units."""
NO_SETTINGS: Final[AccountSettings] = {}
REDACT: Final = "redact"
"""The tag that marks a redaction. Its value is an empty string."""
NAME: Final = "name"
SEALED_NAME: Final = "sealed_name"
"""The tag that replaces a name from log record version 23 on (`engine.storage.erasure.sealing`)."""
OWNER: Final = "owner"
"""The tag of an account's owner, which needs log record version 21."""
BY_OWNER: Final = "by_owner"
"""The tag that marks a command whose controls the role `manage` may relax. Its value is an empty string."""
_AMOUNT_BYTES: Final = 16


class SettingsPayload(msgspec.Struct, frozen=True, array_like=True):
    """The payload of an EVENTS record or of its journal block. This format is replicated: only append fields."""

    by_row: dict[int, bytes]
    """The encoded settings of commands, by the ascending index of their row in the record or in the block."""
    adopted: list[tuple[bytes, bytes]] = []
    """Only in a block: the id and the encoded labels of each open, unnamed account that was created again with them."""


_settings_decoder: Final = msgspec.msgpack.Decoder()
_payload_decoder: Final = msgspec.msgpack.Decoder(SettingsPayload)


def encode_tagged_settings(settings: AccountSettings) -> bytes:
    """Encode the settings of one command."""
    return msgspec.msgpack.encode(
        {
            name: value if isinstance(value, str) else value.to_bytes(_AMOUNT_BYTES, "little")
            for name, value in settings.items()
        }
    )


def decode_tagged_settings(data: bytes | None) -> AccountSettings:
    """Decode the settings of one command. `data` is None for a command without any."""
    if not data:
        return NO_SETTINGS
    settings: dict[str, Any] = _settings_decoder.decode(data)
    for name, value in settings.items():
        if isinstance(value, bytes):
            settings[name] = int.from_bytes(value, "little")
    return settings


def encode_settings_payload(payload: SettingsPayload) -> bytes:
    """Encode the payload of an EVENTS record or of its block, which is empty if there are no settings."""
    return msgspec.msgpack.encode(payload) if payload.by_row or payload.adopted else b""


def decode_settings_payload(data: bytes) -> SettingsPayload:
    """Decode the payload of an EVENTS record or of its block."""
    return _payload_decoder.decode(data) if data else SettingsPayload({})
