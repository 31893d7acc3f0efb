"""Tests that data stored by earlier releases opens with every outcome, account and balance intact."""

import asyncio
import json
import re
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from engine.core.formats.log_record import read_format_version
from engine.storage.archive.manifest import read_manifest
from engine.storage.journal.block import decode_block
from postingengine import AccountUpdate, Client, Fault, NotAllowed, Outcome, new_id
from postingengine.common.conditions import is_condition
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from tests.release import eighth, fifth, fourth, ninth, requests, second, seventh, sixth, third
from tests.support.ports import LOOPBACK, free_address
from tests.support.processes.backed_up_cluster import restored
from tests.support.processes.cluster import Cluster, run
from tests.support.storage.archives import read_blocks
from tests.support.storage.cold_history import WAIT_S_MAX, enable_cold_history, list_metrics_addresses, wait_for_metric

pytestmark = pytest.mark.long

STORED = Path(requests.__file__).parent
Opened = Callable[[str], Cluster]


@pytest.fixture(params=["hot", "cold"])
def opened(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Opened]:
    """Start a cluster from a packed folder, and optionally move its history to cold storage first."""
    found = list[Cluster]()

    def start(packed: str) -> Cluster:
        shutil.unpack_archive(STORED / packed, tmp_path)
        path = tmp_path / "folder" / "cluster.yml"
        path.write_text(re.sub(re.escape(LOOPBACK) + r":\d+", lambda _: free_address(), path.read_text()))
        found.append(Cluster.of(path.parent))
        if "security" in found[0].config:
            issuing = run("certs", "--folder", str(path.parent), "--client", eighth.TENANT)
            assert issuing.returncode == 0, issuing.stderr
        if request.param == "cold":
            enable_cold_history(found[0])
        found[0].start(*found[0].nodes, "router")
        if request.param == "cold":
            asyncio.run(wait_for_metric(list_metrics_addresses(found[0]), "cold_dropped_rows", 10))
            move_read_models(found[0])
        return found[0]

    yield start
    for one in found:
        one.close()


def move_read_models(cluster: Cluster) -> None:
    """Append refused transfers until the view run with the release's entries has moved, which needs a later row."""
    deadline_s = time.monotonic() + WAIT_S_MAX
    with Client(cluster.router) as client:
        while not any(cluster.folder.glob("cold/*/group-0/views/*/*.zst")):
            assert time.monotonic() < deadline_s, cluster.outputs()
            assert not client.post(new_id(), new_id(), 1, ledger=1, id=new_id()).posted
            time.sleep(0.1)


def require_sound(cluster: Cluster) -> None:
    assert set(cluster.stop("router", *cluster.nodes)) == {0}, cluster.outputs()
    assert cluster.verify(cluster.nodes) == []


def test_data_from_the_first_release_opens_with_outcomes_and_accounts_intact(opened: Opened) -> None:
    cluster, answers = opened("folder.tar.xz"), json.loads((STORED / "answers.json").read_text())
    with Client(cluster.router) as client:
        told = dict(requests.ask_again(client))
        assert {name: result.outcome.name for name, result in told.items()} == answers["outcomes"]
        assert all(result.replayed for result in told.values())
        held = {str(number): requests.read(client, number) for number in range(requests.ACCOUNTS)}
    assert held == answers["accounts"]
    require_sound(cluster)


def test_data_and_archive_from_the_second_release_open_intact(opened: Opened, tmp_path: Path) -> None:
    cluster, answers = opened("second.tar.xz"), json.loads((STORED / "second.json").read_text())
    with Client(cluster.router) as client:
        told = {**dict(second.ask_again(client)), **dict(second.ask_after_the_split(client))}
        assert {name: result.outcome.name for name, result in told.items()} == answers["outcomes"]
        assert all(result.replayed for result in told.values())
        assert second.read_all(client) == answers["accounts"]
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert second.read_all(client) == answers["accounts"]


def test_third_release_fixture_contains_the_archive_format_versions_of_that_release(tmp_path: Path) -> None:
    shutil.unpack_archive(STORED / "third.tar.xz", tmp_path)
    archive = tmp_path / "folder" / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    assert {read_format_version(block.preamble) for block in blocks} >= {4, 5, 6}
    assert any(len(block.origins) for block in blocks), "only journal blocks of version 2 have origins"


