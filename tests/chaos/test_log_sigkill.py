"""Tests that the log keeps every acknowledged record after its process is killed under load."""

import random
import time
from pathlib import Path

import pytest

from tests.support.processes.log_check import check
from tests.support.processes.log_children import LogProcess

KILLS = 6


@pytest.mark.long
def test_acknowledged_log_records_survive_sigkill(tmp_path: Path) -> None:
    source, folder, told = random.Random(2), tmp_path / "data", []
    folder.mkdir()
    for round_number in range(KILLS):
        process = LogProcess(folder, round_number)
        process.wait_for_answers(50)
        time.sleep(source.uniform(0, 0.2))
        told += process.kill()
        check(folder, told)
    indexes = [answer.log_index for answer in told]
    assert indexes == sorted(set(indexes))
