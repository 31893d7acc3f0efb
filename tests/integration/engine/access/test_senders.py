"""Lists what each port and method of a node and a router accepts from each kind of sender, and checks running servers.

A new listener needs an entry in `LISTENERS`, and a new method in `GRPC_METHODS`, `LINK_METHODS` or `FRAME_METHODS`.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Collection
from contextlib import ExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import msgspec
import pytest
import pytest_asyncio
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from engine.access.authorization import DESCRIBE_CLUSTER
from engine.config import GroupConfig, ReplicaConfig, RouterConfig, split_address
from engine.core.roles import NEEDING_APPROVAL, PER_LEDGER_ROLES, Role
from engine.process.process import ProcessLifetime
from engine.replication.transport.frames import encode_frame
from engine.rpc.faults import Reason, fault_from_status
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.grpc.listener import GrpcListener
from engine.rpc.read_batches.queue import ReadQueue
from engine.rpc.streams import Streams
from engine.rpc.tcp_transport import frames
from engine.rpc.tcp_transport.caller_connections import CLIENT_GREETING_GROUP
from engine.rpc.tls.certificates import client_name, node_name, router_name, spiffe_uri
from engine.service.node import serve_node
from engine.service.replica_identity import ReplicaIdentity
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Flag, Transfer
from postingengine.common.read_frames import METHOD_NUMBERS, READ_PATHS, READS_MAGIC, STREAM_READS, encode_requests
from postingengine.common.transfers import pack_transfer
from postingengine.common.wire import SHARED_TAG, leader_greeting_number
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET, Account, AccountUpdate
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.wire import wrap_request
from router.hot_restart import find_listening_sockets
from tests.support.clusters.running_cluster import Running, running, two_groups, until
from tests.support.clusters.running_node import CLUSTER_ID, channel_to, identity, transfer
from tests.support.ports import free_address
from tests.support.replication.raft_harness import hello
from tests.support.security.public_calls import (
    ALICE,
    BOB,
    CALLS,
    DOLLARS,
    ELSEWHERE,
    FOR_ANYBODY,
    HERE,
    HOT,
    IN_PARTS,
    OF_PROPOSALS,
)
from tests.support.security.roles import NODES_ONLY
from tests.support.security.secure_calls import SCRAPE, heard
from tests.support.security.secure_cluster import DAYS, Shown, secured, shown_by
from tests.support.security.senders import (
    WAIT_S,
    Credentials,
    Decision,
    Sender,
    call_grpc,
    classify_post,
    classify_read,
    exchange_frames,
)
from tests.support.security.tokens import token, write_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVERYONE = frozenset(Sender)
MEMBERS = frozenset({Sender.MEMBER})
ROLE_HOLDERS = MEMBERS | {Sender.WITH_ROLE, Sender.TOKEN}
ROLE_HOLDERS_OF_ANY_LEDGER = ROLE_HOLDERS | {Sender.OTHER_LEDGER}
CERTIFICATE_HOLDERS = MEMBERS | {Sender.WITH_ROLE, Sender.WITHOUT_ROLE, Sender.OTHER_LEDGER}
TOKEN_HOLDERS = frozenset({Sender.TOKEN, Sender.TOKEN_WITHOUT_ROLE})

LISTENERS = {
    "node grpc": CERTIFICATE_HOLDERS,
    "node callers": CERTIFICATE_HOLDERS,
    "node link": MEMBERS,
    "node peer": MEMBERS,  # Only the replicas of the same group.
    "node metrics": CERTIFICATE_HOLDERS,
    "router grpc": CERTIFICATE_HOLDERS,
    "router link": CERTIFICATE_HOLDERS,
    "router tokens": EVERYONE,  # This port ignores certificates, and each method checks the token.
    "router metrics": CERTIFICATE_HOLDERS,
}
"""The senders that may connect to each port, by the kind of server and the port's key in cluster.yml."""
OTHER_CONFIG_KEYS = {"node id", "node folder", "node leader_priority", "router processes"}
GRPC_PORTS = ("node grpc", "router grpc", "router tokens")
DIRECT_PORTS = ("node callers", "router link")


class Method(NamedTuple):
    """The senders that a method serves, the servers that have it, and a request about the ledger `HERE`."""

    senders: frozenset[Sender]
    servers: Collection[str] = ("node", "router")
    request: bytes = b""
    roles: Collection[Role] = (Role.ADMIN,)


