"""What several modules share: ids as they come back, calls defined once for both clients, values that have grown."""

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from dataclasses import fields
from functools import wraps
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar

Method = TypeVar("Method", bound=Callable[..., Any])
Arguments = ParamSpec("Arguments")
Client = TypeVar("Client")
Value = TypeVar("Value")

ID_BYTES: Final = 16


class IdBytes(bytes):
    """An id in a response: 16 bytes that also compare equal to their `uuid.UUID` and print like it.

    A set or dict finds this id among `bytes` keys, but not among `uuid.UUID` keys. Look up `id.uuid` among UUID keys,
    or convert every key with `as_id`.

    The id cannot hash like both types, because Python hashes `bytes` and `uuid.UUID` differently. Existing programs
    depend on both comparisons and on the hash of `bytes`.
    """

    __slots__ = ()
    __module__ = "postingengine.ids"  # where older clients look for it, when they read a pickle

    text: str = ""
    """Of a reference that is a text: that."""

    @property
    def uuid(self) -> uuid.UUID:
        """The same as `new_id()` gives."""
        return uuid.UUID(bytes=bytes(self))

    def __eq__(self, other: object) -> bool:
        """Compare with bytes or a `uuid.UUID`."""
        return super().__eq__(other.bytes if isinstance(other, uuid.UUID) else other)

    def __ne__(self, other: object) -> bool:
        """Compare with bytes or a `uuid.UUID`."""
        return super().__ne__(other.bytes if isinstance(other, uuid.UUID) else other)

    __hash__ = bytes.__hash__

    def __str__(self) -> str:
        """Write it as people read it, and as the command line takes it."""
        return str(self.uuid) if len(self) == ID_BYTES else super().__str__()

    def __repr__(self) -> str:
        """Write it as people read it."""
        return f"IdBytes({str(self)!r})"


def documented_as(original: Callable[..., Any]) -> Callable[[Method], Method]:
    """Let `help` say of a method of `Client` what it says of the one of `AsyncClient`."""

    def document(method: Method) -> Method:
        method.__doc__ = original.__doc__
        return method

    return document


def items_of(
    pages: Callable[Concatenate[Client, Arguments], AsyncIterator[Iterable[Value]]], name: str, said: str
) -> Callable[Concatenate[Client, Arguments], AsyncGenerator[Value, None]]:
    """Return the method that yields one by one what another yields in pages; `said`: its docstring."""

    @wraps(pages)
    async def items(self: Client, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncGenerator[Value, None]:
        async for page in pages(self, *args, **kwargs):
            for one in page:
                yield one

    items.__name__, items.__doc__ = name, said
    items.__qualname__ = f"{pages.__qualname__.rpartition('.')[0]}.{name}"
    return items


# Values that have grown since programs first made, kept and took apart some.

Kind = TypeVar("Kind", bound=type)


class Extended:
    """Named before a tuple's own class, it lets copies with changes keep the attributes, which are no members."""

    __slots__ = ()

    def _replace(self, **changes: Any) -> Self:
        """Return the same with other members and attributes."""
        more = {name: changes.pop(name) for name in type(self).__annotations__ if name in changes}
        made: Self = super()._replace(**changes)  # type: ignore[misc]
        made.__dict__.update(self.__dict__, **more)
        return made

    def __repr__(self) -> str:
        """Write members and attributes."""
        more = "".join(f", {name}={value!r}" for name, value in self.__dict__.items())
        return f"{super().__repr__()[:-1]}{more})"


def read_when_shorter(kind: Kind) -> Kind:
    """Let a dataclass be read from pickles that were written when it had fewer fields, such as a queue's."""
    set_fields = kind.__setstate__  # type: ignore[attr-defined]

    def set_state(self: Any, state: list[Any]) -> None:
        set_fields(self, [*state, *(one.default for one in fields(self)[len(state) :])])

    kind.__setstate__ = set_state  # type: ignore[attr-defined]
    return kind
