"""The gateway's benchmark runs to its end, which includes its check of all balances."""

import json
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.long
def test_gateway_benchmark_reports_throughput_and_added_latency() -> None:
    command = [sys.executable, "-m", "bench.gateway", "--replicas", "1", "--seconds", "0.3", "--posts", "20"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stderr
    figures = json.loads(result.stdout)
    assert figures["transfers_per_s"] > 0
    assert "added_p50_ms" in figures
