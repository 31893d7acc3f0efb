"""Tests that replica addresses come first from cluster.yml and then from the replicas' own announcements."""

from typing import Any

import msgspec
import pytest

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.settings import Ledger
from engine.replication.transport.messages import AddressAnnouncement
from engine.replication.transport.transport import PeerAddress
from engine.rpc.groups.group_client import GroupClient, create_group_client
from engine.service.replica_identity import GroupAddresses, ReplicaIdentity
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ServedAt,
)

MOVED = ["192.0.2.9:7101", "192.0.2.9:7201", "192.0.2.9:7301", "192.0.2.9:7501", ""]


def replica(name: str, host: str) -> ReplicaConfig:
    return ReplicaConfig(
        id=name,
        peer=f"{host}:7101",
        grpc=f"{host}:7201",
        link=f"{host}:7301",
        callers=f"{host}:7501",
        folder=f"data/{name}",
    )


def config() -> ClusterConfig:
    replicas = tuple(replica(name, f"192.0.2.{number}") for number, name in enumerate("abc", 1))
    group = GroupConfig(group=0, replicas=replicas)
    return ClusterConfig(cluster_id="e" * 32, hash_seed=1, ledgers=(Ledger(1, "EUR", 2),), groups=(group,))


def test_announced_replica_addresses_override_the_configured_ones() -> None:
    members = GroupAddresses(config(), 0, "a")
    assert members.address_of("b") == "192.0.2.2:7201"
    assert not members.has_announced("b")
    members.record_peer_addresses("b", [*MOVED, "said by later releases"])
    assert members.address_of("b") == "192.0.2.9:7201"
    assert members.peers["b"] == PeerAddress("192.0.2.9", 7101)
    assert members.has_announced("b")
    members.on_peer_disconnected("b")
    assert not members.has_announced("b")
    assert members.address_of("b") == "192.0.2.9:7201"


@pytest.mark.parametrize(
    "said",
    [
        ["0.0.0.0:7101", "0.0.0.0:7201", "", "", ""],
        ["127.0.0.1:7101", "127.0.0.1:7201", "", "", ""],
        ["192.0.2.9:7101", "[::]:7201", "", "", ""],
        ["192.0.2.9", "192.0.2.9:7201", "", "", ""],
        ["192.0.2.9:7101", "", "", "", ""],
        ["192.0.2.9:7101"],
        [],
    ],
)
def test_unusable_or_unknown_address_announcements_are_ignored(said: list[str]) -> None:
    members = GroupAddresses(config(), 0, "a")
    members.record_peer_addresses("b", said)
    members.record_peer_addresses("z", MOVED)
    assert [one.grpc for one in members.replicas] == [f"192.0.2.{number}:7201" for number in (1, 2, 3)]


def test_addresses_are_announced_on_connect(make_bench: Any) -> None:
    members = GroupAddresses(config(), 0, "a")
    bench = make_bench(addresses=members)
    assert bench.list_sent(AddressAnnouncement, "b") == [AddressAnnouncement(list(members.own))]
    bench.receive("b", AddressAnnouncement(MOVED))
    assert members.address_of("b") == "192.0.2.9:7201"
    assert members.has_announced("b")
    bench.log._transport_listener.disconnected("b")
    assert not members.has_announced("b")


def described(*served: tuple[str, ServedAt | None]) -> DescribeClusterResponse:
    replicas = [ReplicaDescription(replica=name, served_at=at) for name, at in served]
    return DescribeClusterResponse(groups=[GroupDescription(group=0, replicas=replicas)])


class Described(GroupClient):
    """A client whose replicas all give one description."""

    said = DescribeClusterResponse()

    async def call_replica(self, *_: Any) -> bytes:
        return self.said.SerializeToString()


async def test_group_client_adopts_the_addresses_reported_by_replicas() -> None:
    known = config()
    client = create_group_client(known, known.groups[0], factory=Described)
    assert isinstance(client, Described)
    assert client.direct_post_addresses == [f"192.0.2.{number}:7501" for number in (1, 2, 3)]
    client.said = described(
        ("a", ServedAt(api="192.0.2.9:7201", callers="192.0.2.9:7501")), ("b", None), ("d", ServedAt(api="new:1"))
    )
    await client.refresh_addresses()
    assert client.addresses == ("192.0.2.9:7201", "192.0.2.2:7201", "192.0.2.3:7201", "new:1")
    assert client.leader == "192.0.2.9:7201"
    assert client.direct_post_addresses == [f"192.0.2.{number}:7501" for number in (9, 2, 3)]
    assert client.next_address("192.0.2.1:7201") == client.addresses[0]
    await client.close()


def test_only_replicas_on_loopback_share_their_memory() -> None:
    replicas = replica("a", "127.0.0.1"), replica("b", "localhost"), replica("c", "192.0.2.3")
    mixed = msgspec.structs.replace(config(), groups=(GroupConfig(group=0, replicas=replicas),))
    assert [ReplicaIdentity(mixed, 0, own).local_replica_count for own in replicas] == [2, 2, 1]
