"""Tests that a router shares its ports with a successor process, and only after it is asked to."""

import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from engine.config import RouterConfig, SecurityConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.tls_listener import bind_sockets
from router import hot_restart
from router.hot_restart import Predecessor, find_listening_sockets, share_ports
from router.server import run_router
from tests.support.clusters.running_cluster import two_groups
from tests.support.ports import free_address

END_S_MAX = 60
SLEEPS = "import time; print(flush=True); time.sleep(600)"


@contextmanager
def sleeping(*words: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", SLEEPS, *words], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process
        finally:
            process.kill()


async def test_new_router_can_bind_the_old_routers_port_only_after_sharing_is_enabled() -> None:
    address = split_address(free_address())
    (own,) = await bind_sockets(*address)
    with own:
        with pytest.raises(OSError, match="in use"):
            await bind_sockets(*address, joins=True)
        assert own.fileno() in find_listening_sockets()
        share_ports([own.fileno()])
        (other,) = await bind_sockets(*address, joins=True)
        other.close()
        with pytest.raises(OSError, match="in use"):
            await bind_sockets(*address)


def takers(address: tuple[str, int], *listeners: socket.socket) -> set[socket.socket]:
    """Return the listeners to which connections come."""
    found = set()
    for _ in range(40):
        with socket.create_connection(address):
            (one,), _, _ = select.select(listeners, [], [], END_S_MAX)
            one.accept()[0].close()
            found.add(one)
    return found


async def test_new_connections_go_only_to_the_new_router_after_a_hot_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would be reset."""
    monkeypatch.setattr(hot_restart, "ACCEPT_GRACE_S", 0)
    monkeypatch.setattr(Predecessor, "_send_signal", lambda *_: None)
    named = free_address()
    address = split_address(named)
    (before,) = await bind_sockets(*address)
    for has_followed in (False, True, True):
        share_ports([before.fileno()])
        with monkeypatch.context() as probing:
            probing.setattr(socket.socket, "listen", lambda *_: pytest.fail("who looks whether it may, listens"))
            assert await hot_restart._can_share_port(named)
        (after,) = await bind_sockets(*address, joins=True)
        assert not has_followed or takers(address, before, after) == {before}
        with sleeping("router") as process:
            await Predecessor(process.pid).take_over([after.fileno()])
        assert takers(address, before, after) == {after}
        before.close()
        before = after
        assert takers(address, after) == {after}
    before.close()


async def test_port_is_not_shareable_before_its_owner_enables_sharing() -> None:
    address = free_address()
    (own,) = await bind_sockets(*split_address(address))
    with own:
        assert not await hot_restart._can_share_port(address)


async def test_old_router_without_hot_restart_support_is_terminated_before_the_takeover() -> None:
    with sleeping("router") as before:
        assert not await Predecessor(before.pid).request_port_sharing(RouterConfig(grpc=free_address()), END_S_MAX)
        assert before.wait(END_S_MAX) == -signal.SIGTERM


async def test_successor_with_a_missing_certificate_leaves_the_old_router_running(tmp_path: Path) -> None:
    config = msgspec.structs.replace(two_groups(tmp_path), security=SecurityConfig(folder=str(tmp_path)))
    with sleeping("router") as before:
        with pytest.raises(EngineStopped, match="cannot be read"):
            await run_router(config, config.routers[0], before.pid)
        assert before.poll() is None


async def test_hot_restart_succeeds_if_the_old_router_has_already_exited() -> None:
    with sleeping("router") as before:
        before.kill()
        before.wait()
        predecessor = Predecessor(before.pid)
        assert not await predecessor.request_port_sharing(RouterConfig(grpc=free_address()), END_S_MAX)
        await predecessor.take_over([])


def test_takeover_refuses_a_pid_that_is_not_a_router() -> None:
    with sleeping() as other:
        with pytest.raises(EngineStopped, match="is not a router") as refused:
            Predecessor(other.pid)
        assert refused.value.code is ExitCode.USAGE
        assert other.poll() is None
