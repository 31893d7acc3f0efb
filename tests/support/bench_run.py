"""Benchmarks run in this process, with the options of a command line: what they print, and how they end."""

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
}
"""Where `main` is, by the name that a benchmark is run by."""
RunBenchmark = Callable[..., "CompletedProcess[str]"]


@pytest.fixture
def bench_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunBenchmark:
    """Run `python -m MODULE OPTIONS...`, without a process of its own."""

    def run(module: str, *options: str) -> "CompletedProcess[str]":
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
