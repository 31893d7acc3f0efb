"""Tests real clusters whose machines resume after a pause, so that all wall clocks step forward."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from chaos.fault_injection.bad_machine import FaultyMachine, MachineFaults, compile_fault_library
from postingengine import Account, Client, new_id
from tests.support.processes.cluster import Cluster, run, started

pytestmark = [pytest.mark.long, pytest.mark.money]

PAUSE_NS = 8 * 3600 * 10**9
WAIT_S_MAX = 120


class PausedCluster(Cluster):
    """A cluster whose nodes are new programs, because the library that shifts their clocks must be preloaded."""

    def start_process(self, name, arguments, environment):
        return started(arguments, self.folder / f"{name}.txt", environment)


def poll() -> Iterator[None]:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while time.monotonic() < deadline_s:
        yield
        time.sleep(0.2)
    pytest.fail("the cluster did not reach the expected state")


@pytest.mark.parametrize("is_on_one_machine", [True, False])
def test_time_catches_up_after_a_pause_by_itself_or_on_command(tmp_path: Path, is_on_one_machine: bool) -> None:
    cluster = PausedCluster(tmp_path / "cluster", replicas=1, groups=2)
    if not is_on_one_machine:
        replica = cluster.config["groups"][1]["replicas"][0]
        replica["peer"] = replica["peer"].replace("127.0.0.1", "localhost")
        cluster.path.write_bytes(msgspec.yaml.encode(cluster.config))
    machine = FaultyMachine(compile_fault_library(tmp_path), tmp_path / "faults")
    machine.set_faults(MachineFaults(clock_ahead_ns=-PAUSE_NS))
    with closing(cluster), Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        cluster.start(*cluster.nodes, environment=machine.environment)
        cluster.start("router")
        for name in cluster.running:
            cluster.until_serving(name)
        payer, shop = new_id(), new_id()
        client.create_accounts([Account(payer, 1), Account(shop, 1)])
        hold = client.reserve(payer, shop, 100, ledger=1, id=new_id(), expires_after_s=900)
        refusal = run("accept-time", "--server", cluster.router)
        assert refusal.returncode and "correct the wrong clock first" in refusal.stderr
        machine.set_faults(MachineFaults())
        if not is_on_one_machine:
            next(
                _ for _ in poll() if "posting-engine accept-time" in run("describe", "--server", cluster.router).stdout
            )
            assert client.balance(payer).debits_reserved == 100
            accepted = run("accept-time", "--server", cluster.router)
            assert accepted.returncode == 0
            assert "The time of group 0 moves forward by " in accepted.stdout
        next(_ for _ in poll() if client.balance(payer).debits_reserved == 0)
        assert client.post(payer, shop, 1, ledger=1, id=new_id()).timestamp > hold.timestamp + PAUSE_NS
