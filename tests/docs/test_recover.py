"""Every recipe of docs/operating/recover.md works as printed, with TLS on and roles enforced."""

import json
import re
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest

from engine.exit_codes import ExitCode
from engine.storage.archive.manifest import read_manifest
from operations.common.values import parse_id
from postingengine import Account, Client
from tests.support.manual.recovery_site import PAGE, Site, recipes

ALICE: Final = parse_id("name:alice")
PAYERS: Final = range(1, 17)
"""Enough accounts that some payments to Alice cross groups."""
FIRST_PAYMENTS: Final = range(100, 116)
LATER_PAYMENTS: Final = range(200, 216)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    yield made
    made.close()


def start_primary(site: Site, *, groups: int, replicas: int) -> None:
    """Start a secure cluster in `data` whose operator may not post, and post the first payments."""
    site.run(f"posting-engine init --folder data --groups {groups} --replicas {replicas}")
    with (site.folder / "data" / "cluster.yml").open("a") as config:
        config.write("security: {}\n")
    site.run("posting-engine certs --folder data --client shop")
    site.run("posting-engine up --folder data")
    site.run("posting-engine roles revoke me post --deadline 120")
    site.run("posting-engine roles grant client/shop accounts post read --deadline 120")
    with site.client("data") as client:
        client.create_accounts([Account(account, ledger=1) for account in (ALICE, *PAYERS)]).results()
        assert pay(client, FIRST_PAYMENTS) == {False}


def pay(client: Client, ids: range) -> set[bool]:
    """Pay Alice one cent per id. Return {True} if the cluster already had all payments, {False} if it had none."""
    results = [client.post(payer, ALICE, 1, ledger=1, id=id) for payer, id in zip(PAYERS, ids, strict=True)]
    assert all(result.posted for result in results)
    return {result.replayed for result in results}


def pay_later_payments(site: Site) -> None:
    with site.client("data") as client:
        assert pay(client, LATER_PAYMENTS) == {False}


def resend_everything(site: Site, cluster: str, *, later_payments_survived: bool) -> None:
    """Resend all payments, as callers do after a recovery, and check that each is posted exactly once."""
    with site.client(cluster) as client:
        assert pay(client, FIRST_PAYMENTS) == {True}
        assert pay(client, LATER_PAYMENTS) == {later_payments_survived}
        assert client.balance(ALICE).posted == len(FIRST_PAYMENTS) + len(LATER_PAYMENTS)


def require_roles_enforced(site: Site, cluster: str) -> None:
    denied = site.attempt(f"posting-engine post 1 2 1.00 --folder {cluster}")
    assert "client/operator lacks the role post" in denied.stdout


def wait_for_standby(site: Site, payments: int) -> None:
    def has_all_payments() -> bool:
        done = site.attempt("posting-engine balance name:alice --stale --json --folder standby")
        return done.returncode == 0 and f'"credits_posted":{payments},' in re.sub(r"\s", "", done.stdout)

    site.wait_until(has_all_payments)


def test_every_command_block_in_the_recovery_runbook_is_run_by_a_test() -> None:
    assert PAGE.read_text().count("```sh") == len(recipes())
    assert set(re.findall(r'\.follow\("([\w-]+)"\)', Path(__file__).read_text())) == set(recipes())


@pytest.mark.long
def test_runbook_replaces_one_lost_replica_and_restores_the_cluster_after_losing_two(site: Site) -> None:
    def all_replicas_are_level() -> bool:
        done = site.attempt("posting-engine describe --json 2>/dev/null")
        replicas = json.loads(done.stdout)["groups"][0]["replicas"] if done.returncode == 0 else []
        indexes = [replica["applied_index"] for replica in replicas]
        return len(indexes) == 3 and len(set(indexes)) == 1 and all(indexes)

    start_primary(site, groups=1, replicas=3)
    site.follow("backup")
    site.lose_replica(0, "b")
    site.follow("replace")
    pay_later_payments(site)
    site.wait_until(all_replicas_are_level)

    # The survivor is the replacement, and the archive is older than the later payments.
    site.lose_replica(0, "a")
    site.lose_replica(0, "c")
    site.follow("salvage")
    site.stop("data")
    site.follow("restore")
    site.follow("start-restored")
    resend_everything(site, "restored", later_payments_survived=True)
    require_roles_enforced(site, "restored")


