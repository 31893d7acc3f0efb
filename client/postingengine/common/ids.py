"""Converts ids, generates new ones, and derives them from names and placement keys.

An id is 16 opaque bytes, passed as `bytes`, `uuid.UUID` or `int`.
"""

import hashlib
import os
import struct
import threading
import time
import unicodedata
import uuid
from typing import Final, TypeAlias, cast

from postingengine.common.faults import invalid, wrong_type
from postingengine.common.id_bytes import ID_BYTES, IdBytes

Id: TypeAlias = bytes | uuid.UUID | int | str
"""An id as 16 bytes, a `uuid.UUID`, "name:NAME", "key:KEY~NAME", or a big-endian int from 0 to 2^128-1."""

NO_ID: Final = bytes(ID_BYTES)

NAME_PREFIX: Final = "name:"
"""The prefix that marks a command-line argument as a name rather than an id, as in name:alice."""
KEY_PREFIX: Final = "key:"
"""The prefix of a name with a placement key, as in key:alice~savings."""
NAMED_PREFIXES: Final = (NAME_PREFIX, KEY_PREFIX)
KEY_SEPARATOR: Final = "~"
KEY_MARKER: Final = bytes.fromhex("2aceb1")
"""Bytes 6 to 8 of an id that has a placement key. Bytes 4 and 5 then come from the key."""
UUID_VERSION_CUSTOM: Final = 8
_EMPTY_NAME_HASH: Final = hashlib.blake2b(digest_size=ID_BYTES, person=b"posting-engine")
_SAFETY_UNKNOWN: Final = uuid.SafeUUID.unknown


def as_id(value: Id, field: str = "id") -> bytes:
    """Convert an id to its 16 bytes. Raises `InvalidItem`, naming `field`, if the value is not a valid id."""
    if isinstance(value, bytes):
        if len(value) == ID_BYTES:
            return value
        raise invalid(f"{field} must be {ID_BYTES} bytes; got {len(value)} bytes", field, "ID_LENGTH_INVALID")
    if isinstance(value, uuid.UUID):
        return value.int.to_bytes(ID_BYTES)
    if isinstance(value, int) and not isinstance(value, bool):
        if 0 <= value < 1 << 128:
            return value.to_bytes(ID_BYTES, "big")
        raise invalid(f"{field} is {value}; as an int it must be from 0 to 2^128-1", field)
    if isinstance(value, str) and value.startswith(NAMED_PREFIXES):
        try:
            return parse_named_id(value).bytes
        except ValueError as error:
            raise invalid(f"{field} is not a valid name: {error}", field) from None
    advice = ". Write a name as name:NAME, or convert it with id_of_name" if isinstance(value, str) else ""
    raise wrong_type(f"{field} is a {type(value).__name__}; it must be 16 bytes, a uuid.UUID or an int{advice}", field)


class NameId(uuid.UUID):
    """An id derived from a name. It carries the name, so that an account created with this id gets that name."""

    __slots__ = ("name",)

    name: str

    def __init__(self, identity: bytes, name: str) -> None:
        # The constructor of `UUID` would take longer than hashing the name.
        _set_int(self, int.from_bytes(identity))
        _set_safety(self, _SAFETY_UNKNOWN)
        _set_name(self, name)

    def __reduce__(self) -> tuple[type[NameId], tuple[bytes, str]]:
        """Support copying and pickling with the name preserved."""
        return NameId, (self.bytes, self.name)


_set_int, _set_safety, _set_name = (getattr(NameId, slot).__set__ for slot in ("int", "is_safe", "name"))


def id_of_name(name: str, *, key: str | None = None) -> uuid.UUID:
    """Return the id for a name, the same id as name:NAME on the command line. An account created with it gets that
    name.

    The id depends only on the name and never changes. It is a BLAKE2b-128 hash, marked as a version 8 UUID (RFC 9562).
    Names that differ only in Unicode normalization have the same id. Raises `ValueError` if the name is empty, has
    surrounding whitespace or starts with "name:".

    Accounts whose ids have the same placement `key`, such as a customer's number, are in the same group. The key is
    part of the id, which the command line writes as key:KEY~NAME. It must be a valid name without "~".
    """
    if not (stripped_name := name.strip()):
        raise ValueError("an id cannot be made from an empty name: pass a name such as alice")
    if name != stripped_name:
        raise ValueError(f"the name {name!r} begins or ends with whitespace: write {stripped_name!r}")
    if name.startswith(NAME_PREFIX):
        raise ValueError(
            f"the name {name!r} has the command line's prefix `name:`, which the client does not take: write "
            f"{name.removeprefix(NAME_PREFIX)!r}"
        )
    name = unicodedata.normalize("NFC", name)
    if key is not None:
        return NameId(_derive_keyed_id(name, key), name)
    return NameId(hash_name(name), name)