def test_third_release_data_and_its_restored_backup_return_the_responses_recorded_by_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, expected = opened("third.tar.xz"), json.loads((STORED / "third.json").read_text())
    with Client(cluster.router) as client:
        assert third.read_all(client) == expected["reads"]
        results = dict(third.send_before_split(client)) | dict(third.send_after_split(client))
        assert {name: result.outcome.name for name, result in results.items()} == expected["outcomes"]
        assert all(result.replayed for result in results.values())
        assert third.read_all(client) == expected["reads"]

        too_large = client.post(third.customer(0), third.BANK, third.PAYMENT_MAX + 1, ledger=third.LEDGER)
        assert too_large.outcome is Outcome.DEBIT_PAYMENT_MAX_EXCEEDED
        client.update_account(AccountUpdate(third.BANK, third.LEDGER, 1, name="Assets:Vault"))
        assert sorted(account.name for account in client.find_accounts(name="Assets:*")) == [
            "Assets:Pool",
            "Assets:Vault",
        ]
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert third.read_all(client) == expected["reads"]


@pytest.mark.parametrize("opened", ["hot"], indirect=True)  # The folder already has cold history.
def test_fourth_release_data_and_its_restored_backup_return_the_responses_recorded_by_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, expected = opened("fourth.tar.xz"), json.loads((STORED / "fourth.json").read_text())
    with Client(cluster.router) as client:
        assert fourth.read_all(client) == expected["reads"]
        results = [
            *fourth.send_before_split(client),
            *fourth.send_after_split(client),
            *fourth.send_with_claims(client),
        ]
        assert fourth.describe_results(results) == expected["outcomes"]
        assert all(result.replayed for result in results)
        assert fourth.read_all(client) == expected["reads"]

        for number, wallet in enumerate(fourth.WALLETS):  # These cold reservations were raised from 40 to 70.
            assert client.commit(requests.named("4/hold", number), wallet, fourth.BANK, 70, ledger=1).posted
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert fourth.read_all(client) == expected["reads"]


@pytest.mark.parametrize("opened", ["hot"], indirect=True)
def test_fifth_release_data_and_its_restored_backup_return_the_responses_recorded_by_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, expected = opened("fifth.tar.xz"), json.loads((STORED / "fifth.json").read_text())
    with Client(cluster.router) as client:
        assert fifth.read_all(client) == expected["reads"]
        results = [*fifth.create_shared_accounts(client), *fifth.send_round(client, 0)]
        assert fourth.describe_results(results) == expected["outcomes"]
        assert all(result.replayed for result in results)
        assert fifth.read_all(client) == expected["reads"]

        for wallet in fifth.list_wallets(0)[1:]:  # The stored controls still apply, and the reservations are open.
            assert client.post(wallet, fifth.SHOP, 1, ledger=1).outcome is Outcome.DEBITS_BLOCKED
            assert client.post(fifth.BANK, wallet, fifth.BALANCE_MAX, ledger=1).outcome is Outcome.CREDIT_LIMIT_EXCEEDED
            (hold,) = client.holds(wallet)
            assert client.commit(hold.transfer.id, wallet, fifth.SHOP, ledger=1).moved == 30
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert fifth.read_all(client) == expected["reads"]


@pytest.mark.parametrize("opened", ["hot"], indirect=True)
def test_sixth_release_data_and_its_restored_backup_return_the_responses_recorded_by_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, expected = opened("sixth.tar.xz"), json.loads((STORED / "sixth.json").read_text())
    with Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        assert sixth.read_all(client) == expected["reads"]
        results = [*sixth.create_shared_accounts(client), *sixth.send_round(client, 0)]
        assert fourth.describe_results(results) == expected["outcomes"]
        assert all(result.replayed for result in results)
        assert sixth.read_all(client) == expected["reads"]

        for wallet, savings in sixth.list_customers(0):  # The stored limits apply, and the reservations are open.
            assert client.post(sixth.BANK, wallet, sixth.BALANCE_MAX, ledger=1).outcome is Outcome.CREDIT_LIMIT_EXCEEDED
            assert client.post(wallet, savings, 1, ledger=1).posted
            (hold,) = client.holds(wallet)
            assert client.commit(hold.transfer.id, wallet, sixth.SHOP, ledger=1).moved == 30
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert sixth.read_all(client) == expected["reads"]


