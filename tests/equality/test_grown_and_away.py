"""Tests that payments complete after a group returns that was unavailable while account placement changed."""

import asyncio

import numpy as np
import pytest

from tests.equality.acts import read_lines
from tests.equality.cluster import Cluster, Layout, cluster
from tests.equality.play import Player, id_of, play

GOES = "h"
"""Of group 0's accounts, the one that goes to the new group."""
LAYOUT = Layout(3, ((GOES, 0), ("stays", 0), ("payer", 1), ("payee", 2)), grows=(0,))
AWAY = 1
BEFORE = f"""
account {GOES} limit=debits
account stays
account payer
account payee
post stays {GOES} 100 id=funds
grow 0
"""
AFTER = f"""
reserve {GOES} stays 5 id=hold => POSTED
commit {GOES} stays 5 id=paid of=hold + post payer payee 1 id=beside => POSTED, POSTED
"""


def has(one: Cluster, group: int, name: str) -> bool:
    """Whether a group has an account, or a bucket of it."""
    replica = one.nodes[group].replica
    assert replica is not None
    return bool(replica.machine.ledger_state.locate_accounts(np.frombuffer(id_of(name), "<u8").reshape(1, 2))[0] >= 0)


@pytest.mark.long
def test_reservation_on_a_split_account_commits_although_a_third_group_missed_the_split():
    """That one cannot tell by itself that the account is at its old group again."""
    with cluster(1, LAYOUT) as one:
        player = Player(one)

        async def live() -> list[str]:
            await player.play(read_lines(BEFORE))
            one.nodes[AWAY].crash()
            await player.play_on(read_lines(f"split {GOES}"))
            await one.nodes[AWAY].start()
            await asyncio.sleep(1)
            assert [has(one, group, GOES) for group in range(4)] == [True, False, True, True]
            return await player.play_on(read_lines(AFTER))

        answers = one.loop.run_until_complete(live())
    assert answers == [line.right for line in read_lines(AFTER)]


@pytest.mark.long
def test_expired_reservation_of_a_split_account_is_readable_while_its_home_group_is_down():
    lines = read_lines("""
    account shop
    account payer
    reserve shop payer 3 id=old timeout=1
    split shop
    reserve shop payer 4 id=out timeout=1
    reserve payer shop 5 id=in timeout=1
    wait 4
    away 1
    transfer out => POSTED, moved 4, expired
    transfer in => POSTED, moved 5, expired
    transfer old => POSTED, moved 3, expired
    """)
    assert play(lines, Layout(2, (("payer", 0), ("shop", 1))))[-3:] == [line.right for line in lines[-3:]]
