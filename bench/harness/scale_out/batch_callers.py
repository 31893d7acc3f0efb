"""Posts batches from the concurrent callers of one process, with the messages of `bench.harness.flows.callers`.

Each transfer moves cash of a random customer to the promotional credit of another customer of the same tenant. The ids
are keyed if those of the wallet are, and time-ordered otherwise. A tally counts transfers, not calls.
"""

import asyncio
import itertools
import time
from collections import Counter
from functools import partial
from multiprocessing.connection import Connection
from typing import Final, NamedTuple, cast

import numpy as np
import uvloop

from bench.harness.accounts import derive_seed
from bench.harness.balances import ExpectedBalances, IntArray
from bench.harness.batches import batch_between
from bench.harness.flows.callers import Completion, Job, Tally, Turn
from bench.harness.flows.client_ledger import ClientConnector
from bench.harness.flows.wallet import BalanceChanges, copy_placement_keys
from bench.harness.load_process import report_ready
from bench.harness.scheduler import Scheduler, Start
from bench.harness.sending import post_packed
from engine.core.formats.records import AMOUNT, DEBIT, ID
from postingengine import AsyncClient, Fault, Outcome

BATCH_FLOW: Final = "batch"
REDRAWS_MAX: Final = 100
"""How often a pair of accounts is drawn to match `cross_share`. A small wallet may have no such pair."""


class BatchTurn(NamedTuple):
    """One process's part of a measurement of batches. The turn's schedule counts calls."""

    turn: Turn
    ledger: int
    size: int
    cross_share: float | None
    """The share of the transfers that cross groups, or None for random pairs of accounts."""


class _BatchCallers:
    def __init__(self, client: AsyncClient, job: Job) -> None:
        self._client, self._wallet = client, job.wallet
        self._rng = np.random.default_rng(derive_seed(str(job.wallet.seed), job.process))
        self._changes, self._unresolved_count = ExpectedBalances(job.wallet.pack_account_ids()), 0
        self._payee_groups = np.array(job.wallet.homes[job.wallet.customers : 2 * job.wallet.customers], np.uint16)
        self._payer_groups = np.array(job.wallet.homes[: job.wallet.customers], np.uint16)

    async def run(self, batch_turn: BatchTurn) -> Tally:
        tally, turn = Tally(), batch_turn.turn
        due_times_s = None if turn.schedule is None else turn.schedule.even_times()
        await Scheduler(turn.callers, turn.end_s).run(
            itertools.repeat(batch_turn), partial(self._post, tally), due_times_s
        )
        return tally

    def complete(self) -> Completion:
        posted = zip((account.int for account in self._wallet.accounts), self._changes.posted.tolist(), strict=True)
        return Completion(BalanceChanges(Counter(dict(posted)), Counter()), self._unresolved_count)

    def _draw_pairs(self, size: int, cross_share: float | None) -> IntArray:
        """Return the indexes of each transfer's debit and credit account, shape (size, 2)."""
        customers, tenants = self._wallet.customers, self._wallet.tenants
        pairs = self._rng.integers(0, customers, (size, 2))
        if tenants > 1:
            pairs[:, 1] = pairs[:, 0] % tenants + tenants * self._rng.integers(0, customers // tenants, size)
        if cross_share is not None:
            must_cross = self._rng.random(size) < cross_share
            for _ in range(REDRAWS_MAX):
                crosses = self._payer_groups[pairs[:, 0]] != self._payee_groups[pairs[:, 1]]
                if not len(rows := np.flatnonzero(crosses != must_cross)):
                    break
                pairs[rows] = self._rng.integers(0, self._wallet.customers, (len(rows), 2))
        pairs[:, 1] += self._wallet.customers
        return pairs

    async def _post(self, tally: Tally, batch_turn: BatchTurn, start: Start) -> None:
        turn, ledger, size, cross_share = batch_turn
        pairs = self._draw_pairs(size, cross_share)
        rows = batch_between(self._changes.ids, pairs, time.time_ns(), ledger=ledger, rng=self._rng)
        if self._wallet.id_kind == "keyed":
            ids = self._rng.integers(0, 2**64, (size, 2), np.uint64)
            copy_placement_keys(rows[:, DEBIT : DEBIT + 2].copy(), ids)
            rows[:, ID : ID + 2] = ids
        try:
            outcomes = await post_packed(self._client, rows.tobytes())
        except Fault as fault:
            tally.failures[f"{BATCH_FLOW}: {fault.reason or fault.told.code.name}"] += 1
            self._unresolved_count += size
            return
        if (outcomes != Outcome.POSTED.value).any():
            tally.wrong_responses[f"{BATCH_FLOW}: a funded payment was refused"] += 1
        self._changes.move(pairs, rows[:, AMOUNT].astype(np.int64))
        tally.total += size
        if turn.begin_s <= (ended_s := time.monotonic()):
            tally.latencies_us[BATCH_FLOW][int((ended_s - min(start.awake_s, ended_s)) * 1e6)] += 1
            tally.completed[BATCH_FLOW] += size if ended_s <= turn.end_s else 0


def run_batch_job(job: Job, benchmark: Connection) -> None:
    """Run the benchmark's turns in a load process."""
    uvloop.run(_run_turns(job, benchmark))


async def _run_turns(job: Job, benchmark: Connection) -> None:
    async with cast(ClientConnector, job.connector).create_client() as client:
        callers = _BatchCallers(client, job)
        report_ready(benchmark)
        while (turn := await asyncio.to_thread(benchmark.recv)) is not None:
            benchmark.send(await callers.run(turn))
        benchmark.send(callers.complete())
