"""Tests that a cluster backed up under load can be restored to its exact state at earlier points in time."""

import time
from pathlib import Path
from typing import Any

import pytest

from engine.exit_codes import ExitCode
from engine.storage.archive.manifest import is_archive, newest_archive, read_manifest
from operations.common.values import format_timestamp
from postingengine import Account, Client
from tests.support.processes.backed_up_cluster import (
    ACCOUNTS,
    CALLERS,
    DEADLINE_S,
    PAYMENTS,
    Paying,
    back_up,
    balances_at,
    restored,
    until_nothing_is_open,
)
from tests.support.processes.cluster import START_S_MAX, Cluster, run

pytestmark = pytest.mark.long

MICROSECOND_NS = 1000
"""Times are written to the microsecond."""
CLUSTER = {"groups": 2, "replicas": 2}


def test_backup_taken_under_load_restores_the_exact_earlier_state(cluster: Cluster, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    with Client(cluster.router) as client:
        client.create_accounts([Account(account, ledger=1) for account in ACCOUNTS]).results()
        with Paying(client) as paying:
            paying.until(PAYMENTS)
            first = back_up(cluster, archive)
            between = len(paying.paid) + 2 * CALLERS
            paying.until(len(paying.paid) + PAYMENTS)
            second = back_up(cluster, archive)
            paying.until(len(paying.paid) + 1)
        assert [one.last_consistent_time(one.last_ns) for one in (first, second)] == [first.last_ns, second.last_ns]
        moments = [first.last_ns // MICROSECOND_NS * MICROSECOND_NS, second.last_ns]
        was = [balances_at(client, moment_ns) for moment_ns in moments]
        assert was[0] != was[1] != [client.balance(account).posted for account in ACCOUNTS]
    for number, options in enumerate((["--at", format_timestamp(moments[0])], [])):
        with restored(archive, tmp_path / f"restored{number}", *options) as new, Client(new.router) as client:
            until_nothing_is_open(new)
            assert balances_at(client, moments[number]) == was[number]
            assert sum(client.balance(account).posted for account in ACCOUNTS) == 0
            for command in ("audit", "reconcile"):
                told = run(command, "--server", new.router, "--deadline", DEADLINE_S)
                assert told.returncode == 0, told.stdout + told.stderr
            for at, is_there in ((0, True), (between, number == 1), (-1, False)):
                payment, debit, credit = paying.paid[at]
                again = client.post(debit, credit, 1, ledger=1, id=payment)
                assert (again.posted, again.replayed) == (True, is_there), "an id keeps its outcome, or gets its first"
            other = run("backup", str(archive), "--server", new.router, "--deadline", DEADLINE_S)
            assert other.returncode == ExitCode.CLUSTER_MISMATCH, "it is not the old cluster"
            kept = tmp_path / f"kept{number}"
            by_age = run("backup", str(kept), "--keep", "30", "--server", new.router, "--deadline", DEADLINE_S)
            assert by_age.returncode == 0, by_age.stderr
            assert read_manifest(newest_archive(kept)).groups
            assert set(new.stop("router", *new.nodes)) == {0}, new.outputs()
            assert new.verify(new.nodes) == []


def test_restore_after_majority_loss_keeps_every_acknowledged_payment(cluster: Cluster, tmp_path: Path) -> None:
    groups: Any = cluster.describe()["groups"]
    leaders = [f"{one['group'] or ''}{one['leader']}" for one in groups]
    with Client(cluster.router, timeout_s=3) as client:
        client.create_accounts([Account(account, ledger=1) for account in ACCOUNTS], timeout_s=START_S_MAX).results()
        with Paying(client, may_fall=True) as paying:
            paying.until(PAYMENTS)
            cluster.kill(*leaders)  # which alone knew that the newest payments were committed
    done = run("backup", str(tmp_path / "archive"), "--server", cluster.router, "--deadline", "5")
    assert done.returncode == ExitCode.INCOMPLETE, done.stderr
    with restored(tmp_path / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        until_nothing_is_open(new)
        again = [client.post(debit, credit, 1, ledger=1, id=payment) for payment, debit, credit in paying.paid]
        assert [result for result in again if not (result.posted and result.replayed)] == []


def test_continuous_backup_resumes_after_a_group_regains_its_majority(cluster: Cluster, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    follow = ["backup", str(archive), "--follow", "--server", cluster.router, "--deadline", "2"]
    cluster.running["backup"] = cluster.start_process("backup", follow, {})

    def until_archived(since_ns: int) -> None:
        deadline = time.monotonic() + START_S_MAX
        while not is_archive(archive) or read_manifest(archive).last_ns < since_ns:
            assert time.monotonic() < deadline, cluster.outputs()
            assert cluster.running["backup"].poll() is None, cluster.outputs()
            time.sleep(0.1)

    until_archived(time.time_ns())
    cluster.kill("a")
    until_said(cluster, "group 0 has no leader, so the archive")
    cluster.start("a")
    until_archived(time.time_ns())


def until_said(cluster: Cluster, words: str) -> None:
    deadline = time.monotonic() + START_S_MAX
    while words not in (cluster.folder / "backup.txt").read_text():
        assert time.monotonic() < deadline, cluster.outputs()
        time.sleep(0.1)
