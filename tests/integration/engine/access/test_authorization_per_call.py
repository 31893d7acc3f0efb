"""Tests that routers and nodes require the right role for each call, in the ledger that the call concerns."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID

import grpc
import pytest
import pytest_asyncio
from click.testing import CliRunner

from cli.main import posting_engine
from engine.access.authorization import ROLE_REQUIREMENTS
from engine.config import ClusterConfig, SecurityConfig
from engine.core.roles import NEEDING_APPROVAL, PER_LEDGER_ROLES, PER_OWNER_ROLES, Role
from engine.exit_codes import ExitCode
from engine.peer.v1 import peer_service_pb2
from engine.rpc.faults import Reason, fault_from_status
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.tls.certificates import client_name, router_name, spiffe_uri
from operations.common.connection import status_of
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import event_pb2, payment_pb2
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, RoleGrant
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.transfer_pb2 import TransferKind, TransferResult
from postingengine.v1.types_pb2 import Consistency
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, Node, channel_to, transfer
from tests.support.security.public_calls import (
    ALICE,
    BOB,
    CALLS,
    DOLLARS,
    ELSEWHERE,
    FOR_ANYBODY,
    FORCED,
    HERE,
    HOT,
    IN_PARTS,
    NEW,
    OF_THE_CLUSTER,
    PAYMENT,
    ROUTERS_ONLY,
)
from tests.support.security.roles import FOR_TOOLS, NODES_ONLY, served_at
from tests.support.security.secure_cluster import DAYS, secured, shown_by

WAIT_S = 20.0
NOBODY = "nobody"
AS_A_ROUTER = ((CALLER_KEY, spiffe_uri(CLUSTER_ID, router_name(0))),)
"""What routers say of whom they ask for: every call of these tests claims to be one's."""


def here(role: Role) -> str:
    return f"{role}-here"


def elsewhere(role: Role) -> str:
    return f"{role}-elsewhere"


