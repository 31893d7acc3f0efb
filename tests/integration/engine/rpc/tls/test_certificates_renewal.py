"""Tests replacing certificates and their authority while a cluster serves requests."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import grpc
import pytest

from engine.config import ClusterConfig
from engine.rpc.tls.certificates import AUTHORITY_FILE, Security, load_security, node_name
from operations.local_cluster.certificates import (
    AUTHORITY_KEY,
    build_client_specs,
    build_process_specs,
    issue_certificates,
)
from postingengine import AsyncClient
from postingengine.v1.outcome_pb2 import Outcome
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import channel_to
from tests.support.security.secure_calls import heard, ports_of
from tests.support.security.secure_cluster import DAYS, Shown, secured, shop

WAIT_S = 20.0


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return secured(two_groups(tmp_path), tmp_path)


class Load:
    """Posts one unit after the other by a client that was told where its files are; whatever fails ends the test."""

    def __init__(self, config: ClusterConfig, debit: bytes, credit: bytes) -> None:
        ca, cert, key = shop(config)
        self._client = AsyncClient(config.routers[0].grpc, ca=ca, cert=cert, key=key)
        self._accounts, self._ends, self.posted = (debit, credit), False, 0
        self._posting = asyncio.create_task(self._post())

    async def _post(self) -> None:
        while not self._ends:
            result = await self._client.post(*self._accounts, 1, ledger=1)
            assert result.posted
            self.posted += 1

    async def go_on(self) -> None:
        """Return after some more posts."""
        wanted = self.posted + 20
        async with asyncio.timeout(WAIT_S):
            while self.posted < wanted and not self._posting.done():
                await asyncio.sleep(0.01)

    async def end(self) -> None:
        self._ends = True
        await self._posting
        await self._client.close()


@pytest.mark.long
async def test_certificate_authority_is_rotated_while_the_cluster_serves(
    config: ClusterConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.rpc.tls.certificates.RELOAD_INTERVAL_S", 0.05)
    reads: list[str] = []
    read = Security._load_credentials
    monkeypatch.setattr(Security, "_load_credentials", lambda one: (reads.append(one.name), read(one))[1])
    folder = shop(config).ca.parent
    before = Path(shutil.copytree(folder, tmp_path / "before"))
    old = Shown(*(before / path.name for path in shop(config) if path is not None))
    wanted = [*build_process_specs(config), *build_client_specs(["shop"])]
    async with running(config, old.credentials) as cluster:
        (here,), (there,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(here, there)
        load = Load(config, here, there)
        # Trust both authorities, then show what the new one signed, then forget the old one.
        new = tmp_path / "new"
        issue_certificates(new, config.cluster_id, wanted, DAYS)
        both = (before / AUTHORITY_FILE).read_bytes() + (new / AUTHORITY_FILE).read_bytes()
        for step in ("both", "exchanged", "new"):
            reads.clear()
            if step == "exchanged":
                for path in new.iterdir():
                    if path.name not in (AUTHORITY_FILE, AUTHORITY_KEY):
                        path.replace(folder / path.name)
            else:
                (folder / AUTHORITY_FILE).write_bytes(both if step == "both" else (new / AUTHORITY_FILE).read_bytes())
            async with asyncio.timeout(WAIT_S):
                while len(set(reads)) < 3:  # two nodes and a router
                    await asyncio.sleep(0.02)
            async with channel_to(config.routers[0].grpc, shop(config).credentials) as channel:
                await channel.unary_unary("/postingengine.v1.PostingService/ListLedgers")(b"", timeout=WAIT_S)
            assert await cluster.post(cluster.pay(here, there)) == [Outcome.OUTCOME_POSTED], step
            await load.go_on()
        await load.end()
        for name, (address, says, _) in ports_of(config).items():
            assert await asyncio.to_thread(heard, address, says, old.context) == b"", name


def test_invalid_replacement_certificate_is_not_loaded(config: ClusterConfig, caplog: pytest.LogCaptureFixture) -> None:
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    expires_s = security.expires_s
    cert = shop(config).ca.parent / "node-0-a.pem"
    cert.write_text("half a fil")
    security.reload_if_changed()
    assert "the changed certificate is not used" in caplog.text
    assert security.expires_s == expires_s
    issue_certificates(cert.parent, config.cluster_id, build_process_specs(config), DAYS + 5, renew=True)
    security.reload_if_changed()
    assert security.expires_s > expires_s


def test_renewed_certificate_is_handed_to_grpc_only_once(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Given the same again at each handshake, it frees what others still use, and many at a time end the process."""
    asked: list[Any] = []
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _, newest, __: asked.append(newest))
    security = load_security(config, node_name(0, "a"))
    assert security is not None
    security.token_credentials()
    assert [newest() for newest in asked] == [None, None]
    issue_certificates(shop(config).ca.parent, config.cluster_id, build_process_specs(config), DAYS + 5, renew=True)
    security.reload_if_changed()
    assert all(newest() is not None for newest in asked)
    assert [newest() for newest in asked] == [None, None]
