"""Tests that revoking a certificate blocks new connections and closes existing connections."""

import asyncio
import os
import shutil
import time
from contextlib import aclosing
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from engine.config import ClusterConfig, SecurityConfig
from engine.exit_codes import EngineStopped
from engine.rpc.faults import Reason, fault_from_status
from engine.rpc.tls.certificates import (
    AUTHORITY_FILE,
    REVOKED_FILE,
    OutdatedCrlError,
    Security,
    client_name,
    load_security,
    node_name,
)
from operations.common.connection import status_of
from operations.local_cluster.certificates import (
    AUTHORITY_KEY,
    build_client_specs,
    build_process_specs,
    issue_certificates,
    revoke,
)
from postingengine import AsyncClient, EventKind, NotAllowed
from postingengine.v1.event_pb2 import SubscribeRequest
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import channel_to
from tests.support.security.expiry_clock import ExpiryClock
from tests.support.security.secure_calls import heard, ports_of
from tests.support.security.secure_cluster import DAYS, Shown, secured, shop, shown_by

WAIT_S = 60.0
BRIEF_DAYS = 1
"""Shorter than the certificates of the cluster's own processes."""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterConfig:
    monkeypatch.setattr("engine.rpc.tls.certificates.RELOAD_INTERVAL_S", 0.05)
    monkeypatch.setattr("engine.access.callers.STREAM_RECHECK_INTERVAL_S", 0.05)
    found = secured(two_groups(tmp_path), tmp_path)
    issue_certificates(folder_of(found), found.cluster_id, build_client_specs(["other"]), DAYS)
    return found


def folder_of(config: ClusterConfig) -> Path:
    assert isinstance(config.security, SecurityConfig)
    return Path(config.security.folder)


def copied(shown: Shown) -> Shown:
    """What a thief has: revoking sets the original aside."""
    cert = shown.ca.with_name("stolen.pem")
    assert shown.cert is not None
    cert.write_bytes(shown.cert.read_bytes())
    return shown._replace(cert=cert)


async def failure(channel: grpc.aio.Channel) -> str:
    """Why a caller is not served; empty if it is."""
    try:
        await channel.unary_unary("/postingengine.v1.PostingService/ListLedgers")(b"", timeout=WAIT_S)
    except grpc.aio.AioRpcError as error:
        fault = fault_from_status(status_of(error))
        return error.code().name if fault is None else fault.reason
    return ""


@pytest.mark.long
async def test_revoked_certificate_is_rejected_on_new_and_existing_connections(config: ClusterConfig) -> None:
    stolen, other = copied(shop(config)), shown_by(config, client_name("other"))
    async with running(config, other.credentials) as cluster:
        async with channel_to(cluster.node.address, stolen.credentials) as channel:
            assert await failure(channel) == ""
            follow = channel.unary_stream("/postingengine.v1.PostingService/Subscribe")
            following = follow(SubscribeRequest().SerializeToString())
            await following.read()
            revoke(folder_of(config), config.cluster_id, [client_name("shop")])
            with pytest.raises(grpc.aio.AioRpcError, match="your certificate was revoked") as ended:
                async with asyncio.timeout(WAIT_S):
                    while True:
                        await following.read()
            assert ended.value.code() is grpc.StatusCode.UNAUTHENTICATED
            assert await failure(channel) == Reason.CERTIFICATE_REVOKED
            assert await failure(cluster.node.channel) == ""
        for name, (address, says, caller) in ports_of(config).items():
            if caller == client_name("shop") and "metrics" in name:
                async with asyncio.timeout(WAIT_S):  # Each process reloads the revocation list on its own timer.
                    while await asyncio.to_thread(heard, address, says, stolen.context):
                        await asyncio.sleep(0.02)
                assert await asyncio.to_thread(heard, address, says, other.context), name


@pytest.mark.long
async def test_running_client_recovers_after_its_revoked_certificate_is_reissued(config: ClusterConfig) -> None:
    ca, cert, key = shop(config)
    async with (
        running(config, shown_by(config, client_name("other")).credentials),
        AsyncClient(config.routers[0].grpc, ca=ca, cert=cert, key=key) as client,
    ):
        assert await client.ledgers()
        revoke(folder_of(config), config.cluster_id, [client_name("shop")])
        async with asyncio.timeout(WAIT_S):
            with pytest.raises(NotAllowed, match="your certificate was revoked"):
                while True:
                    await client.ledgers()
            issue_certificates(folder_of(config), config.cluster_id, build_client_specs(["shop"]), DAYS)
            assert all(await asyncio.gather(*(client.ledgers() for _ in range(5))))


@pytest.mark.long
async def test_event_stream_survives_revocation_if_the_client_has_a_new_certificate(config: ClusterConfig) -> None:
    ca, cert, key = shop(config)
    assert cert is not None
    async with (
        running(config, shown_by(config, client_name("other")).credentials) as cluster,
        AsyncClient(config.routers[0].grpc, ca=ca, cert=cert, key=key) as client,
        aclosing(client.events(0, kinds=[EventKind.CREATE_ACCOUNT])) as events,
    ):
        first, second = cluster.accounts(0, 2)
        await cluster.node.make_accounts(first)
        assert (await anext(events)).id == first
        shutil.copy(cert, cert.with_name("client-before.pem"))
        issue_certificates(folder_of(config), config.cluster_id, build_client_specs(["shop"]), DAYS, renew=True)
        revoke(folder_of(config), config.cluster_id, [client_name("before")])
        coming, asked = asyncio.create_task(anext(events)), client._get_loop_state().endpoints.current
        async with asyncio.timeout(WAIT_S):
            while not (asked.version or coming.done()):  # it shows the new one
                await asyncio.sleep(0.01)
        await cluster.node.make_accounts(second)
        assert (await coming).id == second


