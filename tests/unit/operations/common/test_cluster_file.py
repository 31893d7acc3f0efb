"""Tests the generation of a new cluster.yml, including its port assignments."""

import re
import socket
from pathlib import Path

import pytest

from engine.config import list_listening_addresses, load_config
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from operations.common import cluster_file
from operations.common.cluster_file import (
    DEFAULT_LEDGERS,
    FILE_NAME,
    HASH_SEED_VARIABLE,
    PORT_FIRST,
    PORT_LAST,
    ClusterShape,
    find_free_ports,
    load_or_create_config,
    parse_ledgers,
    write_new_cluster,
)
from tests.support.ports import LOOPBACK, free_port


def test_generated_cluster_file_loads_back_unchanged(tmp_path: Path) -> None:
    written = write_new_cluster(
        tmp_path / "new", (Ledger(1, 'A"\\é', 7),), ClusterShape(groups=2, replicas=3, routers=2)
    )
    assert load_config(tmp_path / "new" / "cluster.yml") == written
    assert [group.group for group in written.groups] == [0, 1]
    assert [replica.id for replica in written.groups[1].replicas] == ["a", "b", "c"]
    assert len(written.routers) == 2
    assert written.ledgers[0].code == 'A"\\é'


def test_each_new_cluster_gets_a_distinct_id_and_hash_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(HASH_SEED_VARIABLE)
    one, two = (write_new_cluster(tmp_path / name, DEFAULT_LEDGERS, ClusterShape(1, 1)) for name in "xy")
    assert one.cluster_id != two.cluster_id
    assert one.hash_seed != two.hash_seed


@pytest.mark.parametrize("seed", [0, 2**64 - 1])
def test_environment_fixes_the_hash_seed_but_not_the_id_of_new_clusters(tmp_path, monkeypatch, seed):
    monkeypatch.setenv(HASH_SEED_VARIABLE, str(seed))
    first, second = (write_new_cluster(tmp_path / name, DEFAULT_LEDGERS, ClusterShape(1, 1)) for name in "xy")
    assert (first.hash_seed, second.hash_seed) == (seed, seed)
    assert first.cluster_id != second.cluster_id


@pytest.mark.parametrize("text", ["-1", str(2**64), "0x7", "7\n", "\N{ARABIC-INDIC DIGIT SEVEN}"])
def test_invalid_hash_seed_in_the_environment_is_refused_before_a_file_is_written(tmp_path, monkeypatch, text):
    monkeypatch.setenv(HASH_SEED_VARIABLE, text)
    with pytest.raises(EngineStopped, match=f"{HASH_SEED_VARIABLE} must be a number") as refused:
        write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 1))
    assert refused.value.code == ExitCode.CONFIG_INVALID
    assert list(tmp_path.iterdir()) == []


def test_existing_cluster_config_file_is_loaded_and_never_overwritten(tmp_path: Path) -> None:
    written = write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 1))
    assert load_or_create_config(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 3)) == written
    with pytest.raises(EngineStopped, match="exists") as refused:
        write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 1))
    assert refused.value.code == ExitCode.CONFIG_INVALID


def test_only_the_first_router_gets_the_requested_port(tmp_path: Path) -> None:
    written = write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 3, routers=2, port=7000))
    assert written.routers[0].grpc == "127.0.0.1:7000"
    assert (tmp_path / "cluster.yml").read_text().count(":7000") == 1


def test_free_ports_are_consecutive_in_range_and_skip_a_taken_port(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = find_free_ports(50)
    assert ports == list(range(ports[0], ports[0] + 50))
    assert ports[0] >= PORT_FIRST and ports[-1] < PORT_LAST
    monkeypatch.setattr(cluster_file, "PORT_LAST", PORT_FIRST + 3)
    monkeypatch.setattr(cluster_file, "is_port_free", lambda port: True)  # other tests may listen there
    assert {tuple(find_free_ports(2, [PORT_FIRST])) for _ in range(50)} == {(PORT_FIRST + 1, PORT_FIRST + 2)}
    assert {tuple(find_free_ports(2)) for _ in range(50)} == {(PORT_FIRST + at, PORT_FIRST + at + 1) for at in (0, 1)}


def test_port_in_use_is_not_allocated(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as listener:
        port = free_port()
        listener.bind((LOOPBACK, port))
        listener.listen()
        monkeypatch.setattr(cluster_file, "PORT_FIRST", port)
        monkeypatch.setattr(cluster_file, "PORT_LAST", port + 1)
        with pytest.raises(
            EngineStopped, match=f"cannot find 1 consecutive free ports from {port} to {port + 1}"
        ) as refused:
            find_free_ports(1)
        assert refused.value.code == ExitCode.ADDRESS_IN_USE
    assert find_free_ports(1) == [port]


def test_requesting_more_ports_than_the_range_holds_fails() -> None:
    with pytest.raises(EngineStopped, match="cannot find 10001 consecutive free ports"):
        find_free_ports(PORT_LAST - PORT_FIRST + 1)


def test_ledger_arguments_are_numbered_from_one_in_the_given_order() -> None:
    assert parse_ledgers(["EUR:2", "BTC:8"]) == (Ledger(1, "EUR", 2), Ledger(2, "BTC", 8))


@pytest.mark.parametrize("text", ["EUR", "EUR:", ":2", "EUR:x", "EUR:2:2", "E" * 33 + ":2"])
def test_malformed_ledger_argument_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="CODE:SCALE"):
        parse_ledgers([text])


def test_ports_are_allocated_upward_from_the_requested_port(tmp_path: Path) -> None:
    (first, *_) = find_free_ports(30)
    written = write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 1, port=first))
    ports = {int(port) for port in re.findall(r"127\.0\.0\.1:(\d+)", (tmp_path / FILE_NAME).read_text())}
    assert written.routers[0].grpc.endswith(f":{first}")
    assert min(ports) == first and max(ports) < first + 30


def test_no_router_or_replica_gets_the_port_of_the_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_file, "is_port_free", lambda port: True)
    written = write_new_cluster(tmp_path, DEFAULT_LEDGERS, ClusterShape(1, 1, port=7000, http_port=7001))
    assert written.routers[0].grpc == f"{LOOPBACK}:7000"
    assert f"{LOOPBACK}:7001" not in list_listening_addresses(written)
