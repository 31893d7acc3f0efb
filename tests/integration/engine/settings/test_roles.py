"""Tests that administrators grant roles through the log, and that the last administrator cannot be removed."""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.config import ClusterConfig, SecurityConfig
from engine.core.roles import Grant, Policy, Role, Roles, decode_roles
from engine.core.settings_change import SetRoles, encode_change
from engine.exit_codes import ExitCode
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest
from engine.rpc.faults import fault_from_status
from engine.rpc.tls.certificates import client_name, spiffe_uri
from engine.settings.ledgers import CHANGE_LEDGERS
from operations.common.connection import status_of
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.admin_service_pb2 import (
    ChangeRolesRequest,
    DescribeClusterRequest,
    DescribeClusterResponse,
    RoleGrant,
)
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import channel_to, running_node, write_cluster
from tests.support.manual.runbook import advised
from tests.support.security.secure_cluster import DAYS, secured, shown_by

WAIT_S = 20.0


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    found = secured(two_groups(tmp_path), tmp_path)
    assert isinstance(found.security, SecurityConfig)
    issue_certificates(
        Path(found.security.folder), found.cluster_id, build_client_specs(["alice", "bob", "operator"]), DAYS
    )
    return found


async def ask(config: ClusterConfig, who: str, **change: Any) -> str:
    """Why a caller may not change roles so; empty if it did."""
    credentials = shown_by(config, who if "/" in who else client_name(who)).credentials
    async with channel_to(config.routers[0].grpc, credentials) as channel:
        call = channel.unary_unary("/postingengine.v1.AdminService/ChangeRoles")
        try:
            await call(ChangeRolesRequest(**change).SerializeToString(), timeout=WAIT_S)
        except grpc.aio.AioRpcError as error:
            fault = fault_from_status(status_of(error))
            assert fault is not None
            return fault.message
    return ""


def role(config: ClusterConfig, name: str, what: str) -> RoleGrant:
    return RoleGrant(name=name and spiffe_uri(config.cluster_id, client_name(name)), role=what)


@pytest.mark.long
async def test_enforcing_roles_requires_an_admin_and_the_last_admin_cannot_be_removed(config: ClusterConfig) -> None:
    me, alice, bob = (role(config, name, "admin") for name in ("", "alice", "bob"))
    async with running(config, shown_by(config, client_name("alice")).credentials):
        assert "first make yourself the administrator" in await ask(config, "alice", policy="enforced")
        assert "first make yourself the administrator" in await ask(config, "alice", grant=[bob])
        assert await ask(config, "alice", grant=[me]) == ""
        assert "bob is not an administrator" in await ask(config, "bob", grant=[me])
        assert "you cannot revoke your own admin role" in await ask(config, "alice", revoke=[alice])
        assert await ask(config, "alice", grant=[bob], policy="enforced") == ""
        assert await ask(config, "bob", revoke=[alice]) == ""
        assert "lacks the role admin" in await ask(config, "alice", policy="off")
        assert await ask(config, "router/0", grant=[alice]) == "", "who has the machines can help"


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"policy": "strict"}, "there is no policy 'strict'; the policies are off, trial, enforced"),
        ({"grant": [RoleGrant(role="boss")]}, "there is no role 'boss'; the roles are read, post"),
        ({"grant": [RoleGrant(role="admin", ledger=1)]}, "the role admin is for the whole cluster"),
        ({"grant": [RoleGrant(role="read", name="a" * 256)]}, "a caller's name must have at most 255 bytes"),
    ],
)
async def test_invalid_role_change_is_rejected_with_the_reason(
    config: ClusterConfig, change: dict[str, Any], sentence: str
) -> None:
    async with running(config, shown_by(config, client_name("alice")).credentials):
        assert sentence in await ask(config, "alice", **change)


@pytest.mark.long
async def test_role_change_reaches_every_group_and_records_its_author(config: ClusterConfig) -> None:
    folder = write_cluster(config, Path(config.groups[0].replicas[0].folder).parent).parent

    async def command(*words: str) -> str:
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, ["roles", *words, "--folder", str(folder)])
        assert done.exit_code == ExitCode.OK, done.output
        return done.output

    async with running(config, shown_by(config, client_name("operator")).credentials):
        await command("grant", "me", "admin", "audit")
        await command("grant", "client/shop", "read", "post", "--ledger", "USD")
        await command("policy", "trial")
        await command("revoke", "client/shop", "read", "post", "--ledger", "2")
        told = json.loads(await command(*advised("RolesNotEnforced")[1:], "--json"))
        assert (told["policy"], told["roles"]) == ("trial", {"client/operator": "admin, audit"})
        assert [(one["of"], one["from"], one["to"]) for one in told["history"]] == [
            ("policy", None, "off"),
            ("client/operator", None, "admin, audit"),
            ("client/shop", None, "post in ledger 2, read in ledger 2"),
            ("policy", "off", "trial"),
            ("client/shop", "post in ledger 2, read in ledger 2", None),
        ]
        assert {one["by"] for one in told["history"]} == {"client/operator"}
        first, second = [await roles_at(config, one.replicas[0].grpc) for one in config.groups]
        assert (first, first.version) == (second, 4)


