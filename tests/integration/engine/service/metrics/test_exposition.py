"""Tests the Prometheus metrics that a node serves over HTTP, on the configured address only."""

import asyncio
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import metrics_address, parse_config
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode
from engine.process.metrics import Histogram
from engine.service.metrics import exposition
from engine.service.metrics import exposition as many_rows
from engine.telemetry.metrics_server import MetricsServer
from engine.upgrade_gate.levels import FORMAT_LEVEL
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, NoteBackupRequest
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, SubscriptionAction
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.metrics_scrape import Figures, fetch, figures, with_metrics
from tests.support.clusters.running_node import (
    WAIT_S_MAX,
    Node,
    cluster,
    identity,
    running_node,
    transfer,
    write_cluster,
)
from tests.support.manual.runbook import advised
from tests.support.ports import free_address

ALICE, BOB, BANK = identity(0xA11CE), identity(0xB0B), identity(0xBA27)


async def post_some(node: Node) -> None:
    limited = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
    await node.make_accounts(BOB, BANK)
    await node.make_accounts(ALICE, flags=[limited])
    await node.post(*(transfer(number, BANK, BOB) for number in range(1, 31)))
    await node.post(transfer(1, BANK, BOB), transfer(2, BANK, BOB))  # again
    await node.post(transfer(3, BANK, BOB, amount=7))  # another body
    await node.post(transfer(50, ALICE, BOB))  # has nothing


@pytest.mark.long
async def test_metrics_count_posted_replayed_refused_and_conflicting_transfers(tmp_path: Path) -> None:
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        await post_some(node)
        first = await figures(address)
        await node.post(*(transfer(number, BANK, BOB) for number in range(100, 110)))
        second = await figures(address)
    rows = "posting_engine_journal_rows_total"
    assert first[rows, "post", "posted", "local"] == 30
    assert first[rows, "post", "insufficient_funds", "local"] == 1
    assert first[rows, "create_account", "account_created", "local"] == 3
    assert second[rows, "post", "posted", "local"] == 40
    assert first["posting_engine_replays_total",] == 2 and first["posting_engine_conflicts_total",] == 1
    assert first["posting_engine_accounts",] == 3
    hot = {name[1]: value for name, value in first.items() if name[0] == "posting_engine_hot_account_share"}
    assert hot[BOB.hex()] == 1.0 and 0 < hot[ALICE.hex()] < 0.1


@pytest.mark.long
async def test_metrics_cover_the_log_the_queues_and_the_process(tmp_path: Path) -> None:
    address = free_address()
    config = with_metrics(cluster(tmp_path), address)
    async with running_node(config) as node:
        await post_some(node)
        told = await figures(address)
    assert told["posting_engine_is_leader",] == 1 and told["posting_engine_leader_changes_total",] == 1
    assert told["posting_engine_applied_index",] == told["posting_engine_commit_index",] > 5
    records = told["posting_engine_apply_seconds_count",]
    assert 5 < records <= told["posting_engine_applied_index",]
    assert told["posting_engine_sync_seconds_count",] >= 5 and told["posting_engine_sync_seconds_sum",] > 0
    assert told["posting_engine_apply_seconds_bucket", "+Inf"] == records
    for idle in ("queue_rows", "queue_age_seconds", "open_chains", "transit_accounts_not_zero", "records_in_flight"):
        assert told[f"posting_engine_{idle}",] == 0
    assert told["posting_engine_oldest_open_reservation_seconds",] == 0
    assert told["process_resident_memory_bytes",] > 1 << 20
    assert told["posting_engine_replica", config.cluster_id, "0", "a", *_version(told)] == 1


