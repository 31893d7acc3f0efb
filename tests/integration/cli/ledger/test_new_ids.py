"""Tests that the commands that post need only the groups of their accounts, although ids are unique."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as command
from postingengine import Account, Client, id_for, id_of_name, leg_id
from tests.support.processes.cluster import Cluster

ROUNDS = 2


@pytest.mark.long
@pytest.mark.parametrize("down", [0, 1])
def test_commands_post_and_replay_while_an_unrelated_group_is_down(tmp_path: Path, down: int) -> None:
    def run(line: str) -> Any:
        result = CliRunner().invoke(command, [*line.split(), "--json", "--server", cluster.router])
        assert result.exit_code == 0, (line, result.output, result.exception)
        return json.loads(result.stdout)

    def post_chain(line: str) -> list[str]:
        """Run a command without an id, retry it with the generated id alone, and return the ids of its legs."""
        ids = [leg["id"] for leg in run(line)]
        assert [(leg["id"], leg["replayed"]) for leg in run(f"{line} --id {ids[0]}")] == [(id, True) for id in ids]
        return ids

    with closing(Cluster(tmp_path / "cluster", groups=2, replicas=1, unique_ids=True)) as cluster:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        with Client(cluster.router, timeout_s=60) as client:
            ids = [id_of_name("account", key=key) for key in map(str, range(32))]
            ids += [id_of_name(f"account-{number}") for number in range(64)]
            created = client.create_accounts(Account(id, "EUR") for id in ids).results()
            keyed, *_, cash, shop, fees = (id for id, result in zip(ids, created, strict=True) if result.group != down)
            cluster.kill(*cluster.replicas_of(down))
            for number in range(ROUNDS):
                run(f"post {cash} {shop} 1")
                order, fee = post_chain(f"pay 10 --from {cash} --to {shop}=9 --to {fees}=1")
                assert fee == str(leg_id(UUID(order), "1"))
                post_chain(f"refund 10 {order}")
                for ending in ("commit", "release"):
                    hold, _ = post_chain(f"pay 2 --from {cash} --from {keyed} --to {shop} --reserve")
                    post_chain(f"{ending} {hold}")
                order, _ = post_chain(f"pay 10 --from {keyed} --to {shop}=9 --to {fees}=1 --keyed-legs")
                post_chain(f"refund 4 {order} --keyed-legs")
                run(f"refund 6 {order} --refunded-before 4 --keyed-legs --id {id_for(keyed, f'refund-{number}')}")
                run(f"accounts update {cash} --description round-{number}")
            assert [client.balance(account).posted for account in (shop, fees)] == [ROUNDS * 300, 0]
