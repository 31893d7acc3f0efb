"""Tests the mixes, the callers and the checks of `bench flows` against a ledger in memory."""

import math
import time
from collections import Counter
from contextlib import nullcontext
from itertools import pairwise
from uuid import UUID

import numpy as np
import pytest

from bench.harness.flows.callers import Callers, Tally, Turn
from bench.harness.flows.catalog import Flows
from bench.harness.flows.ledger import RequestFailed
from bench.harness.flows.measurement import summarize_tally
from bench.harness.flows.mix import parse_mix
from bench.harness.flows.report import FlowsResult, build_flows_report
from bench.harness.flows.session import Session
from bench.harness.flows.wallet import CASH_DEPOSIT, Wallet
from bench.harness.report import render_html
from bench.harness.schedule import Schedule
from bench.harness.summary import MoneyCheck
from engine.exit_codes import ExitCode

WALLET = Wallet("test", customers=5, history=30, seed=1)


class MemoryLedger:
    """A system, its connector and its connection in one object. Its balance reads ignore all payments."""

    def __init__(self):
        self.connector, self.loses_responses = self, False
        self.amounts, self.posted, self.reserved = {}, Counter(), Counter()

    def connect(self):
        return nullcontext(self)

    def preload(self, wallet):
        for batch in wallet.generate_preload():
            for *ids, amount in zip(*batch, strict=True):
                self.book(*(UUID(bytes=id.tobytes()) for id in ids), int(amount))
        return 1

    def book(self, id, debit, credit, amount):
        if id not in self.amounts:
            self.amounts[id] = amount
            self.posted.update({debit.int: -amount, credit.int: amount})

    def read_balances(self, ids):
        accounts = [int.from_bytes(row.tobytes()) for row in ids]
        return np.array([(self.posted[account], self.reserved[account]) for account in accounts])

    async def post(self, leg, order=""):
        self.book(*leg)
        if self.loses_responses:
            raise RequestFailed("timed out")
        return True

    async def reserve(self, leg, expires_after_s):
        self.reserved[leg.debit.int] += leg.amount
        return True

    async def read_balance(self, account):
        return CASH_DEPOSIT

    async def read_amount(self, transfer):
        return self.amounts.get(transfer)


async def run_overdue_flows(flows, mix, count):
    """Run exactly `count` flows, all of which were due more than a minute ago."""
    due_s = math.floor(time.monotonic()) - 61
    return await Callers(flows).run(Turn(parse_mix(mix), 4, due_s, math.inf, Schedule(count, due_s, due_s + 1)))


def test_benchmark_workload_mix_can_include_another_named_mix():
    shares = parse_mix("app=3, balance").shares
    assert (shares["balance"], shares["fee"], sum(shares.values())) == pytest.approx((0.55, 0.1125, 1))


async def test_benchmark_runs_payment_flows_in_proportion_to_their_weights():
    ledger = MemoryLedger()
    ledger.preload(WALLET)
    tally = await run_overdue_flows(Flows(ledger, WALLET, 1, 1), "lookup=3,post", 1000)
    assert tally.completed.total() == 1000
    assert tally.completed["lookup"] == pytest.approx(750, abs=40)


async def test_benchmark_measures_a_late_flows_latency_from_its_scheduled_start():
    tally = await run_overdue_flows(Flows(MemoryLedger(), WALLET, 1, 1), "post", 5)
    assert min(tally.latencies_us["post"]) >= 60e6


async def test_flow_benchmark_retries_a_timed_out_write_and_counts_its_amount_once():
    ledger = MemoryLedger()
    flows, ledger.loses_responses = Flows(ledger, WALLET, 1, 1), True
    tally = await run_overdue_flows(flows, "post", 7)
    await flows.resolve_writes()
    assert (tally.failures, tally.completed.total(), len(flows.unresolved_writes)) == ({"post: timed out": 7}, 0, 7)
    ledger.loses_responses = False
    await flows.resolve_writes()
    assert (flows.changes.posted, len(ledger.amounts), flows.unresolved_writes) == (ledger.posted, 7, [])


async def test_benchmark_flags_a_balance_read_that_omits_an_acknowledged_payment():
    tally = await run_overdue_flows(Flows(MemoryLedger(), WALLET, 1, 1), "fresh-balance", 2)
    assert tally.wrong_responses == {"fresh-balance: a balance omits an acknowledged payment": 2}


@pytest.mark.parametrize("total", ["posted", "reserved"])
def test_benchmark_balance_check_detects_an_error_of_one_minor_unit(total):
    ledger = MemoryLedger()
    session = Session(ledger, WALLET, timeout_s=0)
    assert session.check().status == "passed"
    getattr(ledger, total)[WALLET.fees.int] += 1
    assert session.check() == MoneyCheck("failed", "1 of 412 balances differ from the acknowledged writes.")


def test_benchmark_report_lists_each_flow_and_warns_of_failures_and_a_missed_target_rate():
    tally = Tally(Counter(post=10), failures=Counter({"post: timed out": 1}))
    tally.latencies_us["post"].update({1000: 10, 2000: 1})
    measurement = summarize_tally(tally, parse_mix("post,card"), 100, 2.0, 0.01, 0.001)
    result = FlowsResult({}, {}, [measurement], [], False, MoneyCheck("passed", "The balances match."))
    report = build_flows_report(result, [])
    assert report.tables[0].rows[:2] == [["post", "5.0", "1.00", "1.00", "2.00", "2.00"], ["card", "0.0", *"----"]]
    assert report.tables[1].rows == [["post,card", "1,000", "100"]]
    assert "reached 5 of 100 flows per second" in render_html(report)
    assert result.find_problem() == (ExitCode.REFUSED, "1 flows failed with an error")


def test_random_arrivals_are_uneven_but_keep_the_number_of_measured_flows():
    begin_s = 2000
    turn = Turn(parse_mix("post"), 1, begin_s, math.inf, Schedule(0.1, begin_s - 500, begin_s + 1000), "poisson")
    due_times_s = list(turn.draw_due_times(Flows(MemoryLedger(), WALLET, 1, 1).random))
    gaps_s = [later - earlier for earlier, later in pairwise(due_times_s)]
    assert (len(due_times_s), sum(due_s >= begin_s for due_s in due_times_s)) == (150, 100)
    assert 0 <= min(gaps_s) < 1 and max(gaps_s) > 25
