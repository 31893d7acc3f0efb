"""Measures the longest gap between responses, per client and kind of request, while every server gets a new address.

Each client has one caller per kind, in a conformance driver of its own. The servers restart one at a time, and the next
one stops as soon as the previous one is ready. Run `python -m tests.install.platforms.rolling_restart` as root.
"""

import argparse
import importlib
import json
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from typing import Final

from bench.tables import format_markdown_table
from postingengine import Account, Client, new_id
from tests.conformance.driver import Driver, Json
from tests.install.platforms.pods import PodCluster
from tests.install.platforms.tools import open_sandbox, wait_until

CLIENTS: Final = ("python", "go", "java", "typescript", "http")
KINDS: Final = ("post in a group", "post between groups", "read", "stream")
REQUEST_PAUSE_S: Final = 0.05
EVENTS_PER_STREAM: Final = 4
DOWNTIME_S: Final = 2.0
"""How long a server stays away, so that the others dial its old address and fail to resolve its name."""
REQUEST_MS_MAX: Final = 15_000
"""Each request's deadline. It is half the time for which gRPC and the JVM cache a name by default."""


class Caller:
    """Repeats one kind of request. A read or a stream follows the account `credit`, which another caller pays."""

    def __init__(self, driver: Driver, kind: str, debit: str, credit: str) -> None:
        self._driver, self._cursor = driver, {}
        self._payment = {"id": str(new_id()), "debit": debit, "credit": credit, "amount": "0.01", "ledger": "EUR"}
        """The next transfer. It keeps its id until it has posted."""
        self.kind, self.credit = kind, credit
        self.response_times_s: list[float] = []
        self.errors: list[Json] = []
        self.transfer_ids: list[str] = []
        """The transfers that this caller has posted, or has received as events."""

    def run(self, is_stopped: threading.Event) -> None:
        while not is_stopped.wait(0 if self.kind == "stream" else REQUEST_PAUSE_S):
            response = self._send_request()
            if "error" in response:
                self.errors.append(response)
            else:
                self.response_times_s.append(time.monotonic())

    def _send_request(self) -> Json:
        if self.kind == "read":
            return self._driver.call("balance", account=self.credit)
        if self.kind == "stream":
            response = self._driver.call("events", account=self.credit, count=EVENTS_PER_STREAM, **self._cursor)
            for event in response.get("events") or ():
                self.transfer_ids.append(event["id"])
                self._cursor = {"cursor": event["cursor"]}
            return response
        response = self._driver.call("post", transfer=self._payment)
        if response.get("outcome") == "POSTED":
            self.transfer_ids.append(self._payment["id"])
            self._payment = self._payment | {"id": str(new_id())}
        return response


def create_accounts(client: Client) -> dict[str, tuple[str, str]]:
    """Create the accounts of one client's callers, and return the debit and the credit account for each kind."""
    results = client.create_accounts(Account(new_id(), "EUR") for _ in range(64)).results()
    near, far = ([str(result.uuid) for result in results if result.group == group] for group in (0, 1))
    local, crossing = (near[0], near[1]), (near[2], far[0])
    return dict(zip(KINDS, (local, crossing, crossing, local), strict=True))


def roll(cluster: PodCluster, callers: Sequence[Caller]) -> dict[str, float]:
    """Restart every server under the callers' load, and return the time at which each one was told to stop."""

    def wait_for_responses() -> None:
        goals = [(caller, len(caller.response_times_s) + 10) for caller in callers]
        wait_until(
            lambda: all(len(caller.response_times_s) >= goal for caller, goal in goals),
            "every caller has further responses",
        )

    stop_times_s, posts_stop, streams_stop = {}, threading.Event(), threading.Event()
    with ThreadPoolExecutor(len(callers)) as pool:
        runs = {
            caller: pool.submit(caller.run, streams_stop if caller.kind == "stream" else posts_stop)
            for caller in callers
        }
        try:
            wait_for_responses()
            for caller in callers:
                caller.errors.clear()  # On a busy machine, a JVM that has just started can miss a deadline.
            for name in (*cluster.nodes, *cluster.routers):
                stop_times_s[name] = time.monotonic()
                cluster.evict(name)
                time.sleep(DOWNTIME_S)
                cluster.start(name)
            wait_for_responses()
        finally:
            streams_stop.set()  # A stream's last request needs further posts.
            for caller in sorted(callers, key=lambda caller: caller.kind != "stream"):
                if caller.kind != "stream":
                    posts_stop.set()
                runs[caller].exception()
    for run in runs.values():
        run.result()
    return stop_times_s


