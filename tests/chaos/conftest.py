"""The cluster that most of these tests run, and the random choice between the short and the general path."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.short_path import SHORT_PATH_VARIABLE
from tests.chaos.mixed_cluster import MixedCluster


@pytest.fixture(autouse=True, scope="module")
def random_paths() -> Iterator[None]:
    """Make every server of these tests switch between the short path and the general path at random."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SHORT_PATH_VARIABLE, f"random:{os.environ.get('SEED', '1')}")
        yield


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MixedCluster]:
    """Three replicas of one group and a router, or what `CLUSTER` in the test's file says, started and answering."""
    made = MixedCluster(tmp_path / "cluster", **getattr(request.module, "CLUSTER", {}))
    made.start(*made.nodes, *made.routers)
    made.describe()
    yield made
    made.close()
