"""Helpers shared by the client's modules: a method wrapper, and support for types that gained fields."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from functools import wraps
from typing import Any, Concatenate, Self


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