def rpcs() -> set[str]:
    return {
        f"{service.name}/{method.name}"
        for file in (posting, admin, payment_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


def test_every_public_rpc_has_a_role_requirement_and_peer_rpcs_have_none() -> None:
    assert rpcs() == set(CALLS)
    assert {f"/postingengine.v1.{name}" for name in rpcs()} == set(ROLE_REQUIREMENTS)
    peers = peer_service_pb2.DESCRIPTOR.services_by_name["PeerService"]
    assert not any(f"/{peers.full_name}/{method.name}" in ROLE_REQUIREMENTS for method in peers.methods)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Running]:
    """A cluster that enforces roles: one caller for each, some that have theirs in another ledger, and one without."""
    folder: Path = tmp_path_factory.mktemp("cluster")
    config = secured(two_groups(folder), folder)
    assert isinstance(config.security, SecurityConfig)
    names = [*Role, *map(here, PER_LEDGER_ROLES), *map(elsewhere, PER_LEDGER_ROLES), NOBODY]
    issue_certificates(Path(config.security.folder), config.cluster_id, build_client_specs(map(str, names)), DAYS)
    held = [(str(role), role, 0) for role in Role] + [(here(role), role, HERE) for role in PER_LEDGER_ROLES]
    held += [(elsewhere(role), role, ELSEWHERE) for role in PER_LEDGER_ROLES]
    held += [(str(Role.FORCE), Role.POST, 0), (here(Role.FORCE), Role.POST, HERE)]
    grants = [
        RoleGrant(name=spiffe_uri(config.cluster_id, client_name(name)), role=role, ledger=ledger)
        for name, role, ledger in held
    ]
    async with running(config, shown_by(config, client_name("admin")).credentials) as served:
        assert served.accounts(0, 2) == [ALICE, BOB], "between groups, steps are logged behind the answer"
        await served.node.make_accounts(ALICE, BOB, HOT)
        await served.node.make_accounts(DOLLARS, ledger=ELSEWHERE)
        await served.node.post(transfer(99, ALICE, BOB))
        await served.node.admin.ChangeRoles(ChangeRolesRequest(grant=grants, policy="enforced"), timeout=WAIT_S)
        yield served


async def reason(config: ClusterConfig, address: str, who: str, call: str, request: Any) -> str:
    """Why a call fails at a server; empty if it does not."""
    path, data = call if call.startswith("/") else f"/postingengine.v1.{call}", request.SerializeToString()
    async with channel_to(address, shown_by(config, client_name(who)).credentials) as channel:
        try:
            if call.endswith("StreamTransfers"):
                stream = channel.stream_stream(path)(timeout=WAIT_S)
                await stream.initial_metadata()  # a denied one has ended by now: gRPC itself fails what it is sent
                if not stream.done():
                    await stream.write(data)
                fault = fault_from_status(posting.StreamTransfersResponse.FromString(await stream.read()).fault)
                return "" if fault is None else fault.reason
            if call.endswith(("Subscribe", "FollowEvents")):
                following = channel.unary_stream(path)(data, timeout=WAIT_S)
                await following.read()
                following.cancel()
                return ""
            await channel.unary_unary(path)(data, timeout=WAIT_S, metadata=AS_A_ROUTER)
        except grpc.aio.AioRpcError as error:
            fault = fault_from_status(status_of(error))
            return error.code().name if fault is None else fault.reason
    return ""


READS_OF_ALL_GROUPS = ("PostingService/GetChain", "PostingService/GetPayment", "PostingService/GetTransferHistory")


@pytest.mark.quick_cases(1)
@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("at", "call"),
    [("router", call) for call in sorted(set(CALLS) - NODES_ONLY)]
    + [("node", call) for call in sorted(set(CALLS) - ROUTERS_ONLY)],
)
async def test_each_rpc_requires_its_role_in_the_affected_ledger(cluster: Running, at: str, call: str) -> None:
    config = cluster.config
    address = config.routers[0].grpc if at == "router" else config.groups[0].replicas[0].grpc
    request, allowed = CALLS[call]
    allowed = allowed | {Role.FORCE} if Role.POST in allowed else allowed  # who forces must post, too
    served = {str(role) for role in allowed}
    if call not in OF_THE_CLUSTER:
        served |= {here(role) for role in allowed}
    if call in FOR_ANYBODY | IN_PARTS:
        served |= {elsewhere(role) for role in allowed}
    everybody = {NOBODY, *map(str, Role), *map(here, PER_LEDGER_ROLES), *map(elsewhere, PER_LEDGER_ROLES)}
    managers = {str(Role.MANAGE), here(Role.MANAGE), elsewhere(Role.MANAGE)}
    if at == "router" and Role.ACCOUNTS in allowed:  # `test_tenant_bounds` has the requests that this role allows.
        everybody -= managers - {elsewhere(Role.MANAGE)}
    proposing = [NEEDING_APPROVAL[role] for role in CALLS[call][1] & NEEDING_APPROVAL.keys()]
    # A post is denied before its batch is parsed, so the denial cannot depend on its ledgers.
    proposers = {*map(str, proposing), *map(here, proposing), *map(elsewhere, set(proposing) & {Role.PROPOSE_POST})}
    if call.startswith("PaymentService/"):  # The same holds for a request that names its ledger by a code.
        proposers |= set(map(elsewhere, proposing))
    before = await cluster.journal_rows()
    for who in everybody - served:
        # The ledger of a chain or a history is known only from the response, which a node of several groups withholds.
        is_withheld = at == "node" and call in READS_OF_ALL_GROUPS and who in map(elsewhere, allowed)
        is_withheld |= at == "node" and who in managers and not PER_OWNER_ROLES.isdisjoint(allowed)
        expected = Reason.ROUTER_REQUIRED if is_withheld else Reason.ROLE_MISSING
        expected = Reason.APPROVAL_REQUIRED if who in proposers else expected
        assert await reason(config, address, who, call, request) == expected, who
    assert await cluster.journal_rows() == before, "what is denied is not logged"
    for who in everybody & served:
        assert await reason(config, address, who, call, request) != Reason.ROLE_MISSING, who


