"""Delivers the events of a completion queue of grpcio's core on the event loop.

The core keeps HTTP/2, TLS, deadlines and flow control, and reports each finished operation as an event. `grpc.aio`
passes every event through a thread, a future and a task, which costs several times as much as the core does. Here the
event loop takes the events itself. A thread waits for the first event only while the queue is empty.

`grpc._cython.cygrpc` is private, so pyproject.toml pins the minor version of grpcio.
"""

import asyncio
import importlib
import threading
from typing import Any, Final

CORE: Final[Any] = importlib.import_module("grpc._cython.cygrpc")
EVENTS_PER_PASS_MAX: Final = 512
"""The event loop runs its other callbacks after this many events."""
_SHUTDOWN: Final = CORE.CompletionType.queue_shutdown


class Completions:
    """A completion queue whose tags are functions that take their event. Use it only on the event loop."""

    def __init__(self) -> None:
        self.queue, self._loop = CORE.CompletionQueue(), asyncio.get_running_loop()
        self._is_empty, self._closed = threading.Lock(), self._loop.create_future()
        self._is_empty.acquire()

    def start(self) -> None:
        """Start delivering events."""
        threading.Thread(target=self._wait_for_events, name="grpc-events", daemon=True).start()

    async def close(self) -> None:
        """Deliver the remaining events. No operation may start afterwards, because the core would end the process."""
        self.queue.shutdown()
        await self._closed

    def _wait_for_events(self) -> None:
        while not (self._closed.done() or self._loop.is_closed()):
            self._loop.call_soon_threadsafe(self._deliver, self.queue.poll())
            self._is_empty.acquire()

    def _deliver(self, event: Any) -> None:
        poll = self.queue.poll
        for _ in range(EVENTS_PER_PASS_MAX):
            if (tag := event.tag) is None:
                if event.completion_type == _SHUTDOWN and not self._closed.done():
                    self._closed.set_result(None)
                self._is_empty.release()
                return
            try:
                tag(event)
            except Exception as error:
                self._loop.call_exception_handler({"message": "a gRPC event was not handled", "exception": error})
            event = poll(0)
        self._loop.call_soon(self._deliver, event)
