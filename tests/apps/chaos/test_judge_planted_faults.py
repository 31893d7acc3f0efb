"""Tests that the history validator detects each planted fault and names the violated guarantee.

A correct ledger must pass, however many responses are lost.
"""

import asyncio
import json
from pathlib import Path

import pytest

from chaos.history import read_history
from chaos.judge import CheckResult, Promise, Verdict, judge
from chaos.report.summary import summarize_run
from chaos.workload.runner import RunPlan, run, settle
from engine.core.scheme_options import NamedFlag
from postingengine import Flag, Kind
from tests.simulation.virtual_loop import virtually
from tests.support.chaos.plain_ledger import Lie, PlainLedger
from tests.support.seeds import seeds

SECONDS = 20.0
LENGTHS_S = (4.0, 8.0, *[SECONDS] * 12)
"""Most planted faults show at once. Some need a rare order, such as a read between a hold and its commit."""
BROKEN = {
    Lie.NO_SYNC: Promise.KEPT,
    Lie.NO_IDS: Promise.ONCE,
    Lie.NEW_OUTCOME: Promise.OUTCOME,
    Lie.STALE_READ: Promise.READ,
    Lie.OLDER_READ: Promise.READ,
    Lie.OWN_FORGOTTEN: Promise.READ,
    Lie.EARLY_EXPIRY: Promise.HOLD,
    Lie.NO_EXPIRY: Promise.HOLD,
    Lie.STAYS_RESERVED: Promise.HOLD,
    Lie.LOST_DECISION: Promise.WHOLE,
    Lie.MONEY_ON_ITS_WAY: Promise.REFUSAL,
    Lie.TWO_TIMES: Promise.TIME,
    Lie.OVERDRAWN: Promise.LIMIT,
    Lie.FLOATS: Promise.MONEY,
    Lie.HALF_A_CHAIN: Promise.WHOLE,
    Lie.NEW_PAST: Promise.PAST,
    Lie.LATE_JOURNAL: Promise.ORDER,
    Lie.FALSE_AVAILABLE: Promise.SUMS,
    Lie.FALSE_RESERVED: Promise.SUMS,
    Lie.FALSE_REST: Promise.SUMS,
    Lie.FALSE_END: Promise.SUMS,
    Lie.NEW_TIME: Promise.TIME,
    Lie.USED_TWICE: Promise.HOLD,
    Lie.FORGOTTEN: Promise.HOLD,
    Lie.NEW_REASON: Promise.OUTCOME,
    Lie.FALSE_REASON: Promise.REFUSAL,
    Lie.NEW_PLACE: Promise.PLACE,
    Lie.ONE_PLACE: Promise.PLACE,
    Lie.NOT_MARKED: Promise.MARK,
    Lie.ALL_MARKED: Promise.MARK,
    Lie.EVENT_SKIPPED: Promise.TOLD,
    Lie.EVENT_TWICE: Promise.TOLD,
    Lie.EVENT_MOVED: Promise.PLACE,
    Lie.METADATA_DROPPED: Promise.PLACE,
    Lie.ADJUSTMENT_IGNORED: Promise.SUMS,
    Lie.REMAINDER_IGNORED: Promise.SUMS,
    Lie.REFUND_TOO_LARGE: Promise.SUMS,
    Lie.FREEZE_IGNORED: Promise.LIMIT,
    Lie.STAYS_FROZEN: Promise.REFUSAL,
    Lie.DEBIT_BLOCK_IGNORED: Promise.LIMIT,
    Lie.CREDIT_BLOCK_IGNORED: Promise.LIMIT,
    Lie.STAYS_BLOCKED: Promise.REFUSAL,
    Lie.BLOCK_WITHOUT_EXEMPTIONS: Promise.REFUSAL,
    Lie.MAXIMUM_IGNORED: Promise.LIMIT,
    Lie.MAXIMUM_TOO_LOW: Promise.REFUSAL,
    Lie.ADDED_LIMIT_IGNORED: Promise.LIMIT,
    Lie.CLOSING_IGNORED: Promise.LIMIT,
    Lie.REDACTION_IGNORED: Promise.READ,
    Lie.CONDITION_IGNORED: Promise.SERIAL,
    Lie.CONDITION_TOO_STRICT: Promise.SERIAL,
    Lie.DEBT_SKIPPED: Promise.SERIAL,
    Lie.LOCK_IGNORED: Promise.LIMIT,
    Lie.LOCK_TOO_LONG: Promise.REFUSAL,
    Lie.LIMIT_PER_LEG: Promise.LIMIT,
    Lie.PAYMENT_LIMIT_TOO_LOW: Promise.REFUSAL,
}
QUICK_LIES = (Lie.OLDER_READ, Lie.NEW_PLACE, Lie.REMAINDER_IGNORED)


