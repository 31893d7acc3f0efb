"""`python -m bench.back_office`: measures totals and account filters on a large ledger, and prints one JSON line.

A cluster starts with a generated history of single payments, gets named accounts, and is then restarted. Each report is
repeated back to back while single payments arrive at a steady rate, timed from their scheduled start. The payments are
also timed alone in each round. The past time precedes the history's payments, so that all of them must be undone. Each
figure is the median of the rounds, and `_worst` is their maximum. A wrong total invalidates the run.

Further groups are added after the generated history, which therefore has no cross-group transactions. With
`--payments 0 --transfers N`, the history consists of large batches between the named accounts.
"""

import argparse
import asyncio
import gc
import json
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from bench.accounts import LEDGER, connect, create_accounts
from bench.cluster import print_progress, run_benchmark, running_cluster, wait_for_replicas
from bench.harness.batches import account_ids, uniform_batch
from bench.harness.local_cluster import BenchCluster, wait_until_idle
from bench.harness.machine import MachineConditions
from bench.harness.sending import latency_metrics, live_posts, post_batches, take_completed
from bench.history.clusters import (
    LONG_HISTORY_PAYMENTS,
    OPENING_DEBITS,
    add_payments_option,
    create_history,
    divide_into_groups,
)
from bench.history.journal import build_wallet
from bench.options import at_least, create_parser, parse_positive_seconds
from bench.uniform_load import BATCH_TRANSFERS, BATCHES_PER_ROUND, CALLS_IN_FLIGHT, require_posted
from engine.config import REPLICAS_MAX
from engine.core.formats.records import AMOUNT
from engine.rpc.sockets import open_channel
from postingengine import Account, ChartCode
from postingengine.common.amounts import int128
from postingengine.v1 import posting_service_pb2_grpc
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.totals_pb2 import GetTotalsRequest

SEED: Final = 1
CODES: Final = 20
TYPES: Final = ("asset", "liability", "equity", "income", "expense")
REPORT_S_MAX: Final = 300.0
NAME_STRIDE: Final = 7919
"""A prime by which the names are shuffled, so that their order differs from that of the account table."""

Stub: TypeAlias = "posting_service_pb2_grpc.PostingServiceAsyncStub"


class Books(NamedTuple):
    """The size of the prepared ledger, and the debits that it had at a past time."""

    accounts: int
    transfers: int
    past_ns: int
    past_debits: int
    payments: int = 0
    wallet_accounts: int = 0
    """The unnamed accounts of the generated history, which are older than the named accounts."""


def main() -> None:
    """Run the benchmark and print its JSON line."""
    options, machine = _parse_options(), MachineConditions()
    with tempfile.TemporaryDirectory(prefix="bench-back-office-") as name:
        folder = options.folder or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        books_file = folder / "books.json"
        if not books_file.exists():
            books_file.write_text(json.dumps(_prepare(folder, options)))
        if options.prepare_only:
            return
        books, started_s = Books(*json.loads(books_file.read_text())), time.monotonic()
        with running_cluster(folder, replicas=options.replicas, groups=options.groups) as cluster:
            report = {"start_s": round(time.monotonic() - started_s, 1)} | asyncio.run(
                _measure(cluster, books, options)
            )
    shape = {"groups": options.groups, "replicas": options.replicas, "live_posts_per_s": options.live}
    size = {"accounts": books.accounts, "payments": books.payments, "transfers": books.transfers}
    print(json.dumps(machine.figures() | shape | size | report))


def _parse_options() -> argparse.Namespace:
    parser = create_parser("bench.back_office", __doc__)
    parser.add_argument("--accounts", type=at_least(2), default=1_000_000, help="accounts, each with a name")
    add_payments_option(parser, default=LONG_HISTORY_PAYMENTS)
    parser.add_argument("--transfers", type=at_least(0), default=0, help="further transfers in batches")
    parser.add_argument("--groups", type=at_least(1, 16), default=1, help="number of groups")
    parser.add_argument("--replicas", type=at_least(1, REPLICAS_MAX), default=1, help="replicas per group")
    parser.add_argument("--live", type=at_least(1), default=300, help="concurrent live posts per second")
    parser.add_argument(
        "--seconds", type=parse_positive_seconds, default=5.0, help="least duration of each measurement"
    )
    parser.add_argument("--rounds", type=at_least(1), default=3, help="measurements of each report")
    parser.add_argument("--regions", type=at_least(0), default=0, help="values of the accounts' metadata key region")
    parser.add_argument("--reports", nargs="+", default=[], help="measure only these reports, such as by_code")
    parser.add_argument("--folder", type=Path, help="keep the ledger here, and reuse it if it is already prepared")
    parser.add_argument("--prepare-only", action="store_true", help="stop after preparing the ledger in --folder")
    return parser.parse_args()


