"""What balances a split account moves what the account has, whatever its buckets have, and `verify` judges it alike."""

import pytest

from engine.rpc.faults import Reason
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout, cluster
from tests.equality.play import LATE, Player, play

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


OWING = """
account a
account b
account d
account c
post a c 30 id=f1
split c by=other
"""
"""The home has 30, and only the other router knows of the split."""
APART = Layout(3, (("a", 0), ("b", 1), ("c", 0), ("d", 2)))


def after_debt(history: str, seed: int = 1) -> list[str]:
    """Let the bucket beside b owe 20, by the other router; return the answers to what follows."""
    with cluster(seed, APART) as one:
        player = Player(one)

        async def played() -> list[str]:
            await player.play(read_lines(OWING))
            await player.play_on(read_lines("split c by=other\nmark m\n& post c b 20 id=f2"))
            return await player.play_on(read_lines(history))

        answers = one.loop.run_until_complete(played())
        one.judge_again()
    return answers


@pytest.mark.parametrize("payee", ["a", "d"])
def test_a_router_that_has_not_heard_of_the_split_balances_the_account_and_not_its_home(payee: str) -> None:
    assert after_debt(f"post c {payee} 25 id=t flags=BALANCING_DEBIT\nread c") == ["POSTED", "posted 30/30"]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("payees", ["ad", "bd"])
def test_two_routers_that_balance_at_once_move_what_there_is_once(payees: str, seed: int) -> None:
    both = "\n& ".join(f"post c {payee} 10 id=t{at} flags=BALANCING_DEBIT" for at, payee in enumerate(payees))
    told = after_debt(f"split c by=other\nwait 11\n{both}\nread c", seed)
    assert [one.removesuffix(LATE) for one in told[2:]] == ["POSTED", "POSTED", "posted 30/30"]


def test_nothing_is_balanced_while_a_group_is_away_that_may_owe_but_what_was_is_told() -> None:
    first, second = (f"post c a 4 id={name} flags=BALANCING_DEBIT" for name in ("t1", "t2"))
    told = after_debt(f"{first}\naway 2\n{first}\n{second} ; post a c 1 id=t3")
    assert told[2:] == ["POSTED replayed", f"no answer: {Reason.GROUP_UNREACHABLE}, POSTED"]


def test_an_overdraft_that_cannot_be_brought_is_told_at_once_and_leaves_the_id_free() -> None:
    history = """
    account b
    account a
    account c limit=debits overdraft=40
    post c a 8 id=t1
    split c
    post b c 9 id=t2 flags=BALANCING_CREDIT
    post b c 8 id=t2
    """
    told = play(read_lines(history), Layout(2, (("b", 0), ("a", 1), ("c", 1))))
    assert told[-2:] == [f"no answer: {Reason.BALANCING_OUT_OF_REACH}", "POSTED"]
