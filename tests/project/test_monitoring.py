"""Tests that the alert rules in `monitoring/` fire only in outages, and that every metric used there exists."""

import asyncio
import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import urlencode, urlunsplit
from urllib.request import urlopen

import msgspec
import pytest
from click.testing import CliRunner

from apps.gateway.monitoring import GatewayMetrics
from cli.main import posting_engine
from engine.config import ClusterConfig, ColdHistoryConfig, metrics_address, split_address
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.values import id_text
from postingengine.v1.event_pb2 import GroupPosition, KeepPlaceRequest, SubscriptionAction
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.apps.statement_files import CAMT
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import identity, write_cluster
from tests.support.manual.runbook import advised
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.security.secure_cluster import secured, shop

MONITORING: Final = ROOT / "monitoring"
NAMES: Final = re.compile(r"\b(?:posting_engine|process)_[a-z_]+")
OF_HISTOGRAMS: Final = re.compile(r"_(bucket|sum|count)$")
WAIT_S_MAX: Final = 60.0
SCRAPE_S: Final = 3
"""The interval is also the timeout of a scrape, and a busy machine can delay every scrape by a second."""
MAY_BE_EMPTY: Final = {
    "Failed requests",
    "Hot accounts",
    "Subscription lag",
    "Gateway responses",
    "Gateway latency",
    "Unmatched items",
    "Unmatched amount",
    "Subscription delay",
}
"""Panels without figures while nothing of the kind happened."""


def alerts() -> dict[str, str]:
    """By name, the expression of each rule."""
    read = msgspec.yaml.decode((MONITORING / "alerts.yml").read_bytes())
    return {rule["alert"]: rule["expr"] for group in read["groups"] for rule in group["rules"]}


def panels() -> Iterator[tuple[str, str]]:
    """The title of a panel, and an expression of it."""
    for panel in json.loads((MONITORING / "dashboard.json").read_bytes())["panels"]:
        for target in panel.get("targets", ()):
            yield panel["title"], target["expr"]


def program(name: str) -> str:
    """A program of Debian's package; skips the test where it is missing."""
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed: Debian's package is prometheus")
    return found


@pytest.mark.long
def test_alert_rules_fire_in_each_outage_but_not_in_a_rolling_restart() -> None:
    tried = subprocess.run(
        [program("promtool"), "test", "rules", "alerts_test.yml", "business_alerts_test.yml"],
        cwd=MONITORING,
        capture_output=True,
        text=True,
        timeout=WAIT_S_MAX,
        check=False,
    )
    assert tried.returncode == 0, tried.stdout + tried.stderr


