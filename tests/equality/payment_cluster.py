"""The accounts and the simulated cluster that the tests of stored payments share."""

from collections.abc import Awaitable, Callable

from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_BALANCING_DEBIT
from tests.equality.play import Player
from tests.support.payments import pay
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"bank": 0, "gift": 1, "wallet": 1, "shop": 2, "fees": 0, "loan": 2}
ACCOUNTS = """
account bank
account gift limit=debits
account wallet limit=debits
account shop
account fees
account loan limit=credits
post bank gift 4000 id=f1
post bank wallet 6000 id=f2
post loan bank 3000 id=f3
"""
HOLD = pay("h", "100", "gift wallet", "shop", reserve=True)
BALANCING = [TRANSFER_FLAG_BALANCING_DEBIT]

type Scenario = Callable[[SplitCluster, Player], Awaitable[None]]


def run_on(group_count: int, scenario: Scenario, grows: tuple[int, ...] = ()) -> None:
    homes = {name: home % group_count for name, home in HOMES.items()}
    run_scenario(homes, ACCOUNTS, lambda cluster: scenario(cluster, Player(cluster.simulated)), grows, unique_ids=True)