def _prepare(folder: Path, options: argparse.Namespace) -> Books:
    if (folder / "cluster").exists():
        raise RuntimeError(f"the preparation of {folder} was interrupted: delete that folder, and run this again")
    if history := create_history(folder, options.payments, options.replicas):
        with running_cluster(folder, replicas=options.replicas) as cluster:
            wait_for_replicas(cluster)
            divide_into_groups(cluster, options.groups)
    with running_cluster(folder, replicas=options.replicas, groups=options.groups) as cluster:
        books = asyncio.run(_add_accounts_and_batches(cluster, options.accounts, options.transfers, options.regions))
    if history is None:
        return books
    transfers, wallet_accounts = books.transfers + history.transfers, len(build_wallet().accounts)
    return Books(books.accounts, transfers, history.opened_ns, OPENING_DEBITS, history.payments, wallet_accounts)


async def _add_accounts_and_batches(
    cluster: BenchCluster, account_count: int, transfer_count: int, regions: int
) -> Books:
    ids, rng = account_ids(account_count, SEED), np.random.default_rng(SEED)
    names = (f"Customers:{number * NAME_STRIDE % account_count} Wallet" for number in range(account_count))
    accounts = (
        Account(
            ids[number].tobytes(),
            LEDGER,
            number % CODES,
            name=name,
            metadata={"region": str(number % regions)} if regions else {},
        )
        for number, name in enumerate(names)
    )
    async with connect(cluster) as client, open_channel(cluster.router) as channel:
        stub = posting_service_pb2_grpc.PostingServiceStub(channel)
        print_progress(f"creating {account_count:,} accounts")
        await create_accounts(client, accounts)
        first_batch = uniform_batch(ids, BATCH_TRANSFERS, 1, ledger=LEDGER, rng=rng)
        require_posted(await post_batches(client, [first_batch], 1))
        past_ns = (await stub.GetTotals(GetTotalsRequest(name="nobody"), timeout=REPORT_S_MAX)).time
        print_progress(f"posting {transfer_count:,} transfers")
        firsts = range(0, transfer_count, BATCH_TRANSFERS)
        for index in range(0, len(firsts), BATCHES_PER_ROUND):
            sizes = {
                first: min(BATCH_TRANSFERS, transfer_count - first) for first in firsts[index:][:BATCHES_PER_ROUND]
            }
            batches = (
                uniform_batch(ids, size, 1 + BATCH_TRANSFERS + first, ledger=LEDGER, rng=rng)
                for first, size in sizes.items()
            )
            require_posted(await post_batches(client, list(batches), CALLS_IN_FLIGHT))
    await asyncio.to_thread(wait_for_replicas, cluster)
    await wait_until_idle(cluster)
    return Books(account_count, transfer_count, past_ns, int(first_batch[:, AMOUNT].sum()))


