"""Encodes the frames that carry many independent reads to a router or a leader.

Each read is an ordinary request message with its own number and timeout. Its result may arrive in any later frame, so
a slow read delays no other read. Integers are little-endian.

- A request frame holds the method (u8, an index into `READ_PATHS`), the number of the first read (u64) and the count
  (u32). The timeouts in milliseconds (u32), the sizes (u32) and the requests follow. Reads are numbered consecutively.
- A result frame holds the count (u32), the reads' numbers (u64), the sizes (u32) and the results. A result is a
  response message, or a `google.rpc.Status` if its number has the bit `FAILED`. An empty status means that the server
  has declined the read, and the sender must repeat it in another way. A large result is divided.
  Each piece but the last has its own frame and the bit `CONTINUED`.

A binary transport connection for posts also carries frames. A result frame there follows the byte `SHARED_TAG`, and a
request frame follows that byte and its size (`wrap_request`).
"""

import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from postingengine.common.wire import SERVICE

STREAM_READS: Final = SERVICE + "StreamReads"
"""The stream of frames between the Python client and a router. It is not part of the public gRPC API."""
READS_KEY: Final = "postingengine-reads"
"""The response header with which a router accepts that stream."""
SHARES_CONNECTIONS: Final = "2"
"""The value of `READS_KEY` if the router also accepts frames on its binary transport connections for posts."""
HEARTBEAT: Final = bytes(4)
"""A frame without results, which a leader sends while a client's reads are slow."""
BATCH_SCALE_KEY: Final = "postingengine-batch-scale"
"""The response header with the factor by which a client multiplies its frame size and its limit on concurrent reads.

The factor grows with the number of groups, because each group pays the fixed cost of a batch for its share of it.
"""
READS_MAGIC: Final = b"PE-READ1"
"""The start of the greeting with which a client opens that stream on the binary transport."""
READ_PATHS: Final = (
    *(SERVICE + name for name in ("GetAccounts", "GetTransfers", "GetTransferBalances", "GetBalanceAt")),
    *(SERVICE + name for name in ("ListTransfers", "ListEntries", "ListAccounts", "GetTransferHistory", "GetChain")),
    SERVICE + "ListAccountChanges",
)
"""The methods that frames can carry. The index is the number on the wire, so only append to this tuple."""
METHOD_NUMBERS: Final = {path: number for number, path in enumerate(READ_PATHS)}
FRAME_READS_MAX: Final = 120
REQUEST_BYTES_MAX: Final = 1024
"""A larger request is sent as a separate call. With this limit, a full frame fits on every transport."""
RESULTS_BYTES_MAX: Final = 900 << 10
"""Maximum total size of the results in one frame."""
RESULT_BYTES_MAX: Final = 16 << 20
"""Maximum size of one result, as for a gRPC message. A read with a larger response is declined."""
CONTINUED: Final = 1 << 62
FAILED: Final = 1 << 63
TIMEOUT_MS_MAX: Final = 3_600_000

_REQUEST_HEADER: Final = struct.Struct("<BQI")
_COUNT: Final = struct.Struct("<I")
_SINGLE_REQUEST: Final = struct.Struct("<BQIII")
_SINGLE_RESULT: Final = struct.Struct("<IQI")
"""The header and columns of a frame with one read, which is the usual frame of a service that has many processes."""


class RequestFrame(NamedTuple):
    """A decoded frame of reads of one method."""

    method: int
    first_number: int
    timeouts_ms: Sequence[int]
    requests: list[bytes]


def encode_requests(method: int, first_number: int, timeouts_s: Sequence[float], requests: Sequence[bytes]) -> bytes:
    """Return a request frame."""
    if len(requests) == 1:
        timeout_ms = int(min(max(timeouts_s[0] * 1000, 0), TIMEOUT_MS_MAX))
        return _SINGLE_REQUEST.pack(method, first_number, 1, timeout_ms, len(requests[0])) + requests[0]
    timeouts_ms = [int(min(seconds * 1000, TIMEOUT_MS_MAX)) if seconds > 0 else 0 for seconds in timeouts_s]
    columns = struct.pack(f"<{2 * len(requests)}I", *timeouts_ms, *map(len, requests))
    return b"".join((_REQUEST_HEADER.pack(method, first_number, len(requests)), columns, *requests))


