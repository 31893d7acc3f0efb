"""The size limit of a replica's store: whether it fits the address space, and how much of it is used.

The store and the read models are two LMDB files, and `store_map_bytes_max` limits each of them. All replicas of a group
hold the same data, so they reach the limit together, however much disk space is free. By default there is no limit
(`engine.storage.map_size`).
"""

import asyncio
import logging
import mmap
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from engine.config import STORE_MAP_BYTES_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.service.activity import sleep_aligned
from engine.service.background_tasks import EndlessTask
from engine.storage.environment import address_space_bytes_max, data_file_bytes
from engine.storage.folder import STORE_FOLDER, VIEWS_FOLDER
from engine.storage.map_size import MAPS_PER_REPLICA, WORKING_BYTES_MIN, choose_automatic_map_bytes

LOG: Final = logging.getLogger(__name__)

WARNING_SHARE: Final = 0.8
"""The fraction of the store's size limit above which a replica logs a warning.

The alert `PostingEngineStoreFilling` uses the same fraction.
"""
POLL_INTERVAL_S: Final = 5.0


def choose_map_bytes(configured_bytes: int, data_folder: Path) -> int:
    """Return the size of each of a replica's two maps. Raises `EngineStopped(CONFIG_INVALID)` if they cannot fit."""
    map_bytes = choose_automatic_map_bytes(data_folder) if configured_bytes == STORE_MAP_BYTES_MAX else configured_bytes
    _require_address_space(map_bytes)
    return map_bytes


def _require_address_space(map_bytes_max: int) -> None:
    """Raise `EngineStopped(CONFIG_INVALID)` if this process's limit on address space is too low for a replica.

    Without this check, maps that barely fit would make some later allocation fail, again after every restart.
    """
    limit_bytes = address_space_bytes_max()
    if limit_bytes is None:
        return
    other_bytes = _mapped_bytes() + WORKING_BYTES_MIN
    needed_bytes = other_bytes + MAPS_PER_REPLICA * map_bytes_max
    if needed_bytes <= limit_bytes:
        return
    remedy = "raise that limit (`ulimit -v`, systemd's `LimitAS`)"
    # Suggest a third of the rest instead of a half, so that the tables in memory have room to grow.
    if (suggested_mib := (limit_bytes - other_bytes) // (MAPS_PER_REPLICA + 1) >> 20) > 0:
        remedy += f", or set `store_map_bytes_max: {suggested_mib << 20}` under `limits` in cluster.yml"
    raise EngineStopped(
        ExitCode.CONFIG_INVALID,
        f"this replica needs {needed_bytes >> 20} MiB of address space because it maps `store_map_bytes_max` twice, "
        f"but the process is limited to {limit_bytes >> 20} MiB: {remedy}",
    )


def _mapped_bytes() -> int:
    """Return the address space that this process already uses, or 0 if the system does not report it."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[0]) * mmap.PAGESIZE
    except OSError:
        return 0


def is_store_limit(shortage: str) -> bool:
    """Return whether a replica's reported `shortage` is about the store's size limit and not about its disk.

    The text is all that replicas report.
    """
    return "`store_map_bytes_max`" in shortage


class StoreSize(NamedTuple):
    """The sizes of a replica's two LMDB files, and the limit that applies to each."""

    store_bytes: int
    read_models_bytes: int
    limit_bytes: int


class StoreSizeWatch(EndlessTask):
    """Measures the store for the metrics, and logs a warning before it fills. Use it only on the event loop."""

    def __init__(self, data_folder: Path, limit_bytes: int) -> None:
        super().__init__(self._run, "measuring the store")
        self._data_folder, self._limit_bytes = data_folder, limit_bytes
        self._has_warned = False
        self.size = self._measure()
        """The sizes of the store and the read models at the latest measurement."""

    async def poll(self) -> None:
        """Measure once, and log a warning if the store has passed `WARNING_SHARE` of its limit since the last poll."""
        with suppress(OSError):  # The replica reports a failing disk elsewhere.
            self.size = await asyncio.to_thread(self._measure)
        used_bytes = max(self.size.store_bytes, self.size.read_models_bytes)
        is_filling = used_bytes > WARNING_SHARE * self._limit_bytes
        if is_filling and not self._has_warned:
            LOG.warning(
                "the store in %s has used %d%% of its limit of %d MiB, and writes are refused at the limit even if the "
                "disk has free space: raise `store_map_bytes_max` under `limits` in cluster.yml or remove it, lift any "
                "limit on address space, and then restart the replicas one at a time",
                self._data_folder,
                100 * used_bytes // self._limit_bytes,
                self._limit_bytes >> 20,
            )
        self._has_warned = is_filling

    async def _run(self) -> None:
        while True:
            await self.poll()
            await sleep_aligned(POLL_INTERVAL_S)

    def _measure(self) -> StoreSize:
        store, read_models = self._data_folder / STORE_FOLDER, self._data_folder / VIEWS_FOLDER
        return StoreSize(data_file_bytes(store), data_file_bytes(read_models), self._limit_bytes)
