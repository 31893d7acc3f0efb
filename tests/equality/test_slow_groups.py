"""Whatever changes the books succeeds where any one group is slow, if its caller waits three times as long."""

import pytest

from tests.equality import cluster as clusters
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import Player
from tests.equality.seen_histories import DELAYS

LAYOUT = Layout(3, (("hot", 0), ("h", 0), ("a", 0), ("b", 1), ("c", 2), ("new", 1)), grows=(0,))
SPREAD = """
account hot limit=debits
account a
account b
account c
account h
split hot
post a hot 20 id=in0
post b hot 500 id=in1
post c hot 500 id=in2
"""
CHANGES = """
account new => ACCOUNT_CREATED
update c id=u version=1 overdraft=5 => ACCOUNT_UPDATED
post a b 1 id=t1 + post b c 1 id=t2 => POSTED, POSTED
reserve c a 5 id=hold => POSTED
commit c a 3 id=paid of=hold => POSTED
reverse c a 1 id=back of=paid => POSTED
post hot a 500 id=out1 => POSTED
post hot b 521 id=out2 => INSUFFICIENT_FUNDS
post hot c 520 id=out3 => POSTED
read hot => posted 1020/1020, available 0
split b
grow 0
post h c 7 id=moved => POSTED
read h => posted 7/0
"""
CASES = [
    pytest.param(group, by, marks=() if (group, by) in ((0, "5.5"), (1, "1.4")) else pytest.mark.long)
    for group in range(3)
    for by in DELAYS
]


@pytest.mark.parametrize(("group", "by"), CASES)
def test_all_succeeds_beside_a_slow_group(group: int, by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "GROWS_S_MAX", 10 + 10 * float(by))
    lines = read_lines(CHANGES)
    with cluster(1, LAYOUT) as one:
        player = Player(one)
        one.loop.run_until_complete(player.play(read_lines(f"{SPREAD}slow {group} by={by}")))
        answers = one.loop.run_until_complete(player.play_on(lines))
    answers = [one.replace(" replayed", "") for one in answers]  # a router's first attempt ends after 5 s
    assert not [(str(line), one) for line, one in zip(lines, answers, strict=True) if one != (line.right or "")]


def test_a_split_account_pays_from_the_others_where_a_group_falls_silent_once_it_is_counted() -> None:
    for silent in (1, 2):  # one of them is the fullest, whichever is taken for that
        with cluster(1, LAYOUT) as one:
            player = Player(one)

            async def live(player: Player = player, silent: int = silent) -> list[str]:
                await player.play(read_lines(SPREAD))
                funds = player.cluster.routers[0].funds
                move = funds._move

                def falls_silent(*asked):
                    player.cluster.nodes[silent].crash()
                    return move(*asked)

                funds._move = falls_silent
                return await player.play_on(read_lines("post hot a 400 id=out"))

            assert one.loop.run_until_complete(live())[0].startswith("POSTED"), silent
