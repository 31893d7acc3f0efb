"""Tests that a payment with keyed or generated ids needs only the payer's group, although ids are unique."""

from contextlib import closing
from pathlib import Path

import pytest

from postingengine import Account, Client, Unavailable, id_for, id_of_name, key_legs, refund_in_proportion
from tests.support.processes.cluster import Cluster

PAYMENTS = 24


@pytest.mark.long
def test_payments_with_keyed_legs_continue_while_another_group_is_down(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", groups=2, replicas=1, unique_ids=True)) as cluster:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        with Client(cluster.router, timeout_s=60, fail_fast=True) as client:
            keys = [str(number) for number in range(32)]
            created = client.create_accounts(Account(id_of_name("gift", key=key), "EUR") for key in keys).results()
            key = next(key for key, result in zip(keys, created, strict=True) if result.group == 0)
            gift, cash, shop = (id_of_name(name, key=key) for name in ("gift", "cash", "shop"))
            client.create_accounts([Account(cash, "EUR"), Account(shop, "EUR")]).results()
            cluster.kill(*cluster.replicas_of(1))
            for number in range(PAYMENTS):
                order = id_for(cash, f"order-{number}")
                assert client.post_from([gift, cash], shop, 10, ledger="EUR", id=order, keyed_legs=True)[0].posted
                refund = refund_in_proportion(client.chain(order), 4, id=id_for(order, "refund"))
                assert client.post_chain(key_legs(refund))[0].posted
                with Client(cluster.router, timeout_s=60) as new_client:
                    assert client.post(cash, shop, 1, ledger="EUR", id=new_client.new_id_for(cash)).posted
            assert client.balance(shop).posted == PAYMENTS * 7

            def pay_without_keyed_legs() -> None:
                for number in range(PAYMENTS):
                    client.post_from([gift, cash], shop, 10, ledger="EUR", id=id_for(cash, f"plain-{number}"))

            with pytest.raises(Unavailable):
                pay_without_keyed_legs()
