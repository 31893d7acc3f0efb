"""Tests that a store with cross-group transactions and velocity limits survives a simulated power failure.

Each image must open at a saved state, reach the same hash and verify from genesis.
"""

import os
import pickle
import random
import subprocess
import sys
from pathlib import Path

import pytest

from engine.core.business_days import DAY_NS
from engine.storage.verify.verify import verify
from tests.support.processes.recorded_writes import Recording, build_recorder
from tests.support.storage.histories import TINY
from tests.support.storage.journal_scans import read_blocks_from
from tests.support.storage.step_histories import Logged, opened_group, world

GROUP = 0
RECORDS = 90
DAYS = 3
IMAGES = int(os.environ.get("IMAGES", "12"))
PROCESS_S_MAX = 300


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> list[Logged]:
    with world(tmp_path_factory.mktemp("world"), seed=9, records=0, splits=True) as lived:
        lived.limit()
        for _ in range(DAYS):
            lived.run(RECORDS // DAYS)
            lived.time_ns += DAY_NS
        lived.machines[GROUP].save()
        assert any(len(block.origins) for block in read_blocks_from(lived.machines[GROUP].store.journal, 0))
        return lived.logs[GROUP]


@pytest.mark.long
def test_store_recovers_to_the_same_state_after_each_simulated_power_failure(log: list[Logged], tmp_path: Path) -> None:
    recording, saved = recorded(log, tmp_path)
    rng = random.Random(7)
    for number in range(IMAGES):
        cut_ns = rng.randint(saved[0][1], recording.ended_ns)
        image = tmp_path / f"image-{number}"
        recording.rebuild(image, cut_ns, seed=number)
        saved_index = max(log_index for log_index, at_ns in saved if at_ns <= cut_ns)
        go_on(image, log, saved_index)
        verify(image)
        print(f"image {number + 1} of {IMAGES}: went on from log index {saved_index} or later, verified")


def recorded(log: list[Logged], tmp_path: Path) -> tuple[Recording, list[tuple[int, int]]]:
    """Let a process save the log; return its writes, and (log index, when) of each save."""
    recorder, folder, records = build_recorder(tmp_path), tmp_path / "data", tmp_path / "records"
    folder.mkdir()
    records.write_bytes(pickle.dumps([logged.record for logged in log]))
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.support.processes.step_store_process", str(folder), str(GROUP), str(records)],
        stdout=subprocess.PIPE,
        env={**os.environ, **recorder.environment(folder)},
    )
    output, _ = process.communicate(timeout=PROCESS_S_MAX)
    assert process.returncode == 0
    saved = [tuple(map(int, line.split())) for line in output.decode().splitlines()]
    return recorder.read(process.pid, folder), [(one[0], one[1]) for one in saved]


def go_on(image: Path, log: list[Logged], saved_index: int) -> None:
    """Open an image, which must have what was saved by then, and apply the rest of the log."""
    with opened_group(image, GROUP, TINY) as machine:
        assert saved_index <= machine.applied_index <= len(log)
        assert machine.state_hash == log[machine.applied_index - 1].state_hash
        for log_index, logged in enumerate(log[machine.applied_index :], machine.applied_index + 1):
            machine.apply(log_index, 1, logged.record)
            assert machine.state_hash == logged.state_hash
        machine.close()