async def test_metrics_report_subscription_lag(tmp_path: Path) -> None:
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        await post_some(node)
        request = KeepPlaceRequest(
            subscription="books",
            instance=ALICE,
            action=SubscriptionAction.SUBSCRIPTION_ACTION_KEEP,
            places=[GroupPosition(position=5)],
        )
        await node.posting.KeepPlace(request, timeout=10)
        behind = (await figures(address))["posting_engine_subscription_lag_rows", "books"]
        await node.post(transfer(200, BANK, BOB))
        later = (await figures(address))["posting_engine_subscription_lag_rows", "books"]
        assert (await figures(address))["posting_engine_subscription_lag_seconds", "books"] > 0
        request.places[0].position = 5 + int(later)
        await node.posting.KeepPlace(request, timeout=10)
        assert (await figures(address))["posting_engine_subscription_lag_seconds", "books"] == 0
    assert (behind, later) == (1 + 3 + 31 - 5, behind + 1), "settings, accounts, and transfers"


@pytest.mark.long
async def test_metrics_report_the_age_of_the_oldest_open_reservation(tmp_path: Path) -> None:
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        await node.make_accounts(BOB, BANK)
        held = [transfer(number, BANK, BOB, kind=TransferKind.TRANSFER_KIND_RESERVE) for number in (1, 2)]
        await node.post(held[0])
        await asyncio.sleep(0.05)
        await node.post(held[1])
        both = await figures(address)
        release = {"kind": TransferKind.TRANSFER_KIND_RELEASE, "followed": held[0].id}
        await node.post(transfer(3, BANK, BOB, 0, **release))
        one = await figures(address)
    age = ("posting_engine_oldest_open_reservation_seconds",)
    assert both["posting_engine_open_reservations",] == 2 and one["posting_engine_open_reservations",] == 1
    assert both[age] >= 0.05
    assert 0 < one[age] < both[age] + 60


@pytest.mark.long
async def test_reservations_older_than_a_week_are_counted_as_stale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        await node.make_accounts(BOB, BANK)
        await node.post(*(transfer(number, BANK, BOB, kind=TransferKind.TRANSFER_KIND_RESERVE) for number in (1, 2)))
        await node.post(transfer(3, BANK, BOB, 0, kind=TransferKind.TRANSFER_KIND_RELEASE, followed=identity(1)))
        fresh = await figures(address)
        monkeypatch.setattr(exposition, "STALE_RESERVATION_S", 0)
        stale = await figures(address)
    name = ("posting_engine_stale_reservations",)
    assert (fresh[name], stale[name]) == (0, 1)


async def test_reservation_metrics_scan_large_tables_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(many_rows, "ROWS_PER_SCAN", 2)
    parts, look = list[bool](), many_rows.ReservationAges.scan_chunk

    def noted(ages: many_rows.ReservationAges, ledger_state: LedgerState, stale_ns: int) -> bool:
        parts.append(look(ages, ledger_state, stale_ns))
        return parts[-1]

    monkeypatch.setattr(many_rows.ReservationAges, "scan_chunk", noted)
    monkeypatch.setattr(exposition, "STALE_RESERVATION_S", 0)
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        await node.make_accounts(BOB, BANK)
        held = [transfer(number, BANK, BOB, kind=TransferKind.TRANSFER_KIND_RESERVE) for number in range(1, 6)]
        for one in held:
            await node.post(one)
        first = await figures(address)
        await node.post(transfer(9, BANK, BOB, 0, kind=TransferKind.TRANSFER_KIND_RELEASE, followed=held[0].id))
        second = await figures(address)
    assert parts == [False, False, True] * 2
    assert (first["posting_engine_stale_reservations",], second["posting_engine_stale_reservations",]) == (5, 4)
    age = ("posting_engine_oldest_open_reservation_seconds",)
    assert first[age] > 0 and second[age] > 0


async def test_backup_age_metric_tracks_the_newest_backup_or_the_time_without_one(tmp_path: Path) -> None:
    address, config = free_address(), cluster(tmp_path)
    async with running_node(with_metrics(config, address)) as node:
        before = await figures(address)
        for hours in (2, 1, 3):
            as_of = time.time_ns() - hours * 3600 * 10**9
            report = NoteBackupRequest(cluster_id=config.cluster_id, as_of=as_of, format_level=FORMAT_LEVEL)
            await node.admin.NoteBackup(report, timeout=10)
        async with asyncio.timeout(60):  # the space on the disk is measured beside what is served
            while ("posting_engine_disk_free_bytes",) not in (after := await figures(address)):
                await asyncio.sleep(0.02)
        words = [str(tmp_path / one) if one == "ARCHIVE" else one for one in advised("BackupLate")]
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, [*words, "--server", node.address])
        assert "is complete up to" in done.output
        healed = await figures(address)
    age = ("posting_engine_backup_age_seconds",)
    assert before[age] == before["posting_engine_uptime_seconds",] < 600
    assert 3600 <= after[age] < 3600 + 600
    assert healed[age] < 600
    assert after["posting_engine_disk_free_bytes",] > 1 << 20


