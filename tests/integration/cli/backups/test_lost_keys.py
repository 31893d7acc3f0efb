"""Tests that the commands keep reporting lost keys after new texts have got a new key."""

from contextlib import closing
from pathlib import Path

import pytest

from engine.exit_codes import ExitCode
from postingengine import Account, Client
from tests.support.manual.runbook import advised
from tests.support.processes.cluster import START_S_MAX, Cluster, run

pytestmark = pytest.mark.long


def flip_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[3] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("harm", [flip_bit, Path.unlink])
def test_lost_keys_are_reported_until_an_earlier_archive_restores_them(tmp_path: Path, harm) -> None:
    earlier, later = tmp_path / "earlier", tmp_path / "later"
    with closing(Cluster(tmp_path / "cluster")) as cluster, Client(cluster.router, timeout_s=START_S_MAX) as client:
        server, folders = ("--server", cluster.router), [cluster.data_folder(name) for name in cluster.nodes]
        cluster.start(*cluster.nodes, *cluster.routers)
        client.create_accounts([Account(1, 1), Account(2, 1)]).results()
        assert client.post(1, 2, 1, ledger=1, description="Rent", id=7).posted
        run("backup", str(earlier), *server).check_returncode()
        cluster.stop(*cluster.nodes)
        for folder in folders:
            harm(folder / "store" / "keys")
        cluster.start(*cluster.nodes)
        assert client.post(1, 2, 1, ledger=1, description="Flowers", id=8).posted
        described = run(*advised("KeysLost"), *server)
        assert "has lost keys" in described.stdout + described.stderr
        checks = [run("backup", str(later), "--check", *server), run("verify", str(later))]
        cluster.stop(*cluster.nodes)
        for done in (*checks, run("verify", str(folders[0]))):
            assert (done.returncode, "has lost keys" in done.stderr) == (ExitCode.DATA_DAMAGED, True)
        assert len(list(folders[0].glob("store/keys.damaged-*"))) == (harm is flip_bit)

        for folder in folders:
            (folder / "store" / "keys.recovered").write_bytes((earlier / "keys").read_bytes())
        cluster.start(*cluster.nodes)
        assert client.post(1, 2, 1, ledger=1, description="Tea").posted
        run("backup", str(later), "--check", *server).check_returncode()
        assert [stored.transfer.description for stored in client.transfers([7, 8])] == ["Rent", "Flowers"]