@pytest.mark.asyncio(loop_scope="module")
async def test_single_ledger_reader_cannot_delete_a_shared_subscription(cluster: Running) -> None:
    address, actions = cluster.config.routers[0].grpc, event_pb2.SubscriptionAction

    async def ask(who: str, action: Any, *places: event_pb2.GroupPosition) -> bool:
        """Send a request for the subscription, and return whether a group stores a shared cursor afterwards."""
        request = event_pb2.KeepPlaceRequest(
            subscription="relay", instance=NEW, action=action, ledgers=[HERE], places=places
        )
        assert await reason(cluster.config, address, who, "PostingService/KeepPlace", request) == ""
        groups = (await cluster.node.admin.DescribeCluster(admin.DescribeClusterRequest())).groups
        return any(cursor.subscription == "relay" for group in groups for cursor in group.subscriptions)

    assert await ask(str(Role.READ), actions.SUBSCRIPTION_ACTION_LEAVE, event_pb2.GroupPosition())
    assert await ask(here(Role.READ), actions.SUBSCRIPTION_ACTION_FORGET)
    assert not await ask(str(Role.READ), actions.SUBSCRIPTION_ACTION_FORGET)


@pytest.mark.parametrize("kind", [posting.ListEntriesRequest, posting.GetBalanceAtRequest])
def test_authorization_lookup_for_a_stale_read_is_also_stale(kind: Any) -> None:
    stale = Consistency(stale=Consistency.Stale())
    need = ROLE_REQUIREMENTS[f"/postingengine.v1.PostingService/{kind.__name__.removesuffix('Request')}"]
    assert need.build_account_lookup is not None
    asked = need.build_account_lookup(kind(account=ALICE, consistency=stale).SerializeToString())
    assert posting.GetAccountsRequest.FromString(asked) == posting.GetAccountsRequest(ids=[ALICE], consistency=stale)


@pytest.mark.long
@pytest.mark.asyncio(loop_scope="module")
async def test_peer_rpcs_are_denied_to_clients_with_any_role(cluster: Running) -> None:
    """Whatever roles a caller has, and also where it says that it is a router."""
    before, refused = await cluster.journal_rows(), set()
    for address in (cluster.config.routers[0].grpc, cluster.config.groups[0].replicas[0].grpc):
        admin_of_all = shown_by(cluster.config, client_name(str(Role.ADMIN))).credentials
        for path in await asyncio.to_thread(served_at, address, admin_of_all):
            if path in ROLE_REQUIREMENTS or path.startswith(FOR_TOOLS):
                continue
            refused.add(path)
            for who in (NOBODY, *Role):
                assert await reason(cluster.config, address, who, path, PAYMENT) == Reason.NOT_A_MEMBER, path
    peers = peer_service_pb2.DESCRIPTOR.services_by_name["PeerService"]
    assert refused == {f"/{peers.full_name}/{method.name}" for method in peers.methods}
    assert await cluster.journal_rows() == before


@pytest.mark.asyncio(loop_scope="module")
async def test_single_ledger_auditor_sees_no_data_from_other_ledgers(cluster: Running) -> None:
    hold = transfer(98, ALICE, BOB, kind=TransferKind.TRANSFER_KIND_RESERVE, timeout_s=3600)
    grants = [RoleGrant(role="post"), RoleGrant(role="accounts")]
    await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=grants), timeout=WAIT_S)
    await cluster.node.post(hold)
    for who, ledgers, holds in (
        (str(Role.AUDIT), {1, 2}, 1),
        (here(Role.AUDIT), {1}, 1),
        (elsewhere(Role.AUDIT), {2}, 0),
    ):
        credentials = shown_by(cluster.config, client_name(who)).credentials
        async with channel_to(cluster.config.routers[0].grpc, credentials) as channel:
            stub = AdminServiceStub(channel)
            audited = await stub.Audit(admin.AuditRequest(), timeout=WAIT_S)
            assert {one.ledger for group in audited.groups for one in group.trial_balances} == ledgers
            assert len((await stub.ListOpen(admin.ListOpenRequest(groups=[0]), timeout=WAIT_S)).reservations) == holds


