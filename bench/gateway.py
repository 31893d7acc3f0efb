"""Measures the HTTP gateway: its throughput with many connections, and the latency that it adds for one caller.

The benchmark prints one line of JSON. Each HTTP request posts one transfer with `name:TEXT` ids, and every balance is
checked at the end. The latencies of the gateway and of the two Python clients are measured in alternating rounds, so
that a change in the machine's speed affects all three alike.
"""

import asyncio
import itertools
import json
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import uvloop

from apps.bench.usage import read_usage
from apps.common.cluster_file import LOOPBACK
from bench.cluster import print_progress, run_benchmark, running_cluster, stop
from bench.options import at_least, create_parser, parse_positive_seconds
from postingengine import Account, AsyncClient, Client, id_of_name
from postingengine.testing import executable

ACCOUNTS: Final = 1000
ROUNDS: Final = 10
WARM_UP_S: Final = 1.0
RESPONSE_S_MAX: Final = 30.0
_CREATED: Final = b"HTTP/1.1 201"
_BODY_END: Final = b"}\n"


class Workload:
    """Generates transfers of one cent, and tracks the balances that they must produce."""

    def __init__(self) -> None:
        self.account_ids = [id_of_name(f"account-{number}") for number in range(ACCOUNTS)]
        self.balances = [0] * ACCOUNTS
        self._numbers = itertools.count()

    def next_transfer(self) -> tuple[int, int, int]:
        """Return the number of the next transfer, and the indexes of its debit and credit accounts."""
        number = next(self._numbers)
        debit = number * 7 % ACCOUNTS
        credit = (debit + 1 + number % 97) % ACCOUNTS
        self.balances[debit] -= 1
        self.balances[credit] += 1
        return number, debit, credit

    def next_request(self) -> bytes:
        """Return the HTTP request for the next transfer."""
        body = (
            b'{"id": "name:order-%d", "debit": "name:account-%d", "credit": "name:account-%d", "amount": "0.01", '
            b'"ledger": "EUR"}' % self.next_transfer()
        )
        return (
            b"POST /v1/transfers HTTP/1.1\r\nHost: localhost\r\nUser-Agent: bench\r\nAccept: application/json\r\n"
            b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        )

    def next_accounts(self) -> tuple[bytes, bytes]:
        """Return the debit and credit account of the next transfer, for a Python client."""
        _, debit, credit = self.next_transfer()
        return self.account_ids[debit].bytes, self.account_ids[credit].bytes


def _require_created(response: bytes) -> None:
    if not response.startswith(_CREATED):
        raise RuntimeError(f"a transfer was not posted: {response.decode(errors='replace')}")


async def measure_throughput(port: int, workload: Workload, connections: int, seconds: float) -> list[float]:
    """Keep one request in flight on each connection for `seconds`, and return the latency of each in seconds."""
    latencies_s: list[float] = []
    end_s = time.perf_counter() + seconds

    async def post_repeatedly() -> None:
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        while (sent_s := time.perf_counter()) < end_s:
            writer.write(workload.next_request())
            _require_created(await reader.readuntil(_BODY_END))
            latencies_s.append(time.perf_counter() - sent_s)
        writer.close()

    await asyncio.wait_for(asyncio.gather(*(post_repeatedly() for _ in range(connections))), seconds + RESPONSE_S_MAX)
    return latencies_s


