"""What balances a split account and is refused for the other side's limit is judged alike by who verifies it."""

import pytest

from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import Player

HISTORY = """
account a
account full limit=credits
account poor limit=debits
account payer limit=debits
account taker limit=credits
post a payer 15 id=f1
post taker a 15 id=f2
split payer
split taker
post payer full 40 id=t1 flags=BALANCING_DEBIT => CREDIT_LIMIT_EXCEEDED
post poor taker 40 id=t2 flags=BALANCING_CREDIT => INSUFFICIENT_FUNDS
post payer taker 40 id=t3 flags=BALANCING_DEBIT => POSTED
"""


@pytest.mark.parametrize("groups", [2, 3])
def test_a_folder_with_a_refused_balancing_transfer_of_a_split_account_is_sound(groups: int) -> None:
    last = groups - 1
    homes = (("a", last), ("full", 1), ("poor", 0), ("payer", 0), ("taker", 1))
    with cluster(1, Layout(groups, homes)) as one:
        answers = one.loop.run_until_complete(Player(one).play(read_lines(HISTORY)))
        one.judge_again()
    expected = [line.right for line in read_lines(HISTORY)]
    assert [told for told, right in zip(answers, expected, strict=True) if right] == [one for one in expected if one]
