"""Counts the Python calls, NumPy arrays and system calls of each kind of request from one blocking client.

    python bench/request_costs --groups 1

It measures the release that the interpreter has installed, so another release's interpreter gives that release's
counts. Calls include the resumptions of coroutines. The idle cluster's work is subtracted. It needs `strace`, and
permission to attach to its own processes.
"""

import argparse
import json
import os
import random
import runpy
import shutil
import signal
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from postingengine import Account, Client, Transfer, id_of_name
from postingengine.testing import Engine

ACCOUNTS: Final = 200
WARM_UP_ROUNDS: Final = 30
IDLE_S: Final = 2.0
SETTLE_S: Final = 0.5
"""The time after the last request in which its background work, such as the followers' share, still counts."""
REPORT_S_MAX: Final = 30.0
ROLES: Final = ("client", "router", "replicas")
UNITS: Final = ("calls", "arrays", "system calls")

Counts: TypeAlias = defaultdict[tuple[str, str], float]
"""Counts by role, and by unit or function."""


def build_requests(client: Client) -> dict[str, Callable[[], object]]:
    """Create accounts with some history, and return a function for each kind of request."""
    rng, accounts = random.Random(1), [id_of_name(f"wallet:{number}") for number in range(ACCOUNTS)]

    def draw(description: str = "") -> Transfer:
        debit, credit = rng.sample(accounts, 2)
        return Transfer(debit, credit, 5, 1, description=description)

    def hold_and_capture() -> None:
        debit, credit = rng.sample(accounts, 2)
        client.commit(client.reserve(debit, credit, 5, ledger=1).id, debit, credit, ledger=1)

    def post_chain() -> None:
        payer, shop, fees = rng.sample(accounts, 3)
        client.post_chain([Transfer(payer, shop, 50, 1), Transfer(shop, fees, 1, 1)])

    client.create_accounts([Account(account, 1) for account in accounts]).results()
    ids = [client.post_transfer(draw()).id for _ in range(ACCOUNTS)]
    return {
        "Balance": lambda: client.balance(rng.choice(accounts)),
        "Lookup": lambda: client.transfers([rng.choice(ids)]),
        "Recent": lambda: next(
            client.transfer_pages(account=rng.choice(accounts), newest_first=True, page_transfers=20)
        ),
        "Bare post": lambda: client.post_transfer(draw()),
        "Described post": lambda: client.post_transfer(draw(f"Order {rng.random()}")),
        "Two-leg chain": post_chain,
        "Hold and capture": hold_and_capture,
    }


class Meter:
    """Counts the work of the processes in `roles`, which is keyed by process id."""

    def __init__(self, folder: Path, roles: dict[int, str]) -> None:
        self._folder, self._roles = folder, roles

    def count_python(self, work: Callable[[], float]) -> tuple[Counts, float]:
        """Return the calls and arrays during `work`, and the seconds that `work` returns."""
        self._toggle_probes()
        seconds = work()
        return self._toggle_probes(), seconds

    def count_system_calls(self, work: Callable[[], float]) -> tuple[Counts, float]:
        """Return the system calls during `work`, and the seconds that `work` returns."""
        command, counts = ("strace", "-f", "-c", "-U", "calls", "-p"), Counts(float)
        pids = sorted(
            self._roles, key=os.getpid().__eq__
        )  # This process is last, or the other tracers would be traced.
        tracers = {pid: subprocess.Popen([*command, str(pid)], stderr=subprocess.PIPE) for pid in pids}
        try:
            for tracer in tracers.values():
                if tracer.stderr is not None and b"attached" not in (line := tracer.stderr.readline()):
                    raise SystemExit(f"strace cannot attach ({line.decode().strip()}): run this benchmark as root")
            seconds = work()
        finally:
            for tracer in tracers.values():
                tracer.send_signal(signal.SIGINT)
        for pid, tracer in tracers.items():
            *_, count, label = tracer.communicate(timeout=REPORT_S_MAX)[1].split()
            counts[self._roles[pid], "system calls"] += int(count) if label == b"total" else 0
        return counts, seconds

    def _toggle_probes(self) -> Counts:
        counts, deadline_s = Counts(float), time.monotonic() + REPORT_S_MAX
        for pid in self._roles:
            os.kill(pid, signal.SIGURG)
        while len(files := list(self._folder.glob("*.json"))) < len(self._roles):
            if time.monotonic() > deadline_s:
                raise SystemExit("a server did not report its counts: repeat the run on a quiet machine")
            time.sleep(0.02)
        for file in files:
            role, report = self._roles[int(file.stem)], json.loads(file.read_text())
            file.unlink()
            totals = {"calls": sum(report["calls"].values()), "arrays": report["arrays"]}
            for name, count in (report["calls"] | totals).items():
                counts[role, name] += count
        return counts


