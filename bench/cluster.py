"""Starts and stops a benchmark's cluster with `posting-engine up`, and handles benchmark failures."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final

import grpc

from apps.bench.local_cluster import BenchCluster, parse_ready_file
from apps.common.connection import format_fault, status_of
from cli.cluster.kernels import compile_with_progress
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Fault
from postingengine.testing import executable

# Running operator commands concurrently with a benchmark.

COMMAND_S_MAX: Final = 600


async def run_command(*words: str) -> bytes:
    """Run `posting-engine` with the given arguments and return its output. Raise RuntimeError if it fails."""
    process = await asyncio.create_subprocess_exec(executable(), *words, stdout=asyncio.subprocess.PIPE)
    output, _ = await asyncio.wait_for(process.communicate(), COMMAND_S_MAX)
    if process.returncode:
        message = f"`posting-engine {' '.join(words)}` ended with exit code {process.returncode}"
        raise RuntimeError(f"{message}: {output.decode()[-2000:]}")
    return output


# Progress messages.


def print_progress(message: str) -> None:
    """Print a timestamped progress message to standard error, because standard output is reserved for results."""
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


READY_S_MAX: Final = 180
STOP_S_MAX: Final = 60
"""Timeout for stopping a benchmark's cluster.

Like the start timeout, it is longer than that of `posting-engine up`, so that `up` can report its own error first.
"""


@contextmanager
def running_cluster(folder: Path, *, replicas: int, groups: int = 1, secure: bool = False) -> Iterator[BenchCluster]:
    """Start `posting-engine up` and yield once it serves; stop it with SIGTERM at the end."""
    compile_with_progress()
    print_progress(f"starting {groups} group{'s' * (groups > 1)} of {replicas} replica{'s' * (replicas > 1)}")
    ready_file = folder / "ready.json"
    command = ["posting-engine", "up", "--folder", str(folder / "cluster"), "--replicas", str(replicas)]
    command += ["--groups", str(groups), *(["--secure"] if secure else [])]
    with (folder / "up.txt").open("wb") as output:
        process = subprocess.Popen(
            [str(Path(sys.executable).parent / command[0]), *command[1:], "--ready-file", str(ready_file)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=dict(os.environ),
        )
    try:
        yield parse_ready_file(_wait_until_ready(process, ready_file, folder / "up.txt"), folder / "cluster")
    finally:
        stop(process)


def stop(process: "subprocess.Popen[bytes]", by: signal.Signals = signal.SIGTERM) -> None:
    """Stop a server with the given signal. If it is still running after `STOP_S_MAX`, kill it and raise."""
    process.send_signal(by)
    try:
        process.wait(STOP_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        raise


def _wait_until_ready(process: "subprocess.Popen[bytes]", ready: Path, output: Path) -> dict[str, object]:
    deadline = time.monotonic() + READY_S_MAX
    while not ready.exists():
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"the cluster did not start: {output.read_text()[-2000:]}")
        time.sleep(0.05)
    state: dict[str, object] = json.loads(ready.read_text())
    return state


# A benchmark that is interrupted or fails prints one sentence and removes its servers and folders.

STOPPED_MESSAGE: Final = "Stopped the benchmark and every process that it started."


def run_benchmark(main: Callable[[], None]) -> None:
    """Run a benchmark's `main`, treating SIGTERM like Ctrl-C so that cleanup also runs under `timeout`."""
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        main()
    except KeyboardInterrupt:
        print(STOPPED_MESSAGE, file=sys.stderr)
        sys.exit(ExitCode.FAILED)
    except Exception as error:
        if not (message := describe_error(error)):
            raise
        print(f"The benchmark failed: {message}", file=sys.stderr)
        sys.exit(error.code if isinstance(error, EngineStopped) else ExitCode.FAILED)


def exit_quietly_on_interrupt() -> None:
    """Make Ctrl-C end this child process immediately, without a traceback."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def describe_error(error: BaseException) -> str:
    """Describe an expected error in one sentence. Return "" for an unexpected error, which needs its traceback."""
    if isinstance(error, BaseExceptionGroup):
        return describe_error(error.exceptions[0])
    if isinstance(error, grpc.RpcError):
        return f"a server failed or refused a call: {format_fault(status_of(error))}"
    if isinstance(error, TimeoutError):
        return str(error) or "a server did not answer in time"
    return str(error) if isinstance(error, RuntimeError | EngineStopped | Fault | OSError) else ""


def _interrupt(signal_number: int, frame: FrameType | None) -> None:
    """Call the current SIGINT handler, or raise KeyboardInterrupt if the shell set SIGINT to be ignored."""
    sigint_handler = signal.getsignal(signal.SIGINT)
    (sigint_handler if callable(sigint_handler) else signal.default_int_handler)(signal_number, frame)
