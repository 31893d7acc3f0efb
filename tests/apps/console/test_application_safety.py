"""Tests that the console is read-only, serves only its own host name and escapes user-supplied text."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from apps.console.gaps import Gaps
from apps.console.paging import Pager
from apps.console.rendering import Renderer
from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.subscription_status import SubscriptionStatus
from postingengine.v1.admin_service_pb2 import Consumer
from tests.support.apps.console_server import console
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import write_cluster


@pytest.mark.long
async def test_console_rejects_write_methods_and_foreign_host_headers(tmp_path: Path) -> None:
    write_cluster(two_groups(tmp_path), tmp_path)
    async with console(tmp_path, has_outage=True) as browser:
        for method in ("POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE"):
            for path in ("/", "/find?q=1", "/static/console.js", "/nothing"):
                assert (await browser.get(path, method)).status == 405, (method, path)
        assert (await browser.get("/", "HEAD")).status == 200
        for host in ("evil.example", "127.0.0.1.evil.example", "evil.example:80", "", "localhost.", "[::2]:1"):
            assert (await browser.get("/", Host=host)).status == 421, host
        assert (await browser.get("/", Host="LOCALHOST:1")).status == 200


@pytest.mark.long
async def test_security_headers_forbid_external_resources_and_framing(tmp_path: Path) -> None:
    write_cluster(two_groups(tmp_path), tmp_path)
    async with console(tmp_path, has_outage=True) as browser:
        for path in ("/", "/now", "/static/console.js", "/nothing"):
            headers = (await browser.get(path)).headers
            policy = headers["content-security-policy"].split("; ")
            assert {"default-src 'self'", "frame-ancestors 'none'"} <= set(policy), path
            assert headers["x-content-type-options"] == "nosniff"
            assert headers["cache-control"] == ("no-cache" if path.startswith("/static") else "no-store")


@pytest.mark.long
async def test_health_only_mode_exposes_no_accounts_or_amounts(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    write_cluster(config, tmp_path)
    async with running(config) as cluster, console(tmp_path, only_health=True) as browser:
        (here, other) = cluster.accounts(0, 2)
        await cluster.node.make_accounts(here, other)
        assert await cluster.post(cluster.pay(here, other, 98765)) == [1]
        for path in (
            "/load",
            "/open",
            "/books",
            "/subscriptions",
            "/find?q=1",
            f"/account/{here.hex()}",
            "/transfer/1",
        ):
            assert (await browser.get(path)).status == 404, path
        told = json.loads((await browser.get("/now")).text)
        assert set(told["parts"]) == {"strip", "groups", "now-transfers", "now-waited"}
        shown = json.dumps(told) + (await browser.get("/")).text
        assert ("987.65" in shown, here.hex()[-8:] in shown) == (False, False)


@pytest.mark.long
def test_user_supplied_names_are_html_escaped() -> None:
    renderer = Renderer(only_health=False, pages=())
    name = "<img src=x onerror=alert(1)>\u202e\"'&"
    subscriptions = Pager("/").slice("list", [SubscriptionStatus(name, {}, Consumer(problem=name), True)])
    shown = renderer.render("live/subscriptions", subscriptions=subscriptions, section_gaps=Gaps())
    assert "<img" not in shown
    assert "\u202e" not in shown, "nothing turns the direction of what follows"
    assert "&lt;img src=x onerror=alert(1)&gt;\\u202e&#34;&#39;&amp;" in shown


def test_unauthenticated_console_refuses_a_non_loopback_address(tmp_path: Path) -> None:
    write_cluster(two_groups(tmp_path), tmp_path)
    asked = ["console", "--folder", str(tmp_path), "--listen", "0.0.0.0:7080"]
    done = CliRunner().invoke(posting_engine, asked, standalone_mode=False)
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code == ExitCode.USAGE
    assert "loopback" in str(done.exception)


def test_console_does_not_import_numba() -> None:
    """They would take more memory than all else in it."""
    look = "import sys, apps.console.server; sys.exit('numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", look], check=False).returncode == 0
