"""Faults that kill or freeze a process or a whole group, or run a shell command supplied by the tester."""

import asyncio
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from chaos.fault_injection.injector import CLUSTER_SCOPE, FaultContext, InjectableFault

ProcessLister = Callable[[], Mapping[str, int]]
"""Returns the process ids of a cluster's running processes by name, such as `node 0/a` or `router 0`."""

COMMAND_S_MAX: Final = 120.0
TERMINATION_GRACE_S: Final = 5.0
"""How long a fault command has to undo its fault after SIGTERM, before it receives SIGKILL."""
POLL_INTERVAL_S: Final = 0.05
KILL_INTERVAL_S: Final = 0.2
"""How often the replicas of a killed group are killed again. A start and an election take longer."""
NOT_RUNNING_MESSAGE: Final = "the process is not running, or belongs to another user"


def get_fault_scope(process: str) -> str:
    """Return the part of the cluster that a fault in this process affects: its group for a node, and "routers" for a
    router.
    """
    role, _, name = process.partition(" ")
    return f"group {name.partition('/')[0]}" if role == "node" else "routers"


def process_faults(processes: ProcessLister) -> Iterator[InjectableFault]:
    """Yield a kill fault and a freeze fault for each process that is currently running."""
    for name in processes():
        yield InjectableFault("kill", name, get_fault_scope(name), partial(_kill, processes, name))
        yield InjectableFault("freeze", name, get_fault_scope(name), partial(_freeze, processes, [name]))


def group_faults(processes: ProcessLister) -> Iterator[InjectableFault]:
    """Yield faults that kill or freeze all replicas of a group.

    They overlap with no other fault, so that the report shows the effect of one outage on the healthy groups.
    """
    nodes = [name for name in processes() if name.startswith("node ")]
    for group in sorted(set(map(get_fault_scope, nodes))):
        names = [name for name in nodes if get_fault_scope(name) == group]
        yield InjectableFault("kill all of", group, CLUSTER_SCOPE, partial(_keep_down, processes, names))
        yield InjectableFault("freeze all of", group, CLUSTER_SCOPE, partial(_freeze, processes, names))


def command_faults(commands: Sequence[str]) -> Iterator[InjectableFault]:
    """Yield a fault for each shell command. Its effect is unknown, so it never overlaps with another fault."""
    for command in commands:
        yield InjectableFault(command, "", CLUSTER_SCOPE, partial(_run_command, command))


def send_signal(process: int | None, signal_number: signal.Signals) -> bool:
    """Send a signal to a process, and return whether it was delivered."""
    if process is not None:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process, signal_number)
            return True
    return False


async def _kill(processes: ProcessLister, name: str, _: FaultContext) -> str:
    return "" if send_signal(processes().get(name), signal.SIGKILL) else NOT_RUNNING_MESSAGE


async def _keep_down(processes: ProcessLister, names: Sequence[str], context: FaultContext) -> str:
    """Kill the processes, and then each successor that the supervisor starts."""

    async def kill_running() -> int:
        running = await asyncio.to_thread(processes)
        return sum(send_signal(running.get(name), signal.SIGKILL) for name in names)

    if not await kill_running():
        return NOT_RUNNING_MESSAGE
    end = asyncio.ensure_future(context.sleep(context.duration_s))
    try:
        while not end.done():
            await kill_running()
            await asyncio.wait([end], timeout=KILL_INTERVAL_S)
    finally:
        end.cancel()
    return ""


async def _freeze(processes: ProcessLister, names: Sequence[str], context: FaultContext) -> str:
    running = processes()
    frozen = [running[name] for name in names if send_signal(running.get(name), signal.SIGSTOP)]
    if not frozen:
        return NOT_RUNNING_MESSAGE
    try:
        await context.sleep(context.duration_s)
    finally:
        for process in frozen:
            send_signal(process, signal.SIGCONT)
    return ""


async def _run_command(command: str, context: FaultContext) -> str:
    """Run the command in its own session, so that it can be stopped together with its child processes."""
    process = await asyncio.create_subprocess_shell(
        command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
    )
    is_done = False
    exit_task, load_end_task = (
        asyncio.ensure_future(process.wait()),
        asyncio.ensure_future(context.sleep(2 * COMMAND_S_MAX)),
    )
    try:
        done_tasks, _ = await asyncio.wait(
            (exit_task, load_end_task), timeout=COMMAND_S_MAX, return_when=asyncio.FIRST_COMPLETED
        )
        is_done = exit_task in done_tasks
        if is_done:
            return f"the command exited with status {process.returncode}" if process.returncode else ""
        _signal_process_group(process.pid, signal.SIGTERM)  # let the command undo its fault
        for _ in range(round(TERMINATION_GRACE_S / POLL_INTERVAL_S)):
            if not _signal_process_group(process.pid, 0):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        load_end_task.cancel()
        if not is_done:
            _signal_process_group(process.pid, signal.SIGKILL)
        await exit_task
    if load_end_task in done_tasks:
        return "the command was still running when the load ended and was stopped: check that it undid its fault"
    return f"the command ran for more than {COMMAND_S_MAX:g} s, and was stopped"


def _signal_process_group(session: int, signal_number: int) -> bool:
    """Send a signal to a session's process group, and return whether any of its processes still existed."""
    with suppress(ProcessLookupError):
        os.killpg(session, signal_number)
        return True
    return False
