"""Builds large responses in pieces, so that a read does not block the event loop of a node or a router."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

MESSAGES_PER_YIELD: Final = 64
"""Number of response messages after which a large read lets other work use the event loop."""


async def append_with_yields[T](append: Callable[[T], object], messages: Iterable[T]) -> None:
    """Append lazily built messages to a response, and yield to the event loop after every `MESSAGES_PER_YIELD`.

    Building a large response in one piece would delay payments and heartbeats for about an election timeout.
    """
    for count, message in enumerate(messages, 1):
        append(message)
        if not count % MESSAGES_PER_YIELD:
            await asyncio.sleep(0)
