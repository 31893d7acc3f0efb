"""Keeps the shared batches of clients unparsed until the leader's next turn (`engine.pacing.turns`).

The turn joins their rows, and validates them in one pass. Each batch then enters the queue as a request of its own, so
it keeps its caller's deadline, roles, limits and name. If any row is invalid, each batch is validated again alone, and
only the sender of that row gets a fault.
"""

from typing import Any, Final, Protocol

from engine.core.checks.validation import SingleTransferValidator
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Flag

_LAST_FLAGS_BYTE: Final = KIND_BYTE + 1 - RECORD_BYTES
_LINKED: Final = int(Flag.LINKED)


class WaitingPost(Protocol):
    """A request in the inbox."""

    packed: bytes
    """The rows with which the request starts, or nothing if its transfers are protobuf messages."""

    def submit(self, valid_rows: bytes, amount_readers: list[Any]) -> None:
        """Check and queue the request, unless it has ended. Never raises.

        `valid_rows` need no validation. The requests of a turn share `amount_readers`, in which they wait for one
        lookup of the amounts that they moved.
        """


class Inbox:
    """The requests that wait for a turn. The server's `CallLimiter` bounds their number. Use it on the event loop."""

    def __init__(self) -> None:
        self.posts: list[WaitingPost] = []
        self._validator = SingleTransferValidator()

    def submit_all(self) -> None:
        """Validate the waiting requests together, and submit each."""
        posts, self.posts, amount_readers = self.posts, [], list[Any]()
        # An open chain would look complete, because it would end in the next sender's first row.
        joined = [post.packed for post in posts if post.packed and not post.packed[_LAST_FLAGS_BYTE] & _LINKED]
        are_valid = len(joined) > 1 and self._validator.are_valid(b"".join(joined))
        for post in posts:
            is_joined = are_valid and post.packed and not post.packed[_LAST_FLAGS_BYTE] & _LINKED
            post.submit(post.packed if is_joined else b"", amount_readers)
