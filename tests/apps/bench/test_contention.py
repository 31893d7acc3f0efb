"""Tests the contention benchmark's workloads, result validation and generated report."""

import argparse
import asyncio
from types import SimpleNamespace
from xml.etree import ElementTree

import numpy as np
import pytest

from bench.contention.__main__ import MIXES, _workloads
from bench.contention.accounts import (
    BANK,
    DRAINED_ACCOUNT,
    FEES,
    PAYER,
    SPECIAL_ACCOUNT_COUNT,
    WorkloadAccounts,
)
from bench.contention.drain import drain
from bench.contention.figures import payroll_metrics, ratio_metrics
from bench.contention.journals import JournalRows, parse_journal_rows
from bench.contention.mixes import MixGenerator, MixShares
from bench.contention.page import render_page
from bench.contention.ratios import MixRates
from bench.harness.balances import ExpectedBalances
from bench.harness.sending import BatchRun
from bench.harness.summary import PhaseSummary
from engine.core.checks.validation import faults_of
from engine.core.formats.records import Kind, Words, as_records
from engine.core.outcomes import Outcome
from operations.files.plots import Axes, PlotSeries, ShadedBand, plot
from postingengine.results import PACKED_RESULT, BatchResults

PEOPLE = 400
SHARES = MixShares(crossing=0.25, hot_crossing=-1, holds=0, zipf_exponent=1.1)


def cast(groups: int = 2) -> WorkloadAccounts:
    rng = np.random.default_rng(5)
    count = SPECIAL_ACCOUNT_COUNT + 3 * PEOPLE
    ids = rng.integers(1, 1 << 63, (count, 2), dtype=np.uint64)
    at = [SPECIAL_ACCOUNT_COUNT, SPECIAL_ACCOUNT_COUNT + PEOPLE, SPECIAL_ACCOUNT_COUNT + 2 * PEOPLE, count]
    return WorkloadAccounts(
        ids, rng.integers(0, groups, count).astype(np.uint16), *map(range, at, at[1:], strict=False)
    )


def mix(shares: MixShares = SHARES, groups: int = 2, seed: int = 1) -> MixGenerator:
    return MixGenerator(cast(groups), shares, np.random.default_rng(seed))


def crossing_share(people: WorkloadAccounts, batches: list[Words]) -> float:
    """The part of the rows whose accounts lie in different groups."""
    debit, credit = ExpectedBalances(people.ids).find_pairs(np.concatenate(batches)).T
    return float((people.groups[debit] != people.groups[credit]).mean())


@pytest.mark.parametrize("name", MIXES)
def test_workload_is_valid_has_unique_ids_and_is_deterministic_for_a_seed(name: str) -> None:
    first, second, other = mix(), mix(), mix(seed=2)
    batches = [first.batch(name, 500) for _ in range(3)]
    assert all((one == second.batch(name, 500)).all() for one in batches)
    assert (other.batch(name, 500) != batches[0]).any()
    rows = np.concatenate(batches)
    assert not faults_of(rows).any()
    assert len(np.unique(rows[:, :2], axis=0)) == 1500


@pytest.mark.parametrize(("share", "groups", "expected"), [(0, 2, 0), (0.25, 2, 0.25), (1, 2, 1), (1, 1, 0)])
@pytest.mark.parametrize("name", ["uniform", "zipf"])
def test_workload_has_the_requested_cross_group_share(name: str, share: float, groups: int, expected: float) -> None:
    made = mix(SHARES._replace(crossing=share), groups)
    assert crossing_share(cast(groups), [made.batch(name, 4000)]) == pytest.approx(expected, abs=0.03)


@pytest.mark.parametrize(("share", "expected"), [(-1, 0.5), (0.1, 0.1)])
def test_hot_account_workload_has_the_natural_or_requested_cross_group_share(share: float, expected: float) -> None:
    made = mix(SHARES._replace(hot_crossing=share))
    for name in ("hot-credit", "hot-debit-limited"):
        assert crossing_share(cast(), [made.batch(name, 4000)]) == pytest.approx(expected, abs=0.08)


def test_too_few_accounts_for_the_requested_shares_raises_an_error() -> None:
    everybody = cast()
    lonely = everybody._replace(groups=np.arange(len(everybody.groups)).astype(np.uint16))
    made = MixGenerator(lonely, SHARES._replace(crossing=0, hot_crossing=0), np.random.default_rng(1))
    for name in ("uniform", "hot-credit"):
        with pytest.raises(RuntimeError, match="choose more --accounts"):
            made.batch(name, 10)


