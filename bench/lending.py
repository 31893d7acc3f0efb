"""`python -m bench.lending`: measures the servers' CPU time per payment with conditions or several destinations.

The Python client posts batches of chains through the router, one batch at a time. Accounts have random ids, so most
chains cross groups if there are several. Each account is used once per batch, and every chain must post.
"""

import asyncio
import json
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import postingengine
from bench.cluster import run_benchmark, temporary_cluster
from bench.harness.local_cluster import BenchCluster
from bench.options import at_least, create_parser
from postingengine import Account, AsyncClient, Flag, Id, Transfer, new_id

ACCOUNTS: Final = 8000
Builder = Callable[[Sequence[Id]], Sequence[Transfer]]


def _pay(accounts: Sequence[Id]) -> list[Transfer]:
    return [Transfer(accounts[0], accounts[1], 1, 1, id=new_id())]


def _pay_if(accounts: Sequence[Id]) -> list[Transfer]:
    conditions = [postingengine.Condition(account, at_least=-(10**12)) for account in accounts[2:]]
    return postingengine.with_conditions(conditions, _pay(accounts))


def _repay(accounts: Sequence[Id]) -> list[Transfer]:
    return postingengine.legs_to_destinations(accounts[1:], _pay(accounts)[0])


KINDS: Final[Mapping[str, tuple[Builder, int]]] = {
    "plain": (_pay, 2),
    "1_condition": (_pay_if, 3),
    "10_conditions": (_pay_if, 12),
    "5_destinations": (_repay, 6),
    "50_destinations": (_repay, 51),
}
"""The builder of each kind of payment, and its number of accounts."""


def main() -> None:
    """Run the benchmark and print its JSON line."""
    parser = create_parser("bench.lending", __doc__)
    parser.add_argument("--groups", type=at_least(1), default=1, help="groups of one replica")
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each of a kind's three rounds")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS), help="measure only these payments")
    options = parser.parse_args()
    with temporary_cluster(replicas=1, groups=options.groups) as cluster:
        figures = asyncio.run(_measure(cluster, options.kinds, options.seconds))
    print(json.dumps({"groups": options.groups, "server_cpu_us_per_payment": figures}))


async def _measure(cluster: BenchCluster, kinds: Sequence[str], round_s: float) -> dict[str, float]:
    ids, samples = [new_id() for _ in range(ACCOUNTS)], {kind: list[float]() for kind in kinds}
    async with AsyncClient(cluster.router) as client:
        (await client.create_accounts([Account(id, 1) for id in ids])).results()
        for kind in list(kinds) * 3:
            post, loop = partial(_post_batch, client, ids, *KINDS[kind]), asyncio.get_running_loop()
            cpu_s, end_s, count = cluster.read_server_cpu_s(), loop.time() + round_s, 0
            while loop.time() < end_s:
                count += await post()
            samples[kind].append((cluster.read_server_cpu_s() - cpu_s) / count * 1e6)
    return {kind: round(statistics.median(values), 1) for kind, values in samples.items()}


async def _post_batch(client: AsyncClient, ids: Sequence[Id], build: Builder, width: int) -> int:
    """Post one batch of chains, and return their number."""
    chains, transfers = [build(ids[start : start + width]) for start in range(0, len(ids) - width + 1, width)], []
    for *linked_legs, last_leg in chains:
        transfers += [*(replace(leg, flags=leg.flags | Flag.LINKED) for leg in linked_legs), last_leg]
    if not all(result.posted for result in (await client.post_batch(transfers, timeout_s=60)).results()):
        raise RuntimeError("a payment was refused, so the figures would be wrong")
    return len(chains)


if __name__ == "__main__":
    run_benchmark(main)
