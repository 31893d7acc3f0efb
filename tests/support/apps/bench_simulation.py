"""Runs the load of `posting-engine bench` against a simulated ledger in virtual time."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import grpc
import numpy as np

from bench.harness.accounts import FIRST_CUSTOMER, HOT_OPENING_BALANCE, RunAccounts, check_balances, derive_account_ids
from bench.harness.load import Load, Share
from bench.harness.plan import Plan, Stream, build_single_phase
from bench.harness.results import GeneratorResult, ProcessResult
from engine.core.formats.records import RECORD_DTYPE
from postingengine import Fault, Outcome
from postingengine.common.faults import ErrorStatus
from postingengine.results import PACKED_RESULT, BatchResults
from tests.simulation.virtual_loop import virtually

SERVICE_S = 0.001


def build_plan(rate: float | None = 100.0, batch: int = 1, concurrency: int = 8, **changes: Any) -> Plan:
    """Return a plan with 1 s of warm-up and 10 s of measurement."""
    fields = {
        "run": "trial",
        "workload": "uniform",
        "ledger": "BENCH",
        "accounts": 20,
        "opening_balance": 10**9,
        "seed": 1,
        "warm_up_s": 1.0,
        "duration_s": 10.0,
        "arrivals": "even",
        "streams": (Stream("transfers", batch, rate, concurrency, -1.0, 10.0, hot_share=0.5),),
        "phases": build_single_phase(10.0),
    }
    return Plan(**fields | changes)


def build_accounts(plan: Plan, generator: int = 1, groups: int = 2) -> RunAccounts:
    ids = derive_account_ids(plan, generator)
    return RunAccounts(1, ids, (np.arange(len(ids)) % groups).astype(np.uint16))


def build_timeout(*, outcome_unknown: bool) -> Fault:
    return Fault(ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "no response"), outcome_unknown=outcome_unknown)


class SimulatedBalance:
    def __init__(self, balance: int, reserved: int) -> None:
        self.posted, self.debits_reserved, self.credits_reserved = balance, reserved, 0


class SimulatedLedger:
    """Posts each id once and refuses overdrafts. Its clock starts at the beginning of the warm-up."""

    def __init__(self, delay_s: Callable[[float], float] = lambda _: SERVICE_S) -> None:
        """`delay_s` gives the response time of a call that arrives at a given time."""
        self.delay_s = delay_s
        self.posted: Counter[bytes] = Counter()
        self.reserved: Counter[bytes] = Counter()
        self.outcomes: dict[bytes, Outcome] = {}

    def open(self, plan: Plan, accounts: RunAccounts) -> None:
        bank, hot, *customers = (row.tobytes() for row in accounts.ids)
        if hot not in self.posted:
            self.move(bank, hot, HOT_OPENING_BALANCE)
        for customer in customers:
            self.move(bank, customer, plan.opening_balance)

    def move(self, debit: bytes, credit: bytes, amount: int) -> None:
        self.posted[debit] -= amount
        self.posted[credit] += amount

    async def post_batch(self, packed: bytes) -> BatchResults:
        await asyncio.sleep(self.delay_s(asyncio.get_running_loop().time()))
        ids = []
        for row in np.frombuffer(packed, RECORD_DTYPE):
            ids.append(row["id"].tobytes())
            debit, amount = row["debit"].tobytes(), int(row["amount_low"])
            if ids[-1] not in self.outcomes:
                self.outcomes[ids[-1]] = Outcome.POSTED if self.posted[debit] >= amount else Outcome.INSUFFICIENT_FUNDS
                if self.outcomes[ids[-1]] is Outcome.POSTED:
                    self.move(debit, row["credit"].tobytes(), amount)
        return BatchResults(ids, b"".join(PACKED_RESULT.pack(0, 0, self.outcomes[id], 0, 0) for id in ids), {})

    def balances(self, ids: list[bytes]) -> list[SimulatedBalance]:
        return [SimulatedBalance(self.posted[id], self.reserved[id]) for id in ids]


def simulate_generator(
    plan: Plan,
    ledger: SimulatedLedger,
    generator: int = 1,
    *,
    processes: int = 1,
    stop_after_s: float | None = None,
    before_check: Callable[[RunAccounts], None] = lambda _: None,
) -> GeneratorResult:
    accounts = build_accounts(plan, generator)
    ledger.open(plan, accounts)
    shares = [Share(generator, process, processes) for process in range(processes)]
    loads = [Load(ledger.post_batch, plan, accounts, share, 5.0) for share in shares]

    async def run() -> list[ProcessResult]:
        for load in loads if stop_after_s is not None else ():
            asyncio.get_running_loop().call_later(stop_after_s, load.stop)
        return await asyncio.gather(*(load.run(0.0) for load in loads))

    results = virtually(run())
    for result in results:
        result.cpu_share = 0.0  # Real CPU time has no meaning in virtual time.
    before_check(accounts)
    check = check_balances(ledger, plan, accounts, sum(load.changes for load in loads), 0.0)
    assert check.customers == len(accounts.ids) - FIRST_CUSTOMER
    return GeneratorResult(generator, "c1", "simulated", 0.0, {"host": "here"}, results, check)
