"""Runs a fake posting service on a separate event loop, for tests of blocking clients."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from unittest import mock

from postingengine.sending import direct
from tests.support.clients.fakes import FakePosting, ServingStreams
from tests.support.servers.stalling_proxy import SilentProxy

WAIT_S_MAX = 30.0


class Served:
    """A fake streaming posting service behind a proxy, served by an event loop on a background thread."""

    def __init__(self, tells: tuple[tuple[str, str], ...] = ()) -> None:
        self.fake = FakePosting()
        self._tells = tells
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        # On a busy machine, this server must not be mistaken for a proxy that holds the stream's headers.
        self._long_header_wait = mock.patch.object(direct, "HEADERS_WAIT_S_MAX", WAIT_S_MAX)

    def __enter__(self) -> Served:
        self._long_header_wait.start()
        self._thread.start()
        self.run(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        self.run(self._stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(WAIT_S_MAX)
        self._loop.close()
        self._long_header_wait.stop()

    def run(self, coroutine: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(WAIT_S_MAX)

    def call(self, act: Callable[[], None]) -> None:
        """Call a function on the event loop's thread and wait for it to finish."""

        async def acted() -> None:
            act()

        self.run(acted())

    async def _start(self) -> None:
        self.server = await ServingStreams(self.fake, tells=self._tells).__aenter__()
        self.proxy = await SilentProxy(self.server.address).__aenter__()
        self.address = self.proxy.address

    async def _stop(self) -> None:
        await self.proxy.__aexit__()
        await self.server.__aexit__()


def until(met: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not met():
        assert time.monotonic() < deadline_s
        time.sleep(0.002)