@pytest.mark.parametrize("opened", ["hot"], indirect=True)
def test_seventh_release_data_and_its_restored_backup_return_the_responses_recorded_by_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, expected = opened("seventh.tar.xz"), json.loads((STORED / "seventh.json").read_text())
    with Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        assert seventh.read_all(client) == expected["reads"]
        results = [*seventh.create_shared_accounts(client), *seventh.send_round(client, 0)]
        results += seventh.send_round(client, 1)
        assert fourth.describe_results(results) == expected["outcomes"]
        assert all(result.replayed for result in results)
        assert seventh.read_all(client) == expected["reads"]

        annotated, redacted, *_ = seventh.list_sales(0)  # The stored versions, redactions and owners still apply.
        assert client.annotate(annotated, {"review": "reopened"}, expected_version=2).applied
        assert client.annotate(redacted, {"review": "reopened"}).outcome.name == "TRANSFER_REDACTED"
        with pytest.raises(Fault, match="owner"):
            client.update_account(AccountUpdate(seventh.list_tenants(0)[0], 1, 1, owner="another"))
        for merchant in seventh.MERCHANTS:  # All buckets of a pinned account are found.
            assert client.post(merchant, sixth.BANK, 81, ledger=1).outcome is Outcome.INSUFFICIENT_FUNDS
            assert client.post(merchant, sixth.BANK, 80, ledger=1).posted
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert seventh.read_all(client) == expected["reads"]


def connect_as(cluster: Cluster, caller: str) -> Client:
    names = {"ca": "ca.pem", "cert": f"client-{caller}.pem", "key": f"client-{caller}.key"}
    files = {option: next(cluster.folder.rglob(name)).read_bytes() for option, name in names.items()}
    return Client(cluster.router, timeout_s=WAIT_S_MAX, **files)


@pytest.mark.parametrize("opened", ["hot"], indirect=True)
def test_eighth_release_data_keeps_its_outcomes_roles_lock_and_annotation_sides(opened: Opened) -> None:
    cluster, expected = opened("eighth.tar.xz"), json.loads((STORED / "eighth.json").read_text())
    with connect_as(cluster, "operator") as bank, connect_as(cluster, eighth.TENANT) as tenant:
        assert eighth.read_all(bank) == expected["reads"]
        results = list(eighth.send_requests(bank, tenant))
        assert fourth.describe_results(results) == expected["outcomes"]
        assert all(result.replayed for result in results)
        assert eighth.read_all(bank) == expected["reads"]

        conditions = {bank.chain(sale)[0].transfer.id for sale in eighth.SALES}
        for wallet in eighth.WALLETS:
            listed = [stored.transfer for stored in bank.find_transfers(account=wallet, refusals=True)]
            assert listed and not any(map(is_condition, listed))
            assert conditions.isdisjoint(entry.transfer_id for entry in bank.statement(wallet))

        with pytest.raises(NotAllowed):
            tenant.annotate(eighth.SALES[0], remove=["fraud"])
        assert tenant.annotate(eighth.SALES[0], remove=["order"]).applied
        late = bank.post(eighth.BANK, eighth.WALLETS[0], 1, ledger=1, effective_at=eighth.LOCKED_NS)
        assert late.outcome is Outcome.PERIOD_LOCKED
    require_sound(cluster)


@pytest.mark.parametrize("opened", ["hot"], indirect=True)
def test_payments_of_the_ninth_release_are_retried_committed_and_refunded_as_in_that_release(
    opened: Opened, tmp_path: Path
) -> None:
    cluster, recording = opened("ninth.tar.xz"), ninth.load_recording()
    with Client(cluster.router, timeout_s=WAIT_S_MAX) as client, grpc.insecure_channel(cluster.router) as channel:
        stub = PostingServiceStub(channel)
        assert all(result.replayed for result in ninth.send_setup(client))
        ninth.check_stored_payments(client, stub)

        for payment in recording["later_payments"]:
            result = ninth.send_payment(stub, payment["request"])
            assert ninth.sum_by_accounts(result) == ninth.sum_by_accounts(payment["result"]), payment["request"]["id"]
        assert ninth.read_all(client, stub, [])["accounts"] == recording["later_reads"]["accounts"]
    require_sound(cluster)
    with restored(cluster.folder / "archive", tmp_path / "restored") as new, Client(new.router) as client:
        assert ninth.read_all(client, stub, []) == recording["reads"] | {"payments": {}}
