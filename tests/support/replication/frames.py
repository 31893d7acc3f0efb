"""Decodes one complete frame, as a connection between replicas does with a stream of them."""

from engine.replication.transport.frames import (
    FRAME_BYTES_MAX,
    PREFIX_BYTES,
    Buffer,
    FrameRefused,
    decode_body,
    parse_prefix,
)
from engine.replication.transport.messages import AnyMessage


def decode_frame(frame: Buffer, length_max: int = FRAME_BYTES_MAX) -> tuple[AnyMessage, memoryview]:
    """Decode a complete frame into its message and a view of its payload."""
    view = memoryview(frame)
    if len(view) < PREFIX_BYTES:
        raise FrameRefused(f"a peer's frame is truncated: its {len(view)} bytes are shorter than its prefix")
    prefix = parse_prefix(view, 0, length_max)
    if PREFIX_BYTES + prefix[0] != len(view):
        raise FrameRefused(
            f"a peer's frame has {len(view)} bytes, but should have {PREFIX_BYTES + prefix[0]} according to its "
            "length prefix"
        )
    return decode_body(view, prefix)
