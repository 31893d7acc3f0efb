"""The cluster that most of these tests run."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """Three replicas of one group and a router, or what `CLUSTER` in the test's file says, started and answering."""
    made = Cluster(tmp_path / "cluster", **getattr(request.module, "CLUSTER", {}))
    made.start(*made.nodes, *made.routers)
    made.describe()
    yield made
    made.close()