@pytest.mark.long
async def test_roles_commands_apply_exactly_the_requested_change_or_fail(config: ClusterConfig) -> None:
    folder = write_cluster(config, Path(config.groups[0].replicas[0].folder).parent).parent

    async def command(*words: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, posting_engine, ["roles", *words, "--folder", str(folder)])

    async with running(config, shown_by(config, client_name("operator")).credentials):
        await command("grant", "me", "admin", "audit")
        await command("grant", "client/shop", "post", "--ledger", "EUR", "--ledger", "USD")
        told = json.loads((await command("list", "--json")).output)
        assert told["roles"]["client/shop"] == "post in ledger 1, post in ledger 2"
        assert "nothing was revoked" in str((await command("revoke", "shop", "post")).exception)
        left = await command("revoke", "client/shop", "post")
        assert "still has the role post, granted in ledger 1" in str(left.exception)
        done = await command("revoke", "client/shop", "post", "--ledger", "EUR", "--ledger", "USD")
        assert (await command("revoke", "client/shop", "post")).exit_code == ExitCode.OK, "a repetition succeeds"
        assert done.exit_code == ExitCode.OK
        assert "name a caller" in str((await command("grant", "", "post")).exception)


async def test_roles_and_ledgers_can_be_changed_without_a_router(config: ClusterConfig) -> None:
    """The commands ask a node then: only nodes and routers change another group's log."""
    folder = write_cluster(config, Path(config.groups[0].replicas[0].folder).parent).parent
    credentials = shown_by(config, client_name("operator")).credentials
    async with AsyncExitStack() as nodes:
        for group in range(2):
            await nodes.enter_async_context(running_node(config, group=group, credentials=credentials))
        for words in (["roles", "grant", "me", "admin"], ["ledgers", "add", "GBP:2"]):
            done = await asyncio.to_thread(CliRunner().invoke, posting_engine, [*words, "--folder", str(folder)])
            assert done.exit_code == ExitCode.OK, (done.output, done.exception)
            assert "in every group" in done.output
        first, second = [await roles_at(config, one.replicas[0].grpc) for one in config.groups]
        assert first == second != Roles()


@pytest.mark.long
async def test_describe_reports_a_group_that_missed_a_role_change_until_it_is_fixed(config: ClusterConfig) -> None:
    name = spiffe_uri(config.cluster_id, client_name("alice"))
    roles = Roles(1, Policy.OFF, (Grant(name, Role.ADMIN),))
    request = ChangeLedgersRequest(cluster_id=config.cluster_id, group=0, change=encode_change(SetRoles(roles)))
    async with running(config, shown_by(config, client_name("alice")).credentials) as cluster:
        asked = DescribeClusterRequest()
        assert not (await cluster.node.admin.DescribeCluster(asked, timeout=WAIT_S)).differences
        until_s = asyncio.get_running_loop().time() + WAIT_S
        await cluster.router._directory.client(0).call(CHANGE_LEDGERS, request.SerializeToString(), until_s)
        (told,) = (await cluster.node.admin.DescribeCluster(asked, timeout=WAIT_S)).differences
        assert told == "group 1 has older roles than the other groups: repeat `posting-engine roles policy off`"
        assert await ask(config, "alice", policy="off") == ""
        assert not (await cluster.node.admin.DescribeCluster(asked, timeout=WAIT_S)).differences


async def roles_at(config: ClusterConfig, address: str) -> Roles:
    """What a node tells a router of its roles."""
    async with channel_to(address, shown_by(config, "router/0").credentials) as channel:
        describe = channel.unary_unary("/postingengine.v1.AdminService/DescribeCluster")
        return decode_roles(DescribeClusterResponse.FromString(await describe(b"", timeout=WAIT_S)).roles)


@pytest.mark.long
async def test_plaintext_cluster_rejects_role_changes(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        with pytest.raises(grpc.aio.AioRpcError, match="this port does not authenticate them: first secure"):
            await cluster.node.admin.ChangeRoles(ChangeRolesRequest(policy="enforced"), timeout=WAIT_S)
