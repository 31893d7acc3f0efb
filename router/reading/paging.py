"""Merges the pages that several groups return into one page, for statements and for lists of transfers."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Annotated, Any, Final, get_args

import msgspec

from engine.core.bounds import GROUPS_MAX
from engine.reading.page_tokens import invalid_token_error
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest

SNAPSHOT_KEY: Final = -1
"""A pseudo group number whose cursor in a page token stores the snapshot time that all pages share."""
TokenGroup = Annotated[int, msgspec.Meta(ge=0, lt=GROUPS_MAX)]
"""A group number in a page token. Another router may have issued the token, so this router need not know the group."""
TokenCursorKey = Annotated[int, msgspec.Meta(ge=SNAPSHOT_KEY, lt=GROUPS_MAX)]
"""A group number or `SNAPSHOT_KEY` in a page token."""
TokenCount = Annotated[int, msgspec.Meta(ge=0)]
"""A count or a time in a page token."""


class PendingPage[T]:
    """One group's page, of which the items from `index` on have not been returned to the caller yet."""

    def __init__(self, items: Sequence[T], next_token: str, index: int) -> None:
        self.items, self.next_token, self.index = items, next_token, index

    @property
    def is_exhausted(self) -> bool:
        """Whether every item of this page was returned."""
        return self.index >= len(self.items)


def merge_pages[T](
    pages: Mapping[int, PendingPage[T]], size: int, get_key: Callable[[T], Any], *, newest_first: bool = False
) -> Iterator[tuple[int, T]]:
    """Take up to `size` items from the groups' pages in the order of their keys, and yield each with its group.

    Equal keys keep the order of `pages`. The merge stops early after a group with more pages has exhausted its page,
    because the keys of its next items are not known yet.
    """
    for _ in range(size):
        heads = {group: page.items[page.index] for group, page in pages.items() if not page.is_exhausted}
        if not heads or any(page.next_token for group, page in pages.items() if group not in heads):
            return
        group, item = (max if newest_first else min)(heads.items(), key=lambda head: get_key(head[1]))
        pages[group].index += 1
        yield group, item


def convert_token_state[T](state: Sequence[object], state_type: type[T]) -> T:
    """Convert the values of a page token to a tuple type. Raises `CallFailed` if they have other types."""
    try:
        return msgspec.convert(state, state_type, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise invalid_token_error() from error


def split_token_state[T](state: Sequence[object], cursor_type: type[T]) -> list[T]:
    """Divide the values of a page token into one tuple of `cursor_type` per group. Raises `CallFailed`."""
    width = len(get_args(cursor_type))
    return [convert_token_state(state[start : start + width], cursor_type) for start in range(0, len(state), width)]


def limit_to_snapshot[Q: (ListTransfersRequest, ListEntriesRequest)](request: Q, until_ns: int) -> Q:
    """Return a copy of the request that is limited to items booked up to `until_ns`, unless that is 0."""
    bounded_request = deepcopy(request)
    if until_ns:
        bounded_request.to_time = min(request.to_time or until_ns + 1, until_ns + 1)
    return bounded_request
