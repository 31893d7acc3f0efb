"""Collects the results of reads into frames (`postingengine.read_frames`)."""

import asyncio
from collections.abc import Callable

from engine.rpc.faults import fault_to_status
from engine.rpc.reads.queue import ReadResult
from postingengine.read_frames import CONTINUED, FAILED, RESULT_BYTES_MAX, RESULTS_BYTES_MAX, encode_results


class ResultWriter:
    """Sends the results that become ready in one event loop iteration as one frame."""

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send, self._loop = send, asyncio.get_running_loop()
        self._numbers, self._results, self._size_bytes = list[int](), list[bytes](), 0

    def add(self, number: int, result: ReadResult | None) -> None:
        """Add the result of a read. None declines the read, so that its sender repeats it as a separate call."""
        if not isinstance(result, bytes):
            number, result = number | FAILED, b"" if result is None else fault_to_status(result).SerializeToString()
        if self._size_bytes + len(result) > RESULTS_BYTES_MAX:
            self.flush()
            if len(result) > RESULT_BYTES_MAX:
                number, result = number | FAILED, b""
            last_start = max(len(result) - 1, 0) // RESULTS_BYTES_MAX * RESULTS_BYTES_MAX
            for start in range(0, last_start, RESULTS_BYTES_MAX):
                self._send(encode_results((number | CONTINUED,), (result[start : start + RESULTS_BYTES_MAX],)))
            result = result[last_start:]
        if not self._numbers:
            self._loop.call_soon(self.flush)
        self._numbers.append(number)
        self._results.append(result)
        self._size_bytes += len(result)

    def flush(self) -> None:
        """Send the collected results now."""
        if self._numbers:
            self._send(self.take_frame())

    def take_frame(self) -> bytes:
        """Return the collected results as a frame, instead of sending them."""
        frame = encode_results(self._numbers, self._results)
        self._numbers, self._results, self._size_bytes = [], [], 0
        return frame
