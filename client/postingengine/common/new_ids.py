"""Generates new ids, which are time-ordered."""

import os
import struct
import threading
import time
from typing import Final

from postingengine.common.id_bytes import ID_BYTES, IdBytes
from postingengine.common.ids import copy_placement_key, has_placement_key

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
                bits = random_bits(10)
                self._high = now_ms << 16 | _VERSION_7 | bits >> 64 & _HIGH_RANDOM_MASK
                self._low = _VARIANT | bits & _LOW_RANDOM_MASK
            else:
                self._low += 1
            return _ID_HALVES.pack(self._high, self._low)

    def reset_after_fork(self) -> None:
        """Reset the generator after a fork, so that the child does not generate the same ids as its parent."""
        self.__init__()  # type: ignore[misc]


def random_bits(octets: int) -> int:
    """Return a random integer of `octets` bytes from the operating system's generator."""
    return int.from_bytes(os.urandom(octets), "big")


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
