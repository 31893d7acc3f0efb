"""Tests that the Raft settings of cluster.yml are validated and reach the log."""

from unittest.mock import Mock

import msgspec
import pytest

from engine.config import parse_config
from engine.exit_codes import EngineStopped
from engine.replication.wal.disk import Disk
from engine.service.group_log import make_log
from engine.service.replica_identity import ReplicaIdentity


def parse(folder, leader_priority, election_timeout_ms):
    replicas = [
        {"id": name, "peer": f"127.0.0.1:{7000 + number}", "grpc": f"127.0.0.1:{7100 + number}", "folder": name}
        for number, name in enumerate("abc")
    ]
    replicas[0]["leader_priority"] = leader_priority
    document = {
        "cluster_id": "ab" * 16,
        "hash_seed": 12345678901234567,
        "ledgers": [{"ledger": 1, "code": "EUR", "scale": 2}],
        "groups": [{"group": 0, "replicas": replicas}],
        "routers": [{"grpc": "127.0.0.1:7200"}],
        "limits": {"election_timeout_ms": election_timeout_ms},
    }
    return parse_config(msgspec.yaml.encode(document), folder=folder)


def test_raft_gets_the_configured_leader_priority_and_timeouts_scaled_to_the_election_timeout(tmp_path):
    config = parse(tmp_path, 7, 700)
    identity = ReplicaIdentity(config, 0, config.groups[0].replicas[0])
    settings = make_log(identity, Mock(path=tmp_path), Mock(), pytest.fail, Disk(), Mock())._settings
    assert settings.leader_priority == 7
    assert (settings.election_s_min, settings.election_s_max) == pytest.approx((0.7, 1.4))
    assert (settings.leader_fallback_s, settings.transfer_s_max) == pytest.approx((2.8, 2.8))


@pytest.mark.parametrize(
    ("leader_priority", "election_timeout_ms", "problem"),
    [(-1, 150, "0 to 1000"), (1001, 150, "0 to 1000"), (0, 149, "at least 150"), (0, 5001, "at most 5000")],
)
def test_out_of_range_leader_priority_or_election_timeout_is_rejected_with_its_limit(
    tmp_path, leader_priority, election_timeout_ms, problem
):
    with pytest.raises(EngineStopped, match=problem):
        parse(tmp_path, leader_priority, election_timeout_ms)
