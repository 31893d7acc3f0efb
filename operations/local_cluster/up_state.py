"""The lock and state files through which other commands find a folder's supervisor and follow its reloads.

During an upgrade, an older `up` and a newer command share these files, so their names and fields must not change.
"""

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from engine.config import GroupConfig, ReplicaConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.unix import fcntl
from engine.process.new_groups import RELOAD_SIGNAL
from engine.rpc.sockets import address_in_use
from operations.common.cluster_file import is_port_free

LOCK_FILE: Final = "up.lock"
_PROMOTE_LOCK_TEXT: Final = " under `promote`"
PORT_FREE_TIMEOUT_S: Final = 5.0
"""How long to wait for the cluster's port to become free. The processes of a killed supervisor exit sooner."""
POLL_INTERVAL_S: Final = 0.1
READY_S_MAX: Final = 120
"""Timeout for a process to start serving, once the kernels are compiled."""
RELOAD: Final = RELOAD_SIGNAL
LOGS_FOLDER: Final = "logs"
PROCESSES_FILE: Final = "processes.json"
"""File in the logs folder that has the same contents as `--ready-file`."""


@contextlib.contextmanager
def hold_supervisor_lock(logs: Path, address: str | None) -> Iterator[None]:
    """Hold the supervisor lock in the logs folder, creating the folder if needed.

    `address` is where the cluster serves, and is stored for other commands. `promote` passes None, because it must not
    receive reload signals. Raises `EngineStopped` if another process holds the lock.
    """
    try:
        logs.mkdir(parents=True, exist_ok=True)
        file = (logs / LOCK_FILE).open("a+")
    except OSError as error:
        raise EngineStopped(
            ExitCode.FAILED,
            f"the log folder {logs} cannot be written ({error.strerror}): check its permissions, or pass another "
            "--folder",
        ) from error
    with file:
        # Some file systems have no locks. The store also protects each data folder.
        with contextlib.suppress(OSError):
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                file.seek(0)
                message = f"the cluster of {logs.parent} is running already{file.read()}: use it, or stop it first"
                if _PROMOTE_LOCK_TEXT in message:
                    message = f"{logs.parent} is being promoted at this moment: wait until that has ended"
                raise EngineStopped(ExitCode.FOLDER_IN_USE, message) from error
            file.truncate(0)
            file.write(_PROMOTE_LOCK_TEXT if address is None else f" at {address}, by process {os.getpid()}")
            file.flush()
        yield


def wait_until_port_free(address: str) -> None:
    """Wait until no process listens on the cluster's address, because callers could otherwise reach another cluster.

    Raises `EngineStopped` (ADDRESS_IN_USE) on timeout.
    """
    host, port = split_address(address)
    deadline_s = time.monotonic() + PORT_FREE_TIMEOUT_S
    while not is_port_free(port, host):
        if time.monotonic() > deadline_s:
            raise address_in_use(address)
        time.sleep(POLL_INTERVAL_S)


def find_supervisor_pid(logs: Path) -> int | None:
    """Return the process id of the supervisor that holds the lock in `logs`, or None if there is none."""
    try:
        with (logs / LOCK_FILE).open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                match = re.search(r"by process (\d+)$", file.read())
                return int(match[1]) if match else None
    except OSError:  # No cluster has been started there.
        pass
    return None


# The supervisor reports the progress of reloads to `up --reload` through a small file in the logs folder.

RELOADED_FILE: Final = "up.reloaded"
HALT_FILE: Final = "up.halt"
"""Marker file that stops a reload from restarting any more processes."""


class RunningProcess(msgspec.Struct, frozen=True):
    """A running node or router, with the configuration that it was started with."""

    name: str
    grpc: str
    step: int
    """The stage of the migration from plain text to TLS with which the process was first started, as an index into
    `TLS_MIGRATION_STEPS`.
    """
    has_served: bool
    restarts: int
    group: int | None = None
    replica: str = ""
    peer: str = ""
    folder: str = ""


class RunningCluster(msgspec.Struct, frozen=True):
    """The processes that a supervisor runs, against which a new cluster.yml is checked."""

    processes: tuple[RunningProcess, ...] = ()
    router_addresses: tuple[str, ...] | None = None
    """Every address configured for a router.

    None if a router has restarted, because it then reread cluster.yml itself.
    """

    def pair_replicas(self, group: GroupConfig) -> list[tuple[ReplicaConfig, RunningProcess]]:
        """Return (new configuration, running process) for each replica of the group that is running."""
        by_replica = {process.replica: process for process in self.processes if process.group == group.group}
        return [(replica, by_replica[replica.id]) for replica in group.replicas if replica.id in by_replica]


