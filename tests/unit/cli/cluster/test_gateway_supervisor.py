"""Tests the checks that `up --http` makes before it starts any process."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from cli.cluster.gateway_supervisor import GatewaySupervisor, may_be_listening
from engine.config import split_address
from engine.exit_codes import EngineStopped, ExitCode
from tests.support.clusters.running_cluster import two_groups


def test_the_gateway_cannot_take_the_port_of_a_replica(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    address = config.groups[1].replicas[0].peer
    with pytest.raises(EngineStopped, match=f"cluster.yml gives {address} to a router or replica") as refusal:
        GatewaySupervisor(config, tmp_path / "cluster.yml", tmp_path, print, {}, split_address(address)[1])
    assert refusal.value.code is ExitCode.ADDRESS_IN_USE


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the owner of a socket")
def test_listener_of_another_process_does_not_count_for_the_gateway() -> None:
    with socket.create_server(("127.0.0.1", 0)), subprocess.Popen(["cat"], stdin=subprocess.PIPE) as gateway:
        assert (may_be_listening(os.getpid()), may_be_listening(gateway.pid)) == (True, False)
