"""Annotations and redactions on real processes survive a crash, a snapshot, rebuilt views and a restore."""

import json
import shutil
import time
from pathlib import Path
from typing import Final

import pytest

from engine.exit_codes import ExitCode
from engine.storage.folder import VIEWS_FOLDER
from postingengine import Account, AnnotationChange, AnnotationOutcome, Client, NotFound, Transfer, id_of_name
from tests.support.processes.backed_up_cluster import back_up, restored
from tests.support.processes.cluster import START_S_MAX, Cluster

pytestmark = pytest.mark.long

SHORT_LOG: Final = {"segment_bytes": 1_400_000, "log_retained_bytes_min": 1, "log_retained_bytes_max": 1_400_000}
ACCOUNTS: Final = [id_of_name(f"account-{index}") for index in range(8)]
PAYMENTS: Final = [
    Transfer(account, ACCOUNTS[0], 1, 1, id=id_of_name(f"t{index}"), description="secret", metadata={"name": "secret"})
    for index, account in enumerate(ACCOUNTS[1:])
]
KEPT, REDACTED = PAYMENTS[:4], PAYMENTS[4:]
CHANGES: Final = [
    *(
        AnnotationChange(payment.id, {"dispute": "open", "note": "secret" * (payment in REDACTED)})
        for payment in PAYMENTS
    ),
    *(AnnotationChange(payment.id, {"dispute": "won"}, ["note"], expected_version=1) for payment in KEPT),
    *(AnnotationChange(payment.id, redact=True) for payment in REDACTED),
]


def write_changes(client: Client) -> None:
    client.create_accounts([Account(account, 1) for account in ACCOUNTS]).results()
    assert all(result.posted for result in client.post_batch(PAYMENTS).results())
    assert all(result.applied and not result.replayed for result in client.annotate_transfers(CHANGES))


def check_changes(cluster: Cluster) -> None:
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        lookups = client.transfers([payment.id for payment in PAYMENTS])
        expected = [({"dispute": "won"}, 2, False)] * len(KEPT) + [({}, 2, True)] * len(REDACTED)
        assert [(stored.annotations, stored.annotations_version, stored.redacted) for stored in lookups] == expected
        assert not list(client.find_transfers(annotations={"dispute": "open"}))
        for search in ({"annotations": {"dispute": "won"}}, {"metadata": {"name": "secret"}}):
            assert {stored.transfer.id for stored in client.find_transfers(**search)} == {
                item.id.bytes for item in KEPT
            }
        for payment in REDACTED:
            history = client.history(payment.id)
            reads = history, history.annotation_changes, *client.statement(payment.debit)
            assert len(history.annotation_changes) == 2
            assert "secret" not in repr([*reads, *client.find_transfers(account=payment.debit)])
        assert all(result.applied and result.replayed for result in client.annotate_transfers(CHANGES))
        assert all(result.posted and result.replayed for result in client.post_batch(PAYMENTS).results())


def check_commands(cluster: Cluster) -> None:
    def run(*arguments: str, code: int = 0) -> str:
        result = cluster.ask(*arguments, "--server", cluster.router)
        assert result.returncode == code, result.stderr
        return result.stdout + result.stderr

    assert "APPLIED, version 3" in run(
        "annotate", "name:t0", "--set", "case=7", "--remove", "dispute", "--id", "name:c"
    )
    assert "other contents" in run("annotate", "name:t1", "--set", "case=7", "--id", "name:c", code=ExitCode.REFUSED)
    stale = "annotate", "name:t0", "--set", "case=8", "--expected-version", "2"
    assert "have version 3" in run(*stale, code=ExitCode.REFUSED)
    assert "both set and removed" in run("annotate", "name:t0", "--set", "a=1", "--remove", "a", code=ExitCode.USAGE)
    (found,) = json.loads(run("transfers", "--annotation", "case=7", "--json"))
    assert (found["annotations"], found["annotations_version"], found["description"]) == ({"case": "7"}, 3, "secret")
    assert "set case=7, remove dispute" in run("transfer", "name:t0")
    assert "after 'redact'" in run("transfers", "--json", "redact", "name:t0", code=ExitCode.USAGE)
    assert json.loads(run("transfers", "redact", "name:t0", "--json"))["version"] == 4
    assert "secret" not in (output := run("transfer", "name:t0"))
    assert "case=7" not in output
    assert "no transfer" in run("transfers", "redact", "name:unknown", code=ExitCode.REFUSED)


def test_changes_survive_a_crash_rebuilt_views_and_a_restore(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", replicas=1, groups=2)
    try:
        cluster.start(*cluster.nodes, *cluster.routers)
        with Client(cluster.router, timeout_s=START_S_MAX) as client:
            write_changes(client)
            assert client.annotate(REDACTED[0].id, {"a": "b"}).outcome is AnnotationOutcome.TRANSFER_REDACTED
            with pytest.raises(NotFound):
                client.redact_transfer(id_of_name("unknown"))
        cluster.kill(*cluster.nodes)
        for name in cluster.nodes:
            shutil.rmtree(cluster.data_folder(name) / VIEWS_FOLDER)
        cluster.start(*cluster.nodes)
        check_changes(cluster)
        back_up(cluster, tmp_path / "archive")
        check_commands(cluster)
        assert set(cluster.stop(*cluster.routers, *cluster.nodes)) == {0}, cluster.outputs()
        assert cluster.verify(cluster.nodes) == []
    finally:
        cluster.close()
    with restored(tmp_path / "archive", tmp_path / "restored") as copy:
        check_changes(copy)


def test_replica_receives_the_changes_in_a_snapshot(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, limits=SHORT_LOG)
    try:
        cluster.start(*cluster.nodes, *cluster.routers)
        with Client(cluster.router, timeout_s=START_S_MAX) as client:
            cluster.until_level()
            cluster.kill("c")
            write_changes(client)
            for _ in range(12):
                client.post_batch([Transfer(ACCOUNTS[0], ACCOUNTS[1], 1, 1) for _ in range(4000)]).results()
        cluster.start("c")
        deadline_s = time.monotonic() + START_S_MAX
        while "installed a snapshot" not in cluster.output("c"):
            assert time.monotonic() < deadline_s, cluster.outputs()
            time.sleep(0.1)
        cluster.until_level()
        assert cluster.ask("lead", "c", "--server", cluster.router).returncode == 0
        check_changes(cluster)
        assert set(cluster.stop(*cluster.routers, *cluster.nodes)) == {0}, cluster.outputs()
        assert cluster.verify(["c"]) == []
    finally:
        cluster.close()
