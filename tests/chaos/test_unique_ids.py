"""Tests `unique_ids` on real processes: turned on in a running cluster, after a crash and after a restore."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from postingengine import Account, Client, Transfer, id_of_name
from tests.support.processes.backed_up_cluster import back_up, restored
from tests.support.processes.cluster import START_S_MAX, Cluster

pytestmark = pytest.mark.long

CLUSTER = {"groups": 2, "replicas": 1}
IDS = [id_of_name(f"payment {number}") for number in range(300)]


def restart(cluster: Cluster, *, unique_ids: bool) -> None:
    """Kill and start all processes, which also makes the router forget the ids that it has seen."""
    cluster.kill(*cluster.running)
    cluster.path.write_bytes(msgspec.yaml.encode(cluster.config | {"unique_ids": unique_ids}))
    cluster.start(*cluster.nodes, *cluster.routers)
    cluster.describe()


def check_ids_are_taken(cluster: Cluster, owner: Sequence[bytes], others: Sequence[Sequence[bytes]]) -> None:
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        for pair in others:
            assert all(client.post(*pair, 1, ledger=1, id=payment).conflict for payment in IDS[:20])
            assert all(result.conflict for result in client.post_batch(payments(pair)).results())
        assert all(result.posted and result.replayed for result in client.post_batch(payments(owner)).results())


def payments(pair: Sequence[bytes]) -> list[Transfer]:
    return [Transfer(id=payment, debit=pair[0], credit=pair[1], amount=1, ledger=1) for payment in IDS]


def test_used_transfer_id_is_refused_on_every_group_after_a_crash_and_a_restore(
    cluster: Cluster, tmp_path: Path
) -> None:
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        owner, *others = pairs = [list(client.ids_near(number, 2)) for number in range(1, 7)]
        created = client.create_accounts([Account(account, ledger=1) for pair in pairs for account in pair]).results()
        assert len({result.group for result in created}) == 2
    restart(cluster, unique_ids=True)
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        assert all(client.post(*owner, 1, ledger=1, id=payment).posted for payment in IDS[:20])
        assert all(result.posted for result in client.post_batch(payments(owner)).results())
    restart(cluster, unique_ids=False)  # The groups have logged the setting.
    check_ids_are_taken(cluster, owner, others)
    back_up(cluster, tmp_path / "archive")
    with restored(tmp_path / "archive", tmp_path / "restored") as new:
        check_ids_are_taken(new, owner, others)
        assert set(new.stop("router", *new.nodes)) == {0}, new.outputs()
        assert new.verify(new.nodes) == []
