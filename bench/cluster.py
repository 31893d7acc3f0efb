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
from typing import Final, NamedTuple

import grpc

from apps.common.cluster_file import FILE_NAME
from apps.common.connection import format_fault, status_of
from apps.common.credentials import load_operator_credentials
from bench.usage import ProcessUsage, bytes_on_disk, read_usage, read_written_bytes
from cli.cluster.kernels import compile_with_progress
from engine.config import load_config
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


class BenchCluster(NamedTuple):
    """Addresses and process ids of a running benchmark cluster."""

    folder: Path
    router: str
    """host:port of the router."""
    node_pids: tuple[int, ...]
    router_pids: tuple[int, ...]
    metrics: tuple[str, ...] = ()
    """Metrics address of each replica."""
    credentials: grpc.ChannelCredentials | None = None
    """Client credentials, if the cluster uses TLS."""

    def node_usage(self) -> list[ProcessUsage]:
        """Return the CPU and memory usage of each replica process."""
        return [read_usage(pid) for pid in self.node_pids]

    def node_cpu_s(self) -> float:
        """Return the CPU time that all replicas have used so far, seconds."""
        return sum(usage.cpu_s for usage in self.node_usage())

    def node_written_bytes(self) -> int:
        """Return the total bytes that the replicas have written to disk so far."""
        return sum(map(read_written_bytes, self.node_pids))

    def router_usage(self) -> list[ProcessUsage]:
        """Return the CPU and memory usage of each router process."""
        return [read_usage(pid) for pid in self.router_pids]

    def data_bytes(self) -> int:
        """Return the bytes that all replicas' data folders occupy."""
        return bytes_on_disk(self.folder)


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
        yield _parse_ready_file(_wait_until_ready(process, ready_file, folder / "up.txt"), folder / "cluster")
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


def _parse_ready_file(state: dict[str, object], folder: Path) -> BenchCluster:
    nodes, routers = state["nodes"], state["routers"]
    if not isinstance(nodes, list) or not isinstance(routers, list):
        raise RuntimeError("the ready file lists no nodes or no routers")
    return BenchCluster(
        folder,
        str(state["router"]),
        tuple(node["pid"] for node in nodes),
        tuple(router["pid"] for router in routers),
        tuple(node["metrics"] for node in nodes if "metrics" in node),
        load_operator_credentials(load_config(folder / FILE_NAME)),
    )


# Idle detection: a cluster is idle when it has no requests and has finished its background work.

WINDOW_S: Final = 1.0
IDLE_CPU_SHARE_MAX: Final = 0.08
"""Highest share of one CPU that an idle replica uses. Timers and heartbeats take about a third of this."""
IDLE_WRITTEN_BYTES_MAX: Final = 256 << 10
"""Most bytes that all replicas together may write during one sampling window (`WINDOW_S`) and still count as idle.

An idle replica writes only an occasional log marker. A replica that is still merging its index files after a bulk load
uses little CPU, but it writes megabytes and its syncs delay posts.
"""
REST_S_MAX: Final = 120.0


async def wait_until_idle(cluster: BenchCluster) -> float:
    """Wait until the replicas have finished their background index merges and checkpoints, and return the seconds
    waited.

    Raises RuntimeError if they are still busy after `REST_S_MAX`.
    """
    loop = asyncio.get_running_loop()
    began_s, cpu_s, written_bytes = loop.time(), cluster.node_cpu_s(), cluster.node_written_bytes()
    while loop.time() - began_s < REST_S_MAX:
        window_began_s = loop.time()
        await asyncio.sleep(WINDOW_S)
        cpu_s_before, cpu_s = cpu_s, cluster.node_cpu_s()
        written_bytes_before, written_bytes = written_bytes, cluster.node_written_bytes()
        cpu_share = (cpu_s - cpu_s_before) / (loop.time() - window_began_s) / len(cluster.node_pids)
        if cpu_share < IDLE_CPU_SHARE_MAX and written_bytes - written_bytes_before < IDLE_WRITTEN_BYTES_MAX:
            return loop.time() - began_s
    raise RuntimeError(f"the replicas are still busy after {REST_S_MAX:.0f} s, so idle latency cannot be measured")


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
