"""Helpers shared by the client's modules: the id type of responses, a method wrapper, and support for types that gained
fields.
"""

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from functools import wraps
from typing import Any, Concatenate, Final, Self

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


def flatten_pages[Client, **Arguments, Value](
    pages: Callable[Concatenate[Client, Arguments], AsyncIterator[Iterable[Value]]], name: str, docstring: str
) -> Callable[Concatenate[Client, Arguments], AsyncGenerator[Value]]:
    """Build a method that yields individual items from a method that yields pages, with the given name and
    docstring.
    """

    @wraps(pages)
    async def items(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncGenerator[Value]:
        async for page in pages(self, *args, **kwargs):
            for item in page:
                yield item

    items.__name__, items.__doc__ = name, docstring
    items.__qualname__ = f"{pages.__qualname__.rpartition('.')[0]}.{name}"
    return items


# These helpers let result types gain fields without breaking programs that construct, pickle or unpack them.


class Extended:
    """Mixin for a named tuple that has extra attributes outside the tuple, which `_replace` and `repr` then include.

    List it before the tuple class among the base classes.
    """

    __slots__ = ()

    def _replace(self, **changes: Any) -> Self:
        """Return a copy with the given tuple fields and extra attributes replaced."""
        attributes = {name: changes.pop(name) for name in type(self).__annotations__ if name in changes}
        updated_copy: Self = super()._replace(**changes)  # type: ignore[misc]
        updated_copy.__dict__.update(self.__dict__, **attributes)
        return updated_copy

    def __repr__(self) -> str:
        """Show the tuple fields followed by the extra attributes."""
        attributes = "".join(f", {name}={value!r}" for name, value in self.__dict__.items())
        return f"{super().__repr__()[:-1]}{attributes})"