def describe_public_method(name: str) -> Method:
    request, roles = CALLS[name]
    is_for_routers = name in ("AdminService/SplitAccount", "AdminService/MergeAccount", *OF_PROPOSALS)
    is_for_routers |= name.startswith("PaymentService/")
    servers = ("node",) if name in NODES_ONLY else ("router",) if is_for_routers else ("node", "router")
    senders = ROLE_HOLDERS_OF_ANY_LEDGER if name in FOR_ANYBODY | IN_PARTS else ROLE_HOLDERS
    return Method(senders, servers, request.SerializeToString(), roles)


def build_read_frame(path: str, request: bytes) -> bytes:
    return encode_requests(METHOD_NUMBERS[path], 1, [WAIT_S], [request])


POSTING = "/postingengine.v1.PostingService/"
PEER_METHODS = (
    *("Step", "MakeBuckets", "ReadBuckets", "MergeBuckets", "FindIds", "ReadReusedIds"),
    *("ClaimIds", "KeepTexts", "ChangeLedgers", "ReadSnapshot", "SumAccounts", "ExchangeClocks"),
    "ReadCallers",
    "ReadTextKeys",
    "LogAnnotations",
    "ChangeProposals",
    "ReadPayments",
    "LogPayments",
)
GRPC_METHODS = {
    **{f"/postingengine.v1.{name}": describe_public_method(name) for name in CALLS},
    **{f"/engine.peer.v1.PeerService/{name}": Method(MEMBERS, ("node",)) for name in PEER_METHODS},
    # Each read of this stream is checked again, as `FRAME_METHODS` lists. A node ends the stream at once.
    STREAM_READS: Method(ROLE_HOLDERS_OF_ANY_LEDGER, request=encode_requests(255, 1, [1], [b""]), roles=(Role.READ,)),
    "/grpc.health.v1.Health/Check": Method(EVERYONE),
    "/grpc.health.v1.Health/Watch": Method(EVERYONE),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Method(
        EVERYONE, request=ServerReflectionRequest(list_services="").SerializeToString()
    ),
}
LINK_METHODS = (
    *("PostTransfers", "Step", "GetAccounts", "GetTransfers", "GetTransferHistory", "GetBalanceAt", "ListEntries"),
    *("ListTransfers", "ListAccounts", "ClaimIds", "Retired", "Retired", "ReadFrame"),
    *("ReadPayments", "LogPayments"),
)
"""The methods of a node's `link` port, by number. All are for members only, and a retired number serves nobody."""
FRAME_METHODS = (
    *("GetAccounts", "GetTransfers", "GetTransferBalances", "GetBalanceAt", "ListTransfers", "ListEntries"),
    *("ListAccounts", "GetTransferHistory", "GetChain", "ListAccountChanges"),
)
"""The reads that frames carry. Each serves the same senders as its RPC."""
DECLINED_BY_LEADERS = {"GetTransferBalances", "ListAccounts", "GetTransferHistory", "GetChain"}
"""The reads of a frame that a leader leaves to a router if the cluster has several groups."""

ROUTER_METADATA = (
    *((key, "yes") for key in ("ids-claimed", "searches-originals", "merged-calls", "bulk-calls", "resends-waiting")),
    *((key, "1") for key in ("split-epoch", "at-leader", "postingengine-placement-epoch", "postingengine-moment")),
    *((key, "router/buckets") for key in (CALLER_KEY, "postingengine-row-callers")),
    ("tentative", "yes"),
    ("postingengine-from-server", "yes"),
    ("key-of-a-later-release", "yes"),
)
TRACE = ("traceparent", f"00-{'1' * 32}-{'2' * 16}-01")
REFERENCE = identity(77)
NO_FLAGS = Flag(0)
PLAIN_ROLES = set(Role) - set(NEEDING_APPROVAL.values())
"""The roles without those that need approval, whose holders get another denial."""
TRANSFER_NUMBERS = count(1000)


def name_caller(sender: Sender, roles: Collection[Role]) -> str:
    """Return the name of the caller that acts as `sender` for a request that any of `roles` allows."""
    if sender is Sender.OTHER_LEDGER:
        return "elsewhere"
    if sender in (Sender.WITH_ROLE, Sender.TOKEN):
        return f"only-{min(roles)}"
    return "-".join(("without", *sorted(roles)))


