"""Tests that a standby follows the archive of a cluster under load and can take over from that cluster."""

import json
import time
from pathlib import Path

import pytest

from engine.exit_codes import ExitCode
from postingengine import Account, Client
from tests.support.processes.backed_up_cluster import ACCOUNTS, DEADLINE_S, PAYMENTS, Paying, until_nothing_is_open
from tests.support.processes.cluster import START_S_MAX, Cluster, run

pytestmark = pytest.mark.long
CLUSTER = {"groups": 2, "replicas": 1}


def paid(cluster: Cluster, *options: str) -> int:
    """Return what was paid to all accounts, in minor units."""
    done = run("balance", *map(str, ACCOUNTS), "--json", "--server", cluster.router, "--deadline", "5", *options)
    assert done.returncode == 0, done.stderr + cluster.outputs()
    return sum(int(one["credits_posted"]) for one in json.loads(done.stdout))


def test_standby_follows_the_archive_and_takes_over_from_the_primary(cluster: Cluster, tmp_path: Path) -> None:
    archive, folder = tmp_path / "archive", tmp_path / "standby"
    with Client(cluster.router) as client:
        client.create_accounts([Account(account, ledger=1) for account in ACCOUNTS]).results()
        with Paying(client) as paying:
            paying.until(10)
            assert run("backup", str(archive), "--server", cluster.router, "--deadline", DEADLINE_S).returncode == 0
            made = run("standby", str(archive), "--to", str(folder), "--replicas", "2")
            assert made.returncode == 0, made.stderr
            paying.until(PAYMENTS)
    follow = ["backup", str(archive), "--follow", "--server", cluster.router]
    cluster.running["backup"] = cluster.start_process("backup", follow, {})
    standby = Cluster.of(folder)
    try:
        standby.start(*standby.nodes, "router")
        deadline = time.monotonic() + START_S_MAX
        while paid(standby, "--stale") != len(paying.paid):
            assert time.monotonic() < deadline, standby.outputs()
            time.sleep(0.2)
        for words in (("balance", "1"), ("post", "1", "2", "1.00")):
            refused = run(*words, "--server", standby.router, "--deadline", "5")
            assert refused.returncode == ExitCode.REFUSED, refused
            assert "is a read-only standby" in refused.stderr
        described = run("describe", "--server", standby.router, "--deadline", "5")
        assert (described.returncode, described.stderr) == (0, ""), "it has no leader, and needs none"
        assert "is a read-only standby" in described.stdout
        assert "replica b of group 0 has all that was logged until 20" in described.stdout
        for words in (("lead", "a"), ("replicas", "a")):
            assert "promote the standby first" in run(*words, "--server", standby.router, "--deadline", "5").stderr
        assert run("upgrade", "--check", "--folder", str(folder)).returncode == 0

        cluster.close()
        assert set(standby.stop("router", *standby.nodes)) == {0}, standby.outputs()
        for flag, absent_name in (("--new-plan", "b"), ("--plan", "a")):  # Each replica has its own machine.
            absent_folders = [path.rename(path.with_name("absent")) for path in folder.glob(f"group-*/{absent_name}")]
            promoted = run("promote", "--folder", str(folder), flag, str(tmp_path / "plan"))
            assert (promoted.returncode, promoted.stderr.count("is promoted")) == (0, 2), promoted.stderr
            for path in absent_folders:
                path.rename(path.with_name(absent_name))
        assert "Later writes are missing" in promoted.stdout
        again = run("promote", "--folder", str(folder))
        assert (again.returncode, "does not configure a standby" in again.stderr) == (ExitCode.REFUSED, True)

        standby = Cluster.of(folder)
        standby.start(*standby.nodes, "router")
        standby.describe()
        until_nothing_is_open(standby)
        assert paid(standby) == len(paying.paid)
        with Client(standby.router) as client:
            payment, debit, credit = paying.paid[-1]
            assert client.post(debit, credit, 1, ledger=1, id=payment).replayed
            assert client.post(debit, credit, 1, ledger=1).posted
        assert set(standby.stop("router", *standby.nodes)) == {0}, standby.outputs()
        assert standby.verify(standby.nodes) == []
    finally:
        standby.close()
