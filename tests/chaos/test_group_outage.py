"""HTTP callers keep their money and their reads while a group of real processes is frozen."""

import os
import signal

import pytest

from postingengine import Account, Client, id_of_name
from tests.support.clusters.gateway_cluster import WAIT_S_MAX, gateway_cluster, wait_for

FAIL_FAST = {"Fail-Fast": "true"}


@pytest.mark.long
def test_http_callers_can_fail_fast_and_read_stale_data_while_a_group_is_frozen(tmp_path):
    with gateway_cluster(tmp_path, "--groups", "2", "--replicas", "1") as cluster, cluster.connect() as http:
        with Client(cluster.state()["router"], timeout_s=WAIT_S_MAX) as client:
            results = client.create_accounts(Account(id_of_name(str(n)), "EUR") for n in range(64)).results()
        ids_by_group = [[str(item.uuid) for item in results if item.group == group] for group in (0, 1)]
        # A transfer's id is claimed in the group that would hold an account with that id.
        (payer, shop, near_claim_id, *_), (far, far_claim_id, *_) = ids_by_group

        def pay(id, debit, credit, amount, **options):
            body = {"id": id, "debit": debit, "credit": credit, "amount": amount, "ledger": "EUR"}
            return http.post("/v1/transfers", json=body, **options)

        cluster.run("split", shop)
        for payment in ("name:old", payer, far, "1"), ("name:near", payer, shop, "2"), ("name:far", far, shop, "4"):
            assert pay(*payment).status_code == 201
        assert "staleness" not in http.get(f"/v1/accounts/{payer}").json()
        wait_for(lambda: http.get(f"/v1/accounts/{shop}?consistency=partial").json()["balance"] == "6.00")
        (pid,) = [node["pid"] for node in cluster.state()["nodes"] if node["group"] == 1]
        os.kill(pid, signal.SIGSTOP)
        try:
            assert http.get(f"/v1/accounts/{far}", headers=FAIL_FAST).status_code == 503
            for id in near_claim_id, far_claim_id:
                problem = pay(id, payer, far, "8", headers=FAIL_FAST).json()
                assert (problem["status"], problem["code"]) == (503, "GROUP_UNREACHABLE")
                # The router sends a transfer only after its claim, so a failed claim leaves no doubt.
                assert problem["outcome_unknown"] == (id == near_claim_id)
            assert http.get(f"/v1/accounts/{payer}").json()["available"] == "-3.00"
            assert len(http.get(f"/v1/transfers?account={payer}").json()["data"]) == 2
            partial = http.get(f"/v1/accounts/{shop}?consistency=partial").json()
            assert partial["staleness"]["missing_groups"] == [1]
            stale = http.get(f"/v1/accounts/{payer}?consistency=stale").json()["staleness"]
            assert (stale["debits_undecided"], stale["missing_groups"]) == ("0.00", [])
            assert http.get("/v1/ledgers", headers={"Fail-Fast": "yes"}).json()["field"] == "Fail-Fast"
        finally:
            os.kill(pid, signal.SIGCONT)
        for id in near_claim_id, far_claim_id:
            assert pay(id, payer, far, "8").json()["replayed"] is False
        assert http.get(f"/v1/accounts/{payer}").json()["balance"] == "-19.00"