def list_grants() -> dict[str, list[tuple[Role, int]]]:
    """Return each caller's roles, with their ledgers."""
    grants = {"elsewhere": [(role, ELSEWHERE) for role in PER_LEDGER_ROLES & PLAIN_ROLES]}
    for roles in [(Role.FORCE,), *(method.roles for method in GRPC_METHODS.values())]:
        grants[name_caller(Sender.WITH_ROLE, roles)] = [(min(roles), 0)]
        accepted = {*roles, Role.MANAGE} if Role.ACCOUNTS in roles else roles
        grants[name_caller(Sender.WITHOUT_ROLE, roles)] = [(role, 0) for role in PLAIN_ROLES if role not in accepted]
    grants["only-force"].append((Role.POST, 0))
    return grants


class Servers:
    """A running cluster that enforces roles, and the ports and gRPC methods that its servers opened."""

    def __init__(self, cluster: Running, ports: set[int], paths: set[str], stack: ExitStack) -> None:
        self.cluster, self.ports, self.paths, self._stack = cluster, ports, paths, stack
        self._channels: dict[tuple[str, Shown], grpc.Channel] = {}

    def find_address(self, listener: str, group: int = 0) -> str:
        server, key = listener.split()
        config = self.cluster.config
        return getattr(config.groups[group].replicas[0] if server == "node" else config.routers[0], key)

    def find_credentials(self, sender: Sender, roles: Collection[Role] = (Role.ADMIN,)) -> Credentials:
        member, name = shown_by(self.cluster.config, router_name(0)), name_caller(sender, roles)
        if sender in CERTIFICATE_HOLDERS:
            return Credentials(member if sender is Sender.MEMBER else shown_by(self.cluster.config, client_name(name)))
        metadata = (("authorization", f"Bearer {token(sub=name)}"),) if sender in TOKEN_HOLDERS else ()
        return Credentials(Shown(member.ca), metadata)

    async def call(self, listener: str, credentials: Credentials, path: str, message: bytes, metadata: Any = ()) -> Any:
        """Call a gRPC method, and return its first response message or the server's decision."""
        if (key := (self.find_address(listener), credentials.files)) not in self._channels:
            self._channels[key] = self._stack.enter_context(grpc.secure_channel(key[0], key[1].credentials))
        metadata = (*metadata, *credentials.metadata)
        return await asyncio.to_thread(call_grpc, self._channels[key], path, message, metadata)

    async def send(self, listener: str, credentials: Credentials, path: str, message: bytes, metadata: Any = ()) -> Any:
        """Send a message on the stream of posts or reads, over gRPC or a direct connection."""
        if listener in GRPC_PORTS:
            return await self.call(listener, credentials, path, message, metadata)
        number = leader_greeting_number(0, 1) if listener == "node callers" else CLIENT_GREETING_GROUP
        greeting = frames.encode_greeting(CLUSTER_ID, number)
        if path == STREAM_READS:
            greeting = READS_MAGIC + greeting[len(READS_MAGIC) :]
        return await asyncio.to_thread(
            exchange_frames, self.find_address(listener), credentials.files, greeting, message
        )


