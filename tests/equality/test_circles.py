"""Chains that have reserved each other's money: one of them ends, and the others go on."""

import pytest

from tests.equality.acts import read_lines
from tests.equality.play import LATE, play
from tests.equality.scripts import places

OF_TWO = """
account bank home=0
account p home=0 limit=debits
account q home=1 limit=debits
account x home=1
account y home=0
post bank p 10 id=f1
post bank q 10 id=f2
post p x 10 id=a1 + post q x 10 id=a2
& post q y 10 id=b1 + post p y 10 id=b2
read p
read q
"""
OF_THREE = """
account bank home=0
account p home=0 limit=debits
account q home=1 limit=debits
account r home=2 limit=debits
account x home=1
account y home=2
account z home=0
post bank p 10 id=f1
post bank q 10 id=f2
post bank r 10 id=f3
post p x 10 id=a1 + post q x 10 id=a2
& post q y 10 id=b1 + post r y 10 id=b2
& post r z 10 id=c1 + post p z 10 id=c2
read p
read q
read r
"""


@pytest.mark.parametrize(("text", "chains"), [(OF_TWO, 2), (OF_THREE, 3)])
@pytest.mark.parametrize(
    "weather", ["", pytest.param("slow 1 by=2.5\n", marks=pytest.mark.long)], ids=["quick", "slow"]
)
def test_of_chains_that_wait_for_each_others_money_one_ends(text, chains, weather, monkeypatch):
    if weather:
        monkeypatch.setattr("tests.equality.play.CALL_S", 60.0)
    text = text.replace("post p x", f"{weather}post p x")
    lines = read_lines(text.strip())
    answers = play(lines, places(lines)[-1])
    told = [answer.removesuffix(LATE) for answer in answers[-2 * chains : -chains]]
    assert "CHAIN_ABORTED, CHAIN_FAILED" in told
    assert "POSTED, POSTED" in told
    assert not any("no answer" in one for one in told)
    assert not any("reserved" in one or "no answer" in one for one in answers[-chains:])
