"""Tests that every acknowledged transfer survives a simulated power failure of a real node.

The test records the node's log and LMDB writes with their syncs. It rebuilds disk images at random points in the load,
dropping or tearing unsynced writes. Each image is started, rolled forward and verified. Set IMAGES=200 (`make chaos`)
for the long run.
"""

import asyncio
import os
import random
import shutil
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import pytest

from engine.config import ColdHistoryConfig
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.formats.records import Kind, as_records
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped
from engine.failpoints import FAILPOINT_VARIABLE, Failpoint
from engine.replication.wal.segment_format import LogOwner as LogIdentity
from engine.service.background_tasks import cancel_and_wait
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.verify.verify import verify
from tests.chaos.mixed_cluster import MixedCluster
from tests.support.processes.caller import Books, Caller
from tests.support.processes.calls import HEAL_S_MAX
from tests.support.processes.cluster import Cluster
from tests.support.processes.recorded_writes import build_recorder
from tests.support.replication.single_replica import build_log
from tests.support.storage.cold_history import WAIT_S_MAX, enable_cold_history, list_metrics_addresses, wait_for_metric
from tests.support.storage.crash_images import Name

pytestmark = pytest.mark.long

IMAGES = int(os.environ.get("IMAGES", "8"))
SEED = int(os.environ.get("SEED", "1"))
LOAD_S = 1.0
LOAD_TRANSFERS_MIN = 1_000
SINGLE_POSTS_MIN = 200
LOAD_TRANSFERS_MAX = 24_000
"""Whatever the machine can do in that time: every image is verified from genesis."""
SEGMENT_BYTES = 2 << 20
"""Small, so that the load crosses segments and the log is trimmed."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MixedCluster]:
    made = MixedCluster(tmp_path / "cluster", replicas=1)
    with made.path.open("a") as file:
        file.write(f"\nlimits:\n  segment_bytes: {SEGMENT_BYTES}\n")
    yield made
    made.close()


@pytest.mark.parametrize("is_single", [False, True], ids=["batches", "single-posts"])
async def test_acknowledged_transfers_survive_every_simulated_power_failure(
    cluster: Cluster, tmp_path: Path, is_single: bool
) -> None:
    await check_power_cuts(cluster, tmp_path, is_single=is_single)


async def test_power_failure_while_moving_history_to_cold_storage_loses_no_data(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.read()
    enable_cold_history(cluster, location=str(cluster.folder / "cold"))
    await check_power_cuts(cluster, tmp_path, is_single=True, images=3 * IMAGES)


@pytest.mark.parametrize("point", [point for point in Failpoint if point.startswith("cold")])
async def test_power_failure_at_each_step_of_moving_history_to_cold_storage_loses_no_data(
    cluster: Cluster, tmp_path: Path, point: str
) -> None:
    """Cold storage is a folder on the disk that fails, so an object that was not synced is lost too."""
    (replica,), recorder = cluster.replicas, build_recorder(tmp_path)
    disk, image = cluster.data_folder(replica).parent, tmp_path / "image"
    (disk / "cold").mkdir(parents=True)
    cluster.read()
    enable_cold_history(cluster, location=str(disk / "cold"), move_rows_min=200)
    cluster.start(replica, environment=recorder.environment(disk) | {FAILPOINT_VARIABLE: f"{point}:2"})
    cluster.start("router")
    process, caller = cluster.running[replica], Caller(cluster.router, seed=SEED)
    await caller.create_accounts()
    load = asyncio.create_task(caller.post_until(asyncio.Event(), tasks=1, batch=2))
    assert await asyncio.to_thread(process.wait, WAIT_S_MAX) == -signal.SIGKILL
    await cancel_and_wait(load)
    recording = recorder.read(process.pid, disk)
    config, cut_ns = cluster.config | {"cold_history": {"location": str(image / "cold")}}, recording.ended_ns + 1
    for seed in range(IMAGES // 2):
        (image / "cold").mkdir(parents=True)
        recording.rebuild(image, cut_ns, seed)
        assert await start_and_check(image / replica, config, replica, caller.books, cut_ns, f"image {seed}")
        shutil.rmtree(image)


@pytest.mark.parametrize("point", [point for point in Failpoint if point.startswith("pack")])
async def test_power_failure_while_packing_small_blocks_loses_no_data(
    cluster: Cluster, tmp_path: Path, point: str
) -> None:
    """The power fails during each of the last writes of the store's file, and after the crash point."""
    (replica,), recorder = cluster.replicas, build_recorder(tmp_path)
    data, image = cluster.data_folder(replica), tmp_path / "image"
    cluster.start(replica, environment=recorder.environment(data) | {FAILPOINT_VARIABLE: point})
    cluster.start("router")
    process, caller = cluster.running[replica], Caller(cluster.router, seed=SEED)
    await caller.create_accounts()
    load = asyncio.create_task(caller.post_until(asyncio.Event(), tasks=1, batch=1))
    assert await asyncio.to_thread(process.wait, WAIT_S_MAX) == -signal.SIGKILL
    await cancel_and_wait(load)
    recording = recorder.read(process.pid, data)
    events = recording.trace.events
    names = (event.operation for event in events if isinstance(event.operation, Name))
    store_file = next(name.file for name in names if name.path.match("store/data.mdb"))
    cuts_ns = [event.began + 1 for event in events if getattr(event.operation, "file", None) == store_file]
    for seed, cut_ns in enumerate([*cuts_ns[-IMAGES // 2 :], recording.ended_ns + 1]):
        recording.rebuild(image, cut_ns, seed)
        due_count = await start_and_check(image, cluster.config, replica, caller.books, cut_ns, f"image {seed}")
        shutil.rmtree(image)
    assert due_count


@pytest.mark.full_run
async def test_power_failure_test_detects_a_small_log_write_that_skips_fsync(
    cluster: MixedCluster, tmp_path: Path
) -> None:
    cluster.plant("short-write-unsynced", *cluster.replicas)
    with pytest.raises((AssertionError, EngineStopped), match=r"acknowledged transfers are lost|is damaged at byte"):
        await check_power_cuts(cluster, tmp_path, is_single=True, images=60)


async def check_power_cuts(cluster: Cluster, tmp_path: Path, *, is_single: bool, images: int = IMAGES) -> None:
    """Record a node under load, and check its disk images. `is_single` makes one caller post one transfer at a time."""
    recorder = build_recorder(tmp_path)
    (replica,) = cluster.replicas
    data = cluster.data_folder(replica)
    cluster.start(replica, environment=recorder.environment(data))
    process_id = cluster.running[replica].pid
    cluster.start("router")
    caller = Caller(cluster.router, seed=SEED, is_packed=is_single)
    await caller.create_accounts()
    await load_for(caller, LOAD_S, is_single=is_single)
    if "cold_history" in cluster.config:
        await wait_for_metric(list_metrics_addresses(cluster), "cold_dropped_rows", len(caller.books.acknowledged))
    await asyncio.to_thread(cluster.kill, replica)
    recording = recorder.read(process_id, data)

    times = sorted(caller.books.acknowledged_ns.values())
    rng = random.Random(SEED)
    for number in range(images):
        cut_ns = rng.randint(times[0], recording.ended_ns)
        image = tmp_path / "image"
        recording.rebuild(image, cut_ns, seed=rng.getrandbits(32))
        place = f"image {number} of seed {SEED}"
        due = await start_and_check(image, cluster.config, replica, caller.books, cut_ns, place)
        shutil.rmtree(image)
        print(f"image {number + 1} of {images}: {due} transfers acknowledged before the cut are there, verified")


async def load_for(caller: Caller, seconds: float, *, is_single: bool) -> None:
    stopped, acknowledged = asyncio.Event(), caller.books.acknowledged
    tasks, batch, transfers_min = (1, 1, SINGLE_POSTS_MIN) if is_single else (8, 50, LOAD_TRANSFERS_MIN)
    load = asyncio.create_task(caller.post_until(stopped, tasks=tasks, batch=batch))
    until_s = time.monotonic() + seconds
    async with asyncio.timeout(HEAL_S_MAX):
        while len(acknowledged) < transfers_min or (
            time.monotonic() < until_s and len(acknowledged) < LOAD_TRANSFERS_MAX
        ):
            if load.done():
                load.result()
            await asyncio.sleep(0.01)
    stopped.set()
    await load


async def start_and_check(
    image: Path, config: dict[str, object], replica: str, books: Books, cut_ns: int, place: str
) -> int:
    """Start a log and a state machine on the image as the node does, then look every acknowledged id up.

    Returns how many those are.
    """
    cluster_id, failures = str(config["cluster_id"]), list[EngineStopped]()
    cold_config = msgspec.convert(config.get("cold_history"), ColdHistoryConfig | None)
    cold_storage = cold_config and ColdStorage(cold_config)
    with open_folder(image, FolderIdentity(cluster_id, 0, replica)) as folder:
        machine, _ = open_state_machine(folder, 0, StoreLimits(cold_storage=cold_storage))
        owner = LogIdentity(cluster_id, 0, replica)
        log = build_log(folder.path / "log", owner, failures.append, segment_bytes=SEGMENT_BYTES)
        await log.start(partial(apply_with, machine), machine.applied_index)
        confirmed = asyncio.get_running_loop().create_future()
        log.barrier(confirmed.set_result)
        async with asyncio.timeout(60):
            await confirmed
        machine.save()
        due = [one for one, at_ns in books.acknowledged_ns.items() if at_ns < cut_ns]
        missing = [one.hex() for one in not_posted(machine.loader, due)]
        await log.stop()
        machine.close()
    assert not failures, f"{place}: {failures}"
    assert not missing, f"{place}: {len(missing)} of {len(due)} acknowledged transfers are lost, {missing[0]} first"
    await asyncio.to_thread(verify, image, cold_storage=cold_storage)  # raises at the first difference
    return len(due)


def apply_with(machine: StateMachine, log_index: int, term: int, record: bytes | memoryview) -> None:
    machine.apply(log_index, term, record)


def not_posted(loader: BatchLoader, ids: list[bytes]) -> list[bytes]:
    """Look ids up, many at a time: one by one took ten times as long as all the rest of an image."""
    missing: list[bytes] = []
    for first in range(0, len(ids), BATCH_TRANSFERS_MAX):
        chosen = ids[first : first + BATCH_TRANSFERS_MAX]
        words = np.zeros((len(chosen), 16), np.uint64)
        words[:, :2] = np.frombuffer(b"".join(chosen), "<u8").reshape(-1, 2)
        words[:, 15] = Kind.POST << 16
        known = loader.load(words)
        rows = as_records(known.rows)
        missing += [
            one
            for one, row in zip(chosen, known.id_row.tolist(), strict=True)
            if row < 0 or rows[row]["id"].tobytes() != one or rows[row]["outcome"] != Outcome.POSTED
        ]
    return missing
