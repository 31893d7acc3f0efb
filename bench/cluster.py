"""A cluster for one benchmark: started by the product's own command in a folder of its own, stopped at the end."""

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
from apps.common.connection import fault_sentence, status_of
from apps.common.credentials import own_credentials
from bench.usage import Usage, bytes_on_disk, usage_of, written_bytes_of
from cli.cluster.kernels import compile_in_sight
from engine.config import load_config
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Fault
from postingengine.testing import executable

# The command that operators use, run by benchmarks beside other work.

COMMAND_S_MAX: Final = 600


async def run_command(*words: str) -> bytes:
    """Run `posting-engine` with these words; return what it prints. Raises RuntimeError if it does not end well."""
    process = await asyncio.create_subprocess_exec(executable(), *words, stdout=asyncio.subprocess.PIPE)
    told, _ = await asyncio.wait_for(process.communicate(), COMMAND_S_MAX)
    if process.returncode:
        why = f"`posting-engine {' '.join(words)}` ended with exit code {process.returncode}"
        raise RuntimeError(f"{why}: {told.decode()[-2000:]}")
    return told


# What a benchmark does just now, for people who wait for its figures.


def say(what: str) -> None:
    """Tell it on standard error, with the time: standard output has the figures alone."""
    print(f"{time.strftime('%H:%M:%S')} {what}", file=sys.stderr, flush=True)


READY_S_MAX: Final = 180
STOP_S_MAX: Final = 60
"""Both are more than `up` takes before it gives up, and says why."""


class BenchCluster(NamedTuple):
    """A running cluster."""

    folder: Path
    router: str
    """host:port of the router."""
    node_pids: tuple[int, ...]
    router_pids: tuple[int, ...]
    metrics: tuple[str, ...] = ()
    """Where each replica serves its metrics."""
    credentials: grpc.ChannelCredentials | None = None
    """What callers of a secure cluster show."""

    def node_usage(self) -> list[Usage]:
        """Return what each replica's process has used so far."""
        return [usage_of(pid) for pid in self.node_pids]

    def node_cpu_s(self) -> float:
        """Return the CPU time that all replicas have used so far, seconds."""
        return sum(one.cpu_s for one in self.node_usage())

    def node_written_bytes(self) -> int:
        """Return what all replicas have had the kernel write to disks so far."""
        return sum(map(written_bytes_of, self.node_pids))

    def router_usage(self) -> list[Usage]:
        """Return what each router's process has used so far."""
        return [usage_of(pid) for pid in self.router_pids]

    def data_bytes(self) -> int:
        """Return the bytes that all replicas' data folders occupy."""
        return bytes_on_disk(self.folder)


@contextmanager
def running_cluster(folder: Path, *, replicas: int, groups: int = 1, secure: bool = False) -> Iterator[BenchCluster]:
    """Start `posting-engine up` and yield once it serves; stop it with SIGTERM at the end."""
    compile_in_sight()
    say(f"starting {groups} group{'s' * (groups > 1)} of {replicas} replica{'s' * (replicas > 1)}")
    ready = folder / "ready.json"
    command = ["posting-engine", "up", "--folder", str(folder / "cluster"), "--replicas", str(replicas)]
    command += ["--groups", str(groups), *(["--secure"] if secure else [])]
    with (folder / "up.txt").open("wb") as output:
        process = subprocess.Popen(
            [str(Path(sys.executable).parent / command[0]), *command[1:], "--ready-file", str(ready)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=dict(os.environ),
        )
    try:
        yield _describe(_wait_until_ready(process, ready, folder / "up.txt"), folder / "cluster")
    finally:
        stop(process)


def stop(process: "subprocess.Popen[bytes]", by: signal.Signals = signal.SIGTERM) -> None:
    """Ask a server to stop, by the signal that it knows; kill it only when it does not within `STOP_S_MAX`."""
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


def _describe(state: dict[str, object], folder: Path) -> BenchCluster:
    nodes, routers = state["nodes"], state["routers"]
    if not isinstance(nodes, list) or not isinstance(routers, list):
        raise RuntimeError("the ready file lists no nodes or no routers")
    return BenchCluster(
        folder,
        str(state["router"]),
        tuple(node["pid"] for node in nodes),
        tuple(one["pid"] for one in routers),
        tuple(node["metrics"] for node in nodes if "metrics" in node),
        own_credentials(load_config(folder / FILE_NAME)),
    )


# When a cluster is idle: nothing is asked of it, and it has done what earlier work left behind.

WINDOW_S: Final = 1.0
RESTING_SHARE_MAX: Final = 0.08
"""Of one processor, for each replica, over a window. At rest one takes a third of it, for ticks and heartbeats."""
RESTING_BYTES_MAX: Final = 256 << 10
"""Written by all replicas together, over a window. One that rests writes nothing, but for a mark in its log; one that
still merges what bulk load left takes little of a processor, writes megabytes, and what it syncs delays posts."""
REST_S_MAX: Final = 120.0


async def until_idle(cluster: BenchCluster) -> float:
    """Wait until the replicas have merged and saved what was posted before; return how many seconds that took.

    Raises RuntimeError if they do not come to rest within `REST_S_MAX`.
    """
    loop = asyncio.get_running_loop()
    began_s, cpu_s, written_bytes = loop.time(), cluster.node_cpu_s(), cluster.node_written_bytes()
    while loop.time() - began_s < REST_S_MAX:
        window_began_s = loop.time()
        await asyncio.sleep(WINDOW_S)
        cpu_s_before, cpu_s = cpu_s, cluster.node_cpu_s()
        written_bytes_before, written_bytes = written_bytes, cluster.node_written_bytes()
        share = (cpu_s - cpu_s_before) / (loop.time() - window_began_s) / len(cluster.node_pids)
        if share < RESTING_SHARE_MAX and written_bytes - written_bytes_before < RESTING_BYTES_MAX:
            return loop.time() - began_s
    raise RuntimeError(f"the replicas are still at work after {REST_S_MAX:.0f} s: an idle figure would not be one")


# How a benchmark ends that is stopped, or fails: with one sentence, and with its servers and folders gone.

STOPPED: Final = "Stopped, and with it all that it had started."


def run_benchmark(main: Callable[[], None]) -> None:
    """Run a benchmark's `main`. SIGTERM, which `timeout` sends, ends it like Ctrl-C: what it began is cleared away."""
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        main()
    except KeyboardInterrupt:
        print(STOPPED, file=sys.stderr)
        sys.exit(ExitCode.FAILED)
    except Exception as error:
        if not (why := sentence_of(error)):
            raise
        print(f"The benchmark failed: {why}", file=sys.stderr)
        sys.exit(error.code if isinstance(error, EngineStopped) else ExitCode.FAILED)


def end_at_once() -> None:
    """Let Ctrl-C, which a terminal sends to all of a benchmark's processes, end this one without a trace of its own."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def sentence_of(error: BaseException) -> str:
    """Say what happened; empty for what nobody foresaw: its trace says more."""
    if isinstance(error, BaseExceptionGroup):
        return sentence_of(error.exceptions[0])
    if isinstance(error, grpc.RpcError):
        return f"a server failed or refused a call: {fault_sentence(status_of(error))}"
    if isinstance(error, TimeoutError):
        return str(error) or "a server did not answer in time"
    return str(error) if isinstance(error, RuntimeError | EngineStopped | Fault | OSError) else ""


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Do what Ctrl-C does just now; also where a shell has let this process ignore that."""
    of_ctrl_c = signal.getsignal(signal.SIGINT)
    (of_ctrl_c if callable(of_ctrl_c) else signal.default_int_handler)(number, frame)