def list_listening_ports() -> set[int]:
    ports = set()
    for descriptor in find_listening_sockets():
        with socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as listener:
            ports.add(listener.getsockname()[1])
    return ports


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Servers]:
    folder: Path = tmp_path_factory.mktemp("cluster")
    config, replace = two_groups(folder), msgspec.structs.replace
    groups = [replace(group, replicas=(replace(group.replicas[0], callers=free_address()),)) for group in config.groups]
    config = replace(config, groups=tuple(groups), routers=(replace(config.routers[0], tokens=free_address()),))
    config, grants = secured(config, folder), list_grants()
    issue_certificates(folder / "certificates", CLUSTER_ID, build_client_specs(grants), DAYS)
    write_keys(folder / "certificates")
    paths, earlier_ports = set[str](), list_listening_ports()

    def record_methods(handlers: dict[str, Any], options: Any) -> GrpcListener:
        paths.update(handlers)
        return GrpcListener(handlers, options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("engine.rpc.grpc.server.GrpcListener", record_methods)
        async with running(config, shown_by(config, router_name(0)).credentials) as cluster:
            patch.undo()
            await cluster.node.make_accounts(ALICE, BOB, HOT)
            await cluster.node.make_accounts(DOLLARS, ledger=ELSEWHERE)
            await cluster.node.post(transfer(99, ALICE, BOB, reference=REFERENCE))
            messages = [
                admin.RoleGrant(name=name, role=role, ledger=ledger)
                for caller, roles in grants.items()
                for name in (caller, spiffe_uri(CLUSTER_ID, client_name(caller)))
                for role, ledger in roles
            ]
            await cluster.node.admin.ChangeRoles(admin.ChangeRolesRequest(grant=messages, policy="enforced"))
            with ExitStack() as stack:
                yield Servers(cluster, list_listening_ports() - earlier_ports, paths, stack)


@asynccontextmanager
async def start_blank_replica(servers: Servers, folder: Path) -> AsyncIterator[tuple[ReplicaConfig, set[int]]]:
    """Run replica `a` of a group whose other replica never starts, and yield it with the ports that it opened."""
    keys = [name.split()[1] for name in LISTENERS if name.startswith("node")]
    replicas = tuple(
        ReplicaConfig(id=name, folder=str(folder / name), **{key: free_address() for key in keys}) for name in "ab"
    )
    config = msgspec.structs.replace(servers.cluster.config, groups=(GroupConfig(group=0, replicas=replicas),))
    earlier_ports, lifetime = list_listening_ports(), ProcessLifetime()
    serving = asyncio.create_task(serve_node(ReplicaIdentity(config, 0, replicas[0]), lifetime))
    try:
        async with channel_to(replicas[0].grpc, servers.find_credentials(Sender.MEMBER).files.credentials) as channel:
            await channel.unary_unary(DESCRIBE_CLUSTER)(b"", timeout=WAIT_S, wait_for_ready=True)
        await until(lambda: len(list_listening_ports() - earlier_ports) >= len(keys), "the replica listens")
        yield replicas[0], list_listening_ports() - earlier_ports
    finally:
        lifetime.end()
        await asyncio.wait_for(serving, WAIT_S)


def expect(listener: str, senders: Collection[Sender], sender: Sender) -> Decision:
    """Return the decision that the tables demand for a method that serves `senders`."""
    if sender not in LISTENERS[listener]:
        return Decision.CLOSED
    if listener == "router tokens" and sender not in TOKEN_HOLDERS and senders != EVERYONE:
        return Decision.TOKEN_INVALID
    if sender in senders:
        return Decision.SERVED
    return Decision.NOT_A_MEMBER if senders == MEMBERS else Decision.ROLE_MISSING


def pack(debit: bytes, credit: bytes, flags: Flag = NO_FLAGS) -> bytes:
    return pack_transfer(Transfer(debit, credit, 1, HERE, id=identity(next(TRANSFER_NUMBERS)), flags=flags), 1)


def build_stream_message(packed: bytes, **fields: Any) -> bytes:
    batch = posting.PostTransfersRequest(packed=packed, attempt=1, **fields)
    return posting.StreamTransfersRequest(batch_number=1, batch=batch, timeout_ms=20_000).SerializeToString()


async def test_every_listener_has_an_entry(servers: Servers, tmp_path: Path) -> None:
    sections = {"node": ReplicaConfig, "router": RouterConfig}
    keys = {f"{server} {key}" for server, section in sections.items() for key in section.__struct_fields__}
    assert keys - OTHER_CONFIG_KEYS == LISTENERS.keys()
    # The only replica of a group has no use for its peer port.
    addresses = {servers.find_address(name, group) for name in LISTENERS.keys() - {"node peer"} for group in (0, 1)}
    assert servers.ports == {split_address(address)[1] for address in addresses}
    async with start_blank_replica(servers, tmp_path) as (replica, ports):
        addresses = {getattr(replica, name.split()[1]) for name in LISTENERS if name.startswith("node")}
        assert ports == {split_address(address)[1] for address in addresses}


async def test_every_method_has_an_entry(servers: Servers) -> None:
    assert servers.paths == GRPC_METHODS.keys()
    assert tuple(path.rpartition("/")[2] for path in frames.METHODS) == LINK_METHODS
    assert tuple(path.removeprefix(POSTING) for path in READ_PATHS) == FRAME_METHODS


@pytest.mark.parametrize("listener", GRPC_PORTS)
@pytest.mark.long
async def test_each_grpc_method_serves_only_its_senders(servers: Servers, listener: str) -> None:
    actual, expected = {}, {}
    for path, method in GRPC_METHODS.items():
        for sender in Sender:
            credentials, metadata = servers.find_credentials(sender, method.roles), ROUTER_METADATA
            response = await servers.call(
                listener, credentials, path, method.request, () if sender in MEMBERS else metadata
            )
            if isinstance(response, bytes):
                response = classify_post(response) if path.endswith("StreamTransfers") else Decision.SERVED
            actual[path, sender], expected[path, sender] = response, expect(listener, method.senders, sender)
            if sender in LISTENERS[listener] and listener.split(maxsplit=1)[0] not in method.servers:
                expected[path, sender] = Decision.UNIMPLEMENTED
    if listener == "node grpc":  # One of several groups refers these reads to a router before it looks at any ledger.
        for name in ("GetTransferBalances", "GetChain", "GetPayment", "GetTransferHistory"):
            credentials, request = servers.find_credentials(Sender.OTHER_LEDGER), GRPC_METHODS[POSTING + name].request
            assert await servers.call(listener, credentials, POSTING + name, request) is Decision.SERVED  # No data.
            expected[POSTING + name, Sender.OTHER_LEDGER] = Decision.SERVED
    assert {key: value for key, value in actual.items() if value != expected[key]} == {}


@pytest.mark.parametrize("listener", [*GRPC_PORTS, *DIRECT_PORTS])
@pytest.mark.long
async def test_posts_on_short_and_general_paths_need_their_roles(servers: Servers, listener: str) -> None:
    cluster = servers.cluster
    # Each server has its short path for other transfers: a leader within its group, and a router between groups.
    payee = BOB if listener.startswith("node") else cluster.accounts(1, 9)[-1]
    await cluster.node.make_accounts(payee)
    for role, flags in ((Role.POST, NO_FLAGS), (Role.FORCE, Flag.FORCE), (Role.FORCE, Flag.LIMIT_EXEMPT)):
        for size, fields in ((1, {}), (1, {"shared": True}), (2, {"strict_order": True}), (20, {"shared": True})):
            for sender in Sender:
                expected, before = expect(listener, ROLE_HOLDERS, sender), await cluster.balance(payee)
                if listener in DIRECT_PORTS and sender is Sender.WITHOUT_ROLE and role is Role.POST:
                    expected = Decision.CLOSED
                message = build_stream_message(b"".join(pack(ALICE, payee, flags) for _ in range(size)), **fields)
                credentials = servers.find_credentials(sender, (role,))
                response = await servers.send(listener, credentials, POSTING + "StreamTransfers", message)
                case = (flags, size, fields, sender)
                assert (classify_post(response) if isinstance(response, bytes) else response) == expected, case
                assert await cluster.balance(payee) - before == (size if expected is Decision.SERVED else 0), case


@pytest.mark.parametrize(
    ("listener", "shares_connection"),
    [*((name, False) for name in (*GRPC_PORTS[1:], *DIRECT_PORTS)), *((name, True) for name in DIRECT_PORTS)],
)
@pytest.mark.long
async def test_each_read_of_a_frame_serves_only_its_senders(
    servers: Servers, listener: str, shares_connection: bool
) -> None:
    actual, expected = {}, {}
    for name in FRAME_METHODS:
        method = GRPC_METHODS[POSTING + name]
        frame = build_read_frame(POSTING + name, method.request)
        for sender in Sender:
            # A connection for posts needs the role `post`, which the caller without the role `admin` has.
            is_poster = shares_connection and sender is Sender.WITH_ROLE
            credentials = servers.find_credentials(*((Sender.WITHOUT_ROLE,) if is_poster else (sender, method.roles)))
            if shares_connection:
                response = await servers.send(listener, credentials, POSTING + "StreamTransfers", wrap_request(frame))
                response = response.removeprefix(SHARED_TAG) if isinstance(response, bytes) else response
            else:
                response = await servers.send(listener, credentials, STREAM_READS, frame)
            actual[name, sender] = classify_read(response) if isinstance(response, bytes) else response
            decision = expect(listener, method.senders, sender)
            if listener in DIRECT_PORTS and sender is Sender.WITHOUT_ROLE:
                decision = Decision.CLOSED
            elif listener == "node callers" and decision is not Decision.CLOSED:
                is_served = decision is Decision.SERVED and name not in DECLINED_BY_LEADERS
                decision = Decision.SERVED if is_served else Decision.DECLINED
            expected[name, sender] = decision
    assert {key: value for key, value in actual.items() if value != expected[key]} == {}


@pytest.mark.long
async def test_link_port_of_a_node_serves_each_method_only_to_members(servers: Servers) -> None:
    address, greeting = servers.find_address("node link"), frames.encode_greeting(CLUSTER_ID, 0)
    for number, name in enumerate(LINK_METHODS):
        body = frames.encode_request(1, number, 20_000, ((CALLER_KEY, "router/buckets"),), b"")[4:]
        for sender in Sender:
            files = servers.find_credentials(sender).files
            response = await asyncio.to_thread(exchange_frames, address, files, greeting, body, skip=1)
            assert isinstance(response, bytes) == (sender in LISTENERS["node link"] and name != "Retired"), (
                name,
                sender,
            )


@pytest.mark.parametrize("listener", ["node metrics", "router metrics"])
@pytest.mark.long
async def test_metrics_need_a_certificate_but_no_role(servers: Servers, listener: str) -> None:
    for sender in Sender:
        # For a request that any role allows, the caller without the role has no role at all.
        context = servers.find_credentials(sender, list(Role)).files.context
        response = await asyncio.to_thread(heard, servers.find_address(listener), SCRAPE, context)
        assert response.startswith(b"HTTP/1.1 200") == (sender in LISTENERS[listener]), sender


@pytest.mark.long
async def test_peer_port_accepts_only_the_replica_that_the_greeting_names(servers: Servers, tmp_path: Path) -> None:
    async def passes_authentication(files: Shown) -> bool:
        response = await asyncio.to_thread(heard, replica.peer, greeting, files.context)
        return bool(response) and b"was not issued for" not in response

    greeting, config = encode_frame(hello("b", cluster=CLUSTER_ID, group=0)), servers.cluster.config
    async with start_blank_replica(servers, tmp_path) as (replica, _):
        assert not await passes_authentication(shown_by(config, node_name(1, "a")))
        for sender in Sender:
            assert not await passes_authentication(servers.find_credentials(sender).files), sender
        assert await passes_authentication(shown_by(config, node_name(0, "b")))


async def test_node_without_settings_serves_callers_only_its_description(servers: Servers, tmp_path: Path) -> None:
    credentials = servers.find_credentials(Sender.OTHER_LEDGER).files.credentials
    async with start_blank_replica(servers, tmp_path) as (replica, _), channel_to(replica.grpc, credentials) as channel:
        assert await channel.unary_unary(DESCRIBE_CLUSTER)(b"", timeout=WAIT_S)
        for name in ("GetAccounts", "PostTransfers", "CreateAccounts"):
            with pytest.raises(grpc.aio.AioRpcError, match="does not know its callers' roles"):
                await channel.unary_unary(POSTING + name)(GRPC_METHODS[POSTING + name].request, timeout=WAIT_S)


@pytest.mark.parametrize("listener", [*GRPC_PORTS, *DIRECT_PORTS])
async def test_handlers_get_only_allowed_metadata_from_a_caller(
    servers: Servers, listener: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    received, serve_stream, serve_read = [], Streams.serve, ReadQueue.__call__

    def record(serve: Any, position: int) -> Any:
        def call(*arguments: Any) -> Any:
            received.append(arguments[position].invocation_metadata())
            return serve(*arguments)

        return call

    sender = Sender.TOKEN_WITHOUT_ROLE if listener == "router tokens" else Sender.WITHOUT_ROLE
    credentials, name = servers.find_credentials(sender), name_caller(sender, (Role.ADMIN,))
    allowed = [] if listener in DIRECT_PORTS else [TRACE, *credentials.metadata]
    caller = (CALLER_KEY, name if credentials.metadata else spiffe_uri(CLUSTER_ID, client_name(name)))
    monkeypatch.setattr(Streams, "serve", record(serve_stream, 1))
    message = build_stream_message(pack(ALICE, BOB))
    await servers.send(listener, credentials, POSTING + "StreamTransfers", message, (*ROUTER_METADATA, TRACE))
    assert [sorted(metadata) for metadata in received] == [sorted([*allowed, caller])]
    if listener == "node callers":  # Each read of a caller with only some ledgers is authenticated again.
        monkeypatch.setattr(ReadQueue, "__call__", record(serve_read, 2))
        frame = build_read_frame(POSTING + "GetAccounts", posting.GetAccountsRequest(ids=[ALICE]).SerializeToString())
        await servers.send(listener, servers.find_credentials(Sender.OTHER_LEDGER), STREAM_READS, frame)
        assert (*allowed, (CALLER_KEY, spiffe_uri(CLUSTER_ID, client_name("elsewhere")))) in received


async def test_handlers_get_all_metadata_from_a_member(servers: Servers) -> None:
    request, amounts = posting.PostTransfersRequest(packed=pack(ALICE, BOB)).SerializeToString(), []
    for sender in (Sender.MEMBER, Sender.WITH_ROLE):
        before, credentials = await servers.cluster.balance(BOB), servers.find_credentials(sender, (Role.POST,))
        outdated = (("postingengine-placement-epoch", "0"),)
        await servers.call("node grpc", credentials, POSTING + "PostTransfers", request, outdated)
        amounts.append(await servers.cluster.balance(BOB) - before)
    assert amounts == [0, 1], "only a member's outdated epoch stops the transfer"


@pytest.mark.parametrize("listener", ["node grpc", "router grpc"])
async def test_fault_of_one_transfer_does_not_skip_the_role_check_of_another(servers: Servers, listener: str) -> None:
    cluster, credentials = servers.cluster, servers.find_credentials(Sender.WITHOUT_ROLE, (Role.FORCE,))
    before = await cluster.balance(BOB)
    for faulty in (pack(HOT, cluster.accounts(1, 20)[-1]), bytes(128)):
        request = posting.PostTransfersRequest(packed=pack(ALICE, BOB, Flag.FORCE) + faulty).SerializeToString()
        for metadata in (ROUTER_METADATA, *((entry,) for entry in ROUTER_METADATA)):
            await servers.call(listener, credentials, POSTING + "PostTransfers", request, metadata)
    assert await cluster.balance(BOB) == before


@pytest.mark.parametrize("listener", ["node grpc", "router grpc"])
async def test_request_fields_give_no_access_to_another_ledger(servers: Servers, listener: str) -> None:
    async def call(rpc: str, request: Any) -> bytes:
        response = await servers.call(listener, credentials, POSTING + rpc, request.SerializeToString())
        assert isinstance(response, bytes), response
        return response

    async def read_account() -> Any:
        return (await cluster.node.posting.GetAccounts(posting.GetAccountsRequest(ids=[ALICE]))).accounts[0].state

    cluster, credentials = servers.cluster, servers.find_credentials(Sender.OTHER_LEDGER)
    before, first_id, second_id = await read_account(), identity(next(TRANSFER_NUMBERS)), next(TRANSFER_NUMBERS)
    update = AccountUpdate(id=first_id, account=ALICE, ledger=ELSEWHERE, name="taken", frozen=True)
    update.expected_version = before.version
    await call("UpdateAccounts", posting.UpdateAccountsRequest(updates=[update]))
    await call(
        "CreateAccounts", posting.CreateAccountsRequest(accounts=[Account(id=ALICE, ledger=ELSEWHERE, name="x")])
    )
    await call(
        "PostTransfers", posting.PostTransfersRequest(transfers=[transfer(second_id, ALICE, BOB, ledger=ELSEWHERE)])
    )
    assert await read_account() == before

    search = ListTransfersRequest(reference=REFERENCE, visible_ledgers=[HERE], in_place_of=[1])
    assert (await cluster.node.posting.ListTransfers(search)).transfers
    if listener == "router grpc":
        assert not ListTransfersResponse.FromString(await call("ListTransfers", search)).transfers
    else:
        async with channel_to(servers.find_address(listener), credentials.files.credentials) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="to a router"):
                await channel.unary_unary(POSTING + "ListTransfers")(search.SerializeToString(), timeout=WAIT_S)

    bucket = Account(id=cluster.accounts(0, 30)[-1], ledger=ELSEWHERE, flags=[ACCOUNT_FLAG_BUCKET])
    response = await call("CreateAccounts", posting.CreateAccountsRequest(accounts=[bucket]))
    fault = fault_from_status(posting.CreateAccountsResponse.FromString(response).results[0].fault)
    assert fault is not None
    assert fault.reason != Reason.ROLE_MISSING


@pytest.mark.parametrize("listener", ["node grpc", "router grpc"])
async def test_description_shows_the_grants_to_no_caller(servers: Servers, listener: str) -> None:
    credentials = servers.find_credentials(Sender.WITH_ROLE)
    response = await servers.call(listener, credentials, "/postingengine.v1.AdminService/DescribeCluster", b"")
    description = admin.DescribeClusterResponse.FromString(response)
    assert (description.cluster_id, description.roles) == (CLUSTER_ID, b"")
