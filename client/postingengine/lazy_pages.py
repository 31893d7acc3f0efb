"""Delays the decoding of a page's transfers until a caller uses them.

Decoding costs the client several times as much as the request. A page is a list, so it holds the protobuf messages at
first, and its length needs no decoding. The first use of any other list method replaces the messages, and turns the
page into a plain `TransferPage`, whose items then cost nothing extra.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from postingengine.accounts import ReadPoint
from postingengine.finding import TransferPage
from postingengine.messages import stored_transfer
from postingengine.v1 import transfer_pb2

_UNCHANGED_METHODS: Final = frozenset({"__new__", "__init__", "__len__", "__getattribute__", "__class_getitem__"})


class _EncodedPage(TransferPage):
    """A `TransferPage` whose items are still protobuf messages. Any thread may use it."""

    def __radd__(self, items: list[Any]) -> Any:
        """Decode the page, because a list on the left of `+` reads the items directly."""
        _decode(self)
        return NotImplemented


def build_lazy_page(messages: Iterable[transfer_pb2.StoredTransfer], read_at: tuple[ReadPoint, ...]) -> TransferPage:
    """Return a page of transfers that decodes its messages on first use."""
    return _EncodedPage(messages, read_at)  # type: ignore[arg-type]


def _decode(page: Any) -> None:
    items = list.copy(page)
    if items and isinstance(items[0], transfer_pb2.StoredTransfer):  # Another thread may have decoded the page.
        list.__setitem__(page, slice(None), list(map(stored_transfer, items)))
    page.__class__ = TransferPage


def _decode_before(name: str) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        for argument in arguments:
            if type(argument) is _EncodedPage:
                _decode(argument)
        return getattr(TransferPage, name)(*arguments, **keywords)

    return call


for _name in ("__reduce__", "__reduce_ex__", *(name for name, method in vars(list).items() if callable(method))):
    if _name not in _UNCHANGED_METHODS:
        setattr(_EncodedPage, _name, _decode_before(_name))
