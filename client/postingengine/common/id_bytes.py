"""The type of the ids in responses and faults."""

import uuid
from typing import Final

ID_BYTES: Final = 16


class IdBytes(bytes):
    """An id in a response: 16 bytes that also compare equal to their `uuid.UUID` and print like it.

    A set or dict finds this id among `bytes` keys, but not among `uuid.UUID` keys. Look up `id.uuid` among UUID keys,
    or convert every key with `as_id`.

    The id cannot hash like both types, because Python hashes `bytes` and `uuid.UUID` differently. Existing programs
    depend on both comparisons and on the hash of `bytes`.
    """

    __slots__ = ()
    __module__ = "postingengine.ids"  # Older clients look for the class in this module when they load a pickle.

    text: str = ""
    """The original string if these 16 bytes are the hash of a reference that was given as text, and otherwise empty."""

    @property
    def uuid(self) -> uuid.UUID:
        """The id as a `uuid.UUID`, the type that `new_id()` returns."""
        return uuid.UUID(bytes=bytes(self))

    def __eq__(self, other: object) -> bool:
        """Compare with bytes or a `uuid.UUID`."""
        return super().__eq__(other.bytes if isinstance(other, uuid.UUID) else other)

    def __ne__(self, other: object) -> bool:
        """Compare with bytes or a `uuid.UUID`."""
        return super().__ne__(other.bytes if isinstance(other, uuid.UUID) else other)

    __hash__ = bytes.__hash__

    def __str__(self) -> str:
        """Format the id as a UUID string, which the command line also accepts."""
        return str(self.uuid) if len(self) == ID_BYTES else super().__str__()

    def __repr__(self) -> str:
        """Show the class name and the UUID string."""
        return f"IdBytes({str(self)!r})"
