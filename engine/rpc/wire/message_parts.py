"""Serialized messages that consist of several buffers, so that a large field is sent without being copied."""

from typing import TypeAlias

MessageParts: TypeAlias = bytes | tuple[bytes | memoryview, ...]
"""A serialized message, either complete or as consecutive byte buffers that are sent without being joined.

The buffers must never be modified afterwards, because a socket may still be sending them after the call has ended.
"""


def join_parts(message: MessageParts) -> bytes:
    """Return a message as one `bytes` object."""
    return b"".join(message) if isinstance(message, tuple) else message


def count_bytes(message: MessageParts) -> int:
    """Return the size of a message in bytes."""
    return sum(map(len, message)) if isinstance(message, tuple) else len(message)
