"""The cluster that most of these tests run."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.chaos.mixed_cluster import MixedCluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MixedCluster]:
    """Three replicas of one group and a router, or what `CLUSTER` in the test's file says, started and answering."""
    made = MixedCluster(tmp_path / "cluster", **getattr(request.module, "CLUSTER", {}))
    made.start(*made.nodes, *made.routers)
    made.describe()
    yield made
    made.close()