@pytest.mark.long
def test_a_lost_group_is_restored_and_resent_payments_are_posted_once(site: Site) -> None:
    start_primary(site, groups=2, replicas=1)
    site.follow("backup")
    pay_later_payments(site)
    site.lose_replica(1, "a")
    site.follow("salvage")
    site.stop("data")
    site.follow("restore")
    site.follow("start-restored")
    with site.client("restored") as client:
        assert pay(client, FIRST_PAYMENTS) == {True}
        pay(client, LATER_PAYMENTS)  # Which of these survive depends on the groups of their accounts.
        assert client.balance(ALICE).posted == len(FIRST_PAYMENTS) + len(LATER_PAYMENTS)


@pytest.mark.long
def test_runbook_restores_a_point_in_time_from_several_archive_generations(site: Site) -> None:
    start_primary(site, groups=1, replicas=1)
    site.environment["RESTORE_TIME"] = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")
    pay_later_payments(site)
    site.follow("generations")
    site.stop("data")
    (site.folder / "archives").rename(site.folder / "archive")
    site.follow("restore-at")
    site.follow("start-restored")
    resend_everything(site, "restored", later_payments_survived=False)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("rclone") is None, reason="rclone is not installed: run `make debian`")
def test_an_archive_that_grows_during_its_upload_can_be_restored(site: Site) -> None:
    start_primary(site, groups=1, replicas=1)
    site.follow("follow")
    site.follow("upload")

    # Upload again, and let the archive grow just before the manifest is uploaded.
    *copy_files, upload_manifest = recipes()["upload"]
    for line in copy_files:
        site.run(line)
    pay_later_payments(site)
    paid_ns = datetime.now(UTC).timestamp() * 1e9
    site.wait_until(lambda: read_manifest(site.folder / "archive").last_ns > paid_ns)
    site.run(upload_manifest)

    site.close()
    shutil.rmtree(site.folder / "archive")
    site.follow("download")
    site.follow("restore")
    site.follow("start-restored")
    resend_everything(site, "restored", later_payments_survived=False)


@pytest.mark.long
def test_runbook_adds_a_new_group_to_a_standby_cluster_and_promotes_the_standby(site: Site) -> None:
    start_primary(site, groups=1, replicas=1)
    site.follow("follow")
    site.follow("standby")
    refused = site.attempt(recipes()["promote"][0])
    assert refused.returncode == ExitCode.REFUSED, "the primary cluster is still running"

    def archive_has_two_groups() -> bool:
        manifest = read_manifest(site.folder / "archive")
        return len(manifest.with_groups_serving_at(manifest.last_consistent_time(manifest.last_ns)).groups) == 2

    site.run("posting-engine groups add --folder data")
    site.run("posting-engine up --reload --folder data")
    site.wait_until(archive_has_two_groups)
    site.follow("standby-new-group")
    pay_later_payments(site)
    wait_for_standby(site, len(FIRST_PAYMENTS) + len(LATER_PAYMENTS))

    site.stop("data")
    site.stop("backup")
    site.follow("promote")
    with_old_certificates = site.attempt("posting-engine node --config standby/cluster.yml --group 0 --replica a")
    assert with_old_certificates.returncode == ExitCode.CONFIG_INVALID, with_old_certificates.stdout
    site.follow("start-promoted")
    resend_everything(site, "standby", later_payments_survived=True)
    require_roles_enforced(site, "standby")


@pytest.mark.long
def test_runbook_promotes_a_standby_cluster_after_its_archive_is_lost(site: Site) -> None:
    start_primary(site, groups=1, replicas=1)
    site.follow("backup")
    site.follow("standby")
    pay_later_payments(site)
    site.stop("data")
    shutil.rmtree(site.folder / "archive")
    site.follow("promote-without-archive")
    site.follow("start-promoted")
    resend_everything(site, "standby", later_payments_survived=False)