@pytest.mark.asyncio(loop_scope="module")
async def test_forced_transfer_requires_the_force_role(cluster: Running) -> None:
    for address in (cluster.config.routers[0].grpc, cluster.config.groups[0].replicas[0].grpc):
        told = [
            await reason(cluster.config, address, who, "PostingService/PostTransfers", FORCED)
            for who in (Role.POST, Role.FORCE)
        ]
        assert told == [Reason.ROLE_MISSING, ""]


@pytest.mark.asyncio(loop_scope="module")
async def test_caller_with_post_but_no_read_permission_gets_the_outcome_without_balances(cluster: Running) -> None:
    name = spiffe_uri(cluster.config.cluster_id, client_name(here(Role.POST)))
    request = posting.PostTransfersRequest(transfers=[transfer(202, ALICE, BOB, 3)], with_balances=True)

    async def post(address: str) -> TransferResult:
        async with channel_to(address, shown_by(cluster.config, client_name(here(Role.POST))).credentials) as channel:
            result: TransferResult = (await Node(address, channel).posting.PostTransfers(request)).results[0]
            return result

    router = cluster.config.routers[0].grpc
    for ledger in (ELSEWHERE, HERE):
        for address in (router, cluster.config.groups[0].replicas[0].grpc) if ledger == ELSEWHERE else (router,):
            result = await post(address)
            fault = fault_from_status(result.balances.fault)
            assert (result.moved.low, result.balances.HasField("debit_balance")) == (3, False)
            assert fault is not None
            assert fault.reason == Reason.ROLE_MISSING
        grant = [RoleGrant(name=name, role=Role.READ, ledger=ledger)]
        await cluster.node.admin.ChangeRoles(ChangeRolesRequest(grant=grant), timeout=WAIT_S)
        await cluster.router._directory.refresh()
    assert (await post(router)).balances.HasField("credit_balance")
    grants = [RoleGrant(name=name, role=Role.READ, ledger=ledger) for ledger in (HERE, ELSEWHERE)]
    await cluster.node.admin.ChangeRoles(ChangeRolesRequest(revoke=grants), timeout=WAIT_S)
    await cluster.router._directory.refresh()


async def asked(config: ClusterConfig, who: str, *words: str) -> Any:
    """Run a command as a caller."""
    shown = zip(("--ca", "--cert", "--key"), shown_by(config, client_name(who)), strict=True)
    options = [str(word) for pair in shown for word in pair]
    given = [*words, "--server", config.routers[0].grpc, "--deadline", str(WAIT_S), *options]
    return await asyncio.to_thread(CliRunner().invoke, posting_engine, given)


@pytest.mark.asyncio(loop_scope="module")
async def test_commands_need_minimal_roles_and_denials_suggest_the_narrowest_grant(cluster: Running) -> None:
    config, reads, posts = cluster.config, here(Role.READ), here(Role.POST)
    names = [str(UUID(bytes=one)) for one in (ALICE, BOB)]
    told = await asked(config, reads, "events", "--ledger", "EUR", "--json")
    assert (told.exit_code, '"kind": "POST"' in told.output) == (0, True), told.output + str(told.exception)
    denied = await asked(config, reads, "events")
    assert denied.exception.code is ExitCode.REFUSED and "check the cluster" not in str(denied.exception)
    posted = await asked(config, posts, "post", *names, "0.01", "--ledger", "EUR")
    assert "POSTED" in posted.output, str(posted.exception)
    denied = await asked(config, posts, "post", *names, "0.01")
    assert f"you may not read the account {names[0]}" in str(denied.exception)
    assert "name their ledger, such as --ledger EUR" in str(denied.exception)
    denied = await asked(config, posts, "accounts", "show", names[0])
    assert f"`posting-engine roles grant client/{posts} read --ledger LEDGER`" in str(denied.exception)
