"""Tests which reports of consumers a leader keeps and lists."""

from types import SimpleNamespace

from engine.core.settings_change import SUBSCRIPTIONS_MAX
from engine.service import consumer_board
from engine.service.consumer_board import CONNECTED_S, ConsumerBoard
from postingengine.v1.event_pb2 import ConsumerReport


def build_board() -> ConsumerBoard:
    return ConsumerBoard(SimpleNamespace(machine=SimpleNamespace(ledger_state=SimpleNamespace(cursors=()))))


def test_a_relay_that_stands_by_replaces_the_active_relays_report_only_after_its_silence(monkeypatch) -> None:
    board, problems = build_board(), []
    for now_s, instance, problem in (
        (0, b"standby", "stands by"),
        (1, b"active", ""),
        (2, b"standby", "stands by"),
        (3, b"active", "target down"),
        (4, b"standby", "stands by"),
        (4 + CONNECTED_S, b"standby", "stands by"),
    ):
        monkeypatch.setattr(consumer_board, "_now_s", lambda now_s=now_s: now_s)
        board.note_report("hook", instance, ConsumerReport(problem=problem))
        problems += (consumer.problem for consumer in board.list_consumers((), None))
    assert problems == ["stands by", "", "", "target down", "target down", "stands by"]


async def test_reports_without_a_cursor_are_bounded() -> None:
    board = build_board()
    for number in range(3 * SUBSCRIPTIONS_MAX):
        board.note_report(f"relay {number}", b"instance", ConsumerReport())
    assert len(board.list_consumers((), None)) == SUBSCRIPTIONS_MAX + 1
