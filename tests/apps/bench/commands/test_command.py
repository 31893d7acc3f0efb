"""Tests the `bench` commands as far as they work without a cluster."""

import json
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from bench.commands.clusters import describe_permanent_changes
from bench.harness.report import build_load_report
from bench.harness.results import RunResult
from bench.harness.summary import summarize
from cli.main import posting_engine
from engine.exit_codes import ExitCode
from tests.support.apps.bench_simulation import SimulatedLedger, build_plan, simulate_generator


def invoke(*arguments: object) -> Result:
    return CliRunner().invoke(posting_engine, ["bench", *map(str, arguments)], standalone_mode=False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--rate nan", "nan is not a number"),
        ("--duration inf", "is not in the range"),
        ("--batch 8191", "is not in the range"),
        ("--run <b>", "is not a run name"),
        ("--generator 3/2", "is not a generator"),
        ("--generator 1/2", "--generator is for a running cluster"),
        ("--cert me.pem", "--cert is for a running cluster"),
        ("--folder none --groups 2", "--groups is for a temporary cluster"),
        ("--folder none --generator 1/2 --run a --json", "needs the same --run and --start-at"),
        ("--folder none --generator 1/2 --run a --json --start-at 2020-01-01 --accounts 3", "2 generators needs two"),
        ("--folder none --also nowhere", "host:port"),
        ("--start-at 2020-01-01", "in the past"),
        ("--start-at 2200-01-01", "in the future"),
        ("--arrivals poisson", "needs a fixed --rate"),
        ("--cross-share 0.5", "needs several groups"),
        ("--rate 10 --batch 1000", "do not fill a call of 1000 in 30 s"),
        ("--report missing/report.html", "does not exist"),
        ("--report a --output ./a", "use two files"),
        ("hot-account --buckets 2", "needs as many groups"),
        ("hot-account --groups 3 --buckets 2", "needs as many groups"),
        ("payroll --payroll-rate 1", "do not fill a call of 2000 in 10 s"),
        ("flows --mix balance,", "'' is not a flow"),
        ("contention --mix card", "'card' is not a flow: choose from bank, deposit"),
        ("flows --mix fee=0", "the weight of fee must be a number above 0"),
        ("flows --mix fee=nan", "the weight of fee must be a number above 0"),
        ("flows --client blocking --concurrency 8", "use --processes"),
        ("flows --client http --folder none", "pass --gateway"),
        ("flows --client http --secure", "needs tokens"),
        ("flows --client http --gateway 8080", "is not a gateway's URL"),
        ("flows --rate 0.1 --duration 1", "sends no flow"),
        ("scale-out --shapes 1x1,0x3", "'0x3' is not a shape"),
        ("scale-out --batch 100,", "'' is not a number of transfers"),
        ("scale-out --layout tuned,sharded", "'sharded' is not a layout"),
        ("scale-out --layout tuned,untuned --ids keyed", "needs placement keys"),
        ("scale-out --ids named --generated-ids", "contradicts --ids named"),
        ("scale-out --costs --batch 100", "needs a mix of flows"),
    ],
)
def test_bench_command_rejects_invalid_options_before_starting_anything(
    arguments: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("POSTING_ENGINE_SERVER", raising=False)
    error = invoke(*arguments.split()).exception
    assert isinstance(error, click.UsageError)
    assert message in error.format_message()


def test_benchmark_confirmation_prompt_states_the_number_of_transfers_actually_posted() -> None:
    plan, ledger = build_plan(rate=70.0, batch=4, generators=2), SimulatedLedger()
    simulate_generator(plan, ledger, 1, processes=3)
    simulate_generator(plan, ledger, 2, processes=3)
    lines = list(describe_permanent_changes(plan, has_ledger=False))
    assert lines[0] == "the new ledger BENCH, with 2 decimal places"
    assert lines[1].startswith(f"{len(ledger.posted)} accounts in the new ledger BENCH")
    assert lines[-1].startswith(f"{len(ledger.outcomes)} transfers between these accounts in 11 s")


def test_payroll_benchmark_confirmation_prompt_lists_both_live_and_payroll_traffic() -> None:
    plan = build_plan(rate=70.0)
    streams = replace(plan.streams[0], name="live"), replace(plan.streams[0], name="wages", rate=None)
    *_, live, wages = describe_permanent_changes(replace(plan, streams=streams), has_ledger=True)
    assert live.endswith("in 11 s (live)")
    assert wages.endswith("possibly millions (wages)")


@pytest.fixture
def result_files(tmp_path: Path) -> list[Path]:
    plan, ledger = build_plan(rate=20.0, generators=2), SimulatedLedger()
    paths = [tmp_path / "1.json", tmp_path / "2.json"]
    for generator, path in enumerate(paths, 1):
        result = RunResult(plan, [simulate_generator(plan, ledger, generator)])
        path.write_text(json.dumps(build_load_report(result, summarize(result)).document))
    return paths


def test_bench_merge_sums_load_generator_results_and_accepts_its_own_output(
    result_files: list[Path], tmp_path: Path
) -> None:
    merged = invoke("merge", *reversed(result_files), "--json", "--output", tmp_path / "all.json")
    summary = json.loads(merged.stdout)["summary"]
    assert (merged.exception, summary["streams"][0]["posted"], summary["check"]["status"]) == (None, 220, "passed")
    assert invoke("merge", tmp_path / "all.json", "--json").stdout == merged.stdout


def test_bench_merge_reports_a_missing_load_generator_result(result_files: list[Path]) -> None:
    merged = invoke("merge", result_files[0])
    assert "generators in this report: 1 of 2" in merged.stdout
    assert merged.exception.code == ExitCode.INCOMPLETE
    assert "missing: 2;" in str(merged.exception)


def first_stream(document: dict[str, Any]) -> dict[str, Any]:
    return document["generators"][0]["processes"][0]["streams"][0]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda document: document["plan"].update(run="other", seed=2), "differ in run, seed"),
        (lambda document: document["generators"][0].update(cluster_id="other"), "different clusters"),
        (lambda document: document["generators"][0].update(generator=1), "both hold generator 1"),
        (lambda document: document["generators"][0].update(generator=3), "is damaged"),
        (lambda document: document.update(format=2), "has format 2"),
        (lambda document: document.update(workload="scale-out"), "`bench scale-out`, which cannot be merged"),
        (lambda document: document.clear(), "is not a result of"),
        (lambda document: first_stream(document)["intervals"].pop(), "is damaged"),
        (lambda document: first_stream(document).update(send_lag="AAAA"), "histogram is damaged"),
    ],
)
def test_bench_merge_rejects_result_files_that_are_not_from_the_same_benchmark(
    change: Callable[[dict[str, Any]], object], message: str, result_files: list[Path]
) -> None:
    document = json.loads(result_files[1].read_text())
    change(document)
    result_files[1].write_text(json.dumps(document))
    merged = invoke("merge", *result_files)
    assert (merged.stdout, merged.exception.code) == ("", ExitCode.USAGE)
    assert message in str(merged.exception)


def test_bench_command_does_not_import_numba() -> None:
    script = "import sys, bench.commands.command; sys.exit('numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script], check=False, timeout=120).returncode == 0


def test_bench_command_fails_on_a_port_in_use_and_suggests_the_port_option():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        result = invoke("--port", listener.getsockname()[1])
    assert result.exception.code == ExitCode.ADDRESS_IN_USE
    assert "choose another --port" in str(result.exception)
