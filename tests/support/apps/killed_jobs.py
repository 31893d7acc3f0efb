"""Runs jobs that kill themselves at a chosen write.

`python -m tests.support.apps.killed_jobs` forks one job per input line. Each job runs `posting-engine` with that line's
arguments and kills itself at its n-th write, either before sending the request or after receiving the response.
"""

import importlib
import json
import os
import pkgutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import apps.jobs.commands
from cli.main import main
from operations.common.connection import Server
from postingengine import AsyncClient
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest

KILLED: Final = -signal.SIGKILL


class Ended(NamedTuple):
    """The exit code and output of a job."""

    code: int
    said: str


class Jobs:
    """Runs jobs one at a time through the forking helper process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def run(self, arguments: Sequence[str], writes: int, *, sends: bool) -> Ended:
        """Run a job that kills itself at the write after the first `writes` writes, if it gets that far."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps([arguments, writes, sends]), file=self._process.stdin, flush=True)
        return Ended(*json.loads(self._process.stdout.readline()))


@contextmanager
def dying_jobs() -> Iterator[Jobs]:
    """Run the helper process that forks jobs until the block exits."""
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-m", __name__], **pipes) as process:
        yield Jobs(process)


def _serve() -> None:
    for module in pkgutil.iter_modules(apps.jobs.commands.__path__):
        importlib.import_module(f"apps.jobs.commands.{module.name}")
    for line in sys.stdin:
        arguments, writes, sends = json.loads(line)
        with tempfile.TemporaryFile() as output:
            pid = os.fork()
            if not pid:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
                _run(arguments, writes, sends=sends)
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            output.seek(0)
            print(json.dumps([code, output.read().decode()]), flush=True)


def _run(arguments: list[str], writes: int, *, sends: bool) -> None:
    left = [writes]

    def die_before() -> None:
        left[0] -= 1
        if left[0] < 0 and not sends:
            os.kill(os.getpid(), signal.SIGKILL)

    def die_behind() -> None:
        if left[0] < 0:
            os.kill(os.getpid(), signal.SIGKILL)

    post_batch, ask = AsyncClient.post_batch, Server.call

    async def post_or_die(*args: Any, **given: Any) -> Any:
        die_before()
        answer = await post_batch(*args, **given)
        die_behind()
        return answer

    def ask_or_die(server: Server, method: Any, request: Any) -> Any:
        if not isinstance(request, CreateAccountsRequest):
            return ask(server, method, request)
        die_before()
        answer = ask(server, method, request)
        die_behind()
        return answer

    changed: Any = AsyncClient, Server
    changed[0].post_batch, changed[1].call = post_or_die, ask_or_die
    sys.argv[1:] = arguments
    try:
        main()
    except SystemExit as ended:
        sys.stdout.flush()
        os._exit(int(ended.code or 0))


if __name__ == "__main__":
    _serve()
