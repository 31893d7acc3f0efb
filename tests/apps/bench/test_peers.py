"""Tests the comparison benchmark's workloads, pacing, result validation and requests to TigerBeetle."""

import asyncio
import ctypes
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
import tigerbeetle as tb
from tigerbeetle import bindings

from bench.harness.batches import account_ids
from bench.harness.histograms import build_histogram
from bench.harness.sending import LoadResult, Pace
from bench.peers.callers import run_async_callers
from bench.peers.figures import build_metrics
from bench.peers.measuring import MeasurementResult, RampStep
from bench.peers.mixes import HOT_ACCOUNT, MIXES, PeerWorkload
from bench.peers.page import render_page
from bench.peers.peer import NotPosted, Poster
from bench.peers.tigerbeetle import RESULT, TigerBeetlePeer, raw_bytes_type, require_created, to_tigerbeetle_records
from engine.core.checks.validation import faults_of
from engine.core.formats.records import Kind, Words, as_records
from postingengine.testing import Engine
from tests.support.apps.bench_run import RunBenchmark
from tests.support.ports import free_address

ACCOUNTS = account_ids(50, 3)
STALL_S = 0.1


def transfers(mix: PeerWorkload, steps: int = 4) -> Words:
    return mix.transfers(ACCOUNTS, steps, 1, np.random.default_rng(7))


@pytest.mark.parametrize("name", MIXES)
def test_each_workload_generates_valid_transfers_with_unique_ids(name: str) -> None:
    mix = MIXES[name]._replace(rows=20)
    sent = np.concatenate([batch for step in mix.steps(transfers(mix)) for batch in step])
    assert not faults_of(sent).any()
    assert len(np.unique(sent[:, 0:2], axis=0)) == len(sent) == 4 * mix.rows_per_step


def test_hot_workload_always_credits_and_never_debits_the_hot_account() -> None:
    words = transfers(MIXES["hot"])
    assert (words[:, 4:6] == ACCOUNTS[HOT_ACCOUNT]).all()
    assert not (words[:, 2:4] == ACCOUNTS[HOT_ACCOUNT]).all(axis=1).any()


@pytest.mark.parametrize("parity", [0, 1])
def test_benchmark_workload_can_generate_only_same_group_or_only_cross_group_transfers(parity: int) -> None:
    words = transfers(MIXES["alone"]._replace(index_parity=parity), 500)
    index_of = {account.tobytes(): index for index, account in enumerate(ACCOUNTS)}
    distances = [index_of[row[2:4].tobytes()] - index_of[row[4:6].tobytes()] for row in words]
    assert all(distance and distance % 2 == parity for distance in distances)


def test_reservation_workload_commits_the_reservations_of_the_previous_call() -> None:
    mix = MIXES["holds"]._replace(rows=20)
    for reserves, commits in mix.steps(transfers(mix)):
        assert (as_records(reserves)["kind"] == Kind.RESERVE).all()
        assert (as_records(commits)["kind"] == Kind.COMMIT).all()
        assert (commits[:, 8:10] == reserves[:, 0:2]).all()


class StallingPeer:
    """Answers at once, but for the first call."""

    def __init__(self) -> None:
        self.calls = 0

    def prepare_call(self, words: Words) -> Any:
        return len(words)

    @asynccontextmanager
    async def callers(self, count: int) -> AsyncIterator[Sequence[Poster]]:
        async def post(_: Any) -> None:
            self.calls += 1
            if self.calls == 1:
                await asyncio.sleep(STALL_S)

        yield [post] * count


async def sent_at(pace: Pace) -> LoadResult:
    mix = PeerWorkload("one caller", 1, 1, 0)
    return await run_async_callers(StallingPeer(), mix, transfers(mix, 300), pace)  # type: ignore[arg-type]


async def test_paced_latency_is_measured_from_the_scheduled_send_time() -> None:
    late = (await sent_at(Pace(60, steps_per_s=1000))).build_histogram()
    assert late.get_value_at_percentile(100 * (1 - 40 / 300)) >= STALL_S / 2 * 1e6  # 50 were due in its first half


@pytest.mark.long
async def test_closed_loop_load_records_one_latency_per_call_despite_a_stall() -> None:
    sent = await sent_at(Pace(60))
    assert sent.build_histogram().get_value_at_percentile(100) >= STALL_S * 1e6 * 0.99
    assert sent.calls == 300


def test_pacer_schedules_no_call_after_the_end_of_the_run() -> None:
    # Two callers of five steps a second each: the second one sends every other of ten.
    began_s = 1e9
    due_times_s = Pace(1.0, steps_per_s=10).divide(1, 2).list_due_times(began_s)
    assert [round(due_s - began_s, 3) for due_s in due_times_s] == [0.1, 0.3, 0.5, 0.7, 0.9]


def run(per_s: float, kept: Sequence[bool] = (), differences: int = 0) -> MeasurementResult:
    ramp = tuple(
        RampStep(number * 100.0, number * (100.0 if is_kept else 80.0), build_histogram([0.001 * number]))
        for number, is_kept in enumerate(kept, 1)
    )
    return MeasurementResult(
        per_s,
        build_histogram([0.002]),
        {"callers": 5.0},
        {"primary": 9.0},
        {"primary": 300.0},
        400.0,
        ramp,
        differences,
    )


