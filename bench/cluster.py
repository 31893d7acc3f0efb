"""Starts and stops a benchmark's cluster with `posting-engine up`, and handles benchmark failures."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

import grpc

from bench.harness.local_cluster import BenchCluster, parse_ready_file
from bench.harness.usage import read_peak_mb
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.sockets import open_blocking_channel
from operations.common.child_process import stop_process
from operations.common.connection import format_fault, status_of
from operations.local_cluster.up_process import STOP_S_MAX, UpProcess
from postingengine import Fault
from postingengine.testing import executable
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, GroupDescription
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub

# Running operator commands concurrently with a benchmark.

COMMAND_S_MAX: Final = 600


HISTORY_S_MAX: Final = 7200
"""Timeout for work that reads a whole history."""
POLL_INTERVAL_S: Final = 0.05


class CommandCost(NamedTuple):
    """The time and memory that a command has used. The memory includes the resident pages of mapped files."""

    elapsed_s: float
    cpu_s: float
    peak_mb: float


def measure_command(*words: str) -> CommandCost:
    """Run `posting-engine` with the given arguments, and return its cost. Raise RuntimeError if it fails."""
    began_s, began_cpu_s, peak_mb = time.monotonic(), sum(os.times()[2:4]), 0.0
    process = subprocess.Popen([executable(), *words], stdout=subprocess.DEVNULL)
    try:
        while process.poll() is None and time.monotonic() - began_s < HISTORY_S_MAX:
            peak_mb = read_peak_mb(process.pid) or peak_mb  # A child's rusage would include its parent's peak.
            time.sleep(POLL_INTERVAL_S)
    finally:
        stop(process)
    if process.returncode:
        raise RuntimeError(f"`posting-engine {' '.join(words)}` ended with exit code {process.returncode}")
    return CommandCost(time.monotonic() - began_s, sum(os.times()[2:4]) - began_cpu_s, peak_mb)


def wait_for_replicas(cluster: BenchCluster, *, needs_views: bool = True) -> float:
    """Wait until all replicas of an idle cluster have their group's journal and read models. Return the seconds."""
    began_s = time.monotonic()
    while not all(
        replica.next_position == max(1, *(other.next_position for other in group.replicas))
        and not (needs_views and replica.read_model_lag)
        for group in describe_groups(cluster)
        for replica in group.replicas
    ):
        if time.monotonic() - began_s > HISTORY_S_MAX:
            raise RuntimeError(f"the replicas still lag after {HISTORY_S_MAX} s: see their logs")
        time.sleep(5 * POLL_INTERVAL_S)
    return time.monotonic() - began_s


def describe_groups(cluster: BenchCluster) -> list[GroupDescription]:
    """Return the status of each group and its replicas."""
    with open_blocking_channel(cluster.router, cluster.credentials) as channel:
        return list(AdminServiceStub(channel).DescribeCluster(DescribeClusterRequest(), timeout=COMMAND_S_MAX).groups)


# Progress messages.


def print_progress(message: str) -> None:
    """Print a timestamped progress message to standard error, because standard output is reserved for results."""
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


@contextmanager
def running_cluster(folder: Path, *, replicas: int, groups: int = 1, secure: bool = False) -> Iterator[BenchCluster]:
    """Start `posting-engine up` and yield once it serves; stop it with SIGTERM at the end."""
    print_progress(f"starting {groups} group{'s' * (groups > 1)} of {replicas} replica{'s' * (replicas > 1)}")
    (cluster_folder := folder / "cluster").mkdir(parents=True, exist_ok=True)
    options = ["--replicas", str(replicas), "--groups", str(groups), *(["--secure"] if secure else [])]
    with UpProcess(cluster_folder, *options) as up:
        yield parse_ready_file(up.state, cluster_folder)


@contextmanager
def temporary_cluster(*, replicas: int, groups: int = 1, secure: bool = False) -> Iterator[BenchCluster]:
    """Run a new cluster as `running_cluster` does, and remove its data at the end."""
    with (
        working_folder() as folder,
        running_cluster(folder, replicas=replicas, groups=groups, secure=secure) as cluster,
    ):
        yield cluster


@contextmanager
def working_folder(kept_folder: Path | None = None) -> Iterator[Path]:
    """Yield `kept_folder`, which is created if it is missing, or else a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="posting-engine-bench-") as name:
        (folder := kept_folder or Path(name)).mkdir(parents=True, exist_ok=True)
        yield folder


def stop(process: subprocess.Popen[bytes], by: signal.Signals = signal.SIGTERM) -> None:
    """Stop a server with the given signal. If it is still running after `STOP_S_MAX`, kill it and raise."""
    if not stop_process(process, STOP_S_MAX, by):
        raise subprocess.TimeoutExpired(process.args, STOP_S_MAX)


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
