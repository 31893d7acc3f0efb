"""Tests that a cluster keeps its guarantees through a random sequence of events that stands for years of operation.

Set `ROUNDS` to choose the length of the sequence and `SEED` to choose its events.
"""

import os
from pathlib import Path

import pytest

from tests.support.processes.long_lived_cluster import Years

pytestmark = pytest.mark.long

ROUNDS = int(os.environ.get("ROUNDS", "5"))
SEED = int(os.environ.get("SEED", "1"))


@pytest.mark.skipif("AT_LENGTH" not in os.environ, reason="takes half a minute a round: `make chaos` runs it")
def test_guarantees_and_point_in_time_restores_hold_over_simulated_years(tmp_path: Path) -> None:
    years = Years(tmp_path, SEED)
    try:
        years.run(ROUNDS)
        assert years.restores == ROUNDS
    finally:
        years.cluster.close()
