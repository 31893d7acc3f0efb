"""Tests that each port accepts both TLS and plaintext during the switch to TLS, and that this state is reported."""

from pathlib import Path

import grpc
import msgspec
import pytest

from engine.config import PlainTextMode, RouterConfig, SecurityConfig
from engine.rpc.tls.certificates import unprotected_port_warnings
from postingengine.v1.admin_service_pb2 import AddLedgerRequest, ChangeRolesRequest, ReadSettingsRequest, RoleGrant
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import ListLedgersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import Node, channel_to
from tests.support.security.secure_cluster import secured, shop

WAIT_S = 20.0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("plain", [PlainTextMode.PREFERRED, PlainTextMode.ACCEPTED])
async def test_every_port_serves_tls_and_plaintext_during_the_switch_to_tls(
    tmp_path: Path, plain: PlainTextMode
) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    assert isinstance(config.security, SecurityConfig)
    config = msgspec.structs.replace(config, security=msgspec.structs.replace(config.security, plain=plain))
    async with running(config) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        assert await cluster.post(cluster.pay(here, there, 7)) == [Outcome.OUTCOME_POSTED]
        for address in (config.routers[0].grpc, config.groups[0].replicas[0].grpc):
            for credentials in (None, shop(config).credentials):
                async with channel_to(address, credentials) as channel:
                    stub = PostingServiceStub(channel)
                    assert (await stub.ListLedgers(ListLedgersRequest(), timeout=WAIT_S)).ledgers
        await cluster.node.admin.AddLedger(AddLedgerRequest(code="GBP", scale=2), timeout=WAIT_S)
        history = (await cluster.node.admin.ReadSettings(ReadSettingsRequest(), timeout=WAIT_S)).history
        assert "ipv4:127.0.0.1:" in history[-1].changed_by, "the log keeps where callers in plain text are"
        with pytest.raises(grpc.aio.AioRpcError, match="this port does not authenticate them"):
            change = ChangeRolesRequest(grant=[RoleGrant(role="admin")])
            await cluster.node.admin.ChangeRoles(change, timeout=WAIT_S)
        for address in (config.routers[0].grpc, config.groups[0].replicas[0].grpc):
            async with channel_to(address, shop(config).credentials) as channel:
                with pytest.raises(grpc.aio.AioRpcError, match="plain text would bypass the roles"):
                    await Node(address, channel).admin.ChangeRoles(
                        ChangeRolesRequest(policy="enforced"), timeout=WAIT_S
                    )


def test_warning_is_shown_while_a_tls_cluster_still_accepts_plaintext(tmp_path: Path) -> None:
    reached = msgspec.structs.replace(two_groups(tmp_path), routers=(RouterConfig(grpc="192.0.2.1:7000"),))
    for plain, said in ((PlainTextMode.ACCEPTED, ["remove `plain` from `security`"]), (PlainTextMode.REFUSED, [])):
        config = msgspec.structs.replace(reached, security=SecurityConfig(plain=plain))
        assert [one in told for one, told in zip(said, unprotected_port_warnings(config), strict=True)] == [True] * len(
            said
        )
