"""Tests backups, restores and standbys on a real S3-compatible server."""

import time
from contextlib import closing

import pytest

from engine.storage.archive.manifest import is_archive, read_manifest
from engine.storage.archive.paths import parse_archive_path
from postingengine import Account, Client
from tests.support.ports import free_address
from tests.support.processes import forked_servers
from tests.support.processes.backed_up_cluster import ACCOUNTS, DEADLINE_S, Paying
from tests.support.processes.cluster import START_S_MAX, Cluster
from tests.support.servers.s3_server import BUCKET, CREDENTIALS, s3_server

pytestmark = pytest.mark.long
CLUSTER = {"groups": 2, "replicas": 1}


def wait_until(condition, cluster):
    deadline_s = time.monotonic() + START_S_MAX
    while not condition():
        assert time.monotonic() < deadline_s, cluster.outputs()
        time.sleep(0.1)


def run(*arguments):
    return forked_servers.run(*map(str, arguments), timeout_s=START_S_MAX, environment=CREDENTIALS)


def succeed(*arguments):
    done = run(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def assert_replayed(cluster, payments):
    with Client(cluster.router) as client:
        results = [client.post(debit, credit, 1, ledger=1, id=payment) for payment, debit, credit in payments]
    assert [result for result in results if not (result.posted and result.replayed)] == []


def test_cluster_is_backed_up_followed_promoted_and_restored_through_a_bucket(cluster, tmp_path, monkeypatch):
    address, standby_folder = free_address(), tmp_path / "standby"
    url = f"s3://{BUCKET}/archive?endpoint=http://{address}"
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    archive, source = parse_archive_path(url), ("--server", cluster.router, "--deadline", DEADLINE_S)
    with s3_server(tmp_path / "s3", address), Client(cluster.router) as client:
        (parse_archive_path(url.replace("archive", "other")) / "first").write_bytes(
            b"The first write creates the bucket."
        )
        client.create_accounts([Account(account, ledger=1) for account in ACCOUNTS]).results()
        with Paying(client) as paying:
            paying.until(50)
            assert "no damage" in succeed("backup", url, "--check", *source)
            succeed("standby", url, "--to", standby_folder, "--replicas", 1)
            follower = cluster.running["backup"] = cluster.start_process(
                "backup", ["backup", url, "--follow", *source], CREDENTIALS
            )
            wait_until(lambda: "Following into" in cluster.output("backup"), cluster)
            run("backup", url, *source)  # One of the two backups loses a write, and the continuous one must go on.
            paying.until(len(paying.paid) + 50)
        paid_ns, balance = time.time_ns(), client.balance(ACCOUNTS[0]).posted
        with closing(Cluster.of(standby_folder)) as standby:
            standby.start(*standby.nodes, "router", environment=CREDENTIALS)
            wait_until(lambda: is_archive(archive) and read_manifest(archive).last_ns > paid_ns, cluster)
            with Client(standby.router, timeout_s=START_S_MAX) as reader:
                wait_until(lambda: reader.balance(ACCOUNTS[0], consistency="stale").posted == balance, standby)
        assert follower.poll() is None, cluster.outputs()
        cluster.kill("backup")
        assert succeed("verify", url).count("verified") == 2
        payments = paying.paid[:20] + paying.paid[-20:]
        succeed("restore", url, "--to", tmp_path / "restored", "--replicas", 1)
        succeed("promote", "--folder", standby_folder, "--yes")
    for folder in (tmp_path / "restored", standby_folder):
        with closing(Cluster.of(folder)) as recovered:
            recovered.start(*recovered.nodes, "router")
            assert_replayed(recovered, payments)
