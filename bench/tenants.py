"""`python -m bench.tenants`: measures posting while tenants follow their events, and prints one JSON line.

One client posts one batch at a time to a group with TLS and enforced roles. In alternating rounds, a second process
follows the events either as one unlimited caller or as all tenants, with a connection each. A round ends after every
subscriber has counted exactly the events that it must receive.
"""

import argparse
import asyncio
import json
import multiprocessing
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import aclosing
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.accounts import CALL_S_MAX, CODE, LEDGER, connect, create_accounts
from bench.cluster import measure_command, print_progress, run_benchmark, temporary_cluster
from bench.harness.batches import account_ids, batch_between, extract_outcomes
from bench.harness.local_cluster import BenchCluster
from bench.harness.machine import MachineConditions
from bench.harness.usage import read_cpu_s
from bench.options import at_least, create_parser
from engine.config import REPLICAS_MAX, load_config
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.rpc.sockets import open_blocking_channel
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, client_name, spiffe_uri
from operations.common.cluster_file import FILE_NAME
from postingengine import Account, AsyncClient, Outcome
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, OwnerGrant
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub

BANK: Final = "operator"
GRANTS_PER_CALL: Final = 1000
WARM_UP_S: Final = 1.0
POLL_S: Final = 0.02


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with temporary_cluster(replicas=options.replicas, secure=True) as cluster:
        tenants = [f"tenant-{number}" for number in range(options.tenants)]
        _grant_roles(cluster, tenants)
        print(json.dumps(machine.figures() | asyncio.run(_run(cluster, tenants, options))))


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.tenants", __doc__)
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=1, help="replicas in the group")
    parser.add_argument("--tenants", type=at_least(2, 4000), default=100, help="tenants that follow their events")
    parser.add_argument("--accounts", type=at_least(2), default=80, help="accounts per tenant")
    parser.add_argument("--batch", type=at_least(1, BATCH_TRANSFERS_MAX), default=8000, help="transfers per batch")
    parser.add_argument("--between-tenants", action="store_true", help="pay other tenants, so two receive each event")
    parser.add_argument("--turns", type=at_least(1), default=3, help="rounds for each kind of subscriber")
    parser.add_argument("--duration", type=at_least(1), default=3, help="measured seconds per round")
    parser.add_argument("--seed", type=at_least(0), default=1, help="random seed for accounts and amounts")
    return parser.parse_args()


def _grant_roles(cluster: BenchCluster, tenants: Sequence[str]) -> None:
    folder, cluster_id = ("--folder", str(cluster.folder)), load_config(cluster.folder / FILE_NAME).cluster_id
    measure_command("certs", *folder, *(f"--client={tenant}" for tenant in tenants))
    measure_command("roles", "grant", "me", "read", "post", "accounts", "operate", "admin", *folder)
    grants = [OwnerGrant(name=spiffe_uri(cluster_id, client_name(name)), role="read", owner=name) for name in tenants]
    with open_blocking_channel(cluster.router, cluster.credentials) as channel:
        for start in range(0, len(grants), GRANTS_PER_CALL):
            request = ChangeRolesRequest(grant_for_owners=grants[start : start + GRANTS_PER_CALL])
            AdminServiceStub(channel).ChangeRoles(request, timeout=CALL_S_MAX)
    measure_command("roles", "policy", "enforced", *folder)


class _Load:
    """Posts batches between the tenants' accounts. Account `i` belongs to tenant `i % options.tenants`."""

    def __init__(self, client: AsyncClient, options: argparse.Namespace) -> None:
        self._client, self._options, self._rng = client, options, np.random.default_rng(options.seed)
        self.accounts = account_ids(options.tenants * options.accounts, options.seed)
        self.posted = 0
        self.event_counts = np.zeros(options.tenants, np.int64)
        """The number of transfers of each tenant."""

    async def post_for(self, duration_s: float) -> float:
        """Post one batch at a time, and return the transfers per second."""
        options, count, rng = self._options, len(self.accounts), self._rng
        began_s, posted_before = time.perf_counter(), self.posted
        while (elapsed_s := time.perf_counter() - began_s) < duration_s:
            debits = rng.integers(0, count, options.batch)
            distances = options.tenants * rng.integers(1, options.accounts, options.batch)
            if options.between_tenants:
                distances += rng.integers(1, options.tenants, options.batch)
            pairs = np.stack((debits, (debits + distances) % count), axis=1)
            rows = batch_between(self.accounts, pairs, self.posted + 1, ledger=LEDGER, rng=rng)
            if (extract_outcomes(await self._client.post_batch(rows.tobytes())) != Outcome.POSTED).any():
                raise RuntimeError("not all transfers of a batch were posted")
            self.posted += options.batch
            owners = (pairs if options.between_tenants else debits).reshape(-1) % options.tenants
            self.event_counts += np.bincount(owners, minlength=options.tenants)
        return (self.posted - posted_before) / elapsed_s


