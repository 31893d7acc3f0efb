"""Tests that a replica without a quorum logs which peers it is waiting for."""

import logging
from typing import Any

import pytest

from engine.replication.interface import LogStatus, ReplicaStatus, Role
from engine.replication.transport.transport import PeerAddress
from engine.service.health_monitors import QuorumMonitor

ADDRESSES = {name: PeerAddress(f"host-{name}", 7101) for name in "abc"}
NEVER = 1e9


class Group:
    """What replica a knows of its group, second by second."""

    def __init__(self) -> None:
        self.now_s, self.leader, self.silent_s = 0.0, "", {"b": NEVER, "c": NEVER}
        log: Any = self
        self.watch = QuorumMonitor(log, 0, ADDRESSES, lambda: self.now_s)

    def status(self) -> LogStatus:
        heard = {"a": 0.0, **self.silent_s}
        peers = tuple(ReplicaStatus(name, Role.FOLLOWER, 0, silent_s) for name, silent_s in heard.items())
        return LogStatus("a", Role.CANDIDATE, self.leader or None, 1, 1, 0, 0, 0, 0, 0, peers)

    def pass_(self, seconds: int) -> None:
        for _ in range(10 * seconds):
            self.now_s += 0.1
            self.watch.check()


def test_leaderless_replica_logs_missing_peers_once_and_then_the_new_leader(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    group = Group()
    group.pass_(10)
    group.silent_s["b"] = 0.0
    group.pass_(10)
    group.leader = "b"
    group.pass_(10)
    both, one, led = (record.getMessage() for record in caplog.records)
    needs = "group 0 has no leader: 2 of its 3 replicas must be up, and this replica is waiting for"
    assert both.startswith(f"{needs} replica b at host-b:7101 and replica c at host-c:7101: start the replicas")
    assert one.startswith(f"{needs} replica c at host-c:7101: start")
    assert led == "group 0 is led by replica b"


def test_brief_election_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    group = Group()
    group.pass_(1)
    group.leader = "a"
    group.pass_(10)
    assert not caplog.records