class ReloadState(msgspec.Struct, frozen=True):
    """The supervisor's state file: the result of the last finished reload and the progress of the current one."""

    process: int
    """The supervisor's process id."""
    begun_ns: int
    """Start of the last finished reload on the machine's monotonic clock, or 0 if there was none."""
    fault: str = ""
    """The reload's error message, or empty if it succeeded."""
    is_refused: bool = False
    """Whether the reload was refused before it changed anything."""
    doing: str = ""
    """A description of what the reload in progress is doing, such as which process is being restarted."""
    knows_insecure: bool = True
    """Always True. The `upgrade` command of release 0.5.0 requires this field for a rollback."""
    running: RunningCluster = RunningCluster()
    """The processes that are running now."""


def write_atomically(path: Path, text: str) -> None:
    """Write a file through a rename, so that a reader never sees partial contents."""
    temporary = path.with_name(path.name + ".part")
    temporary.write_text(text)
    temporary.replace(path)


def write_reload_state(logs: Path, state: ReloadState) -> None:
    """Write the supervisor's state file. A failure, such as a full disk, is ignored."""
    with contextlib.suppress(OSError):
        write_atomically(logs / RELOADED_FILE, msgspec.json.encode(state).decode())


def clear_halt_marker(logs: Path) -> None:
    """Delete the marker file that stops a rolling restart early, so that reloads run to completion again."""
    with contextlib.suppress(OSError):
        (logs / HALT_FILE).unlink()


def read_running_cluster(logs: Path, process: int) -> RunningCluster:
    """Return the processes that the supervisor reports as running. The result is empty if it reports none."""
    state = _read_reload_state(logs)
    return state.running if state is not None and state.process == process else RunningCluster()


def wait_until_reloaded(
    logs: Path,
    process: int,
    requested_ns: int,
    timeout_s: float,
    report_progress: Callable[[str], None] = lambda _: None,
) -> None:
    """Wait for a reload that started after `requested_ns` to finish, passing each step to `report_progress`.

    Raises `EngineStopped` if the reload fails, the supervisor exits or the wait times out.
    """
    deadline_s, last_step = time.monotonic() + timeout_s, ""
    while (state := _read_reload_state(logs)) is None or state.process != process or state.begun_ns < requested_ns:
        if state is not None and state.doing not in {"", last_step}:
            report_progress(last_step := state.doing)
        if find_supervisor_pid(logs) != process:
            raise EngineStopped(
                ExitCode.UNREACHABLE, "the `posting-engine up` that ran the cluster has ended: start it again"
            )
        if time.monotonic() > deadline_s:
            raise EngineStopped(
                ExitCode.UNREACHABLE,
                f"stopped waiting, but `posting-engine up` (process {process}) is still restarting the cluster: "
                "see its output",
            )
        time.sleep(POLL_INTERVAL_S)
    if state.fault:
        raise EngineStopped(ExitCode.REFUSED if state.is_refused else ExitCode.INCOMPLETE, state.fault)


def _read_reload_state(logs: Path) -> ReloadState | None:
    try:
        return msgspec.json.decode((logs / RELOADED_FILE).read_bytes(), type=ReloadState)
    except OSError, msgspec.DecodeError:
        return None


# Finding a supervisor's nodes and routers through /proc.

_PROC_FOLDER: Final = Path("/proc")
# The patterns are anchored at the end, because a secure process has a log helper with the same title plus "(log)".
_NODE_TITLE: Final = re.compile(r"^posting-engine node .*--group (\d+) --replica (\S+)\s*$")
_ROUTER_TITLE: Final = re.compile(r"^posting-engine router .*--number (\d+)\s*$")


def find_server_processes(supervisor: int) -> dict[str, int]:
    """Map the name of each node and router that descends from the supervisor to its process id."""
    parents, names = dict[int, int](), dict[int, str]()
    for folder in _PROC_FOLDER.iterdir():
        if not folder.name.isdecimal():
            continue
        try:
            stat, command = (folder / "stat").read_text(), (folder / "cmdline").read_bytes()
        except OSError:  # The process has just exited.
            continue
        # The name is in parentheses and may contain any character. The state and the parent's id follow it.
        parents[int(folder.name)] = int(stat.rpartition(")")[2].split()[1])
        title = command.replace(b"\0", b" ").decode(errors="replace")
        if node := _NODE_TITLE.match(title):
            names[int(folder.name)] = f"node {node[1]}/{node[2]}"
        elif router := _ROUTER_TITLE.match(title):
            names[int(folder.name)] = f"router {router[1]}"
    return {name: process for process, name in names.items() if _is_descendant(process, supervisor, parents)}


def _is_descendant(process: int, supervisor: int, parents: dict[int, int]) -> bool:
    visited_pids = set[int]()
    while process in parents and process not in visited_pids:
        visited_pids.add(process)
        process = parents[process]
        if process == supervisor:
            return True
    return False