async def _run(cluster: BenchCluster, tenants: list[str], options: argparse.Namespace) -> dict[str, object]:
    figures, sides = defaultdict[str, list[float]](list), [("one_subscriber", [BANK]), ("tenants", tenants)]
    async with connect(cluster) as client:
        load = _Load(client, options)
        await create_accounts(
            client,
            (
                Account(row.tobytes(), LEDGER, CODE, owner=tenants[number % len(tenants)])
                for number, row in enumerate(load.accounts)
            ),
        )
        await load.post_for(WARM_UP_S)
        for turn in range(options.turns):
            for side, callers in sides[:: 1 if turn % 2 else -1]:
                print_progress(f"round {turn + 1}: {len(callers)} following")
                for metric, value in (await _measure_round(cluster, load, callers, options.duration)).items():
                    figures[f"{metric}_{side}"].append(value)
    ratios = map(
        float.__truediv__, figures["transfers_per_s_tenants"], figures["transfers_per_s_one_subscriber"], strict=True
    )
    medians = {metric: round(statistics.median(values), 3) for metric, values in sorted(figures.items())}
    return {"ratios": [round(ratio, 2) for ratio in ratios], **medians}


async def _measure_round(cluster: BenchCluster, load: _Load, callers: list[str], duration_s: int) -> dict[str, float]:
    """Return the posting rate while `callers` follow, and each kind of process's CPU time per transfer."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_follow, args=(cluster.router, cluster.folder, callers, child_pipe))
    process.start()
    child_pipe.close()

    async def receive() -> Any:
        try:
            return await asyncio.to_thread(pipe.recv)
        except EOFError:
            raise RuntimeError("the subscribers have failed with the error above") from None

    try:
        await receive()
        posted_before, counts_before = load.posted, load.event_counts.copy()
        await load.post_for(WARM_UP_S)
        pids = {"router": cluster.router_pids, "nodes": cluster.node_pids, "subscribers": (process.pid or 0,)}
        began_cpu_s, warm = {name: sum(map(read_cpu_s, members)) for name, members in pids.items()}, load.posted
        figures = {"transfers_per_s": await load.post_for(duration_s)}
        for name, members in pids.items():
            cpu_s = sum(map(read_cpu_s, members)) - began_cpu_s[name]
            figures[f"{name}_cpu_us"] = cpu_s / (load.posted - warm) * 1e6
        figures["router_mb"] = sum(usage.rss_mb for usage in cluster.router_usage())
        expected = [load.posted - posted_before] if callers == [BANK] else (load.event_counts - counts_before).tolist()
        ended_s = time.perf_counter()
        pipe.send(expected)
        if (received := await receive()) != expected:
            raise RuntimeError(f"the subscribers have received {np.sum(received)} events instead of {sum(expected)}")
        return figures | {"lag_s": time.perf_counter() - ended_s}
    finally:
        process.kill()
        process.join()


def _follow(router: str, folder: Path, callers: list[str], pipe: Connection) -> None:
    """Count each caller's events. Report through `pipe` after all streams are open, and after they are complete."""
    counts, certificates = dict[str, int](), folder / "certificates"

    async def count_events(caller: str) -> None:
        cert, key = certificate_paths(certificates, client_name(caller))
        async with (
            AsyncClient(router, ca=certificates / AUTHORITY_FILE, cert=cert, key=key, timeout_s=CALL_S_MAX) as client,
            aclosing(client.event_batches()) as batches,
        ):
            async for batch in batches:
                counts[caller] = counts.get(caller, 0) + len(batch)

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            for caller in callers:
                tasks.create_task(count_events(caller))
            while len(counts) < len(callers):
                await asyncio.sleep(POLL_S)
            pipe.send(None)
            expected, deadline_s = await asyncio.to_thread(pipe.recv), time.monotonic() + CALL_S_MAX
            while sum(counts.values()) < sum(expected) and time.monotonic() < deadline_s:
                await asyncio.sleep(POLL_S)
            pipe.send([counts[caller] for caller in callers])

    asyncio.run(run())


if __name__ == "__main__":
    run_benchmark(main)
