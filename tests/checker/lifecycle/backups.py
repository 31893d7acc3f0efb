"""Backs a simulated cluster up, and replaces it through the real `restore`, `standby` and `promote` commands."""

import asyncio
from pathlib import Path
from unittest import mock

import click
from click.testing import CliRunner

from cli.backups.restore import restore
from cli.backups.standby import promote, standby
from engine.config import load_config
from engine.storage.archive.writer import open_archive
from tests.checker.lifecycle.cold_history import drop_history_of_standby
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.violations import Violation
from tests.simulation.groups.virtual_time import VirtualClock
from tests.support.storage.archives import add_all


def _get_path(cluster: Deployment, name: str) -> Path:
    return cluster.folder / cluster.config.cluster_id / name


async def back_up(cluster: Deployment, lost_group: int = -1) -> None:
    """Archive the journals of all groups, except for a lost group."""
    await asyncio.sleep(0.2)
    leaders = [await cluster.find_leader(group) for group in range(cluster.group_count) if group != lost_group]
    for leader in leaders:
        await leader.process.spawn(leader.replica.pipeline.advance_time(cluster.now_ns()))
    with open_archive(_get_path(cluster, "archive"), cluster.config.cluster_id) as archive:
        add_all(archive, {leader.group: leader.replica.machine for leader in leaders})
        archive.commit({lost_group: ()})


async def restore_cluster(cluster: Deployment, lost_group: int) -> None:
    """Back up the surviving groups, and continue on a restore of the archive."""
    folder = _get_path(cluster, "restored")
    await back_up(cluster, lost_group)
    _run_command(cluster, restore, _get_path(cluster, "archive"), "--to", folder, "--replicas", 1)
    await cluster.switch_to(load_config(folder / "cluster.yml"))


async def promote_standby(cluster: Deployment, lost_group: int) -> None:
    """Create a standby from the last backup, back up the surviving groups, and continue on the promoted standby."""
    folder = _get_path(cluster, "standby")
    _run_command(cluster, standby, _get_path(cluster, "archive"), "--to", folder, "--replicas", 1)
    if cluster.shape.has_cold_history:
        drop_history_of_standby(cluster, folder)
    await back_up(cluster, lost_group)
    _run_command(cluster, promote, "--folder", folder, "--yes")
    await cluster.switch_to(load_config(folder / "cluster.yml"))


def _run_command(cluster: Deployment, command: click.Command, *arguments: object) -> None:
    with (
        mock.patch("engine.service.backups.restore.time", VirtualClock(cluster.loop)),
        mock.patch(f"{command.callback.__module__}.compile_with_progress"),
    ):
        result = CliRunner().invoke(command, list(map(str, arguments)))
    if result.exit_code:
        raise Violation(f"{command.name} fails", f"{result.exception!r} {result.output}") from result.exception