def decode_requests(frame: bytes) -> RequestFrame:
    """Decode a request frame. Raises ValueError if it is malformed or exceeds a limit."""
    if 0 <= (size := len(frame) - _SINGLE_REQUEST.size) <= REQUEST_BYTES_MAX:
        method, first_number, count, timeout_ms, first_size = _SINGLE_REQUEST.unpack_from(frame)
        if count == 1 and first_size == size and first_number < CONTINUED:
            return RequestFrame(method, first_number, (timeout_ms,), [frame[_SINGLE_REQUEST.size :]])
    try:
        method, first_number, count = _REQUEST_HEADER.unpack_from(frame)
        if not 0 < count <= FRAME_READS_MAX or first_number + count > CONTINUED:
            raise ValueError(
                f"a frame of reads must have 1 to {FRAME_READS_MAX} reads, with request numbers below 2^62; got {count}"
            )
        columns = struct.unpack_from(f"<{2 * count}I", frame, _REQUEST_HEADER.size)
    except struct.error:
        raise ValueError(f"a frame of reads is truncated: its {len(frame)} bytes are shorter than its header") from None
    if (size := max(columns[count:])) > REQUEST_BYTES_MAX:
        raise ValueError(f"a read request in a frame must have at most {REQUEST_BYTES_MAX} bytes; got {size}")
    requests = _split(frame, _REQUEST_HEADER.size + 8 * count, columns[count:])
    return RequestFrame(method, first_number, columns[:count], requests)


def encode_results(numbers: Sequence[int], results: Sequence[bytes]) -> bytes:
    """Return a result frame."""
    if (count := len(numbers)) == 1:
        return _SINGLE_RESULT.pack(1, numbers[0], len(results[0])) + results[0]
    return b"".join((struct.pack(f"<I{count}Q{count}I", count, *numbers, *map(len, results)), *results))


def count_results(frame: bytes) -> int:
    """Return the number of reads that a result frame completes. The frame must not be empty."""
    count, first_number = struct.unpack_from("<IQ", frame)
    return 0 if first_number & CONTINUED else int(count)


class ResultDecoder:
    """Decodes consecutive result frames, and joins the pieces of large results."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []

    def decode(self, frame: bytes) -> list[tuple[int, bytes]]:
        """Return the results that this frame completes. Raises ValueError if the frame is malformed."""
        results = decode_results(frame)
        if results and results[0][0] & CONTINUED:
            self._pieces.append(results[0][1])
            if sum(map(len, self._pieces)) > RESULT_BYTES_MAX:
                raise ValueError(
                    f"the result of a read exceeds the limit of {RESULT_BYTES_MAX} bytes: request fewer items"
                )
            return []
        if results and self._pieces:
            results[0], self._pieces = (results[0][0], b"".join((*self._pieces, results[0][1]))), []
        return results


def decode_results(frame: bytes) -> list[tuple[int, bytes]]:
    """Return the number and the result of each read in a frame. Raises ValueError if the frame is malformed."""
    if (size := len(frame) - _SINGLE_RESULT.size) >= 0:
        count, number, first_size = _SINGLE_RESULT.unpack_from(frame)
        if count == 1 and first_size == size:
            return [(number, frame[_SINGLE_RESULT.size :])]
    try:
        (count,) = _COUNT.unpack_from(frame)
        columns = struct.unpack_from(f"<{count}Q{count}I", frame, _COUNT.size)
    except struct.error:
        raise ValueError(f"a frame of reads is truncated: its {len(frame)} bytes are shorter than its header") from None
    return list(zip(columns[:count], _split(frame, _COUNT.size + 12 * count, columns[count:]), strict=True))


def _split(frame: bytes, offset: int, sizes: Sequence[int]) -> list[bytes]:
    if offset + sum(sizes) != len(frame):
        raise ValueError(f"a frame of reads has {len(frame)} bytes, but its header announces {offset + sum(sizes)}")
    return [frame[start:end] for start, end in pairwise(accumulate(sizes, initial=offset))]
