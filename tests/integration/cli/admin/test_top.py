"""Tests the cluster overview of `posting-engine top`, including its display of unresponsive groups."""

import asyncio
import io
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from rich.console import Console

from cli.admin.top import ROWS_MAX, ClusterOverview, ReservationOverview, TransactionOverview, render_overview
from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.clusters.running_node import write_cluster
from tests.support.clusters.unresponsive_group import without

WAIT_S = 120.0


async def top(cluster: Running, folder: Path, *options: str) -> tuple[str, ExitCode]:
    """What it prints, and how it ends, while somebody pays."""
    write_cluster(cluster.config, folder)
    (here,) = cluster.accounts(0)
    near = cluster.accounts(0, 2)[1]
    arguments = ["top", "--once", "--folder", str(folder), *options]
    looking = asyncio.create_task(
        asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, standalone_mode=False)
    )
    while not looking.done():
        await cluster.post(cluster.pay(here, near))
        await asyncio.sleep(0.01)
    done = looking.result()
    code = done.exception.code if isinstance(done.exception, EngineStopped) else ExitCode.OK
    assert code is not ExitCode.OK or done.exception is None, done.exception
    return done.stdout, code


async def top_until(
    is_complete: Callable[[str], bool], cluster: Running, folder: Path, *options: str
) -> tuple[str, ExitCode]:
    """Run `top` until its output is complete.

    `top` samples for one second and gives each process about a second to respond. On a busy machine it is therefore
    right to report a healthy process as unresponsive, or a second without payments.
    """
    deadline_s = time.monotonic() + WAIT_S
    while True:
        printed, code = await top(cluster, folder, *options)
        if is_complete(printed):
            return printed, code
        assert time.monotonic() < deadline_s, printed


def shows_healthy_cluster(printed: str) -> bool:
    glance = json.loads(printed)
    has_rates = glance["transfers_per_s"] and glance["waited_ms"]["median"] and glance["outcomes"]
    return bool(has_rates and not glance["silent"] and not glance["not_told"])


def shows_group_0(printed: str) -> bool:
    glance = json.loads(printed)
    group = glance["groups"][0]
    timed_out = {"hot accounts", "what is open", "what group 0 alone has open"}.intersection(glance["not_told"])
    return bool(group["transfers_per_s"] and not group["silent"] and not timed_out)


@pytest.mark.long
async def test_top_shows_rates_latencies_groups_and_reservations(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (here, near), (there,) = cluster.accounts(0, 2), cluster.accounts(1)
        await cluster.node.make_accounts(here, near, there)
        await cluster.post(cluster.pay(here, there, 1234, kind=TransferKind.TRANSFER_KIND_RESERVE))
        printed, code = await top_until(shows_healthy_cluster, cluster, tmp_path, "--json")
        text, _ = await top_until(
            lambda text: "Everything answers." in text and "Not known" not in text, cluster, tmp_path
        )
    found: dict[str, Any] = json.loads(printed)
    assert code is ExitCode.OK and found["silent"] == []
    assert found["transfers_per_s"] > 0 and found["refused_per_s"] == 0 and found["waited_ms"]["median"] > 0
    assert list(found["outcomes"]) == ["posted"]
    assert [(one["group"], one["leader"], one["accounts"] > 0) for one in found["groups"]] == [(0, "a", 1), (1, "a", 1)]
    assert [(one["role"], one["silent"]) for one in found["replicas"]] == [("leader", "")] * 2
    (hold,) = found["holds"]
    assert (hold["left"], hold["ledger"]) == ("12.34", "EUR"), "once, though two groups have it"
    assert "Everything answers." in text and "12.34 EUR" in text


@pytest.mark.long
async def test_top_marks_an_unresponsive_group_instead_of_showing_zeros(tmp_path: Path) -> None:
    async with without(two_groups(tmp_path), 1) as (cluster, _, __):
        near = cluster.accounts(0, 2)[1]
        await cluster.node.make_accounts(near)
        printed, code = await top_until(shows_group_0, cluster, tmp_path, "--json")
    found = json.loads(printed)
    assert code is ExitCode.INCOMPLETE
    assert any("group 1" in sentence for sentence in found["silent"])
    living, silent = found["groups"]
    assert living["transfers_per_s"] > 0 and living["silent"] == ""
    assert silent["transfers_per_s"] is None and silent["leader"] == "" and silent["silent"]
    assert found["replicas"][1]["behind"] is None and found["replicas"][1]["silent"]
    assert found["not_told"] == ["what group 1 alone has open"]


def test_top_truncates_long_lists_and_escapes_markup_and_control_codes() -> None:
    way = [TransactionOverview(str(number), [0], [1], number) for number in range(ROWS_MAX + 7)]
    held = [ReservationOverview("[bold]1", "a", "b", "EUR", "1.00", 5)]
    silent = ["\x1b[2Jgroup 1 is away"]
    glance = ClusterOverview("now", "c" * 32, silent, None, None, {}, {}, [], [], [], [], way, held, more_open=False)
    console = Console(width=100, file=io.StringIO(), highlight=False)
    console.print(render_overview(glance))
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert "(7 more)" in text and "[bold]1" in text and "1.00 EUR" in text and "- transfers/s" in text
    assert "outcomes: metrics are unavailable" in text and "none yet" not in text
    assert "\x1b" not in text


@pytest.mark.parametrize("option", [["--every", "0"], ["--every", "x"]])
def test_invalid_refresh_interval_is_a_usage_error(option: list[str]) -> None:
    assert CliRunner().invoke(posting_engine, ["top", *option]).exit_code == ExitCode.USAGE