def test_dashboard_panels_do_not_overlap() -> None:
    taken = set[tuple[int, int]]()
    for panel in json.loads((MONITORING / "dashboard.json").read_bytes())["panels"]:
        at = panel["gridPos"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not cells & taken and at["x"] + at["w"] <= 24, panel["title"]
        taken |= cells


@pytest.mark.long
async def test_live_cluster_exports_every_metric_used_by_alerts_and_panels(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    config = msgspec.structs.replace(config, cold_history=ColdHistoryConfig(str(tmp_path)))

    def told() -> set[str]:
        names = set[str]()
        for section in (config.groups[0].replicas[0], config.routers[0]):
            host, port = split_address(str(metrics_address(section)))
            connection = HTTPSConnection(host, port, context=shop(config).context, timeout=WAIT_S_MAX)
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
            connection.close()
            names |= {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
        return names

    async with running(config, shop(config).credentials):
        names = await asyncio.to_thread(told)
    asked = {
        name for expression in (*alerts().values(), *dict(panels()).values()) for name in NAMES.findall(expression)
    }
    reference = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    assert not [name for name in names if name.startswith("posting_engine_") and f"`{name}`" not in reference]
    names |= set(re.findall(r"^# TYPE (\w+)", GatewayMetrics(int).render().decode(), re.MULTILINE))
    names |= set(NAMES.findall(reference.partition("## `match --follow`")[2]))
    assert len(asked) > 20
    assert not [name for name in asked if name not in names and OF_HISTOGRAMS.sub("", name) not in names]


class Prometheus:
    """A real server that scrapes a cluster."""

    def __init__(self, port: int) -> None:
        self._address = f"127.0.0.1:{port}"

    def ask(self, expression: str) -> list[Any]:
        """What an expression finds now; fails the test if Prometheus cannot read it."""
        asked = urlunsplit(("http", self._address, "/api/v1/query", urlencode({"query": expression}), ""))
        with urlopen(asked, timeout=WAIT_S_MAX) as answer:
            found: list[Any] = json.loads(answer.read())["data"]["result"]
        return found

    def wait_for(self, expression: str) -> None:
        """Return once an expression finds something."""
        until_s = time.monotonic() + WAIT_S_MAX
        while True:
            try:
                if self.ask(expression):
                    return
            except HTTPError as response:
                response.close()
            except OSError:  # it is only starting
                pass
            assert time.monotonic() < until_s, expression
            time.sleep(0.05)


@contextmanager
def prometheus(config: ClusterConfig, folder: Path) -> Iterator[Prometheus]:
    """Let one watch a secure cluster by the targets that `posting-engine targets` writes, with our rules."""
    file, port, shown = folder / "targets.json", free_port(), shop(config)
    written = CliRunner().invoke(posting_engine, ["targets", str(file), "--config", str(write_cluster(config, folder))])
    assert written.exit_code == 0, written.output
    settings = {
        "global": {"scrape_interval": f"{SCRAPE_S}s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")],
        "scrape_configs": [
            {
                "job_name": "any",
                "file_sd_configs": [{"files": [str(file)]}],
                "tls_config": {"ca_file": str(shown.ca), "cert_file": str(shown.cert), "key_file": str(shown.key)},
            }
        ],
    }
    (folder / "prometheus.yml").write_text(json.dumps(settings))
    command = [
        program("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'tsdb'}",
    ]
    with (folder / "prometheus.log").open("wb") as log:
        server = subprocess.Popen([*command, f"--web.listen-address=127.0.0.1:{port}"], stdout=log, stderr=log)
    try:
        yield Prometheus(port)
    finally:
        server.terminate()
        server.wait(WAIT_S_MAX)


async def use(cluster: Running) -> None:
    """Post something of each sort, again and again."""
    (bank,), (shop_, other) = cluster.accounts(0), cluster.accounts(1, 2)
    await cluster.node.make_accounts(bank, shop_, other)
    while True:
        paid = cluster.pay(bank, shop_, 5)
        reserve, reverse = TransferKind.TRANSFER_KIND_RESERVE, TransferKind.TRANSFER_KIND_REVERSE
        held = cluster.pay(bank, other, 5, kind=reserve)
        back = cluster.pay(bank, shop_, 5, kind=reverse, followed=paid.id)
        refused = cluster.pay(bank, identity(404))
        sent = [await cluster.post(one) for one in (paid, paid, held, back, refused, cluster.pay(shop_, other))]
        await cluster.post(cluster.pay(bank, b"no id"))
        assert sent == [[Outcome.POSTED]] * 4 + [[Outcome.CREDIT_ACCOUNT_UNKNOWN], [Outcome.POSTED]]
        await asyncio.sleep(0.01)


@pytest.mark.long
async def test_real_prometheus_has_data_for_each_panel_and_fires_no_false_alert(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    program("prometheus")

    def look() -> None:
        with prometheus(config, tmp_path) as server:
            server.wait_for('count(count_over_time(up{job="posting-engine"}[1m]) > 2) == 3')
            for title, expression in panels():
                asked = expression.replace("$cluster", config.cluster_id).replace("$__rate_interval", "1m")
                if not server.ask(asked) and title not in MAY_BE_EMPTY:
                    server.wait_for(asked)  # A scrape that times out hides its series until the next scrape.
            # Of a minute nobody can tell how fast a disk fills, nor whether it is slow or others use it just now: these
            # rules wait for an hour, and for ten minutes.
            fired, until_s = set(), time.monotonic() + WAIT_S_MAX
            while "PostingEngineCertificateExpires" not in fired or "PostingEngineProcessDown" in fired:
                assert time.monotonic() < until_s, fired  # A scrape has timed out, so wait for the next one.
                fired = {name for name, expression in alerts().items() if server.ask(expression)}
            fired -= {"PostingEngineDiskFilling", "PostingEngineSlowDisk"}
            assert fired == {"PostingEngineCertificateExpires", "PostingEngineRolesNotEnforced"}, (
                "certificates of tests are made for two days, and their clusters begin without roles"
            )
            server.wait_for('count(up{job="posting-engine", group!="", replica="a"} == 1) == 2')
            server.wait_for('count(up{job="posting-engine", router="0"} == 1) == 1')

    async with running(config, shop(config).credentials) as cluster:
        using = asyncio.create_task(use(cluster))
        looking = asyncio.create_task(asyncio.to_thread(look))
        await asyncio.wait({using, looking}, return_when=asyncio.FIRST_COMPLETED)
        using.cancel()
        await looking


@pytest.mark.long
async def test_runbook_commands_show_the_cause_of_each_business_alert(tmp_path: Path) -> None:
    async def follow(words: list[str]) -> str:
        values = {"DATE": "2020-01-01", "ACCOUNT": id_text(bank)}
        return await cluster.command(*(values.get(word, word) for word in words), "--json")

    async with running(two_groups(tmp_path)) as cluster:
        (bank,), (seller,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(bank, seller)
        payment, refusal = cluster.pay(bank, seller, 5), cluster.pay(bank, identity(404))
        reversal = cluster.pay(bank, seller, 5, kind=TransferKind.TRANSFER_KIND_REVERSE, followed=payment.id)
        hold = cluster.pay(bank, seller, 5, kind=TransferKind.TRANSFER_KIND_RESERVE)
        await cluster.post(payment, refusal, reversal, hold)
        (tmp_path / "statement.xml").write_text(CAMT)
        await cluster.command("match", str(tmp_path / "statement.xml"), "--account", id_text(bank))
        action, places = SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE, [GroupPosition(group=0), GroupPosition(group=1)]
        request = KeepPlaceRequest(subscription="books", instance=bank, action=action, places=places)
        await cluster.node.posting.KeepPlace(request, timeout=WAIT_S_MAX)

        assert id_text(refusal.id) in await follow(advised("ApprovalRateDropped"))
        assert id_text(reversal.id) in await follow(advised("ReversalsHigh"))
        assert id_text(hold.id) in await follow(advised("OldReservations"))
        assert "INVOICE-17" in await follow(advised("UnmatchedItems"))
        assert "books" in await follow(advised("SubscriptionBehind"))


def targets(config: ClusterConfig, folder: Path, *options: str) -> Any:
    """What the command prints."""
    done = CliRunner().invoke(
        posting_engine, ["targets", *options, "--config", str(write_cluster(config, folder))], standalone_mode=False
    )
    if done.exception is not None:
        raise done.exception
    return json.loads(done.output)


def test_scrape_targets_have_identity_labels_and_reachable_addresses(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    (router,) = config.routers
    everywhere = msgspec.structs.replace(router, grpc="192.0.2.7:7000", metrics="0.0.0.0:9100")
    found = targets(msgspec.structs.replace(config, routers=(everywhere,)), tmp_path)
    assert [one["targets"] for one in found] == [
        [config.groups[0].replicas[0].metrics],
        [config.groups[1].replicas[0].metrics],
        ["192.0.2.7:9100"],
    ]
    common = {"job": "posting-engine", "cluster": config.cluster_id}
    assert found[1]["labels"] == common | {"group": "1", "replica": "a"}
    assert found[2]["labels"] == common | {"router": "0"}


@pytest.mark.parametrize("url", ["ftp://192.0.2.9:21", "192.0.2.9", "0.0.0.0:80", "192.0.2.9:x", "192.0.2.9:80/v1"])
def test_scrape_targets_command_rejects_an_invalid_gateway_address(url: str) -> None:
    result = CliRunner().invoke(posting_engine, ["targets", "--gateway", url])
    assert result.exit_code == ExitCode.USAGE and "--gateway" in result.output


def test_matcher_is_scraped_without_tls_under_the_label_of_its_cluster(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    labels = {"job": "posting-engine", "cluster": config.cluster_id, "matcher": "127.0.0.1:7500", "__scheme__": "http"}
    assert targets(config, tmp_path, "--matcher", "127.0.0.1:7500")[-1] == {
        "targets": ["127.0.0.1:7500"],
        "labels": labels,
    }
    assert "is not HOST:PORT" in CliRunner().invoke(posting_engine, ["targets", "--matcher", "7500"]).output


def test_scrape_targets_of_a_standby_have_the_standby_label(tmp_path: Path) -> None:
    """It has the cluster's id, and nobody leads it."""
    config = two_groups(tmp_path)
    assert not any("standby" in one["labels"] for one in targets(config, tmp_path))
    following = targets(msgspec.structs.replace(config, standby=str(tmp_path)), tmp_path)
    assert {one["labels"]["standby"] for one in following} == {"yes"}


def test_listing_scrape_targets_fails_without_metrics_addresses(tmp_path: Path) -> None:
    config = two_groups(tmp_path)
    groups = tuple(
        msgspec.structs.replace(one, replicas=(msgspec.structs.replace(one.replicas[0], metrics=None),))
        for one in config.groups
    )
    with pytest.raises(EngineStopped, match="give each process an address") as stopped:
        targets(msgspec.structs.replace(config, groups=groups, routers=()), tmp_path)
    assert stopped.value.code is ExitCode.CONFIG_INVALID
