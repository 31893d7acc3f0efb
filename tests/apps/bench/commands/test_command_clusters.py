"""Runs `posting-engine bench` as a user does, at low rates, on real clusters."""

import contextlib
import json
import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from bench.harness.flows.busy_bank import ContendedFlows
from bench.harness.flows.catalog import FLOWS
from engine.exit_codes import ExitCode
from postingengine import id_of_name
from postingengine.testing import Engine, executable
from tests.support.ports import free_port

pytestmark = pytest.mark.long

WAIT_S_MAX = 240
START_LEADS_S = (15, 60)
"""The time for two generators to get ready. The longer time is used only if one reports that it was too late."""
PROMPT_PROGRESS = """
import bench.harness.progress, posting_engine
bench.harness.progress.PROGRESS_LINE_INTERVAL_S = 0
posting_engine.main()
"""
SHORT = ("--rate", "100", "--duration", "1", "--warm-up", "0.5", "--accounts", "50")


@contextlib.contextmanager
def start_bench(
    *arguments: object, stdin: int = subprocess.DEVNULL, program: Sequence[str] = ()
) -> Iterator[subprocess.Popen[str]]:
    # A test run that was started in the background ignores these signals, and the command would inherit that.
    command = ["env", "--default-signal=INT,HUP", *(program or [executable()]), "bench", *map(str, arguments)]
    pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, text=True, process_group=0) as process:
        try:
            yield process
        finally:
            process.terminate()


def run_bench(*arguments: object, stdin: int = subprocess.DEVNULL) -> subprocess.CompletedProcess[str]:
    with start_bench(*arguments, stdin=stdin) as process:
        stdout, stderr = process.communicate(timeout=WAIT_S_MAX)
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def list_descendants(pid: int) -> list[int]:
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
    family = [pid]
    for member in family:
        family += [child for child, parent in parents.items() if parent == member]
    return family[1:]


