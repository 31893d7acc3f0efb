"""Reloads cluster.yml on a signal, so that a running process learns of added groups.

A restart would have the same effect, but it would interrupt callers.
"""

import asyncio
import hashlib
import logging
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

import msgspec

from engine.config import ClusterConfig, load_config, resolve_config_folder
from engine.exit_codes import EngineStopped
from engine.host.unix import IS_UNIX

LOG: Final = logging.getLogger(__name__)

RELOAD_SIGNAL: Final = signal.SIGUSR1 if IS_UNIX else signal.SIGTERM  # Windows has no SIGUSR1, and no servers.
"""The signal that reloads cluster.yml.

It is not SIGHUP, because a closing terminal sends SIGHUP. A starting process must ignore the signal (`signal.SIG_IGN`),
because the default action would end the process.
"""


def groups_health_name(config: ClusterConfig) -> str:
    """Return the health check service name that reports whether a process uses the groups in `config`."""
    return f"groups {hashlib.sha256(msgspec.json.encode(config.groups)).hexdigest()[:16]}"


def file_health_name(path: Path) -> str:
    """Return the health check service name that reports whether a process was started with the cluster.yml at `path`.

    The name identifies the file instead of the cluster id, because a copy of a cluster's folder has the same id.
    """
    return f"file {hashlib.sha256(os.fsencode(resolve_config_folder(path))).hexdigest()[:16]}"


def only_adds_groups(before: ClusterConfig, after: ClusterConfig) -> bool:
    """Return whether the only change between two versions of cluster.yml is new groups that will take over accounts."""
    groups, added_groups = after.groups[: len(before.groups)], after.groups[len(before.groups) :]
    # An operator may set `begun` while the cluster runs, and the first added group brings `unique_ids`.
    unique_ids = before.unique_ids or after.unique_ids
    is_same = msgspec.structs.replace(before, groups=after.groups, begun=after.begun, unique_ids=unique_ids) == after
    return (
        is_same
        and bool(added_groups)
        and groups == before.groups
        and all(group.splits is not None for group in added_groups)
    )


class HealthConditions(Protocol):
    """The part of a server that publishes conditions through its health checks."""

    async def set_health_condition(self, name: str, *, is_met: bool) -> None:
        """Set the health check result for `name`."""


class GroupConfigReloader:
    """Applies groups added to cluster.yml to a running process. Use it only on the event loop."""

    def __init__(
        self,
        config: ClusterConfig,
        path: Path | None,
        server: HealthConditions,
        apply_config: Callable[[ClusterConfig], None],
    ) -> None:
        """Start from `config`, which was read from `path`. If `path` is None, nothing is reloaded.

        `apply_config` receives each later configuration that adds groups. `server` answers the health checks.
        """
        self._config, self._path, self._server, self._apply_config = config, path, server, apply_config
        self._reload_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Publish the file and its groups through the health check service, and install the reload signal's handler.

        cluster.yml is also reloaded once now, because the signal may have arrived during startup.
        """
        await self._server.set_health_condition(groups_health_name(self._config), is_met=True)
        if self._path is not None:
            await self._server.set_health_condition(file_health_name(self._path), is_met=True)
            asyncio.get_running_loop().add_signal_handler(RELOAD_SIGNAL, self._schedule_reload)
            self._schedule_reload()

    def _schedule_reload(self) -> None:
        previous_reload = self._reload_task
        self._reload_task = asyncio.create_task(self._reload_after(previous_reload), name="reading cluster.yml again")

    async def _reload_after(self, previous_reload: asyncio.Task[None] | None) -> None:
        if previous_reload is not None:
            await asyncio.wait((previous_reload,))
        if self._path is not None:
            await self.reload(self._path)

    async def reload(self, path: Path) -> None:
        """Reload cluster.yml and start using any added groups. Any other change takes effect only after a restart."""
        try:
            config = await asyncio.to_thread(load_config, path)
        except EngineStopped as error:
            LOG.warning("%s cannot be reloaded, so this process keeps its previous configuration: %s", path, error)
            return
        previous_config = msgspec.structs.replace(self._config, begun=config.begun)
        if only_adds_groups(previous_config, config):
            self._config = config
            self._apply_config(config)
            added_numbers = ", ".join(str(group.group) for group in config.groups[len(previous_config.groups) :])
            LOG.info("loaded new group %s from %s", added_numbers, path)
            await self._server.set_health_condition(groups_health_name(previous_config), is_met=False)
            await self._server.set_health_condition(groups_health_name(config), is_met=True)
        elif config != previous_config:
            LOG.warning("%s has changes other than new groups: restart this process to apply them", path)