def test_hot_account_workloads_use_the_hot_account_in_every_transfer() -> None:
    ids = cast().ids
    assert (mix().batch("hot-credit", 100)[:, 4:6] == ids[FEES]).all()
    assert (mix().batch("hot-debit-limited", 100)[:, 2:4] == ids[PAYER]).all()


def test_zipf_workload_concentrates_debits_on_a_few_accounts() -> None:
    debits = mix().batch("zipf", 8000)[:, 2]
    counts = np.sort(np.unique(debits, return_counts=True)[1])[::-1]
    assert counts[:4].sum() > 0.25 * 8000
    assert len(counts) > PEOPLE / 2


def test_workload_puts_each_commit_right_after_its_reservation_in_the_batch() -> None:
    words = mix(SHARES._replace(holds=0.5, crossing=0)).batch("uniform", 900)
    rows = as_records(words)
    reserves = np.flatnonzero(rows["kind"] == Kind.RESERVE)
    assert len(words) <= 900
    assert 200 < len(reserves) < 400
    assert (rows["kind"][reserves + 1] == Kind.COMMIT).all()
    assert (words[reserves, 0:2] == words[reserves + 1, 8:10]).all()
    assert not faults_of(words).any()


def test_expected_balances_count_a_committed_reservation_once() -> None:
    made, people = mix(SHARES._replace(holds=1, crossing=0)), cast()
    hold = made.batch("uniform", 2)
    plain = made.build_posts(np.array([[BANK, FEES]]), np.array([7]))
    moved = ExpectedBalances(people.ids)
    moved.add_transfers(np.concatenate([hold, plain]))
    payer, payee = moved.find_pairs(hold)[0]
    amount = int(hold[0, 6])
    assert {int(n): int(moved.posted[n]) for n in np.flatnonzero(moved.posted)} == {
        BANK: -7,
        FEES: 7,
        int(payer): -amount,
        int(payee): amount,
    }


def respond(outcome: Outcome) -> BatchResults:
    return BatchResults([bytes(16)], PACKED_RESULT.pack(0, 0, outcome, 0, 0), {})


class Purse:
    """An engine with one limited account, which may be faulty."""

    def __init__(self, *, refuses_at: int | None = None, gives_more: int = 0) -> None:
        self.money, self.refuses_at, self.gives_more, self.asked = 0, refuses_at, gives_more, 0
        self.id = cast().ids[DRAINED_ACCOUNT].tobytes()

    async def post_batch(self, packed: bytes) -> BatchResults:
        row = as_records(np.frombuffer(packed, "<u8").reshape(-1, 16))[0]
        await asyncio.sleep(0)
        if bytes(row["credit"]) == self.id:
            self.money = int(row["amount_low"]) + self.gives_more
            return respond(Outcome.POSTED)
        self.asked += 1
        if self.money and self.asked != self.refuses_at:
            self.money -= 1
            return respond(Outcome.POSTED)
        return respond(Outcome.INSUFFICIENT_FUNDS)


async def drained_of(purse: Purse) -> tuple[int, int, int]:
    moved = ExpectedBalances(cast().ids)
    seen = await drain(purse, cast(), mix(), moved, money=500)  # type: ignore[arg-type]
    assert seen.posted == 500 + purse.gives_more
    assert moved.posted[DRAINED_ACCOUNT] == -purse.gives_more  # Refused transfers do not count.
    return seen.false_refusals, seen.overdrafts, seen.left


@pytest.mark.long
async def test_drain_workload_detects_false_refusals_and_overdrafts() -> None:
    assert await drained_of(Purse()) == (0, 0, 0)
    assert await drained_of(Purse(refuses_at=100)) == (1, 0, 0)
    assert await drained_of(Purse(gives_more=3)) == (0, 3, 0)


RATIOS = MixRates(
    {"uniform": [100.0, 200.0, 100.0], "hot-credit": [50.0, 160.0, 90.0]},
    {"uniform": 0.0, "hot-credit": 0.5},
    BatchRun(100, 2.0, []),
    BatchRun(100, 1.0, []),
    3,
    7,
)


