"""Lets a test move the clock of a test cluster forward, so that it need not wait for an expiry or for the next day.

`up --test-clock` creates a cluster whose id starts with `TEST_CLUSTER_PREFIX`, and an offset file next to its
cluster.yml. Every node and router of that cluster maps the file, so they all see a new offset at the same instant.

No flag, file or variable moves the clock of any other cluster, because a cluster's id is chosen at random when the
cluster is created, and its data folders refuse another id. Applying the log stays deterministic, because the offset
only changes the timestamp that the leader writes into a record.
"""

import mmap
import time
from pathlib import Path
from typing import Final

from engine.host.paths import exists

TEST_CLUSTER_PREFIX: Final = "7e57c10c7e57c10c"
OFFSET_FILE: Final = "test-clock"
"""The file that holds the offset in nanoseconds, as a native unsigned 64-bit integer. `postingengine.testing` sets it.
"""
OFFSET_BYTES: Final = 8


def has_test_clock(cluster_id: str) -> bool:
    """Return whether the cluster with this id was created with a clock that tests can advance."""
    return cluster_id.startswith(TEST_CLUSTER_PREFIX)


def create_offset_file(folder: Path) -> None:
    """Create the offset file with an offset of zero, unless it exists. Raises `OSError`."""
    with (folder / OFFSET_FILE).open("ab") as file:
        file.truncate(OFFSET_BYTES)


def follow_test_clock(cluster_id: str, folder: Path) -> None:
    """In a test cluster, add the offset in `folder` to every later result of `time.time_ns` in this process.

    Replacing that function keeps the offset out of the code that production clusters run. All ledger times come from
    it. Certificates, tokens and log lines use `time.time`, and timeouts use monotonic clocks, so they keep real time.
    """
    if not has_test_clock(cluster_id) or not exists(folder / OFFSET_FILE):
        return
    with (folder / OFFSET_FILE).open("rb") as file:
        offset_ns = memoryview(mmap.mmap(file.fileno(), OFFSET_BYTES, access=mmap.ACCESS_READ)).cast("Q")
    read_real_time_ns = time.time_ns
    time.time_ns = lambda: read_real_time_ns() + offset_ns[0]
