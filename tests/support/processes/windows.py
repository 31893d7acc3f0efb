"""Runs the Python client and the commands in a process that lacks what Windows lacks.

Run it as `python -m tests.support.processes.windows KEY_FILE COMMAND...`, where each command is one argument. It prints
each command's exit code. The libraries are imported first, because their Linux builds need the hidden names.
"""

import asyncio
import importlib
import mmap
import os
import shlex
import signal
import socket
import sys
import time

LIBRARIES = (
    "click cryptography.x509 getpass grpc.aio lmdb multiprocessing numba prometheus_client rich.console zoneinfo"
)
UNIX_MODULES = "fcntl grp pwd resource termios uvloop"
UNIX_PREFIXES = {
    os: "fchmod fdatasync fork geteuid getuid killpg O_CLOEXEC O_DIRECTORY O_NO pread register_at sched_ sysconf uname",
    signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGUSR pthread_",
    socket: "MSG_DONTWAIT",
    time: "clock_ CLOCK_",
    mmap: "MADV_ MAP_ PROT_",
}


def hide_unix() -> None:
    for name in LIBRARIES.split():
        importlib.import_module(name)
    asyncio.new_event_loop().close()  # The first loop chooses the platform's type of loop.
    for module, prefixes in UNIX_PREFIXES.items():
        for name in [name for name in vars(module) if name.startswith(tuple(prefixes.split()))]:
            delattr(module, name)
    sys.modules.update(dict.fromkeys(UNIX_MODULES.split()))
    sys.platform = "win32"


def run_commands(key_file: str, *commands: str) -> None:
    importlib.import_module("postingengine.common.certificates").read_key(key_file)
    command_line = importlib.import_module("cli.main")
    for command in commands:
        sys.argv[1:] = shlex.split(command)
        try:
            command_line.main()
        except SystemExit as exit_request:
            print(f"exit {int(exit_request.code or 0)}: {command}", flush=True)


if __name__ == "__main__":
    hide_unix()
    run_commands(*sys.argv[1:])