def judged(ledger: PlainLedger, path: Path, seed: int, seconds: float = SECONDS) -> CheckResult:
    plan = RunPlan(ledger=1, rate=50.0, seconds=seconds, settle_s=240.0, seed=seed, locks=True)

    async def play() -> None:
        await run([ledger, ledger], path, plan, asyncio.Event(), lambda _: None)

    virtually(play())
    return judge(read_history(path))


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 3, first=1))
def test_history_checker_passes_a_correct_ledger_despite_lost_responses(tmp_path: Path, seed: int) -> None:
    found = judged(PlainLedger(seed=seed, lost_answers=0.1), tmp_path / "history", seed)
    assert (found.verdict, found.samples, found.unverified) == (Verdict.PASSED, [], [])
    legs = [leg for payment in found.facts.payments if payment.took_effect for leg in payment.legs]
    assert {leg.kind for leg in legs} == {kind.name for kind in Kind}
    flags = {name for leg in legs for name in (*leg.flags.split(","), "KEEP_REST" * leg.keep_rest) if name}
    # Only the simulated checker generates the options of payment schemes.
    assert flags == {flag.name for flag in Flag} - {"LINKED", *NamedFlag.__members__}
    outcomes = {result.outcome for payment in found.facts.payments for result in payment.first_results}
    assert {"CONDITION_FAILED", "PERIOD_LOCKED", "DEBIT_PAYMENT_MAX_EXCEEDED"} <= outcomes
    assert any(leg.is_condition for leg in legs)


@pytest.mark.long
def test_two_chaos_runs_with_the_same_seed_use_separate_accounts(tmp_path: Path) -> None:
    ledger, paths = PlainLedger(), [tmp_path / "first", tmp_path / "second"]

    async def play() -> None:
        for path in paths:
            plan = RunPlan(ledger=1, rate=20.0, seconds=5.0, settle_s=60.0, seed=1)
            await run([ledger], path, plan, asyncio.Event(), lambda _: None)

    virtually(play())
    for path in paths:
        found = judge(read_history(path))
        assert (found.verdict, found.samples, found.unverified) == (Verdict.PASSED, [], [])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "lie",
    [lie if lie in QUICK_LIES else pytest.param(lie, marks=pytest.mark.long) for lie in BROKEN],
    ids=lambda lie: lie.name,
)
def test_validator_detects_each_injected_bug_and_names_the_violated_guarantee(tmp_path: Path, lie: Lie) -> None:
    for seed, seconds in enumerate(LENGTHS_S, 1):
        ledger = PlainLedger(lie)
        found = judged(ledger, tmp_path / f"history-{seed}", seed, seconds)
        if BROKEN[lie] in found.broken:  # A short run may not reach the fault, or show only a side effect of it.
            break
    assert ledger.lies or lie in (Lie.FLOATS, Lie.EARLY_EXPIRY, Lie.NO_EXPIRY)
    assert found.verdict is Verdict.BROKEN
    assert BROKEN[lie] in found.broken


@pytest.mark.long
def test_call_without_a_response_stays_unknown_until_it_is_retried(tmp_path: Path) -> None:
    ledger, path = PlainLedger(), tmp_path / "history"

    async def play() -> CheckResult:
        asyncio.get_running_loop().call_later(SECONDS / 2, setattr, ledger, "is_away", True)
        plan = RunPlan(ledger=1, rate=20.0, seconds=SECONDS, settle_s=5.0, seed=1)
        await run([ledger], path, plan, asyncio.Event(), lambda _: None)
        found = judge(read_history(path))
        ledger.is_away = False
        with path.open("a") as file:
            file.write('{"n":9999,"at":')  # as if the tester had been killed, too
        await settle([ledger], path, 200.0, lambda _: None)
        return found

    found = virtually(play())
    assert (found.verdict, found.samples) == (Verdict.UNKNOWN, [])
    assert "never answered" in found.unverified[0]
    found = judge(read_history(path))
    assert (found.verdict, found.samples, found.unverified) == (Verdict.PASSED, [], [])


@pytest.mark.long
@pytest.mark.parametrize("part", ["whole calls", "questions", "answers"])
def test_history_with_missing_lines_yields_no_false_violation(tmp_path: Path, part: str) -> None:
    path = tmp_path / "history"
    plan = RunPlan(ledger=1, rate=40.0, seconds=4.0, settle_s=120.0, seed=1)

    async def play() -> None:
        await run([PlainLedger(lost_answers=0.1)], path, plan, asyncio.Event(), lambda _: None)

    virtually(play())
    lines = path.read_text().splitlines(keepends=True)
    numbers = [json.loads(line).get("n") for line in lines]
    last = max(filter(None, numbers))
    for lost in range(1, last, 11):
        gone = [
            number == lost and (part == "whole calls" or ('"do":' in line) is (part == "questions"))
            for line, number in zip(lines, numbers, strict=True)
        ]
        path.write_text("".join(line for line, is_gone in zip(lines, gone, strict=True) if not is_gone))
        found = judge(read_history(path))
        assert not found.broken, (lost, found.samples)
        if part != "answers":
            assert found.verdict is Verdict.UNKNOWN
            assert f"the history lacks call {lost}" in found.unverified


@pytest.mark.long
def test_run_ends_within_the_settle_timeout_if_the_cluster_is_unresponsive(tmp_path: Path) -> None:
    ledger, path, settle_s = PlainLedger(lost_answers=0), tmp_path / "history", 5.0

    async def play() -> float:
        loop = asyncio.get_running_loop()
        loop.call_later(SECONDS - 2, setattr, ledger, "is_away", True)
        plan = RunPlan(ledger=1, rate=20.0, seconds=SECONDS, settle_s=settle_s, seed=1)
        began_s = loop.time()
        await run([ledger], path, plan, asyncio.Event(), lambda _: None)
        return loop.time() - began_s

    funding_s = 1.0
    assert virtually(play()) <= SECONDS + settle_s + funding_s
    history = read_history(path)
    summary = summarize_run(history, judge(history))
    assert summary.unanswered
    assert 1 < summary.longest_gap_s < 2 + funding_s, "what nobody waited for any more counts"