def test_contention_benchmark_reports_median_ratios_and_labels_unsplit_account_results() -> None:
    figures = ratio_metrics(RATIOS)
    assert figures["hot_credit_vs_uniform_without_buckets"] == 0.8
    assert figures["hot_credit_vs_uniform_range_without_buckets"] == [0.5, 0.9]
    assert figures["hot_credit_cross_share_without_buckets"] == 0.5
    assert figures["hot_debit_limited_last_stretch_vs_uniform_without_buckets"] == 0.5
    again = ratio_metrics(RATIOS, without=False)
    assert (again["hot_credit_vs_uniform"], again["uniform_transfers_per_s_beside_buckets"]) == (0.8, 100)
    assert not {"hot_credit_vs_uniform", "hot_debit_limited_vs_uniform", "hot_credit_cross_share"} & set(figures)


def test_payroll_impact_is_p99_during_divided_by_p99_before() -> None:
    p99s_ms = {"before": 10.0, "during": 30.0, "after": 20.0}
    stream = SimpleNamespace(
        phases=[PhaseSummary(name, 50.0, 100, {"p50": 1.0, "p99": ms}) for name, ms in p99s_ms.items()]
    )
    figures = payroll_metrics(SimpleNamespace(streams=[stream, stream]))
    assert figures["payroll_p99_during_over_before"] == 3.0
    assert figures["payroll_live_samples_during"] == 100


def test_benchmark_plot_is_valid_svg_with_every_point_inside_the_view_box() -> None:
    lines = [PlotSeries("<a>", [(0, 1), (5, 1000)]), PlotSeries("b", [(1, 3), (2, 20), (4, 7)])]
    svg = ElementTree.fromstring(plot(lines, Axes("s", "ms", log_y=True, bands=[ShadedBand("x", 1, 2)])))
    drawn = [one.attrib["points"].split() for one in svg.iter("polyline")]
    assert [len(points) for points in drawn] == [2, 3]
    width, height = (float(one) for one in svg.attrib["viewBox"].split()[2:])
    for point in (point for points in drawn for point in points):
        x, y = map(float, point.split(","))
        assert 0 <= x <= width
        assert 0 <= y <= height
    assert plot([PlotSeries("none", [])], Axes("s", "ms"))
    assert "<circle" in plot([PlotSeries("one round", [(1, 3)])], Axes("round", "ms"))


@pytest.mark.parametrize("differences", [0, 4])
def test_report_page_is_self_contained_and_flags_invalid_results(differences: int) -> None:
    figures = {"a_figure": 12.5, "differences": differences, "books_balanced": True}
    text = render_page(figures, {"seed": 1}, RATIOS)
    assert text.count("<svg") == 2
    assert not {"http:", "https:", "<script", "<link", "src=", "url("} & set(text.split('"') + text.split())
    assert ("are invalid" in text) == bool(differences)


def test_contention_benchmark_rejects_an_unknown_workload_name() -> None:
    assert _workloads("uniform,drain") == ("uniform", "drain")
    with pytest.raises(argparse.ArgumentTypeError, match="no workload unifrom"):
        _workloads("unifrom")


METRICS = """\
# TYPE posting_engine_is_leader gauge
posting_engine_is_leader {leads}
# TYPE posting_engine_journal_rows_total counter
posting_engine_journal_rows_total{{kind="post",outcome="posted",step="local"}} 90
posting_engine_journal_rows_total{{kind="post",outcome="insufficient_funds",step="local"}} 5
posting_engine_journal_rows_total{{kind="create_account",outcome="account_created",step="local"}} 1000
posting_engine_journal_rows_total{{kind="post",outcome="secured",step="reserve"}} 7
posting_engine_journal_rows_total{{kind="post",outcome="posted",step="decide"}} 5
posting_engine_journal_rows_total{{kind="post",outcome="posted",step="commit"}} 7
"""


def test_benchmark_computes_the_cross_group_fraction_from_leader_metrics_only() -> None:
    assert parse_journal_rows(METRICS.format(leads=1.0)) == JournalRows(local=95, crossing=5)
    assert parse_journal_rows(METRICS.format(leads=1.0)).crossing_share == 0.05
    assert parse_journal_rows(METRICS.format(leads=0.0)) == JournalRows() and JournalRows().crossing_share == 0
    assert JournalRows(3, 1) + JournalRows(1, 1) - JournalRows(2, 0) == JournalRows(2, 2)
