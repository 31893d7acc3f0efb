"""Tests `posting-engine bench compare`."""

import json
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result

from bench.harness.flows.measurement import FlowMetrics, Measurement
from bench.harness.flows.report import FlowsResult
from bench.harness.report import build_load_report
from bench.harness.results import RunResult
from bench.harness.summary import MoneyCheck, summarize
from cli.main import posting_engine
from engine.exit_codes import ExitCode
from tests.support.apps.bench_simulation import SimulatedLedger, build_plan, simulate_generator


def compare(*arguments: object) -> Result:
    return CliRunner().invoke(posting_engine, ["bench", "compare", *map(str, arguments)], standalone_mode=False)


def save_flows(path: Path, *rates: int, callers: int = 8, status: str = "passed") -> Path:
    total = FlowMetrics(sum(rates), sum(rates) / len(rates), {"p50": 1.5})
    mix = Measurement("app", None, len(rates), total, {}, {}, None, None, completed_by_second=list(rates))
    result = FlowsResult({"run": path.stem, "callers": callers}, {}, [mix], [], False, MoneyCheck(status, ""))
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(msgspec.json.encode(result))
    return path


def save_load(path: Path, rate: float) -> Path:
    result = RunResult(plan := build_plan(rate=rate), [simulate_generator(plan, SimulatedLedger(), 1)])
    path.write_text(json.dumps(build_load_report(result, summarize(result)).document))
    return path


def test_single_runs_show_the_spread_of_their_seconds(tmp_path: Path) -> None:
    output = compare(save_flows(tmp_path / "a", 90, 110), save_flows(tmp_path / "b", 100, 200)).stdout
    assert [" ".join(line.split()) for line in output.splitlines()[1:]] == [
        "app: per s 100 - 150 - 1.50 -",
        "app: per s, by second 100 90 to 110 150 100 to 200 1.50 yes",
        "app: p50 ms 1.50 - 1.50 - 1.00 -",
    ]


def test_folders_show_the_spread_of_their_runs_and_the_reasons_to_distrust_them(tmp_path: Path) -> None:
    for rate in (10, 20, 60):
        save_flows(tmp_path / f"before/{rate}.json", rate)
        save_flows(tmp_path / f"after/{rate}.json", 10 * rate, callers=64, status="passed" if rate > 10 else "unknown")
    result = json.loads(compare(tmp_path / "before", tmp_path / "after", "--json").stdout)
    rate = result["figures"][0]
    assert rate["before"] == {"median": 20, "min": 10, "max": 60, "count": 3}
    assert (rate["ratio"], rate["ranges_overlap"]) == (10, False)
    assert result["warnings"] == [
        f"In {tmp_path}/after/10.json, the balances could not be checked.",
        "The runs differ in callers: 8 before, 64 after.",
    ]


def test_results_of_bare_transfers_are_compared(tmp_path: Path) -> None:
    result = json.loads(compare(save_load(tmp_path / "a", 20), save_load(tmp_path / "b", 40), "--json").stdout)
    rates = [figure for figure in result["figures"] if "per s" in figure["figure"]]
    assert [figure["ratio"] for figure in rates] == pytest.approx([2, 2], rel=0.05)
    assert rates[1]["ranges_overlap"] is False


@pytest.mark.parametrize("text", ["", "[]", '{"mixes": 1}', '{"format": 1, "workload": "scale-out"}', None])
def test_other_files_are_rejected(tmp_path: Path, text: str | None) -> None:
    other = save_load(tmp_path / "other", 20)
    if text is not None:
        other.write_text(text)
    error = compare(save_flows(tmp_path / "a", 1), other).exception
    assert (error.code, str(other) in str(error)) == (ExitCode.USAGE, True)
