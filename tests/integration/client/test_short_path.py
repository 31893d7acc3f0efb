"""Tests that single posts get the same results on the short path, on the general path and on a mixture of both."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from engine import short_path
from engine.service.writing.batcher import Batcher
from engine.storage.state_machine import StateMachine
from postingengine import AsyncClient, Outcome, new_id
from tests.integration.client.test_direct_routes import patient_clients, session  # noqa: F401 - an autouse fixture


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count how many transfers the short path has served and applied."""
    counts = Counter[str]()

    def count_calls(owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count_calls(Batcher, "post_single")
    count_calls(StateMachine, "finish_apply_single")
    return counts


@pytest.mark.parametrize(
    ("path", "is_secure"), [("short", False), ("short", True), ("general", False), ("mixed", False)]
)
async def test_card_payments_get_the_same_results_on_every_path(
    tmp_path: Path, short_steps: Counter[str], path: str, is_secure: bool
) -> None:
    switch = {"short": short_path.ALWAYS, "general": short_path.NEVER, "mixed": short_path.RandomSwitch(1)}[path]
    with short_path.using(switch):
        async with session(tmp_path, AsyncClient, is_secure=is_secure) as current:
            await current.reach_leaders()
            short_steps.clear()
            count_before = current.leaders.count
            for bank, _, card in current.accounts:
                top_up_id = new_id()
                top_up, _ = await current.post(bank, card, 100, id=top_up_id, description="top-up")
                retry, _ = await current.post(bank, card, 100, id=top_up_id, description="top-up")
                hold = await current.call("reserve", card, bank, 60, ledger=1)
                refusal, _ = await current.post(card, bank, 50)
                capture = await current.call("commit", hold.id, card, bank, 40, ledger=1)

                assert top_up.posted and hold.reserved and capture.posted
                assert (retry.replayed, retry.position) == (True, top_up.position)
                assert refusal.outcome is Outcome.INSUFFICIENT_FUNDS
                assert (await current.call("balance", card)).posted == 60
                assert (await current.call("transfers", [top_up_id]))[0].transfer.description == "top-up"
            assert current.leaders.count == count_before + 10
    if path == "short":
        assert short_steps["post_single"] == 10
        assert short_steps["finish_apply_single"] > 0
    elif path == "general":
        assert not short_steps
