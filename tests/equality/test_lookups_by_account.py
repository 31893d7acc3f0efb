"""Tests that naming an account lets a lookup visit one group, and never changes its result."""

from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from tests.equality.play import CALL_S, id_of
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"a": 0, "near": 0, "b": 1, "shop": 1}
HISTORY = """
account a
account near limit=debits
account b
account shop
split shop
post a near 5 id=local
post a shop 5 id=sale
post a b 5 id=crossing
"""


def test_lookup_that_names_an_account_visits_one_group_if_that_group_has_decided_the_transfer() -> None:
    async def scenario(cluster: SplitCluster) -> None:
        async def look_up(name: str, account: bytes = b"") -> GetTransfersResponse:
            request = GetTransfersRequest(ids=[id_of(name)], account=account)
            return await cluster.simulated.call("GetTransfers", request, GetTransfersResponse, CALL_S)

        assert await cluster.send("post near a 9 id=refused") == "INSUFFICIENT_FUNDS"
        served_by_one = set()
        for name in ("local", "sale", "crossing", "refused", "unknown"):
            expected = await look_up(name)
            for account in HOMES:
                response = await look_up(name, id_of(account))
                assert response.transfers[0].stored == expected.transfers[0].stored
                served_by_one |= {(name, account)} if len(response.read_at) == 1 else set()
        assert served_by_one == {("local", "a"), ("local", "near"), ("sale", "a"), ("crossing", "b")}

    run_scenario(HOMES, HISTORY, scenario)
