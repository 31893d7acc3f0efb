"""The one `up` of a folder: which process it is, what it runs, and whether it goes by a changed cluster.yml."""

import contextlib
import fcntl
import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from apps.common.cluster_file import is_free
from engine.config import GroupConfig, ReplicaConfig, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.sockets import address_in_use

LOCK_FILE: Final = "up.lock"
_PROMOTED: Final = " under `promote`"
PROMOTING_FILE: Final = "promoting"
"""In a standby's folder, from the start of a promotion to its end."""
FREE_S_MAX: Final = 5.0
"""What a killed supervisor has left ends sooner."""
LOOK_S: Final = 0.1


@contextlib.contextmanager
def only_supervisor(logs: Path, address: str | None) -> Iterator[None]:
    """Hold the folder of a cluster's logs, made if missing; raises `EngineStopped` if another supervisor holds it.

    address: where the cluster serves, for whoever finds it running; None of `promote`, which nobody is to signal.
    """
    try:
        logs.mkdir(parents=True, exist_ok=True)
        file = (logs / LOCK_FILE).open("a+")
    except OSError as error:
        raise EngineStopped(ExitCode.FAILED, f"{logs} cannot be written: {error.strerror}") from error
    with file:
        # A file system may have no locks: the store guards each data folder besides.
        with contextlib.suppress(OSError):
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                file.seek(0)
                words = f"the cluster of {logs.parent} is running already{file.read()}: use it, or stop it first"
                if _PROMOTED in words:
                    words = f"{logs.parent} is being promoted at this moment: wait until that has ended"
                raise EngineStopped(ExitCode.FOLDER_IN_USE, words) from error
            file.truncate(0)
            file.write(_PROMOTED if address is None else f" at {address}, by process {os.getpid()}")
            file.flush()
        yield


def until_free(address: str) -> None:
    """Return once nobody listens where the cluster is to serve; raises `EngineStopped` (ADDRESS_IN_USE), or its callers
    would pay in another cluster."""
    host, port = split_address(address)
    until_s = time.monotonic() + FREE_S_MAX
    while not is_free(port, host):
        if time.monotonic() > until_s:
            raise address_in_use(address)
        time.sleep(LOOK_S)


def supervisor_of(logs: Path) -> int | None:
    """Return the process id of who holds the folder of a cluster's logs; None if nobody does."""
    try:
        with (logs / LOCK_FILE).open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                found = re.search(r"by process (\d+)$", file.read())
                return int(found[1]) if found else None
    except OSError:  # nothing was started there yet
        pass
    return None


# How `up --reload` hears from the supervisor that all processes go by cluster.yml: a small file beside their logs.

RELOADED_FILE: Final = "up.reloaded"
HALT_FILE: Final = "up.halt"
"""While it is there, a reload restarts no further process."""


class Runs(msgspec.Struct, frozen=True):
    """A process, as it was started."""

    name: str
    grpc: str
    step: int
    """Towards TLS, at its first start."""
    has_served: bool
    restarts: int
    group: int | None = None
    replica: str = ""
    peer: str = ""
    folder: str = ""


class Running(msgspec.Struct, frozen=True):
    """What a new file is held against."""

    processes: tuple[Runs, ...] = ()
    router_addresses: tuple[str, ...] | None = None
    """All that routers were to listen at; None where one was started again, by whatever the file said then."""

    def replicas_of(self, group: GroupConfig) -> list[tuple[ReplicaConfig, Runs]]:
        """Return those of a group that run, each as the file has it and as it was started."""
        runs = {one.replica: one for one in self.processes if one.group == group.group}
        return [(one, runs[one.id]) for one in group.replicas if one.id in runs]


class Reloaded(msgspec.Struct, frozen=True):
    """The last reload that ended."""

    process: int
    """The supervisor's."""
    begun_ns: int
    """By the machine's monotonic clock; 0: none yet."""
    fault: str = ""
    """What did not go as it should."""
    is_refused: bool = False
    """Whether that was seen before anything was done."""
    doing: str = ""
    """What a later one, which has not ended, is at."""
    loads_anew: bool = False
    """Whether the supervisor restarts processes with what is installed by then: earlier versions do not."""
    running: Running = Running()
    """As it is now."""