def test_benchmark_report_has_medians_ratios_between_systems_and_the_last_sustained_rate() -> None:
    runs = {
        "alone": {
            "posting-engine": [run(10), run(30), run(20, [True, True, False])],
            "postgresql": [run(10), run(11), run(2, differences=4)],
        }
    }
    figures: Any = build_metrics(runs)
    ours = figures["mixes"]["alone"]["posting-engine"]
    assert ours["transfers_per_s"] == 20
    assert ours["kept_transfers_per_s"] == 200
    assert [rung["per_s"] for rung in ours["ramp"]] == [100, 200, 240]
    assert figures["mixes"]["alone"]["ratios"] == {"postgresql": 2.0}
    assert figures["differences"] == 4
    shown = render_page(runs, {"load": 1}, {"seed": 1}, 4)
    assert "these results are invalid" in shown
    (drawn,) = (line for line in shown.splitlines() if line.startswith("<svg"))
    assert {"posting-engine p50", "posting-engine p99"} <= {
        text.text for text in ElementTree.fromstring(drawn).iter("text")
    }


@pytest.mark.long
def test_benchmark_runs_repeated_rounds_against_an_existing_cluster(
    posting_engine: Engine, tmp_path: Path, bench_run: RunBenchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(MIXES, "holds", MIXES["holds"]._replace(rows=20))
    monkeypatch.setitem(MIXES, "alone", MIXES["alone"]._replace(warm_up_steps=30))
    ramp = ["--rung-s", "0.1", "--rates", "50,40"]
    short = ["--mixes", "holds,alone", "--rounds", "2", "--seconds", "0.1", "--accounts", "30", *ramp]
    done = bench_run("bench.peers", "--server", posting_engine.address, *short, "--report", str(tmp_path))
    assert done.returncode == 0, done.stderr
    figures: Any = json.loads(done.stdout)
    assert figures["differences"] == 0
    assert {mix: sorted(found) for mix, found in figures["mixes"].items()} == {
        "holds": ["posting-engine", "ratios"],
        "alone": ["posting-engine", "ratios"],
    }
    ramps = [
        of_one["ramp"] for found in figures["mixes"].values() for name, of_one in found.items() if name != "ratios"
    ]
    assert all(ramp[0]["due_per_s"] == 40 for ramp in ramps)
    assert "memory_mb" not in figures["mixes"]["alone"]["posting-engine"]  # of servers that ran before
    assert "<td class='number'>?</td>" in (tmp_path / "peers.html").read_text()


# -- TigerBeetle: what its client offers without a server


@pytest.mark.parametrize("kind", ["plain", "reserve", "commit"])
def test_packed_transfers_match_the_tigerbeetle_clients_encoding(kind: str) -> None:
    mix = MIXES["holds" if kind != "plain" else "bulk"]._replace(rows=3)
    step = next(mix.steps(transfers(mix)))
    words = step[-1] if kind == "commit" else step[0]
    flags = {"plain": tb.TransferFlags.NONE, "reserve": tb.TransferFlags.PENDING}
    asked = [
        tb.Transfer(
            id=int.from_bytes(row["id"].tobytes(), "little"),
            debit_account_id=int.from_bytes(row["debit"].tobytes(), "little"),
            credit_account_id=int.from_bytes(row["credit"].tobytes(), "little"),
            amount=int(row["amount_low"]),
            pending_id=int.from_bytes(row["followed"].tobytes(), "little"),
            timeout=int(row["timeout_s"]),
            ledger=1,
            code=1,
            flags=flags.get(kind, tb.TransferFlags.POST_PENDING_TRANSFER),
        )
        for row in as_records(words)
    ]
    assert to_tigerbeetle_records(words).tobytes() == b"".join(
        bytes(bindings.CTransfer.from_param(one)) for one in asked
    )


def test_raw_tigerbeetle_results_are_checked_for_refusals() -> None:
    results = np.zeros(3, RESULT)
    results["status"] = tb.CreateTransferStatus.CREATED
    made = raw_bytes_type(results.nbytes).from_buffer_copy(results.tobytes())
    assert ctypes.sizeof(made) == 3 * ctypes.sizeof(bindings.CCreateTransferResult)
    require_created(made.to_python())
    results["status"][1] = tb.CreateTransferStatus.EXISTS
    with pytest.raises(NotPosted, match="statuses"):
        require_created(results.tobytes())


async def test_tigerbeetle_client_accepts_a_packed_batch_without_a_server() -> None:
    peer, mix = TigerBeetlePeer(free_address()), MIXES["small"]
    call = peer.prepare_call(transfers(mix, 1))
    async with peer.callers(1) as posters:
        asked = asyncio.ensure_future(posters[0](call))
        await asyncio.sleep(0)
    with pytest.raises(tb.ClientClosedError):
        await asked
