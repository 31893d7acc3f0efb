"""Runs benchmarks in the test process with command-line options, and captures their output and exit code."""

import signal
import sys
from collections.abc import Callable
from importlib import import_module
from subprocess import CompletedProcess
from typing import Final

import pytest

from bench.cluster import run_benchmark

MAINS: Final = {
    "bench.contention": "bench.contention.__main__",
    "bench.peers": "bench.peers.__main__",
    "bench.secure": "bench.secure",
    "bench.smoke": "bench.smoke",
    "bench.tenants": "bench.tenants",
}
"""Maps each benchmark's `python -m` name to the module that defines its `main`."""
RunBenchmark = Callable[..., "CompletedProcess[str]"]


@pytest.fixture
def bench_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunBenchmark:
    """Return a function that runs the equivalent of `python -m MODULE OPTIONS...` in the test process."""

    def run(module: str, *options: str) -> CompletedProcess[str]:
        main, code = import_module(MAINS[module]).main, 0
        monkeypatch.setattr("sys.argv", [module, *options])
        of_sigterm = signal.getsignal(signal.SIGTERM)
        try:
            run_benchmark(main)
        except SystemExit as ended:
            code = ended.code if isinstance(ended.code, int) else 1
            if isinstance(ended.code, str):
                print(ended.code, file=sys.stderr)
        finally:
            signal.signal(signal.SIGTERM, of_sigterm)
        return CompletedProcess([module, *options], code, *capsys.readouterr())

    return run
