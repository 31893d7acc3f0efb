"""The fork server of test clusters: `python -m tests.support.processes.fork_server [ARGUMENT...] PARENT_PID`.

It runs the product's fork server with two shortcuts, which together halve the cost of a short command. It imports the
most frequent commands before it forks. A fork also exits without destroying its objects, because that would copy nearly
every page that it shares with the server. The tests that run `posting-engine up` use neither shortcut.
"""

import atexit
import os
import runpy
import sys
from contextlib import suppress

PRELOADED_COMMANDS = ("accounts", "audit", "backup", "describe", "init", "post", "restore", "verify")
MAIN_MODULE_VARIABLE = "FORK_MAIN_MODULE"
"""Names a module that a fork runs instead of `posting-engine`."""
WORKING_FOLDER_VARIABLE = "FORK_WORKING_FOLDER"
"""Names the working directory of a fork."""


def run_fork_server() -> None:
    """Serve fork requests, and run the requested command in each fork."""
    exit_codes = list[int]()
    atexit.register(exit_at_once, exit_codes)  # Handlers run in reverse order, so this one precedes the imports.

    from cli.cluster.fork_server.server import serve  # noqa: PLC0415
    from cli.main import COMMANDS  # noqa: PLC0415

    for command in PRELOADED_COMMANDS:
        __import__(COMMANDS[command][0])
    if serve(parent=int(sys.argv[-1])):
        os.chdir(os.environ.pop(WORKING_FOLDER_VARIABLE, os.curdir))
        try:
            runpy.run_module(os.environ.get(MAIN_MODULE_VARIABLE, "cli"), run_name="__main__")
        except SystemExit as request:
            if isinstance(request.code, int):
                exit_codes.append(request.code)
            raise


def exit_at_once(exit_codes: list[int]) -> None:
    """End the process if its command has returned. Python has already joined its threads and run the other handlers."""
    for code in exit_codes:
        with suppress(OSError, ValueError):  # The command may have closed a stream.
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    run_fork_server()