@pytest.mark.long
async def test_certificate_expiry_ends_open_streams_and_rejects_further_calls(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = ExpiryClock(monkeypatch)
    issue_certificates(folder_of(config), config.cluster_id, build_client_specs(["brief"]), BRIEF_DAYS)
    brief = shown_by(config, client_name("brief"))
    async with (
        running(config, shown_by(config, client_name("other")).credentials) as cluster,
        channel_to(cluster.node.address, brief.credentials) as channel,
    ):
        assert await failure(channel) == ""
        follow = channel.unary_stream("/postingengine.v1.PostingService/Subscribe")
        following = follow(SubscribeRequest().SerializeToString())
        await following.read()
        clock.advance(timedelta(days=BRIEF_DAYS, hours=1).total_seconds())
        with pytest.raises(grpc.aio.AioRpcError, match="your certificate has expired"):
            async with asyncio.timeout(WAIT_S):
                while True:
                    await following.read()
        assert await failure(channel) == Reason.CERTIFICATE_EXPIRED


@pytest.mark.long
async def test_revoked_router_loses_its_binary_transport_connections(
    config: ClusterConfig, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(config, shown_by(config, client_name("other")).credentials) as cluster:
        here, there = cluster.accounts(0, 2)
        await cluster.node.make_accounts(here, there)

        async def posts(within_s: float) -> bool:
            try:
                await cluster.node.post(cluster.pay(here, there), timeout=within_s)
            except grpc.aio.AioRpcError:
                return False
            return True

        assert await posts(WAIT_S)
        assert cluster.router._directory.client(0)._links._links, "posts go by links"
        revoke(folder_of(config), config.cluster_id, ["router/0"])
        async with asyncio.timeout(WAIT_S):
            # Wait for the log line first, because a post that is merely slow also misses a short deadline.
            while "certificate was revoked after it connected" not in caplog.text:
                await posts(1.0)
                await asyncio.sleep(0.02)
            while await posts(1.0):
                await asyncio.sleep(0.02)


@pytest.mark.long
def test_revocation_list_of_the_previous_ca_is_ignored_with_a_warning(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """So no process stays down after an exchange of authorities."""
    revoke(folder_of(config), config.cluster_id, [client_name("shop")])
    for name in (AUTHORITY_FILE, AUTHORITY_KEY):
        (folder_of(config) / name).unlink()
    monkeypatch.setattr("operations.local_cluster.certificates.CLOCK_SKEW_ALLOWANCE", -timedelta(seconds=1))
    issue_certificates(folder_of(config), config.cluster_id, build_process_specs(config), DAYS, renew=True)
    time.sleep(1.1)  # until it is valid
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    assert not security.revoked
    assert "remove the revocation list" in caplog.text


def test_revocation_outlasts_a_deleted_or_older_list(config: ClusterConfig) -> None:
    path = revoke(folder_of(config), config.cluster_id, [client_name("shop")])
    older_list = path.read_bytes()
    revoke(folder_of(config), config.cluster_id, [client_name("other")])
    security = load_security(config, node_name(0, "a"))
    for damage in (path.unlink, lambda: path.write_bytes(older_list)):
        damage()
        security.reload_if_changed()
        assert len(security.revoked) == 2


def test_revocation_list_from_a_foreign_ca_is_rejected(config: ClusterConfig, tmp_path: Path) -> None:
    other = secured(two_groups(tmp_path / "other"), tmp_path / "other")
    listed = revoke(folder_of(other), other.cluster_id, [client_name("shop")])
    (folder_of(config) / REVOKED_FILE).write_bytes(listed.read_bytes())
    with pytest.raises(EngineStopped, match="is not signed by a trusted CA"):
        load_security(config, node_name(0, "a"))
    (folder_of(config) / REVOKED_FILE).write_text("half a li")
    with pytest.raises(EngineStopped, match="is not a certificate revocation list"):
        load_security(config, node_name(0, "a"))
    with pytest.raises(EngineStopped, match="cannot be read"):
        Security(config.cluster_id, folder_of(config), node_name(0, "a"), tmp_path / "nowhere.pem")


def test_revoked_certificates_stay_revoked_after_their_ca_is_removed(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    revoke(folder_of(config), config.cluster_id, [client_name("shop")])
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    named = security.revoked

    def by_nobody_known(*_: object) -> frozenset[int]:
        raise OutdatedCrlError("the list is signed by nobody who is trusted")

    monkeypatch.setattr("engine.rpc.tls.certificates.read_revoked", by_nobody_known)
    os.utime(folder_of(config) / AUTHORITY_FILE)
    security.reload_if_changed()
    assert "are no longer trusted" in caplog.text
    assert security.revoked == named
