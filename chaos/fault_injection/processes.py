"""Faults that kill or freeze a process, or run a shell command supplied by the tester."""

import asyncio
import os
import random
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from chaos.fault_injection.injector import EVERYTHING, Do, Fault, Hurt

Processes = Callable[[], Mapping[str, int]]
"""Returns the process ids of a cluster's running processes by name, such as `node 0/a` or `router 0`."""

COMMAND_S_MAX: Final = 120.0
ENDING_S_MAX: Final = 5.0
"""How long a fault command has to undo its fault after SIGTERM, before it receives SIGKILL."""
LOOK_S: Final = 0.05
NOT_THERE: Final = "it does not run, or belongs to another user"
LASTS_S: Final = (0.2, 1.0, 5.0)
"""The possible durations of a fault: shorter than an election, about as long, and much longer."""


def place_of(process: str) -> str:
    """Return a process's fault scope, which is its group for a node and "routers" for a router."""
    role, _, name = process.partition(" ")
    return f"group {name.partition('/')[0]}" if role == "node" else "routers"


def process_faults(processes: Processes, rng: random.Random) -> Iterator[Fault]:
    """Yield a kill fault and a freeze fault for each process that is currently running."""
    for name in processes():
        yield Fault("kill", name, place_of(name), _kill(processes, name))
        yield Fault("freeze", name, place_of(name), _freeze(processes, name, rng))


def command_faults(commands: Sequence[str]) -> Iterator[Fault]:
    """Yield a fault for each shell command. Its effect is unknown, so it never overlaps with another fault."""
    for command in commands:
        yield Fault(command, "", EVERYTHING, _command(command))


def send(process: int | None, what: signal.Signals) -> bool:
    """Send a signal to a process, and return whether it was delivered."""
    if process is not None:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process, what)
            return True
    return False


def _kill(processes: Processes, name: str) -> Do:
    async def kill(_: Hurt) -> str:
        return "" if send(processes().get(name), signal.SIGKILL) else NOT_THERE

    return kill


def _freeze(processes: Processes, name: str, rng: random.Random) -> Do:
    async def freeze(hurt: Hurt) -> str:
        process = processes().get(name)
        if not send(process, signal.SIGSTOP):
            return NOT_THERE
        try:
            await hurt.rest(rng.choice(LASTS_S))
        finally:
            send(process, signal.SIGCONT)
        return ""

    return freeze


def _command(command: str) -> Do:
    async def run(hurt: Hurt) -> str:
        """Run the command in its own session, so that it can be stopped together with its child processes."""
        process = await asyncio.create_subprocess_shell(
            command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
        )
        is_done = False
        exited, load_ended = asyncio.ensure_future(process.wait()), asyncio.ensure_future(hurt.rest(2 * COMMAND_S_MAX))
        try:
            done, _ = await asyncio.wait(
                (exited, load_ended), timeout=COMMAND_S_MAX, return_when=asyncio.FIRST_COMPLETED
            )
            is_done = exited in done
            if is_done:
                return f"it ended with {process.returncode}" if process.returncode else ""
            _send_all(process.pid, signal.SIGTERM)  # let the command undo its fault
            for _ in range(round(ENDING_S_MAX / LOOK_S)):
                if not _send_all(process.pid, 0):
                    break
                await asyncio.sleep(LOOK_S)
        finally:
            load_ended.cancel()
            if not is_done:
                _send_all(process.pid, signal.SIGKILL)
            await exited
        if load_ended in done:
            return "it still ran when the load ended and was stopped: check that it undid its fault"
        return f"it ran for more than {COMMAND_S_MAX:g} s, and was ended"

    return run


def _send_all(session: int, what: int) -> bool:
    """Send a signal to a session's process group, and return whether any of its processes still existed."""
    with suppress(ProcessLookupError):
        os.killpg(session, what)
        return True
    return False
