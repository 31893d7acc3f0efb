"""Encodes and decodes the responses of ReadJournal and Subscribe, without extra copies of their journal data."""

from collections.abc import Sequence

from engine.rpc.wire.fields import (
    encode_field_header,
    split_leading_field,
)
from postingengine.v1.admin_service_pb2 import ReadJournalResponse
from postingengine.v1.event_pb2 import SubscribeResponse


def encode_page(blocks: Sequence[bytes | memoryview], other_fields: ReadJournalResponse) -> bytes:
    """Serialize a `ReadJournalResponse` whose field `blocks` consists of these buffers."""
    header = encode_field_header(ReadJournalResponse.BLOCKS_FIELD_NUMBER, sum(map(len, blocks)))
    return b"".join((header, *blocks, other_fields.SerializeToString()))


def decode_page(data: bytes) -> tuple[memoryview, int]:
    """Return the blocks and the saved log index of a `ReadJournalResponse`. Raises `DecodeError`."""
    blocks, other_fields = split_leading_field(ReadJournalResponse.BLOCKS_FIELD_NUMBER, data)
    response = ReadJournalResponse.FromString(bytes(other_fields))
    return memoryview(response.blocks or blocks or b""), response.saved_log_index


def encode_events(packed: bytes | memoryview, positions: bytes, other_fields: bytes) -> bytes:
    """Serialize a `SubscribeResponse`. The packed events come first, so that a client can slice them off."""
    packed_header = encode_field_header(SubscribeResponse.PACKED_FIELD_NUMBER, len(packed))
    positions_header = encode_field_header(SubscribeResponse.POSITIONS_FIELD_NUMBER, len(positions))
    return b"".join((packed_header, packed, positions_header, positions, other_fields))