def hash_name(name: str) -> bytes:
    """Return the id of a valid name that is in Unicode's form NFC."""
    name_hash = _EMPTY_NAME_HASH.copy()
    name_hash.update(name.encode())
    return custom(name_hash.digest())


def _derive_keyed_id(name: str, key: str) -> bytes:
    if not isinstance(key, str):
        raise wrong_type(f"key must be text, such as 'customer:7'; got {key!r}", "key")
    if not key or key != key.strip() or KEY_SEPARATOR in key or key.startswith(NAME_PREFIX):
        raise ValueError(
            f"a placement key must not be empty, contain `~`, begin with `name:`, or begin or end with whitespace; "
            f"got {key!r}"
        )
    unmarked = id_of_name(key + KEY_SEPARATOR + name).bytes
    return unmarked[:4] + id_of_name(key).bytes[4:6] + KEY_MARKER + unmarked[9:]


def has_placement_key(id: bytes) -> bool:
    """Return whether the engine places a 16-byte id by its placement key."""
    return id[6:9] == KEY_MARKER


def copy_placement_key(keyed_id: bytes, digest: bytes) -> bytes:
    """Return 16 hashed or random bytes with the placement key of `keyed_id` in bytes 4 to 8."""
    return digest[:4] + keyed_id[4:9] + digest[9:]


def parse_named_id(text: str) -> NameId:
    """Return the id of `name:NAME` or `key:KEY~NAME`. Raises `ValueError` for any other text."""
    if text.startswith(NAME_PREFIX):
        return cast(NameId, id_of_name(text.removeprefix(NAME_PREFIX)))
    key, separator, name = text.removeprefix(KEY_PREFIX).partition(KEY_SEPARATOR)
    if not (separator and text.startswith(KEY_PREFIX)):
        raise ValueError(f"{text!r} is not a named id: write name:NAME or key:KEY~NAME")
    return cast(NameId, id_of_name(name, key=key))


def custom(digest: bytes) -> bytes:
    """Turn a hash into an id: its first 16 bytes, with the version and variant bits of a version 8 UUID."""
    uuid_bytes = bytearray(digest[:ID_BYTES])
    uuid_bytes[6] = (uuid_bytes[6] & 0x0F) | (UUID_VERSION_CUSTOM << 4)
    uuid_bytes[8] = (uuid_bytes[8] & 0x3F) | 0x80
    return bytes(uuid_bytes)


# New ids, which are time-ordered.

_NS_PER_MS: Final = 1_000_000
_ID_HALVES: Final = struct.Struct(">QQ")
_VERSION_7: Final = 7 << 12
_VARIANT: Final = 2 << 62
_LOW_RANDOM_MASK: Final = (1 << 61) - 1
"""Mask for the random start of an id's lower half. The top bit stays clear to leave room for incrementing."""
_HIGH_RANDOM_MASK: Final = (1 << 12) - 1


class IdSource:
    """Generates version 7 UUIDs: the time in milliseconds, then a random number that is incremented within a
    millisecond.

    Ids ascend bytewise within a process, across threads and even if the clock is set back. Each millisecond draws 73
    random bits, which keep the ids of different processes apart.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._time_ms = 0
        self._high = self._low = 0

    def new(self) -> bytes:
        """Return the next id, 16 bytes."""
        now_ms = time.time_ns() // _NS_PER_MS
        with self._lock:
            if now_ms > self._time_ms:
                self._time_ms = now_ms
                bits = int.from_bytes(os.urandom(10))
                self._high = now_ms << 16 | _VERSION_7 | bits >> 64 & _HIGH_RANDOM_MASK
                self._low = _VARIANT | bits & _LOW_RANDOM_MASK
            else:
                self._low += 1
            return _ID_HALVES.pack(self._high, self._low)

    def reset_after_fork(self) -> None:
        """Reset the generator after a fork, so that the child does not generate the same ids as its parent."""
        self.__init__()  # type: ignore[misc]


_id_source: Final = IdSource()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_id_source.reset_after_fork)

new_id_bytes = _id_source.new
"""Return a new time-ordered id as 16 bytes."""


def new_returned_id() -> IdBytes:
    """Return a new time-ordered id as `IdBytes`, the type that responses use."""
    return IdBytes(_id_source.new())


def new_id_without_placement(account: bytes) -> bytes:
    """Return a random id with an account's placement key, or a time-ordered id if the account has no key.

    A keyed id is not time-ordered, because the bits that its key leaves cannot hold both a time and enough randomness.
    """
    return copy_placement_key(account, os.urandom(ID_BYTES)) if has_placement_key(account) else new_id_bytes()
