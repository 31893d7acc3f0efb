"""Tests the help text and defaults of benchmark options, and that invalid options are rejected before a run starts."""

import pytest

from tests.support.apps.bench_run import MAINS, RunBenchmark
from tests.support.ports import free_address


def test_benchmark_help_shows_the_command_and_the_default_of_every_option(bench_run: RunBenchmark) -> None:
    for module in MAINS:
        shown = bench_run(module, "--help").stdout
        assert shown.startswith(f"usage: python -m {module}")
        options = {line.split()[0] for line in shown.splitlines() if line.startswith("  --")}
        assert len(options) == shown.count("(default:") > 5, module


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["bench.contention", "--rounds", "0"], "0 is not a whole number from 1 on"),
        (["bench.contention", "--cross-share", "3"], "3 is not a share"),
        (["bench.contention", "--cross-share", "nan"], "nan is not a share"),
        (["bench.contention", "--workloads", "nonsense"], "no workload nonsense"),
        (["bench.peers", "--mixes", "bulk,nonsense"], "no mix nonsense"),
        (["bench.peers", "--flows", "nonsense"], "'nonsense' is not a flow"),
        (["bench.peers", "--flows", "--payer-during", "recent"], "recent has no rate"),
        (["bench.peers", "--flows", "--mixes", "bulk"], "--mixes does not apply to --flows"),
        (["bench.peers", "--flows", "holds"], "the client grpc does not send the flow holds"),
        (["bench.peers", "--flows", "basket", "--clients", "http"], "the client http does not send the flow basket"),
        (["bench.peers", "--secure"], "add --flows"),
        (["bench.peers", "--seconds", "nan"], "nan is not a number of seconds"),
        (["bench.peers", "--seconds", "0"], "within 0 seconds nothing can be measured"),
        (["bench.peers", "--rates", "500,0"], "0 is not a number above 0"),
        (["bench.peers", "--server", "127.0.0.1:1", "--tigerbeetle", "it"], "leave --tigerbeetle out"),
        (["bench.contention", "--live-rate", "0"], "0 is not a number above 0"),
        (["bench.contention", "--zipf-exponent", "inf"], "inf is not a number from 0 on"),
        (["bench.contention", "--holds-share", "-1"], "-1 is not a share from 0 to 1"),
        (["bench.contention", "--buckets", "65"], "65 is not a whole number from 1 to 64"),
        (["bench.smoke", "--seed", "-1"], "-1 is not a whole number from 0 on"),
        (["bench.smoke", "--replicas", "none"], "none is not a whole number"),
    ],
)
def test_invalid_benchmark_options_exit_with_a_usage_error(
    options: list[str], words: str, bench_run: RunBenchmark
) -> None:
    refused = bench_run(*options)
    assert refused.returncode == 2
    assert words in refused.stderr


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        pytest.param(["--server", free_address()], "gave no answer within 1 s", marks=pytest.mark.long, id="silent"),
        (["--tigerbeetle", "/nowhere/tigerbeetle"], "/nowhere/tigerbeetle does not exist or is not executable"),
        (["--report", "/proc/report"], "/proc/report"),
    ],
)
def test_unusable_benchmark_setup_fails_early_with_a_one_line_error(
    options: list[str], words: str, bench_run: RunBenchmark, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bench.peers.engine.RESPONSE_S_MAX", 1.0)
    refused = bench_run("bench.peers", "--systems", "posting-engine", *options)
    (sentence,) = refused.stderr.splitlines()
    assert refused.returncode
    assert words in sentence