def is_running(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    return False


def temporary_cluster(folder: Path) -> tuple[object, ...]:
    return ("--temp-folder", folder, "--port", free_port())


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with Engine(groups=2, secure=True) as engine:
        yield engine


def connect(engine: Engine) -> list[str]:
    return ["--server", engine.address, *(f"--{name}={path}" for name, path in engine.certificates.items())]


def test_benchmark_creates_nothing_in_an_existing_cluster_without_confirmation(engine: Engine) -> None:
    client, arguments = engine.client(), (*connect(engine), *SHORT, "--ledger", "ASKED", "--run", "asked")

    def type_answer(answer: bytes) -> subprocess.CompletedProcess[str]:
        keyboard, terminal = pty.openpty()
        try:
            os.write(keyboard, answer)
            return run_bench(*arguments, stdin=terminal)
        finally:
            os.close(keyboard)
            os.close(terminal)

    without_terminal = run_bench(*arguments)
    assert without_terminal.returncode == ExitCode.USAGE
    for text in ("the new ledger ASKED", "52 accounts", "150 transfers", "pass --yes"):
        assert text in without_terminal.stderr
    assert type_answer(b"\n").returncode == ExitCode.FAILED
    assert "ASKED" not in {ledger.code for ledger in client.ledgers().values()}
    assert client.accounts([id_of_name("bench:asked:bank")]) == [None]

    confirmed = type_answer(b"y\n")
    assert "all 52 balances match" in confirmed.stdout, confirmed.stderr
    assert len(list(client.find_accounts(ledger="ASKED", with_kept=True))) == 52
    assert "use a new --run" in run_bench(*arguments, "--yes").stderr


def test_two_load_generators_share_a_split_hot_account_and_their_results_can_be_merged(
    engine: Engine, tmp_path: Path
) -> None:
    paths = [tmp_path / "1.json", tmp_path / "2.json"]
    load = ("hot-account", *connect(engine), *SHORT, "--yes", "--buckets", 2, "--opening-balance", 60)
    for lead_s in START_LEADS_S:
        start_at = (datetime.now(UTC) + timedelta(seconds=lead_s)).isoformat()
        shared = (*load, "--run", f"pair-{lead_s}", "--start-at", start_at)
        with (
            start_bench(*shared, "--generator", "1/2", "--output", paths[0]) as first,
            start_bench(*shared, "--generator", "2/2", "--output", paths[1], "--processes", 2) as second,
        ):
            errors = "".join(process.communicate(timeout=WAIT_S_MAX)[1] for process in (first, second))
        if "--start-at" not in errors:
            break
    assert (first.returncode, second.returncode) == (0, 0), errors
    merged = run_bench("merge", *paths, "--json")
    summary = json.loads(merged.stdout)["summary"]
    (stream,) = summary["streams"]
    assert (merged.returncode, summary["check"]["status"]) == (0, "passed")
    assert stream["posted"] + stream["refused"]["INSUFFICIENT_FUNDS"] + stream["unsent"] == 150
    assert stream["phases"][0]["calls"] == 100


def test_benchmark_balance_check_fails_after_an_outside_transfer_between_its_accounts(engine: Engine) -> None:
    client, bank, hot = engine.client(), id_of_name("bench:spoiled:bank"), id_of_name("bench:spoiled:hot")
    load = ("--rate", 20, "--duration", 3600, "--warm-up", 0, "--accounts", 10, "--run", "spoiled", "--ledger", "EUR")
    with start_bench("hot-account", *connect(engine), "--yes", *load) as process:
        wait_until(lambda: (balance := client.balances([hot])[0]) and balance.credits_posted > 10**15)
        assert client.post(hot, bank, 1, ledger="EUR").posted
        process.terminate()
        output, _ = process.communicate(timeout=WAIT_S_MAX)
    assert process.returncode == ExitCode.CHECK_FAILED
    assert "The bank account changed by" in output


def test_unthrottled_benchmark_posts_a_full_batch_in_every_call(engine: Engine) -> None:
    load = ("--batch", 500, "--concurrency", 2, "--duration", 1, "--warm-up", 0, "--accounts", 50, "--cross-share", 0)
    done = run_bench("--folder", engine.folder, "--yes", *load, "--json")
    assert done.returncode == 0, done.stderr
    (stream,) = json.loads(done.stdout)["summary"]["streams"]
    assert stream["posted"] == 500 * stream["phases"][0]["calls"] > 0
    assert (stream["target_per_s"], stream["cross_share"]) == (None, 0)


def test_payroll_benchmark_runs_on_a_temporary_cluster_and_removes_it_afterwards(tmp_path: Path) -> None:
    wages = ("--payroll-rate", 300, "--payroll-batch", 20, "--replicas", 1, "--secure")
    done = run_bench("payroll", *SHORT, *wages, *temporary_cluster(tmp_path), "--json", "--report", tmp_path / "a.html")
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)["summary"]
    assert [stream["posted"] + stream["unsent"] for stream in summary["streams"]] == [150, 100]
    assert [path.name for path in tmp_path.iterdir()] == ["a.html"]


@pytest.mark.parametrize(
    ("wait_for", "signal_number", "exit_code"),
    [
        ("Starting", signal.SIGINT, ExitCode.FAILED),
        ("warming up", signal.SIGINT, ExitCode.INCOMPLETE),
        ("warming up", signal.SIGHUP, ExitCode.FAILED),
    ],
)
def test_an_interrupted_benchmark_leaves_no_process_and_no_folder(
    wait_for: str, signal_number: int, exit_code: int, tmp_path: Path
) -> None:
    load = ("--rate", 20, "--warm-up", 3600, "--accounts", 10, "--replicas", 1)
    with start_bench(*load, *temporary_cluster(tmp_path), program=[sys.executable, "-c", PROMPT_PROGRESS]) as process:
        assert any(line.startswith(wait_for) for line in process.stderr)
        wait_until(lambda: len(list_descendants(process.pid)) >= 2)
        descendants = list_descendants(process.pid)
        os.killpg(process.pid, signal_number)
        output, errors = process.communicate(timeout=WAIT_S_MAX)
    assert (process.returncode, "Traceback" in errors) == (exit_code, False), errors
    assert ("The money adds up" in output) == (exit_code == ExitCode.INCOMPLETE)
    wait_until(lambda: not any(map(is_running, descendants)))
    assert not list(tmp_path.iterdir())


