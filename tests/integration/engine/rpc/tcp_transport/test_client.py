"""Tests how the pool of connections to replicas handles a connection attempt that times out."""

import asyncio
from unittest.mock import Mock

from engine.rpc.tcp_transport.client import ReplicaConnectionPool
from engine.rpc.tcp_transport.frames import STEP


async def test_connection_pool_discards_a_connection_whose_dial_timed_out_after_the_handshake(monkeypatch):
    has_timed_out = asyncio.Event()

    async def dial(connection, *_):
        """Act like uvloop, which closes the socket of a cancelled attempt without calling `connection_lost`."""
        connection.connection_made(Mock(get_extra_info=lambda _: None))
        connection.on_greeting()
        has_timed_out.set()
        raise TimeoutError

    monkeypatch.setattr("engine.rpc.sockets.dial", dial)
    pool = ReplicaConnectionPool(b"greeting", {"replica": "127.0.0.1:1"})
    pool.get_ready_connection("replica", STEP)
    await has_timed_out.wait()
    assert pool.get_ready_connection("replica", STEP) is None
    await pool.close()
