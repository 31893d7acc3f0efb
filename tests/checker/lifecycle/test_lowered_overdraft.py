"""Tests the restore of a split account's lower overdraft, if the archive of the bucket that justified it ends earlier.

That bucket's group had a leader, so the restore does not require its copy of the update. The home can lower the
overdraft only by money that it holds itself, so the update still depends on the move that has brought that money.
"""

import pytest

from chaos.generator.operations import Backup, Split
from engine.storage.archive.writer import ArchiveWriter
from postingengine.v1.admin_service_pb2 import SplitAccountRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from tests.checker.caller import call
from tests.checker.lifecycle import backups
from tests.checker.lifecycle.deployment import deploy
from tests.checker.lifecycle.histories import choose_shape
from tests.checker.responses import build_message
from tests.checker.scenario import parse_script
from tests.equality.cluster import ROUTER
from tests.equality.play import id_of, number, signed

SCRIPT = """
groups 2
account pool home=0 limit=debits overdraft=100
account bank home=0
account buyer home=1
split pool
post pool bank {spent} id=spend
backup
post buyer pool 100 id=repay
update pool id=lower version=1 overdraft=0
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("spent", "overdraft", "available"), [(100, 100, 0), (1, 100, 99), (0, 0, 0)])
def test_lower_overdraft_is_restored_only_if_the_restored_balance_allows_it(monkeypatch, spent, overdraft, available):
    commit = ArchiveWriter.commit
    monkeypatch.setattr(ArchiveWriter, "commit", lambda archive, *_: commit(archive))  # No group lost its leader.
    scenario = parse_script(SCRIPT.format(spent=spent))

    async def read_pool(cluster):
        state = (await call(cluster, ROUTER, GetAccountsRequest(ids=[id_of("pool")]))).accounts[0].state
        return number(state.account.overdraft_limit), signed(state.balances.available)

    async def play(cluster):
        await cluster.start()
        for command in scenario.commands():
            if command == Backup():
                await backups.back_up(cluster)
            elif isinstance(command, Split):
                await call(cluster, ROUTER, SplitAccountRequest(account=id_of("pool"), buckets=2))
            else:
                await call(cluster, ROUTER, build_message(command))
        assert await read_pool(cluster) == (0, 100 - spent)
        await backups.restore_cluster(cluster, lost_group=1)
        assert await read_pool(cluster) == (overdraft, available)

    with deploy(1, choose_shape(scenario)) as cluster:
        cluster.loop.run_until_complete(play(cluster))
