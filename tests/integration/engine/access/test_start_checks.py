"""Tests that a cluster admits no stranger by default: its addresses, its first roles, and a restart without TLS."""

import asyncio
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
from msgspec.structs import replace

from engine.access.start_checks import PUBLISHED_CLUSTER_IDS, find_start_problems
from engine.config import (
    DESPITE_ROLES,
    OPERATOR,
    ClusterConfig,
    PlainTextMode,
    RouterConfig,
    SecurityConfig,
    load_config,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import client_name
from operations.common.cluster_file import append_plain_consent, append_security_section
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest, ReadSettingsRequest, RoleGrant
from postingengine.v1.posting_service_pb2 import ListLedgersRequest
from tests.support.clusters.running_cluster import routing
from tests.support.clusters.running_node import Node, channel_to, cluster, identity, running_node, write_cluster
from tests.support.paths import ROOT
from tests.support.ports import free_address
from tests.support.processes.cluster import run
from tests.support.security.secure_cluster import DAYS, secured, shop, shown_by
from tests.support.security.tokens import token, write_keys

WAIT_S = 60.0


def build_configs(folder: Path, cluster_id: str = "c" * 32) -> tuple[ClusterConfig, ClusterConfig]:
    """Return the files of one new cluster, without and with TLS."""
    plain = replace(cluster(folder), cluster_id=cluster_id, routers=(RouterConfig(grpc=free_address()),))
    secure = secured(replace(plain, routers=(replace(plain.routers[0], tokens=free_address()),)), folder)
    issue_certificates(folder / "certificates", cluster_id, build_client_specs([OPERATOR]), DAYS)
    write_keys(folder / "certificates")
    return plain, secure


def get_operator(config: ClusterConfig) -> grpc.ChannelCredentials:
    return shown_by(config, client_name(OPERATOR)).credentials


async def serve_briefly(config: ClusterConfig, credentials: grpc.ChannelCredentials | None = None) -> None:
    async with running_node(config, credentials=credentials) as node:
        await node.make_accounts(identity(1))


@pytest.mark.parametrize("key", ["peer", "grpc", "link", "callers", "metrics"])
@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.1", "ledger.example"])
def test_network_address_needs_tls_or_the_explicit_line(tmp_path: Path, key: str, host: str) -> None:
    local = cluster(tmp_path)
    (group,) = local.groups
    config = replace(local, groups=(replace(group, replicas=(replace(group.replicas[0], **{key: f"{host}:7"}),)),))
    for refused in (config, replace(config, insecure=False)):
        (problem,) = find_start_problems(refused)
        assert problem.startswith(f"{host}:7 is not a loopback address") and "`insecure: true`" in problem
    for allowed in (local, replace(config, insecure=True), replace(config, security=SecurityConfig())):
        assert not list(find_start_problems(allowed))


@pytest.mark.parametrize("command", [("node", "--replica", "a"), ("router",), ("up", "--folder", "{}")])
def test_every_command_refuses_a_network_address_before_it_listens(tmp_path: Path, command: tuple[str, ...]) -> None:
    # No machine has this documentation address, so a missing check could not open a port either.
    path = write_cluster(replace(cluster(tmp_path), routers=(RouterConfig(free_address(), "192.0.2.1:7"),)), tmp_path)
    result = run(*(word.format(tmp_path) for word in command), "--config", str(path))
    assert (result.returncode, "`insecure: true`" in result.stderr) == (ExitCode.CONFIG_INVALID, True)


def test_turning_on_tls_removes_the_consent_to_plain_text(tmp_path: Path) -> None:
    path = write_cluster(replace(cluster(tmp_path), insecure=True), tmp_path)
    path.write_text(text := append_plain_consent(append_plain_consent(path.read_text())))
    assert load_config(path).insecure == DESPITE_ROLES
    path.write_text(append_plain_consent(append_security_section(text)))
    assert not load_config(path).insecure
    path.write_text(text + "security: {}\n")
    with pytest.raises(EngineStopped, match="`insecure` contradicts `security`"):
        load_config(path)


@pytest.mark.parametrize("began_open", [False, True])
async def test_new_secure_cluster_enforces_roles_and_never_restarts_open(tmp_path: Path, began_open: bool) -> None:
    plain, secure = build_configs(tmp_path)
    if began_open:
        await serve_briefly(plain)
    async with running_node(secure, credentials=get_operator(secure)) as node, routing(secure, get_operator(secure)):
        for address in (node.address, secure.routers[0].grpc):
            async with channel_to(address, shop(secure).credentials) as channel:
                with pytest.raises(grpc.aio.AioRpcError, match="client/shop lacks the role accounts"):
                    await Node(address, channel).make_accounts(identity(2))
        async with asyncio.timeout(WAIT_S):
            while "enforced" not in str(await node.admin.ReadSettings(ReadSettingsRequest())):
                await asyncio.sleep(0.02)
    half_open = replace(secure, security=replace(secure.security, plain=PlainTextMode.ACCEPTED))
    for config in (plain, replace(plain, insecure=True), half_open):
        result = run("node", "--config", str(write_cluster(config, tmp_path)), "--replica", "a", timeout_s=WAIT_S)
        assert (result.returncode, "this cluster enforces roles" in result.stderr) == (ExitCode.CONFIG_INVALID, True)
    await serve_briefly(replace(plain, insecure=DESPITE_ROLES))


@pytest.mark.long
async def test_replica_without_tls_stops_if_it_learns_of_enforced_roles_after_its_start(tmp_path: Path) -> None:
    plain, secure = build_configs(tmp_path)
    await serve_briefly(secure, get_operator(secure))
    # The check at startup is disabled, as if the store had not saved the roles.
    program = (
        "import runpy, engine.service.node as node; node._compare_settings = lambda *_: None; "
        "runpy.run_module('cli', run_name='__main__')"
    )
    arguments = ["node", "--config", str(write_cluster(plain, tmp_path)), "--replica", "a"]
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", program, *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert (result.returncode, "this cluster enforces roles" in result.stderr) == (ExitCode.CONFIG_INVALID, True)


async def test_published_id_cannot_begin_a_secure_cluster_but_stays_with_an_existing_one(tmp_path: Path) -> None:
    assert {load_config(ROOT / name).cluster_id for name in ("cluster.yml", "deploy/compose/cluster.yml")} == set(
        PUBLISHED_CLUSTER_IDS
    )
    plain, secure = build_configs(tmp_path, min(PUBLISHED_CLUSTER_IDS))
    for command in (("up", "--folder", str(tmp_path)), ("node", "--replica", "a")):
        result = run(*command, "--config", str(write_cluster(secure, tmp_path)), timeout_s=WAIT_S)
        assert (result.returncode, "cannot begin with the cluster_id" in result.stderr) == (
            ExitCode.CONFIG_INVALID,
            True,
        )
    plain, secure = build_configs(tmp_path / "existing", secure.cluster_id)
    await serve_briefly(plain)
    await serve_briefly(secure, get_operator(secure))


async def test_grant_applies_to_a_large_token_with_any_subject_until_it_is_revoked(tmp_path: Path) -> None:
    _, config = build_configs(tmp_path)
    subjects = ["repo:acme/pay:ref:refs/heads/main", "Zoë 100%", "urn:acme/pay", "https://idp.example/a b", "a|b,c"]
    grants = [RoleGrant(name=subject, role="read") for subject in subjects]
    anonymous = shop(config)._replace(cert=None, key=None).credentials
    async with (
        running_node(config, credentials=get_operator(config)),
        routing(config, get_operator(config)) as running,
        channel_to(str(config.routers[0].tokens), anonymous) as channel,
    ):
        granted = await running.node.admin.ChangeRoles(ChangeRolesRequest(grant=grants), timeout=WAIT_S)
        await running.router._directory.refresh()
        for subject in subjects * 4:
            large_token = token(sub=subject, aud=config.cluster_id, groups="g" * 11_900)
            assert 16_000 < len(large_token) <= 16 << 10
            metadata = [("authorization", f"Bearer {large_token}")]
            assert await Node("", channel).posting.ListLedgers(ListLedgersRequest(), timeout=WAIT_S, metadata=metadata)
        listed = await running.node.admin.ChangeRoles(ChangeRolesRequest(grant=granted.grants), timeout=WAIT_S)
        assert listed.grants == granted.grants, "a name that is already encoded means the same caller"
        revoked = await running.node.admin.ChangeRoles(ChangeRolesRequest(revoke=grants), timeout=WAIT_S)
        assert {grant.name.rpartition("/")[2] for grant in revoked.grants} == {OPERATOR}