async def _measure(cluster: BenchCluster, books: Books, options: argparse.Namespace) -> dict[str, float]:
    ids, rng = account_ids(books.accounts, SEED), np.random.default_rng()
    stub = posting_service_pb2_grpc.PostingServiceStub(channel := open_channel(cluster.router))
    reports: dict[str, Callable[[], Awaitable[None]]] = {
        "by_code": partial(_read_totals, stub, books, GetTotalsRequest(by_code=True)),
        "by_name": partial(_read_totals, stub, books, GetTotalsRequest(name="Customers:*", by_level=True)),
        "past": partial(_read_totals, stub, books, GetTotalsRequest(by_code=True, time=books.past_ns)),
        "statements": partial(_read_totals, stub, books, GetTotalsRequest(with_statements=True)),
        "period": partial(_read_totals, stub, books, GetTotalsRequest(by_code=True, from_time=books.past_ns)),
        "period_statements": partial(
            _read_totals, stub, books, GetTotalsRequest(with_statements=True, from_time=books.past_ns)
        ),
        "by_metadata": partial(_read_totals, stub, books, GetTotalsRequest(metadata_key="region")),
        "filter": partial(_list_richest, stub),
    }
    if unknown := set(options.reports) - reports.keys():
        raise RuntimeError(f"there is no report {min(unknown)}: choose from {', '.join(reports)}")
    reports = {name: reports[name] for name in options.reports or reports}
    await wait_until_idle(cluster)
    gc.freeze()  # A full collection of the imported modules would count as latency of the payments.
    figures, rounds = {"memory_mb_at_start": _read_memory_mb(cluster)}, list[dict[str, float]]()
    async with channel, connect(cluster) as client:
        await client.set_chart(ChartCode(code, f"Code {code}", TYPES[code % len(TYPES)]) for code in range(CODES))

        def pay() -> Awaitable[object]:
            debit, credit = rng.choice(len(ids), 2, replace=False)
            return client.post(ids[debit].tobytes(), ids[credit].tobytes(), 1, ledger=LEDGER)

        async with live_posts(pay, options.live) as posts:
            await asyncio.sleep(options.seconds / 2)  # The first payments load code and pages.
            for number in range(options.rounds):
                print_progress(f"measuring round {number + 1}")
                posts.clear()
                await asyncio.sleep(options.seconds)
                rounds.append(latency_metrics("live_ms_alone", take_completed(posts)))
                for name, read in reports.items():
                    durations_s, memory_mb = await _repeat(read, options.seconds, cluster)
                    rounds[-1] |= latency_metrics(f"{name}_live_ms", take_completed(posts))
                    rounds[-1] |= {f"{name}_s": statistics.median(durations_s), f"{name}_memory_mb": memory_mb}
    for key in rounds[0]:
        values = [measured[key] for measured in rounds]
        figures |= {key: round(statistics.median(values), 2), f"{key}_worst": round(max(values), 2)}
    return figures


async def _repeat(
    read: Callable[[], Awaitable[None]], seconds: float, cluster: BenchCluster
) -> tuple[list[float], float]:
    """Repeat a report for at least `seconds`, and return its durations and the replicas' highest memory use."""
    durations_s, memory_mb = list[float](), 0.0

    async def measure() -> None:
        while sum(durations_s) < seconds:
            started_s = time.monotonic()
            await read()
            durations_s.append(time.monotonic() - started_s)

    task = asyncio.create_task(measure())
    while not (await asyncio.wait([task], timeout=0.1))[0]:
        memory_mb = max(memory_mb, _read_memory_mb(cluster))
    task.result()
    return durations_s, memory_mb


async def _read_totals(stub: Stub, books: Books, request: GetTotalsRequest) -> None:
    (total,) = (await stub.GetTotals(request, timeout=REPORT_S_MAX)).ledgers
    debits = str(books.past_debits) if request.time else total.credits
    accounts = books.accounts + (0 if request.name else books.wallet_accounts)
    if request.time and books.payments:
        accounts = books.wallet_accounts
    if (total.accounts, total.balance, total.debits) != (accounts, "0", debits):
        raise RuntimeError(f"the totals are wrong: {total}")


async def _list_richest(stub: Stub) -> None:
    """Read all pages of a filter that no account passes, so that the whole table is scanned."""
    request = ListAccountsRequest(balance_min=int128(1 << 60))
    while token := (await stub.ListAccounts(request, timeout=REPORT_S_MAX)).next_page_token:
        request.page_token = token


def _read_memory_mb(cluster: BenchCluster) -> float:
    """Return the memory of the largest replica, without the pages of files that the system can reclaim."""
    statuses = (Path(f"/proc/{pid}/status").read_text() for pid in cluster.node_pids)
    return max(int(status.split("RssAnon:")[1].split()[0]) for status in statuses) * 1024 // 10**6


if __name__ == "__main__":
    run_benchmark(main)
