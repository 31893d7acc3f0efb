"""Tests which replicas may pin their event loop to a CPU."""

import pytest

from engine.replication.raft.cpu_pinning import SWITCH_VARIABLE
from engine.service.group_log import build_pinner


@pytest.mark.parametrize(
    ("third_host", "switch", "may_pin"), [("::1", "", True), ("node-3.example", "", False), ("::1", "off", False)]
)
def test_only_a_group_on_one_machine_is_pinned(monkeypatch, third_host, switch, may_pin):
    monkeypatch.setenv(SWITCH_VARIABLE, switch)
    addresses = [(host, 7000) for host in ("127.0.0.1", "localhost", third_host)]
    assert (build_pinner(0, addresses) is not None) == may_pin
