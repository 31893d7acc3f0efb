"""Tests the comparison benchmark against real servers, and that its PostgreSQL ledger enforces the ledger rules."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psycopg
import pytest

from bench.harness.batches import account_ids, build_commits, build_reserves, uniform_batch
from bench.peers.go_process import GO_CLIENTS, GO_FLOWS, GO_HTTP
from bench.peers.mixes import MIXES
from bench.peers.peer import NotPosted, Servers
from bench.peers.postgres import PostgresPeer, run_postgres, server_folder
from bench.postgres_server import NOT_INSTALLED, find_postgres_bin
from engine.core.formats.records import Words
from tests.support.apps.bench_run import RunBenchmark
from tests.support.clients.builds import GO_PACKAGES, require_packages

ACCOUNTS = account_ids(20, 1)
STRANGER = np.array([7, 7], np.uint64)

pytestmark = [pytest.mark.skipif(find_postgres_bin() is None, reason=NOT_INSTALLED), pytest.mark.long]


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers[PostgresPeer]]:
    with server_folder() as folder, run_postgres(folder) as running:
        asyncio.run(running.peer.create_accounts(ACCOUNTS))
        yield running


@pytest.fixture(autouse=True)
def short_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.peers.measuring.WARM_UP_S", 0.3)


def batch(count: int, first: int) -> Words:
    return uniform_batch(ACCOUNTS, count, first, ledger=1, rng=np.random.default_rng(first))


def post(peer: PostgresPeer, words: Words) -> None:
    async def go() -> None:
        async with peer.callers(1) as posters:
            await posters[0](peer.prepare_call(words))

    asyncio.run(go())


def money(servers: Servers[PostgresPeer]) -> list[int]:
    found: list[int] = asyncio.run(servers.peer.balances(ACCOUNTS)).tolist()
    return found


def test_postgres_baseline_uses_synchronous_quorum_replication(servers: Servers[PostgresPeer]) -> None:
    with psycopg.connect(servers.peer.conninfo) as connection:
        assert connection.execute("SHOW synchronous_standby_names").fetchone() == ("ANY 1 (one, two)",)
        states = connection.execute("SELECT sync_state FROM pg_stat_replication").fetchall()
    assert states == [("quorum",), ("quorum",)]
    assert set(servers.usage()) == {"primary", "standby one", "standby two"}


@pytest.mark.parametrize("rows", [1, 50])
def test_postgres_baseline_deduplicates_retries_and_refuses_id_conflicts(
    servers: Servers[PostgresPeer], rows: int
) -> None:
    words = batch(rows, 1000 * rows)
    post(servers.peer, words)
    moved = money(servers)
    post(servers.peer, words)
    words[-1, 6] += np.uint64(1)
    with pytest.raises(NotPosted, match="10"):
        post(servers.peer, words)
    assert money(servers) == moved
    assert any(moved)


@pytest.mark.parametrize("rows", [1, 50])
def test_postgres_baseline_refuses_an_unknown_account_also_on_retry(servers: Servers[PostgresPeer], rows: int) -> None:
    words, before = batch(rows, 2000 * rows), money(servers)
    words[:, 4:6] = STRANGER
    for _ in range(2):
        with pytest.raises(NotPosted, match="20"):
            post(servers.peer, words)
    assert money(servers) == before


def test_postgres_baseline_moves_reserved_money_exactly_once_on_commit(servers: Servers[PostgresPeer]) -> None:
    words, before = batch(50, 9000), money(servers)
    post(servers.peer, build_reserves(words))
    assert money(servers) == before
    commits = build_commits(words, batch(50, 9100)[:, 0:2])
    post(servers.peer, commits)
    moved = money(servers)
    assert moved != before
    post(servers.peer, commits)
    with pytest.raises(NotPosted, match="20"):
        post(servers.peer, build_commits(words, batch(50, 9200)[:, 0:2]))
    assert money(servers) == moved


def test_short_benchmark_measures_both_systems_and_verifies_all_balances(
    tmp_path: Path, bench_run: RunBenchmark
) -> None:
    short = ["--mixes", "small", "--rounds", "1", "--seconds", "0.3", "--rung-s", "0", "--accounts", "30"]
    done = bench_run("bench.peers", *short, "--report", str(tmp_path))
    assert done.returncode == 0, done.stderr
    figures: Any = json.loads(done.stdout)
    assert figures["differences"] == 0
    small = figures["mixes"]["small"]
    assert set(small) == {"posting-engine", "postgresql", "ratios"}
    assert set(small["posting-engine"]["cpu_us_per_transfer"]) >= {"callers", "replica 1", "replica 3", "router 1"}
    assert set(small["postgresql"]["memory_mb"]) == {"primary", "standby one", "standby two"}
    for name in set(small) - {"ratios"}:
        assert small[name]["transfers_per_s"] > 0
        assert small[name]["bytes_on_disk_per_transfer"] > 0
    assert "Every balance matches the posted transfers." in (tmp_path / "peers.html").read_text()


def test_single_post_benchmark_measures_every_baseline_comparison_with_tls(
    tmp_path: Path, bench_run: RunBenchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bench.peers.single_posts.REPLICAS", 1)
    monkeypatch.setitem(MIXES, "callers", MIXES["callers"]._replace(callers=3, warm_up_steps=90))
    short = ["--single-posts=tls", "--rounds", "1", "--seconds", "0.3", "--accounts", "30"]
    done = bench_run("bench.peers", *short, "--report", str(tmp_path))
    assert done.returncode == 0, done.stderr
    figures: Any = json.loads(done.stdout)
    rows = figures["single_posts"]["tls"]
    assert figures["differences"] == 0
    assert len(rows) == 5
    assert all(row["ratio"] > 0 for row in rows)


def test_payment_flow_benchmark_compares_with_postgres_through_every_client(
    tmp_path: Path, bench_run: RunBenchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bench.peers.flows.REPLICAS", 1)
    short = "--flows all --rounds 1 --seconds 0.4 --accounts 30 --history 100 --processes 1 --callers 8"
    done = bench_run("bench.peers", *short.split(), "--clients", "asyncio,blocking,http", "--report", str(tmp_path))
    assert done.returncode == 0, done.stderr
    assert [(row["client"], row["system"], row["warnings"]) for row in json.loads(done.stdout)["flows"]] == [
        *((client, system, []) for client in ("asyncio", "blocking") for system in ("PostgreSQL", "1 group")),
        ("http", "1 group", []),
    ]


@pytest.mark.parametrize(("clients", "security"), [(GO_CLIENTS[:-1], "--secure"), ((GO_HTTP,), "")])
def test_go_callers_send_every_flow_through_every_interface_and_leave_the_right_balances(
    tmp_path: Path, bench_run: RunBenchmark, monkeypatch: pytest.MonkeyPatch, clients: tuple[str, ...], security: str
) -> None:
    require_packages((*GO_PACKAGES, "golang-github-jackc-pgx-v4-dev"))
    monkeypatch.setattr("bench.peers.flows.REPLICAS", 1)
    short = f"--flows {','.join(GO_FLOWS)} --rounds 1 --seconds 0.6 --accounts 300 --history 100 --callers 8"
    options = f"{short} {security} --clients {','.join(clients)}".split()
    done = bench_run("bench.peers", *options, "--report", str(tmp_path))
    assert done.returncode == 0, done.stderr
    postgres, *engine_rows = json.loads(done.stdout)["flows"]
    assert list(postgres["process_cpu_us"]) == ["primary", "standby one", "standby two"]
    assert tuple(row["client"] for row in engine_rows) == clients
    for row in engine_rows:
        assert min(row["ratio"], row["records_per_1000"], row["requests_per_1000"]) > 0
        assert sum(row["process_cpu_us"].values()) == pytest.approx(row["server_cpu_us"], abs=0.1)
