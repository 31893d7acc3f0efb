"""Converts the names in scripts to ids and back. A name such as `shop_k1` has the placement key "k1".

An id that contains no text, such as a leg id that a server has derived, has the name "~" followed by its hex digits.
"""

import re

from postingengine.common.ids import KEY_MARKER

KEYED_NAME_CHARACTERS_MAX = 11
_KEYED_NAME = re.compile(rf"(.{{1,{KEYED_NAME_CHARACTERS_MAX}}})_(k\w)")


generated_id_by_name = dict[str, bytes]()
"""The names that currently stand for generated ids. See `tests.checker.generated_ids`."""
name_by_generated_id = dict[bytes, str]()


def id_of(name: str) -> bytes:
    """Pad a name to a 16-byte id."""
    if name in generated_id_by_name:
        return generated_id_by_name[name]
    if name.startswith("~"):
        return bytes.fromhex(name[1:])
    if "_k" in name and (keyed := _KEYED_NAME.fullmatch(name)):
        padded = keyed[1].encode().ljust(KEYED_NAME_CHARACTERS_MAX, b"\0")
        return padded[:4] + keyed[2].encode() + KEY_MARKER + padded[4:]
    return name.encode().ljust(16, b"\0")


def name_of(data: bytes) -> str:
    """Return the name that a 16-byte id contains."""
    if (name := name_by_generated_id.get(bytes(data))) is not None:
        return name
    if data[6:9] == KEY_MARKER:
        name = name_of(data[:4] + data[9:])
        return f"~{data.hex()}" if name.startswith("~") else f"{name}_{data[4:6].decode()}"
    try:
        return data.rstrip(b"\0").decode()
    except UnicodeDecodeError:
        return f"~{data.hex()}"