async def test_cluster_description_includes_the_nodes_metrics_address(tmp_path: Path) -> None:
    address = free_address()
    async with running_node(with_metrics(cluster(tmp_path), address)) as node:
        description = await node.admin.DescribeCluster(DescribeClusterRequest(), timeout=WAIT_S_MAX)
    assert [one.metrics_address for one in description.groups[0].replicas] == [address]


def _version(told: Figures) -> tuple[str, ...]:
    return next(name[4:] for name in told if name[0] == "posting_engine_replica")


async def test_metrics_are_disabled_without_a_configured_address(tmp_path: Path) -> None:
    async with running_node(cluster(tmp_path)) as node:
        await post_some(node)
    assert metrics_address(cluster(tmp_path).groups[0].replicas[0]) is None


async def test_bare_metrics_port_means_loopback_and_invalid_addresses_are_rejected(tmp_path: Path) -> None:
    config = with_metrics(cluster(tmp_path), 9123)
    assert metrics_address(config.groups[0].replicas[0]) == "127.0.0.1:9123"
    read = parse_config(write_cluster(config, tmp_path).read_bytes(), folder=tmp_path)
    assert metrics_address(read.groups[0].replicas[0]) == "127.0.0.1:9123"
    wrong = write_cluster(with_metrics(config, "nowhere"), tmp_path).read_bytes()
    with pytest.raises(EngineStopped, match="is not host:port") as stopped:
        parse_config(wrong, folder=tmp_path)
    assert stopped.value.code is ExitCode.CONFIG_INVALID
    shared = write_cluster(with_metrics(config, config.groups[0].replicas[0].grpc), tmp_path).read_bytes()
    with pytest.raises(EngineStopped, match="is listed 2 times"):
        parse_config(shared, folder=tmp_path)


async def test_metrics_server_rejects_requests_other_than_get_metrics() -> None:
    async def nothing() -> list[object]:
        return []

    async def broken() -> list[object]:
        raise TimeoutError

    served, failing = free_address(), free_address()
    servers = [MetricsServer(served, nothing), MetricsServer(failing, broken)]  # type: ignore[arg-type]
    for server in servers:
        await server.start()
    assert (await fetch(served))[0] == "HTTP/1.1 200 OK"
    assert (await fetch(served, b"GET /metrics?name=x HTTP/1.1\r\nHost: here\r\n\r\n"))[0] == "HTTP/1.1 200 OK"
    for request in (b"GET / HTTP/1.1\r\n\r\n", b"POST /metrics HTTP/1.1\r\n\r\n", b"\x16\x03\x01\r\n\r\n"):
        assert (await fetch(served, request))[0] == "HTTP/1.1 404 Not Found"
    assert (await fetch(served, b"x" * 100_000))[0] == ""
    assert (await fetch(failing))[0] == "HTTP/1.1 500 Internal Server Error"
    with pytest.raises(EngineStopped, match="is in use") as stopped:
        await MetricsServer(served, nothing).start()  # type: ignore[arg-type]
    assert stopped.value.code is ExitCode.ADDRESS_IN_USE
    for server in servers:
        await server.stop()


def test_histogram_counts_each_duration_in_the_correct_bucket() -> None:
    histogram = Histogram()
    for seconds in (0.00005, 0.0001, 0.003, 7.0):
        histogram.observe(seconds)
    told = dict(histogram.cumulative())
    assert (told["0.0001"], told["0.002"], told["0.005"], told["5.0"], told["+Inf"]) == (2, 2, 3, 3, 4)
    assert histogram.sum_s == pytest.approx(7.00315)
