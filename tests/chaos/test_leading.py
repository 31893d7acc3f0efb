"""Tests that an operator can choose the leader, and that a replica with a full disk does not lead if another
has space.
"""

import json
import time

import msgspec
import pytest

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from postingengine.v1.admin_service_pb2 import TransferLeadershipRequest
from tests.support.processes.cluster import Cluster, run

pytestmark = pytest.mark.long

WAIT_S = "60"


def test_replica_with_a_full_disk_does_not_lead_if_another_has_space(cluster: Cluster) -> None:
    server = ("--server", cluster.router, "--deadline", WAIT_S)
    for name in ("name:a", "name:b"):
        assert run("accounts", "create", name, "--ledger", "EUR", *server).returncode == 0
    cluster.leader()
    assert cluster.stop("a") == [0], cluster.outputs()
    limits = {**cluster.config.get("limits", {}), "disk_free_bytes_min": 1 << 60}
    config = cluster.folder / "full.yml"
    config.write_bytes(msgspec.yaml.encode({**cluster.config, "limits": limits}))
    cluster.start_alone("a", "node", "--group", "0", "--replica", "a", config=config)
    cluster.leader()
    cluster.until_level()
    assert "the disk of" in cluster.described()["a"]["shortage"]

    with (
        Server(cluster.router, float(WAIT_S)) as router,
        pytest.raises(EngineStopped, match="cannot become the leader"),
    ):
        deadline_s = time.monotonic() + float(WAIT_S)
        while time.monotonic() < deadline_s:  # The leader learns of the full disk a moment after `describe` shows it.
            router.call(router.admin.TransferLeadership, TransferLeadershipRequest(replica="a"))
            time.sleep(0.2)
    posted = run("post", "name:a", "name:b", "1.00", *server)
    assert posted.returncode == 0, posted.stderr + cluster.outputs()
    assert cluster.leader() != "a"
    assert "the disk of" in run("describe", *server).stdout


def test_leadership_transfer_to_a_down_replica_is_refused(cluster: Cluster) -> None:
    leader = cluster.leader()
    down = next(name for name in cluster.replicas if name != leader)
    cluster.kill(down)
    refused = run("lead", down, "--server", cluster.router, "--deadline", "3600")
    assert refused.returncode == ExitCode.REFUSED
    assert f"replica {down} of group 0 did not take over" in refused.stderr
    described = json.loads(run("describe", "--server", cluster.router, "--json").stdout)
    assert described["groups"][0]["leader"] == leader
