"""Converts the names in scripts to ids and back. A name such as `shop_k1` has the placement key "k1"."""

import re

from postingengine.ids import KEY_MARKER

KEYED_NAME_CHARACTERS_MAX = 11
_KEYED_NAME = re.compile(rf"(.{{1,{KEYED_NAME_CHARACTERS_MAX}}})_(k\w)")


TIME_ORDERED_PREFIX = b"\x01\xa0\x00\x07"
TIME_ORDERED_CHARACTERS_MAX = 8
time_ordered_ids = dict[str, bytes]()
"""The names that currently stand for version 7 UUIDs. See `tests.checker.generated_ids`."""


def build_time_ordered_id(name: str, rank: int, salt: int) -> bytes:
    """Return a version 7 UUID that contains a short name. Ids ascend with `rank`, and `salt` changes their slot."""
    return TIME_ORDERED_PREFIX + rank.to_bytes(2) + (0x7000 | salt).to_bytes(2) + name.encode().ljust(8, b"\0")


def id_of(name: str) -> bytes:
    """Pad a name to a 16-byte id."""
    if name in time_ordered_ids:
        return time_ordered_ids[name]
    if "_k" in name and (keyed := _KEYED_NAME.fullmatch(name)):
        padded = keyed[1].encode().ljust(KEYED_NAME_CHARACTERS_MAX, b"\0")
        return padded[:4] + keyed[2].encode() + KEY_MARKER + padded[4:]
    return name.encode().ljust(16, b"\0")


def name_of(data: bytes) -> str:
    """Return the name that a 16-byte id contains."""
    if data.startswith(TIME_ORDERED_PREFIX):
        return name_of(data[8:])
    if data[6:9] == KEY_MARKER:
        return f"{name_of(data[:4] + data[9:])}_{data[4:6].decode()}"
    return data.rstrip(b"\0").decode()
