"""Fixtures that unit and integration tests share. `tests/conftest.py` loads this module as a plugin."""

from collections.abc import Callable, Iterator

import pytest

from engine import config
from engine.core.roles import Roles
from tests.support.apps.bench_run import bench_run  # noqa: F401 - a fixture
from tests.support.replication.raft_harness import Bench

ATTEMPT_S_MAX = 300.0


@pytest.fixture(scope="session", autouse=True)
def clusters_without_initial_roles() -> Iterator[None]:
    """Let in-process clusters with the usual test id begin without roles, as clusters of release 0.4.0 did.

    Their tests grant exactly the roles that they need. A test of a new cluster's roles uses another id.
    """
    build_roles = config._build_initial_roles

    def build_unless_test_cluster(cluster_id: str, *, is_enforced: bool) -> Roles:
        return Roles() if cluster_id == "0123456789abcdef" * 2 else build_roles(cluster_id, is_enforced=is_enforced)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(config, "_build_initial_roles", build_unless_test_cluster)
        yield


@pytest.fixture
def make_bench() -> Iterator[Callable[..., Bench]]:
    """Yield a factory of harnesses around a real `RaftLog`, and close the harnesses after the test."""
    made: list[Bench] = []

    def make(**options: object) -> Bench:
        made.append(Bench(**options))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.fixture
def patient_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the client's attempt and stream timeouts, so that a stalled test machine does not trigger retries."""
    for module in ("sending.coalescer", "sending.retry"):
        monkeypatch.setattr(f"postingengine.{module}.ATTEMPT_S_MAX", ATTEMPT_S_MAX)
    for module in ("sending.endpoints", "sending.stream"):
        monkeypatch.setattr(f"postingengine.{module}.UNRESPONSIVE_S_MAX", ATTEMPT_S_MAX)


@pytest.fixture
def no_failures() -> Iterator[None]:
    """Fail the test if a pipeline reports an unexpected fatal error."""
    # Imported here, so that tests without a server do not wait for the kernels to load.
    from tests.support.service.pipeline_harness import no_pipeline_fails  # noqa: PLC0415

    with no_pipeline_fails():
        yield


@pytest.fixture(scope="module")
def stopped_scan_clock():
    """Stop the event reader's clock, because a stalled test process would otherwise end a scan early."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("engine.storage.reading.events.monotonic", lambda: 0.0)
        yield
