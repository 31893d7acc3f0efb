"""Support for gevent and eventlet, which replace threads with greenlets in gunicorn and Celery workers.

Apart from gRPC, the client is plain Python, so its event loop runs in a greenlet and yields like any other. gRPC's
asyncio poller blocks in C code and would stall every greenlet, so it is given a native thread.

asyncio sees all greenlets as one thread, which can run only one loop. All clients therefore share a loop, and that loop
is marked as not running while it waits. Otherwise Django would refuse database access in every greenlet, and
`asyncio.run` would refuse to start.
"""

import _thread
import asyncio
import importlib
import os
import selectors
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache
from types import ModuleType
from typing import Any, Final

import grpc

from postingengine.certificates import TokenPlugin
from postingengine.common import real_time
from postingengine.common.faults import ErrorStatus
from postingengine.faults import Unavailable

THREAD_NAME: Final = "posting-engine-client"
_PATCH_LOCK: Final = threading.RLock()
_GREENLETS_UNSUPPORTED: Final = ErrorStatus(
    grpc.StatusCode.UNAVAILABLE,
    "this process uses gevent or eventlet greenlets, which this version of grpcio does not support:"
    " use another worker class, such as gunicorn's gthread, or grpcio 1.85 to 1.86",
    "GREENLETS",
    "no",
)


class _NativeThreading:
    """The original thread and lock primitives, from before monkey patching."""

    def __init__(self, start: Callable[..., Any], lock: Callable[[], Any]) -> None:
        self.start, self.lock = start, lock


def _find_native_threading() -> _NativeThreading | None:
    """Return the original threading primitives, or None if `threading` has not been patched."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return _NativeThreading(
            *(gevent.get_original("_thread", name) for name in ("start_new_thread", "allocate_lock"))
        )
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        original = eventlet.original("_thread")
        return _NativeThreading(original.start_new_thread, original.allocate_lock)
    return None


class _NativeThread:
    """A native thread with the part of the `threading.Thread` interface that gRPC uses."""

    running = 0

    def __init__(self, native: _NativeThreading, target: Callable[[], None]) -> None:
        self._start, self._target, self._ended = native.start, target, native.lock()

    def start(self) -> None:
        self._ended.acquire()
        _NativeThread.running += 1
        self._start(self._run, ())

    def _run(self) -> None:
        try:
            self._target()
        finally:
            _NativeThread.running -= 1
            self._ended.release()

    def join(self, timeout: float | None = None) -> None:
        if self._ended.acquire(True, -1 if timeout is None else timeout):
            self._ended.release()


def shared_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that all clients share under gevent or eventlet, or None if `threading` is not patched."""
    if _find_native_threading() is None:
        return None
    loop_runner = _shared_loop_by_pid(os.getpid())
    loop_runner.start()
    return loop_runner.loop


class _SharedLoop:
    """An event loop that runs in a greenlet and is invisible to other greenlets."""

    def __init__(self, pid: int) -> None:
        selector: Any = selectors.DefaultSelector()
        self._select, selector.select = selector.select, self._wait
        self.loop, self._pid, self._is_started = asyncio.SelectorEventLoop(selector), pid, False
        real_time.use_real_clock(self.loop)
        self._outer_loop: asyncio.AbstractEventLoop | None = None
        """The event loop that asyncio reports as running to the other greenlets.

        It is restored whenever the shared loop waits for I/O.
        """

    def start(self) -> None:
        if not self._is_started:
            self._is_started = True  # Set first, because starting the thread yields to other greenlets.
            threading.Thread(target=self._run, name=THREAD_NAME, daemon=True).start()

    def _run(self) -> None:
        self._outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        self.loop.run_forever()

    def _wait(self, timeout: float | None = None) -> Any:
        asyncio._set_running_loop(self._outer_loop)
        ready_events = self._select(timeout)
        if os.getpid() != self._pid:  # Greenlets survive a fork, and this one would steal its parent's wake-ups.
            threading.Event().wait()
        self._outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self.loop)
        return ready_events


_shared_loop_by_pid: Final = cache(_SharedLoop)


class _TokenDispatcher:
    """Runs the functions that supply bearer tokens in greenlets of the application's thread.

    gRPC starts a `threading.Thread` for each token from one of its own native threads. After monkey patching, that
    creates a greenlet in a thread that never runs its greenlet scheduler again, so a token function that waits never
    resumes.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, fallback: Callable[[Any, Any], None]) -> None:
        """Create a dispatcher for the shared event loop.

        `fallback` starts the gRPC credential plugins of other libraries, whose behavior must not change.
        """
        self._loop, self.fallback = loop, fallback

    def __call__(self, plugin: Any, arguments: tuple[Any, ...]) -> None:
        if isinstance(getattr(plugin, "_metadata_plugin", None), TokenPlugin):
            context = copy_context()

            def start_greenlet() -> None:
                # The patched function creates a greenlet, and unlike `Thread.start` it does not block the loop.
                _thread.start_new_thread(lambda: context.run(plugin, *arguments), ())

            self._loop.call_soon_threadsafe(start_greenlet)
        else:
            self.fallback(plugin, arguments)


def dispatch_tokens_to_greenlets() -> None:
    """Make gRPC run the functions that supply bearer tokens in greenlets.

    Does nothing unless gevent or eventlet has patched `threading`.
    """
    loop = shared_loop()
    if loop is None:
        return
    cygrpc: Any = importlib.import_module("grpc._cython.cygrpc")
    current_callback = cygrpc.async_callback_func
    fallback = current_callback.fallback if isinstance(current_callback, _TokenDispatcher) else current_callback
    cygrpc.set_async_callback_func(_TokenDispatcher(loop, fallback))


def is_polling() -> bool:
    """Return whether a native gRPC poller thread is running."""
    return _NativeThread.running > 0


@contextmanager
def native_threads() -> Iterator[None]:
    """Make gRPC start native threads during the block. Raise `Unavailable` if this grpcio does not allow that."""
    native = _find_native_threading()
    if native is None:
        yield
        return
    with _PATCH_LOCK:
        cygrpc: Any = importlib.import_module("grpc._cython.cygrpc")
        module = getattr(cygrpc, "threading", None)
        if not isinstance(module, ModuleType):
            raise Unavailable(_GREENLETS_UNSUPPORTED, outcome_unknown=False, attempts=0)
        patched_module = ModuleType(module.__name__)
        vars(patched_module).update(vars(module), Thread=lambda target, **_: _NativeThread(native, target))
        cygrpc.threading = patched_module
        try:
            yield
        finally:
            cygrpc.threading = module