def summarize(caller: Caller, stop_times_s: dict[str, float], observer: Client) -> Json:
    first_stop_s = min(stop_times_s.values())
    gaps = [(end_s - start_s, end_s) for start_s, end_s in pairwise(caller.response_times_s) if end_s > first_stop_s]
    gap_s, end_s = max(gaps, default=(float("inf"), float("inf")))
    return {
        "gap_s": gap_s,
        "last_stopped": max((name for name, time_s in stop_times_s.items() if time_s < end_s), key=stop_times_s.get),
        "responses": len(gaps),
        "errors": caller.errors,
        "transfer_ids": caller.transfer_ids,
        "credited": observer.balance(uuid.UUID(caller.credit)).posted,
    }


def measure_in_sandbox(folder: Path, commands: dict[str, list[list[str]]]) -> Json:
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(PodCluster(folder)))
        cluster.start(*cluster.nodes, *cluster.routers)
        routers, callers = [cluster.address_of(name) for name in cluster.routers], {}
        observer = stack.enter_context(Client(routers, timeout_s=60))
        for client, client_commands in commands.items():
            for (kind, accounts), command in zip(create_accounts(observer).items(), client_commands, strict=True):
                # The drivers end with the sandbox. Node.js would first wait for its attempts to dial an old address.
                driver = Driver(command, folder / f"{client}.log")
                driver.connect(*routers, timeout_ms=REQUEST_MS_MAX)
                callers[client, kind] = Caller(driver, kind, *accounts)
        stop_times_s = roll(cluster, list(callers.values()))
        return {
            "duration_s": time.monotonic() - min(stop_times_s.values()),
            "clients": {
                client: {kind: summarize(callers[client, kind], stop_times_s, observer) for kind in KINDS}
                for client in commands
            },
        }


def measure(folder: Path, clients: Sequence[str] = CLIENTS) -> Json:
    """Build the drivers, and return the results of one rolling restart in a sandbox. The logs stay in `folder`."""
    commands = {}
    for client in clients:
        build = importlib.import_module(f"tests.conformance.drivers.{client}").build
        command = build(Path(tempfile.mkdtemp(dir=folder)))
        # Each HTTP driver starts a gateway, which needs a port of its own.
        commands[client] = [build(folder) if client == "http" else command for _ in KINDS]
    with open_sandbox(folder) as sandbox:
        options = f"--folder={folder}", "--drivers", json.dumps(commands)
        return json.loads(sandbox.run(sys.executable, "-m", "tests.install.platforms.rolling_restart", *options))


def format_results(results: Json) -> str:
    cells = [cell for kinds in results["clients"].values() for cell in kinds.values()]
    rows = [
        [client, *(f"{cell['gap_s']:.2f} s ({cell['last_stopped']})" for cell in kinds.values())]
        for client, kinds in results["clients"].items()
    ]
    return (
        f"{format_markdown_table(('client', *KINDS), rows, 1)}\n"
        f"{sum(cell['responses'] for cell in cells)} responses and {sum(len(cell['errors']) for cell in cells)} errors "
        f"in {results['duration_s']:.0f} s. Each gap names the server that had stopped last."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--folder", type=Path, help="an empty folder in which the cluster and the logs stay")
    parser.add_argument("--drivers", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.drivers:
        print(json.dumps(measure_in_sandbox(options.folder, options.drivers)))
        return
    with tempfile.TemporaryDirectory() as temporary_folder:
        print(format_results(measure((options.folder or Path(temporary_folder)).resolve(), options.clients)))


if __name__ == "__main__":
    main()