def write_atomically(path: Path, text: str) -> None:
    """Put a file in place whole: a reader that polls for it never sees a part."""
    part = path.with_name(path.name + ".part")
    part.write_text(text)
    part.replace(path)


def note_reloaded(logs: Path, reloaded: Reloaded) -> None:
    """For the supervisor. On a full disk nothing is noted."""
    with contextlib.suppress(OSError):
        write_atomically(logs / RELOADED_FILE, msgspec.json.encode(reloaded).decode())


def forget_halt(logs: Path) -> None:
    """Let reloads go to their end again."""
    with contextlib.suppress(OSError):
        (logs / HALT_FILE).unlink()


def tells_of_reloads(logs: Path, process: int) -> bool:
    """Whether a supervisor notes its reloads: one that runs since before an upgrade may not."""
    noted = _noted(logs)
    return noted is not None and noted.process == process


def loads_anew(logs: Path, process: int) -> bool:
    """Whether a supervisor can upgrade its processes."""
    noted = _noted(logs)
    return noted is not None and noted.process == process and noted.loads_anew


def running_of(logs: Path, process: int) -> Running:
    """Return what a supervisor runs, as far as it says."""
    noted = _noted(logs)
    return noted.running if noted is not None and noted.process == process else Running()


def until_reloaded(
    logs: Path, process: int, asked_ns: int, seconds: float, tell: Callable[[str], None] = lambda _: None
) -> None:
    """Wait for a reload that began after `asked_ns` to end, and `tell` what it is at; raises `EngineStopped` where not
    all went well."""
    until_s, told = time.monotonic() + seconds, ""
    while (noted := _noted(logs)) is None or noted.process != process or noted.begun_ns < asked_ns:
        if noted is not None and noted.doing not in {"", told}:
            tell(told := noted.doing)
        if supervisor_of(logs) != process:
            raise EngineStopped(
                ExitCode.UNREACHABLE, "the `posting-engine up` that ran the cluster has ended: start it"
            )
        if time.monotonic() > until_s:
            raise EngineStopped(ExitCode.UNREACHABLE, f"process {process} still restarts the others: see its terminal")
        time.sleep(LOOK_S)
    if noted.fault:
        raise EngineStopped(ExitCode.REFUSED if noted.is_refused else ExitCode.INCOMPLETE, noted.fault)


def _noted(logs: Path) -> Reloaded | None:
    try:
        return msgspec.json.decode((logs / RELOADED_FILE).read_bytes(), type=Reloaded)
    except (OSError, msgspec.DecodeError):
        return None


# The processes of a cluster that `up` runs on this machine, as the system shows them.

_PROCESSES: Final = Path("/proc")
# To the end: a secure one's process for the log has the same title, and "(log)" behind it.
_NODE: Final = re.compile(r"^posting-engine node .*--group (\d+) --replica (\S+)\s*$")
_ROUTER: Final = re.compile(r"^posting-engine router .*--number (\d+)\s*$")


def serving_processes(supervisor: int) -> dict[str, int]:
    """Return the nodes and routers below the process of `up`, by name, with their process ids."""
    parents, names = dict[int, int](), dict[int, str]()
    for folder in _PROCESSES.iterdir():
        if not folder.name.isdecimal():
            continue
        try:
            stat, command = (folder / "stat").read_text(), (folder / "cmdline").read_bytes()
        except OSError:  # it has just ended
            continue
        # Its name stands in brackets, and may hold anything; then come its state and its parent.
        parents[int(folder.name)] = int(stat.rpartition(")")[2].split()[1])
        words = command.replace(b"\0", b" ").decode(errors="replace")
        if node := _NODE.match(words):
            names[int(folder.name)] = f"node {node[1]}/{node[2]}"
        elif router := _ROUTER.match(words):
            names[int(folder.name)] = f"router {router[1]}"
    return {name: process for process, name in names.items() if _is_below(process, supervisor, parents)}


def _is_below(process: int, supervisor: int, parents: dict[int, int]) -> bool:
    seen = set[int]()
    while process in parents and process not in seen:
        seen.add(process)
        process = parents[process]
        if process == supervisor:
            return True
    return False
