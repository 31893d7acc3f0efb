"""Moves the history of a simulated cluster to cold storage, in place of the replicas' background tasks."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import msgspec

from engine.config import ClusterConfig, ColdHistoryConfig, load_config
from engine.service.applying.applier import Applier
from engine.service.applying.fetching import FetchingApplier
from engine.storage.folder import open_existing
from tests.equality.cluster import Cluster
from tests.simulation.groups.applying import SimulatedApplier
from tests.simulation.groups.node import Node
from tests.support.storage.cold_history import drop_released, write_object


def add_cold_storage(config: ClusterConfig, folder: Path) -> ClusterConfig:
    """Return the configuration with a new cold storage inside `folder`."""
    (folder / "cold").mkdir()
    cold_history = ColdHistoryConfig(str(folder / "cold"), hot_days=0, move_rows_min=4, read_timeout_ms=60_000)
    return msgspec.structs.replace(config, cold_history=cold_history)


async def _run_inline(work):
    return work()


@contextmanager
def fetch_without_threads(cluster: Cluster) -> Iterator[None]:
    """Let the replicas that start inside the block fetch cold chunks on the event loop."""

    class ThreadlessApplier(SimulatedApplier, Applier):
        rng, watched = cluster.rng, cluster.watched

    class ColdApplier(FetchingApplier, ThreadlessApplier):
        """The engine's fetching of cold chunks, on top of the simulated apply thread."""

        async def run_and_save(self, job):
            result = await self.run(job)
            await self.run(self._machine.save)
            return result

    with (
        mock.patch("engine.service.replica_core.FetchingApplier", ColdApplier),
        mock.patch("engine.service.applying.fetching.run_detached", _run_inline),
        mock.patch("engine.service.cold.mover.run_detached", _run_inline),
    ):
        yield


async def move_history(cluster: Cluster, leaders: Sequence[Node], chunk_bytes: int) -> None:
    """Move as much of each leader's journal as possible to cold storage, and drop it from every replica."""
    for leader in leaders:
        for change in write_object(leader.replica.machine, chunk_bytes=chunk_bytes)[:1]:
            await leader.process.spawn(leader.replica.pipeline.thawer.log_change(change))
            await leader.process.spawn(leader.replica.pipeline.thawer.release_copies())
    await asyncio.sleep(0.1)
    for node in cluster.begun:
        drop_released(node.replica.machine)


def share_cold_storage(cluster: Cluster, folder: Path) -> None:
    """Give the standby in `folder` the cluster's cold storage."""
    if load_config(folder / "cluster.yml").cold_history is msgspec.UNSET:
        with (folder / "cluster.yml").open("ab") as file:
            file.write(msgspec.yaml.encode({"cold_history": {"location": cluster.config.cold_history.location}}))


def drop_history_of_standby(cluster: Cluster, folder: Path) -> None:
    """Give a standby the cluster's cold storage, and drop the released history, as a running standby does."""
    share_cold_storage(cluster, folder)
    for group in load_config(folder / "cluster.yml").groups:
        with open_existing(Path(group.replicas[0].folder)) as data_folder:
            machine, _ = cluster.open_store(data_folder, group.group)
            drop_released(machine)
            machine.close()
