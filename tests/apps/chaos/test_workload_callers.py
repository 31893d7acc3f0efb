"""Tests that a workload caller retries a call with an unknown outcome until it gets a definite outcome."""

import random
from pathlib import Path

import grpc
import pytest

from chaos.history import HistoryWriter, read_history
from chaos.judge import judge
from chaos.workload.callers import Scenarios, build_run_accounts
from chaos.workload.recorder import CallRecorder
from postingengine.common.faults import ErrorStatus
from postingengine.faults import fault_of
from tests.simulation.virtual_loop import virtually
from tests.support.chaos.plain_ledger import Book, PlainLedger

LOST = fault_of(ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer came"), outcome_unknown=True)
NOT_LOGGED = fault_of(ErrorStatus(grpc.StatusCode.UNAVAILABLE, "nobody leads", logged="no"), outcome_unknown=False)


@pytest.mark.parametrize(
    ("faults", "asked_again"), [([NOT_LOGGED], 0), ([LOST], 1), ([LOST, NOT_LOGGED], 2), ([LOST, NOT_LOGGED, LOST], 3)]
)
def test_call_with_an_unknown_outcome_is_retried_until_it_is_definite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, faults: list[Exception], asked_again: int
) -> None:
    ledger, accounts, path = PlainLedger(lost_answers=0), build_run_accounts("r"), tmp_path / "history"
    post, left = ledger.post, list(faults)

    def failing(legs: object) -> object:
        fault = left.pop(0) if left else None
        told = None if fault is NOT_LOGGED else post(legs)  # type: ignore[arg-type]
        if fault:
            raise fault
        return told

    async def play() -> int:
        with HistoryWriter(path) as writer:
            writer.write_header("r", accounts, began_at="", ledger=1)
            for one in accounts.values():
                ledger.books[bytes.fromhex(one.id)] = Book(is_limited=False)
            callers = Scenarios(CallRecorder([ledger], writer, accounts, 1), accounts, random.Random(1))
            monkeypatch.setattr(ledger, "post", failing)
            await callers.pay_out()
            times = 0
            while callers.unanswered:
                await callers.retry_unanswered(10.0)
                times += 1
            return times

    assert virtually(play()) == asked_again
    assert judge(read_history(path)).facts.payments[0].took_effect is (asked_again > 0)
