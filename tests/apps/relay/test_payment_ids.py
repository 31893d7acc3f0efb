"""Tests that the rows and the envelopes of the relays name the request and the payment of each leg."""

from contextlib import closing
from pathlib import Path

import pytest

from postingengine import Account, Client, Part, Pay, Payment, Refund, new_id
from tests.support.apps.relay_targets import relay_targets
from tests.support.processes.cluster import START_S_MAX, Cluster


@pytest.mark.long
def test_each_leg_of_a_refund_names_the_refund_and_its_payment(tmp_path: Path) -> None:
    buyer, seller, fees, order, refund = (new_id() for _ in range(5))
    with closing(Cluster(tmp_path, replicas=1)) as cluster, relay_targets(tmp_path / "targets") as targets:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_serving("router")
        with Client(cluster.router, timeout_s=START_S_MAX) as client:
            client.create_accounts([Account(account, 1) for account in (buyer, seller, fees)]).results()
            client.post_payment(Payment(Pay([buyer], [Part(fees, share=1), Part(seller, share=9)]), 100, 1, id=order))
            client.post_payment(Payment(Refund(order), 50, 1, id=refund))
        for relay in (targets.postgres, targets.parquet, targets.webhook):
            rows = [record.get("data", record) for record in relay(cluster.router, relay.__name__)]
            ids = sorted((row["kind"], row["request_id"], row["payment_id"]) for row in rows if "payment_id" in row)
            assert ids == [("POST", str(order), str(order))] * 2 + [("REVERSE", str(refund), str(order))] * 2
