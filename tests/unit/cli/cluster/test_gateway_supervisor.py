"""Tests the checks that `up --http` makes before it starts any process."""

from pathlib import Path

import pytest

from cli.cluster.gateway_supervisor import GatewaySupervisor
from engine.config import split_address
from engine.exit_codes import EngineStopped, ExitCode
from tests.support.clusters.running_cluster import two_groups


def test_the_gateway_cannot_take_the_port_of_a_replica(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    address = config.groups[1].replicas[0].peer
    with pytest.raises(EngineStopped, match=f"cluster.yml gives {address} to a router or replica") as refusal:
        GatewaySupervisor(config, tmp_path / "cluster.yml", tmp_path, print, {}, split_address(address)[1])
    assert refusal.value.code is ExitCode.ADDRESS_IN_USE