def test_scale_out_benchmark_at_a_fixed_rate_projects_from_the_cpu_time_of_each_role(tmp_path: Path) -> None:
    load = "--batch 100 --rate 5000 --duration 1 --warm-up 0 --accounts 100 --shops 1 --cross-share 1 --json"
    done = run_bench("scale-out", "--shapes", "2x2", *load.split(), *temporary_cluster(tmp_path))
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)["summary"]
    base, two_groups = summary["rows"]
    assert (summary["method"], two_groups["scale_out"]) == ("projection", None)
    assert (base["groups"], base["cross_share"], base["projected_scale_out"]) == (1, 0, 1)
    assert (two_groups["groups"], two_groups["cross_share"]) == (2, 1)
    assert min(two_groups[role] for role in ("routers_us", "leaders_us", "followers_us")) > 0
    assert two_groups["projected_scale_out"] == round(base["busiest_machine_us"] / two_groups["busiest_machine_us"], 2)


def test_scale_out_benchmark_measures_a_tuned_wallet_against_the_base_of_another_program(tmp_path: Path) -> None:
    load = "--mix app --concurrency 16 --duration 2 --warm-up 0 --accounts 50 --shops 3 --split-shops 3 --json"
    page, program, calls = tmp_path / "curve.html", tmp_path / "other-release", tmp_path / "calls"
    program.write_text(f'#!/bin/sh\necho "$1" >> {calls}\nexec {sys.executable} -m cli "$@"\n')
    program.chmod(0o700)
    options = ("--shapes", "2x1", "--cross-share", 0.5, "--base", program, "--report", page)
    done = run_bench("scale-out", *options, *load.split(), *temporary_cluster(tmp_path))
    assert done.returncode == 0, done.stderr
    base, two_groups = json.loads(done.stdout)["summary"]["rows"]
    assert calls.read_text() == "up\n"
    assert (base["mix"], base["is_base"], base["cross_share"], base["projected_scale_out"]) == ("app", True, 0, 1)
    assert 0 < two_groups["cross_share"] < 1
    assert two_groups["split_accounts"] == 4
    assert min(two_groups["requests_per_1000"], two_groups["records_per_1000"]) > 0
    assert "Nx1, app, tuned" in page.read_text()


def test_scale_out_benchmark_crosses_no_groups_on_the_partitioned_layout(tmp_path: Path) -> None:
    load = "--layout partitioned --flows fee,promo --costs --batch 50 --connections 2 --rate 500 --accounts 200"
    timing = "--duration 0.5 --warm-up 0 --json"
    done = run_bench("scale-out", "--shapes", "2x1", *load.split(), *timing.split(), *temporary_cluster(tmp_path))
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)["summary"]
    rows = [(row["mix"], row["layout"], row["cross_share"]) for row in summary["rows"] if row["groups"] == 2]
    assert rows == [(mix, "partitioned", 0) for mix in ("fee,promo", "fee", "promo", "")]
    assert [cost["groups"] for cost in summary["mixing_costs"]] == [1, 2]


def test_payment_flow_benchmark_requires_confirmation_then_reports_results_per_flow(engine: Engine) -> None:
    short = "--mix all --payer --concurrency 8 --duration 0.5 --warm-up 0 --customers 20 --history 50 --json"
    arguments = ("flows", *connect(engine), "--ledger", "WALLET", "--run", "wallet", *short.split())
    unconfirmed = run_bench(*arguments)
    assert unconfirmed.returncode == ExitCode.USAGE
    assert "442 accounts named bench:wallet:*" in unconfirmed.stderr
    confirmed = run_bench(*arguments, "--yes")  # It would refuse a run that already has accounts.
    assert confirmed.returncode == 0, confirmed.stderr
    result = json.loads(confirmed.stdout)
    assert (result["check"]["status"], len(result["payer"])) == ("passed", 2)
    assert result["mixes"][0]["flows"].keys() == FLOWS.keys()


def test_contention_books_every_kind_of_payment_and_counts_the_leaders_work(tmp_path) -> None:
    load = "contention --groups 2 --replicas 1 --customers 8 --concurrency 16 --duration 2 --warm-up 0 --json"
    run = run_bench(*load.split(), "--mix", "bank=10,checked-deposit", "--temp-folder", str(tmp_path))
    assert run.returncode == 0, run.stderr
    result = json.loads(run.stdout)
    (mix,) = result["mixes"]
    assert (result["check"]["status"], mix["flows"].keys()) == ("passed", ContendedFlows.catalog.keys())
    assert mix["records_per_1000"] > 0 and mix["requests_per_1000"] > 0 and 0 <= mix["refused_share"] < 1
