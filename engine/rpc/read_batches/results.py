"""Collects the results of reads into frames (`postingengine.common.read_frames`)."""

import asyncio
from collections.abc import Callable
from typing import Final

from engine.rpc.faults import Reason, fault_to_status, refused
from engine.rpc.read_batches.queue import ReadResult
from postingengine.common.read_frames import CONTINUED, FAILED, RESULT_BYTES_MAX, RESULTS_BYTES_MAX, encode_results

DECLINED: Final = refused(Reason.ROUTER_REQUIRED, "this group cannot finish the read alone: send it to a router")
"""The result of a read that its sender must repeat in another way. It travels as an empty status."""


class ResultWriter:
    """Sends the results that become ready in one event loop iteration as one frame."""

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send, self._loop = send, asyncio.get_running_loop()
        self._numbers, self._results, self._size_bytes = list[int](), list[bytes](), 0

    def add(self, number: int, result: ReadResult, *, is_last: bool = False) -> None:
        """Add the result of a read. With `is_last`, the frame leaves at once, because no other result can join it."""
        if not isinstance(result, bytes):
            number, result = number | FAILED, b"" if result is DECLINED else fault_to_status(result).SerializeToString()
        if self._size_bytes + len(result) > RESULTS_BYTES_MAX:
            self.flush()
            if len(result) > RESULT_BYTES_MAX:
                number, result = number | FAILED, b""
            last_start = max(len(result) - 1, 0) // RESULTS_BYTES_MAX * RESULTS_BYTES_MAX
            for start in range(0, last_start, RESULTS_BYTES_MAX):
                self._send(encode_results((number | CONTINUED,), (result[start : start + RESULTS_BYTES_MAX],)))
            result = result[last_start:]
        if not (self._numbers or is_last):
            self._loop.call_soon(self.flush)
        self._numbers.append(number)
        self._results.append(result)
        self._size_bytes += len(result)
        if is_last:
            self.flush()

    def flush(self) -> None:
        """Send the collected results now."""
        if self._numbers:
            self._send(self.take_frame())

    def take_frame(self) -> bytes:
        """Return the collected results as a frame, instead of sending them."""
        frame = encode_results(self._numbers, self._results)
        self._numbers, self._results, self._size_bytes = [], [], 0
        return frame
