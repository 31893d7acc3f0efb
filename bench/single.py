"""Posts single transfers through the asyncio client, either concurrently or one at a time."""

import time
from typing import NamedTuple

import grpc
import numpy as np
import numpy.typing as npt

from apps.bench.scheduler import Scheduler, Start
from postingengine import AsyncClient
from postingengine.certificates import Shown


class SingleRun(NamedTuple):
    """Count, duration, latencies and balance changes of one run of single posts."""

    posted: int
    seconds: float
    latencies_ms: tuple[float, ...]
    """Latency of each post, in ascending order."""
    balance_changes: npt.NDArray[np.int64]
    """Net change of each account's balance in minor units, shape (n,)."""


def round_robin_pairs(accounts: int, count: int) -> npt.NDArray[np.int64]:
    """Return about `count` (debit, credit) pairs of distinct account indexes in round-robin order, shape (n, 2)."""
    numbers = np.arange(count)
    pairs: npt.NDArray[np.int64] = np.stack((numbers % accounts, (numbers * 7 + 1) % accounts), axis=1)
    distinct_pairs: npt.NDArray[np.int64] = pairs[pairs[:, 0] != pairs[:, 1]]
    return distinct_pairs


async def post_singles(
    address: str,
    ids: npt.NDArray[np.uint64],
    pairs: npt.NDArray[np.int64],
    ledger: int,
    *,
    in_flight: int,
    credentials: grpc.ChannelCredentials | Shown | None = None,
) -> SingleRun:
    """Post one minor unit per (debit, credit) pair of indexes into `ids`, with `in_flight` concurrent `post()` calls.

    Raises RuntimeError unless every transfer is POSTED.
    """
    accounts = [row.tobytes() for row in ids]
    calls, latencies = pairs.tolist(), list[float]()

    async def post(pair: list[int], start: Start) -> None:
        result = await client.post(accounts[pair[0]], accounts[pair[1]], 1, ledger=ledger)
        latencies.append((time.monotonic() - start.due_s) * 1e3)
        if not result.posted:
            raise RuntimeError(f"a single post ended as {result.outcome.name}")

    async with AsyncClient(address, credentials=credentials) as client:
        started_s = time.monotonic()
        await Scheduler(in_flight).run(calls, post)
        seconds = time.monotonic() - started_s
    return SingleRun(len(latencies), seconds, tuple(sorted(latencies)), _balance_changes(len(ids), pairs))


async def post_one_by_one(
    address: str,
    ids: npt.NDArray[np.uint64],
    pairs: npt.NDArray[np.int64],
    ledger: int,
    credentials: grpc.ChannelCredentials | Shown | None = None,
) -> SingleRun:
    """Post the transfers one at a time, to measure the latency of an idle cluster."""
    return await post_singles(address, ids, pairs, ledger, in_flight=1, credentials=credentials)


def _balance_changes(accounts: int, pairs: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    changes = np.zeros(accounts, np.int64)
    np.subtract.at(changes, pairs[:, 0], 1)
    np.add.at(changes, pairs[:, 1], 1)
    return changes
