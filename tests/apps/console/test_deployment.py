"""Tests the console with real neighbors: a proxy that adds tokens, a disk that is full, and an S3-compatible server."""

import asyncio
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from engine.config import SecurityConfig
from engine.rpc.tls.certificates import client_name
from engine.storage.archive.paths import parse_archive_path
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine import Account, Client, Fault
from tests.support.apps.console_server import ANSWER_S_MAX, LOOK_S, Served, console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.ports import LOOPBACK, free_address, free_port
from tests.support.processes import forked_servers
from tests.support.processes.cluster import START_S_MAX, Cluster
from tests.support.security.secure_cluster import DAYS, secured, shown_by
from tests.support.security.tokens import token, write_keys
from tests.support.servers.s3_server import BUCKET, CREDENTIALS, s3_server

pytestmark = pytest.mark.long

PROXY_CONFIG = """
defaults
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
listen console
    bind {host}:{port}
    http-request set-path %[path,regsub(^/console,)]
    http-request set-header Authorization "Bearer %[req.cook(session)]" if {{ req.cook(session) -m found }}
    server console {host}:{console_port} ssl verify required ca-file {authority}
"""
DISK_BYTES = 512 << 20
SPARE_BYTES = 32 << 20


@pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed: `make debian` installs it")
async def test_visitor_signs_in_through_a_proxy_that_turns_a_cookie_into_a_token(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs(GRANTED), DAYS)
    write_keys(Path(config.security.folder))
    operator, euros, dollars = shown_by(config, client_name(OPERATOR)), identity(1), identity(2)
    async with running(config, operator.credentials) as cluster:
        await cluster.node.make_accounts(euros, name="Wallet")
        await cluster.node.make_accounts(dollars, ledger=2)
        await grant_roles(cluster)
        async with console(tmp_path) as served:
            await served.shown(operator.context).until(f"/account/{id_text(euros)}", "Wallet")
            browser, path = Served(free_port()), tmp_path / "haproxy.cfg"
            path.write_text(
                PROXY_CONFIG.format(host=LOOPBACK, port=browser.port, console_port=served.port, authority=operator.ca)
            )
            proxy = await asyncio.create_subprocess_exec("haproxy", "-db", "-n", "100", "-f", path)
            try:
                anonymous = None
                async with asyncio.timeout(ANSWER_S_MAX):
                    while anonymous is None:
                        await asyncio.sleep(LOOK_S)
                        with suppress(ConnectionRefusedError):
                            anonymous = await browser.get("/console/")
                own, foreign, misdirected = [
                    await browser.get(f"/console/account/{id_text(id)}", Cookie=f"session={session}")
                    for id, session in ((euros, token()), (dollars, token()), (euros, token(aud="another")))
                ]
            finally:
                proxy.kill()
                await proxy.wait()
    assert [page.status for page in (anonymous, own, foreign, misdirected)] == [401, 200, 403, 401]
    assert "Wallet" in own.text and 'href="/' not in own.text, "links must stay below the proxy's prefix"


@contextmanager
def mount_small_disk(folder: Path) -> Iterator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", folder]
    if (mounted := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        pytest.skip(f"this user cannot mount a file system: {mounted.stderr}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


async def test_health_says_that_a_full_disk_refuses_writes_until_space_is_freed(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=1)) as cluster, mount_small_disk(cluster.data_folder("a")):
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        filler = cluster.data_folder("a") / "filler"
        async with console(cluster.folder) as browser:
            with Client(cluster.router, timeout_s=60) as client, Client(cluster.router, timeout_s=2) as impatient:
                client.create_accounts([Account(1, 1), Account(2, 1)]).results()
                # A replica stops if a write fails, so the disk must leave room for the accounts that it is saving.
                filler.write_bytes(bytes(shutil.disk_usage(filler.parent).free - SPARE_BYTES))
                await browser.until("/", "writes are refused")
                with pytest.raises(Fault, match="full"):
                    impatient.post(1, 2, 5, ledger=1)
                filler.unlink()
                assert client.post(1, 2, 5, ledger=1).posted


async def test_health_shows_a_backup_to_a_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = free_address()
    url = f"s3://{BUCKET}/archive?endpoint=http://{address}"
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    with s3_server(tmp_path / "s3", address), closing(Cluster(tmp_path / "cluster", replicas=1)) as cluster:
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        (parse_archive_path(url.replace("archive", "other")) / "first").write_bytes(b"This creates the bucket.")
        with Client(cluster.router, timeout_s=60) as client:
            client.create_accounts([Account(1, 1)]).results()
        async with console(cluster.folder) as browser:
            await browser.until("/", "All 2 processes answer")
            assert "all groups, up to" not in (await browser.get("/")).text
            done = await asyncio.to_thread(
                forked_servers.run,
                "backup",
                url,
                "--server",
                cluster.router,
                timeout_s=START_S_MAX,
                environment=CREDENTIALS,
            )
            assert done.returncode == 0, done.stdout + done.stderr
            await browser.until("/", "all groups, up to")
