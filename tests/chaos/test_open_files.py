"""Tests that no cluster process crashes when more callers connect than the open-file limit allows."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from postingengine import Account, Client, new_id
from tests.support.clusters.supervised_cluster import Up

pytestmark = pytest.mark.long

OPEN_FILES = 300
LIMITED = ("sh", "-c", f'ulimit -n {OPEN_FILES}; exec "$@"', "sh")


def test_excess_connections_do_not_exhaust_file_descriptors(tmp_path: Path) -> None:
    up = Up(tmp_path, *LIMITED)
    try:
        state = up.state()
        processes = state["nodes"] + state["routers"]
        alice, bob = new_id(), new_id()
        with Client(state["router"], timeout_s=60) as client, ExitStack() as callers:
            assert len(client.create_accounts([Account(alice, 1), Account(bob, 1)]).results()) == 2
            for one in processes:
                host, port = one["address"].rsplit(":", 1)
                for _ in range(OPEN_FILES + 50):
                    callers.enter_context(socket.create_connection((host, int(port)), timeout=10))
            assert client.post(alice, bob, 1, ledger=1).posted
            for one in processes:
                assert len(list(Path(f"/proc/{one['pid']}/fd").iterdir())) < OPEN_FILES - 20
                log = (up.folder / "c" / "logs" / f"{one['name']}.log").read_text()
                assert "at most 150 callers" in log and "Too many open files" not in log
        assert up.state()["nodes"] == state["nodes"], up.output.read_text()
    finally:
        up.process.terminate()
        up.process.wait(60)