def measure_latencies(port: int, router: str, workload: Workload, ledger: int, posts: int) -> dict[str, float]:
    """Return the median latency in milliseconds of one caller, over HTTP and with each Python client."""
    latencies_s: dict[str, list[float]] = {"http": [], "client": [], "async_client": []}

    def time_calls(name: str, post: Callable[[], object]) -> None:
        for _ in range(posts // ROUNDS):
            sent_s = time.perf_counter()
            post()
            latencies_s[name].append(time.perf_counter() - sent_s)

    def post_over_http() -> None:
        connection.sendall(workload.next_request())
        response = connection.recv(4096)
        while not response.endswith(_BODY_END) and (rest := connection.recv(4096)):
            response += rest
        _require_created(response)

    async def time_async_calls() -> None:
        for _ in range(posts // ROUNDS):
            sent_s = time.perf_counter()
            await async_client.post(*workload.next_accounts(), 1, ledger=ledger)
            latencies_s["async_client"].append(time.perf_counter() - sent_s)

    async_client = AsyncClient(router)
    with (
        socket.create_connection((LOOPBACK, port), RESPONSE_S_MAX) as connection,
        Client(router) as client,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        for _ in range(ROUNDS):
            time_calls("http", post_over_http)
            time_calls("client", lambda: client.post(*workload.next_accounts(), 1, ledger=ledger))
            runner.run(time_async_calls())
        runner.run(async_client.close())
    return {name: round(1e3 * statistics.median(values), 3) for name, values in latencies_s.items()}


@contextmanager
def running_gateway(router: str) -> Iterator[tuple[int, int]]:
    """Run `posting-engine gateway`, and yield its port and process id after it has started to listen."""
    with socket.create_server((LOOPBACK, 0)) as unused:
        port = unused.getsockname()[1]
    command = [executable(), "gateway", "--server", router, "--listen", f"{LOOPBACK}:{port}"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            if process.stdout is None or not process.stdout.readline():
                raise RuntimeError("the gateway did not start")
            yield port, process.pid
        finally:
            stop(process)


def main() -> None:
    """Run the benchmark on a temporary cluster."""
    parser = create_parser("bench.gateway", __doc__)
    parser.add_argument("--groups", type=at_least(1), default=1, help="groups of the cluster")
    parser.add_argument("--replicas", type=at_least(1), default=3, help="replicas per group")
    parser.add_argument("--connections", type=at_least(1), default=64, help="connections for the throughput")
    parser.add_argument("--seconds", type=parse_positive_seconds, default=8.0, help="duration of the throughput run")
    parser.add_argument("--posts", type=at_least(ROUNDS), default=1000, help="posts per client for the latency")
    options, workload = parser.parse_args(), Workload()
    with (
        tempfile.TemporaryDirectory(prefix="posting-engine-bench-") as folder,
        running_cluster(Path(folder), replicas=options.replicas, groups=options.groups) as cluster,
        running_gateway(cluster.router) as (port, pid),
        Client(cluster.router) as client,
    ):
        client.create_accounts([Account(id, "EUR") for id in workload.account_ids]).results()
        ledger = client.account(workload.account_ids[0]).ledger
        print_progress("measuring")
        uvloop.run(measure_throughput(port, workload, options.connections, min(WARM_UP_S, options.seconds)))
        medians_ms = measure_latencies(port, cluster.router, workload, ledger, options.posts)
        started_s, started_cpu_s = time.perf_counter(), read_usage(pid).cpu_s
        latencies_s = sorted(uvloop.run(measure_throughput(port, workload, options.connections, options.seconds)))
        elapsed_s, cpu_s = time.perf_counter() - started_s, read_usage(pid).cpu_s - started_cpu_s
        if [balance and balance.posted for balance in client.balances(workload.account_ids)] != workload.balances:
            raise RuntimeError("the balances differ from the sums of the acknowledged transfers")
    results = {
        **vars(options),
        "transfers_per_s": round(len(latencies_s) / elapsed_s),
        "loaded_p50_ms": round(1e3 * latencies_s[len(latencies_s) // 2], 1),
        "loaded_p99_ms": round(1e3 * latencies_s[len(latencies_s) * 99 // 100], 1),
        "gateway_cpu_us_per_transfer": round(1e6 * cpu_s / len(latencies_s)),
        **{f"{name}_p50_ms": median_ms for name, median_ms in medians_ms.items()},
        "added_p50_ms": round(medians_ms["http"] - min(medians_ms["client"], medians_ms["async_client"]), 3),
    }
    print(json.dumps(results))


if __name__ == "__main__":
    run_benchmark(main)
