"""After a restore, the surviving events keep their ids and new events get unused ids, on every way out."""

import json
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest

from postingengine import Account, Client, Flag, id_of_name
from tests.support.apps.gateway_process import gateway
from tests.support.apps.relay_targets import RelayTargets, relay_targets
from tests.support.clusters.gateway_cluster import read_events
from tests.support.processes.backed_up_cluster import back_up, restored
from tests.support.processes.cluster import START_S_MAX, Cluster, run

BANK, SHOP = id_of_name("bank"), id_of_name("shop")
LOST_COUNT = 8
"""The number of payments that the restore loses. They cover the positions of the restored cluster's first records."""


def pay(cluster: Cluster, *names: str) -> None:
    with Client(cluster.router, timeout_s=START_S_MAX) as client:
        client.create_accounts([Account(BANK, 1), Account(SHOP, 1)]).results()
        for name in names:
            assert client.post(BANK, SHOP, 1, ledger=1, description=name, flags=Flag.FORCE).posted


def read_ids(cluster: Cluster, targets: RelayTargets, count: int) -> dict[str, dict[str, str]]:
    """Return the event id of each of the `count` payments, by reader and description."""
    lines = run("events", "--kind", "post", "--json", "--server", cluster.router).stdout.splitlines()
    records = targets.relay_anew(cluster.router) | {"command": [json.loads(line) for line in lines]}
    filters = {"kind": "post", "from": "2020-01-01T00:00:00Z"}
    with gateway(cluster) as http, http.stream("GET", "/v1/events", params=filters) as response:
        records["http"] = list(islice(read_events(response), count))
    for name in ("webhook", "kafka", "nats"):
        records[f"{name} envelope"] = [envelope["data"] | {"event_id": envelope["id"]} for envelope in records[name]]
        records[name] = [envelope["data"] for envelope in records[name]]
    ids = {}
    for name, rows in records.items():
        payments = [row for row in rows if row.get("kind", "").upper() == "POST" and "event_id" in row]
        assert [[flag.upper() for flag in row.get("flag_names", row["flags"])] for row in payments] == [
            ["FORCE"]
        ] * count
        ids[name] = {row["description"]: row["event_id"] for row in payments}
        if name == "command":
            ids["position"] = {row["description"]: row["position"] for row in payments}
    return ids


@pytest.mark.long
def test_a_restored_cluster_reuses_positions_but_no_event_id(tmp_path: Path) -> None:
    with relay_targets(tmp_path / "targets") as targets:
        with closing(Cluster(tmp_path / "cluster", replicas=1)) as cluster:
            cluster.start(*cluster.nodes, *cluster.routers)
            pay(cluster, "kept")
            back_up(cluster, tmp_path / "archive")
            pay(cluster, *(f"lost-{index}" for index in range(LOST_COUNT)))
            before = read_ids(cluster, targets, 1 + LOST_COUNT)
        with restored(tmp_path / "archive", tmp_path / "restored") as copy:
            pay(copy, "new")
            after = read_ids(copy, targets, 2)
    assert after.pop("position")["new"] in before.pop("position").values()
    for name, ids in after.items():
        assert ids["kept"] == before[name]["kept"] and ids["new"] not in before[name].values(), name
        assert name.endswith("envelope") or ids == after["command"], name