def repeat(request: Callable[[], object], count: int) -> float:
    """Send requests, wait for their background work, and return the seconds that both took."""
    started_s = time.monotonic()
    for _ in range(count):
        request()
    time.sleep(SETTLE_S)
    return time.monotonic() - started_s


def print_costs(meter: Meter, requests: dict[str, Callable[[], object]], count: int, functions: int) -> None:
    """Print one table row per kind of request, each followed by its most frequent `functions`."""
    time.sleep(IDLE_S)
    wait = partial(repeat, partial(time.sleep, IDLE_S), 1)
    idle_work = {measure: measure(wait) for measure in (meter.count_python, meter.count_system_calls)}
    print(f"| Request ({' / '.join(ROLES)}) | Python calls | Arrays | System calls |\n|---|--:|--:|--:|")
    for kind, request in requests.items():
        costs = Counts(float)
        repeat(request, count)  # Connections that were idle open again.
        for measure, (idle_counts, idle_s) in idle_work.items():
            counts, seconds = measure(partial(repeat, request, count))
            for key, total in counts.items():
                is_fixed = key[0] == "client" and key[1] != "system calls"  # Those are the meter's own calls.
                costs[key] = max(total - idle_counts[key] * (1 if is_fixed else seconds / idle_s), 0) / count
        cells = (" / ".join(f"{costs[role, unit]:.0f}" for role in ROLES) for unit in UNITS)
        print(f"| {kind} | {' | '.join(cells)} |", flush=True)
        for key in sorted((key for key in costs if key[1] not in UNITS), key=lambda key: -costs[key])[:functions]:
            print(f"{costs[key]:8.1f}", *key)


def main() -> None:
    """Start a cluster with a probe in each process, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=1, help="the number of groups of three replicas (default: 1)")
    parser.add_argument("--requests", type=int, default=200, help="the requests per count (default: 200)")
    parser.add_argument("--functions", type=int, default=0, help="also list this many of the most frequent calls")
    options, probe = parser.parse_args(), Path(__file__).resolve().parent / "probe"
    if options.requests < 1 or shutil.which("strace") is None:
        parser.error("this benchmark needs at least one request, and strace on the PATH")
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(PYTHONPATH=str(probe), REQUEST_COSTS_FOLDER=folder)
        runpy.run_path(str(probe / "sitecustomize.py"))
        with Engine(groups=options.groups, replicas=3) as engine:
            routers = json.loads((engine.folder.parent / "ready.json").read_text())["routers"]
            roles = {os.getpid(): "client", **{router["pid"]: "router" for router in routers}}
            requests = build_requests(engine.client(timeout_s=REPORT_S_MAX))
            for request in [*requests.values()] * WARM_UP_ROUNDS:
                request()
            meter = Meter(Path(folder), roles | dict.fromkeys(engine.node_process_ids, "replicas"))
            print_costs(meter, requests, options.requests, options.functions)


if __name__ == "__main__":
    main()
