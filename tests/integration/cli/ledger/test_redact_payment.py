"""Tests that `transfers redact` reaches the later changes of a payment, however many it has."""

from contextlib import closing
from pathlib import Path

import pytest

from operations.erasure.chain_legs import HISTORY_EVENTS_MAX
from postingengine import Account, Client, Flag, Kind, Transfer, id_of_name
from tests.support.processes.cluster import START_S_MAX, Cluster, run


@pytest.mark.long
def test_every_commit_that_repeats_a_reservations_description_is_redacted(tmp_path: Path) -> None:
    hold = id_of_name("hold")
    with closing(Cluster(tmp_path)) as cluster, Client(cluster.router, timeout_s=START_S_MAX) as client:
        cluster.start(*cluster.nodes, *cluster.routers)
        client.create_accounts([Account(1, 1), Account(2, 1)]).results()
        assert client.post_transfer(Transfer(1, 2, 5000, 1, Kind.RESERVE, id=hold, description="Ann")).posted
        commits = [
            Transfer(1, 2, 1, 1, Kind.COMMIT, followed=hold, flags=Flag.KEEP_REST, description=text)
            for text in ("Other", *["Ann"] * (HISTORY_EVENTS_MAX + 5))
        ]
        assert all(result.posted for result in client.post_batch(commits).results())
        run("transfers", "redact", "name:hold", "--server", cluster.router).check_returncode()
        assert {stored.transfer.description for stored in client.find_transfers(account=1)} == {"", "Other"}
