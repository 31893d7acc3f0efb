"""Tests that a payment is not refused when a group is unavailable for longer than one call but within the deadline."""

import asyncio

import pytest

from tests.equality import play
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster

LAYOUT = Layout(3, (("here", 0), ("away", 1), ("shop", 2)))
AWAY, AWAY_S, CALL_S = 1, 8, 3.0
RETRY_PAUSE_S = 0.1
ACCOUNTS = """
account here
account away
account shop
"""
CHAIN = "post here shop 5 id=first + post away shop 5 id=second => POSTED, POSTED"


@pytest.mark.long
def test_retried_chain_posts_after_a_group_outage_longer_than_the_call_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(play, "CALL_S", CALL_S)
    with cluster(1, LAYOUT) as one:
        player = play.Player(one)

        async def live() -> list[str]:
            await player.play(read_lines(ACCOUNTS))
            one.nodes[AWAY].crash()
            one.loop.call_later(AWAY_S, lambda: asyncio.ensure_future(one.nodes[AWAY].start()))
            answers = ["no answer"]
            while answers[-1].startswith("no answer"):
                await asyncio.sleep(RETRY_PAUSE_S)
                answers += await player.play_on(read_lines(CHAIN))
            return answers

        answers = one.loop.run_until_complete(live())
    assert len(answers) > AWAY_S / CALL_S
    assert answers[-1].startswith("POSTED replayed, POSTED replayed")
