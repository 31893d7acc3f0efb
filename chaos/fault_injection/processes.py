"""Kills and freezes processes, and runs commands of the tester's own."""

import asyncio
import os
import random
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from chaos.fault_injection.injector import EVERYTHING, Do, Fault, Hurt

Processes = Callable[[], Mapping[str, int]]
"""Names those of a cluster that run now (`node 0/a`, `router 0`), with their process ids."""

COMMAND_S_MAX: Final = 120.0
ENDING_S_MAX: Final = 5.0
"""What a command has to mend what it broke, once it is told to end."""
LOOK_S: Final = 0.05
NOT_THERE: Final = "it does not run, or belongs to another user"
LASTS_S: Final = (0.2, 1.0, 5.0)
"""How long a fault lasts: shorter than an election takes, about as long, and far longer."""


def place_of(process: str) -> str:
    """Return where only one fault at a time may be: the group of a node, or all routers."""
    role, _, name = process.partition(" ")
    return f"group {name.partition('/')[0]}" if role == "node" else "routers"


def process_faults(processes: Processes, rng: random.Random) -> Iterator[Fault]:
    """Kill and freeze each process that runs now."""
    for name in processes():
        yield Fault("kill", name, place_of(name), _kill(processes, name))
        yield Fault("freeze", name, place_of(name), _freeze(processes, name, rng))


def command_faults(commands: Sequence[str]) -> Iterator[Fault]:
    """Run each command; what it breaks is the tester's affair."""
    for command in commands:
        yield Fault(command, "", EVERYTHING, _command(command))


def send(process: int | None, what: signal.Signals) -> bool:
    """Whether it got the signal."""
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
        """Run it in a shell, in a session of its own, so that it can be ended with all that it started."""
        started = await asyncio.create_subprocess_shell(
            command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
        )
        is_done = False
        ended, over = asyncio.ensure_future(started.wait()), asyncio.ensure_future(hurt.rest(2 * COMMAND_S_MAX))
        try:
            done, _ = await asyncio.wait((ended, over), timeout=COMMAND_S_MAX, return_when=asyncio.FIRST_COMPLETED)
            is_done = ended in done
            if is_done:
                return f"it ended with {started.returncode}" if started.returncode else ""
            _send_all(started.pid, signal.SIGTERM)  # by which it may mend what it broke
            for _ in range(round(ENDING_S_MAX / LOOK_S)):
                if not _send_all(started.pid, 0):
                    break
                await asyncio.sleep(LOOK_S)
        finally:
            over.cancel()
            if not is_done:
                _send_all(started.pid, signal.SIGKILL)
            await ended
        if over in done:
            return "it still ran when the load ended, and was ended: mend what it had broken, if it did not"
        return f"it ran for more than {COMMAND_S_MAX:g} s, and was ended"

    return run


def _send_all(session: int, what: int) -> bool:
    """Whether anything of a session still ran."""
    with suppress(ProcessLookupError):
        os.killpg(session, what)
        return True
    return False
