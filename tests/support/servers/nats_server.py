"""A real NATS server with JetStream, for tests."""

import asyncio
import json
import shutil
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import nats
import pytest
from nats.js.api import StreamConfig

from tests.support.ports import free_port

START_S_MAX: Final = 30.0


class NatsServer:
    """A NATS server process with JetStream, and helpers to configure and read its streams."""

    def __init__(self, folder: Path) -> None:
        """Prepare the server, or skip the test if nats-server is not installed."""
        program = shutil.which("nats-server")
        if program is None:
            pytest.skip("nats-server is not installed: Debian's package has its name")
        self.program, self.folder, self.port = program, folder, free_port()
        self.url = f"nats://127.0.0.1:{self.port}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        where = ["-a", "127.0.0.1", "-p", str(self.port), "-js", "-sd", str(self.folder)]
        self._process = subprocess.Popen([self.program, *where, "-l", str(self.folder / "log.txt")])
        until_s = time.monotonic() + START_S_MAX
        while True:
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return
            assert time.monotonic() < until_s, (self.folder / "log.txt").read_text()
            time.sleep(0.01)

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(START_S_MAX)
            self._process = None

    def crash(self) -> None:
        """Kill the server with SIGKILL. A later `start` resumes from its stored data."""
        assert self._process is not None
        self._process.kill()
        self._process.wait(START_S_MAX)

    def add(self, name: str, **settings: Any) -> None:
        """Create or update a stream. Its subjects default to those under the stream's name."""

        async def ask() -> None:
            connection = await self._connected()
            stream, config = connection.jetstream(), StreamConfig(name=name, **{"subjects": [f"{name}.>"], **settings})
            names = [one.config.name for one in await stream.streams_info()]
            await (stream.update_stream(config) if name in names else stream.add_stream(config))
            await connection.close()

        asyncio.run(ask())

    def told(self, name: str) -> list[tuple[str, dict[str, Any]]]:
        """Return the subject and the decoded event of each message in a stream."""

        async def ask() -> list[tuple[str, dict[str, Any]]]:
            connection = await self._connected()
            stream = connection.jetstream()
            state = (await stream.stream_info(name)).state
            found = [await stream.get_msg(name, number) for number in range(1, state.last_seq + 1)]
            await connection.close()
            return [(str(one.subject), json.loads(one.data or b"")) for one in found]

        return asyncio.run(ask())

    async def _connected(self) -> nats.NATS:
        until_s = time.monotonic() + START_S_MAX
        while True:
            try:
                return await nats.connect(self.url, allow_reconnect=False)
            except OSError, nats.errors.Error:
                assert time.monotonic() < until_s, (self.folder / "log.txt").read_text()
                await asyncio.sleep(0.05)
