"""Shared test set-up: Hypothesis profiles, and the memory of the servers that tests start.

`dev` (default) tries a few examples, `ci` (`make test-long`) more; both the same ones for the same commit, which passes
or fails for ever. `search` tries many new ones, for as long as it takes: HYPOTHESIS_PROFILE=search pytest -m hypothesis
"""

import gc
import os
from pkgutil import resolve_name

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

pytest_plugins = [
    "tests.support.collection",
    "tests.support.durations",
    "tests.support.exclusive",
    "tests.support.fixtures",
    "tests.support.hash_seeds",
    "tests.support.money",
    "tests.support.ordering",
    "tests.support.selection",
]

SLOW = [HealthCheck.too_slow]

settings.register_profile("dev", max_examples=50, derandomize=True, deadline=None, suppress_health_check=SLOW)
settings.register_profile("ci", max_examples=300, derandomize=True, deadline=None, suppress_health_check=SLOW)
settings.register_profile("search", max_examples=3000, deadline=None, suppress_health_check=SLOW)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "dev"))
if settings.default.derandomize:
    # Hypothesis also draws the constants of every imported module of this project. The examples would then depend on
    # which tests a worker ran earlier, and each worker would spend seconds on parsing those modules.
    providers.is_local_module_file = lambda _: False

# The tests start thousands of servers, and each would spend a fraction of a second on copying its heap.
os.environ.setdefault("POSTING_ENGINE_HUGE_PAGES", "off")
# The tests also open thousands of stores, and each would clear huge pages for tables that stay nearly empty.
os.environ.setdefault("NUMPY_MADVISE_HUGEPAGE", "0")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collect the tests without garbage collections, and exclude the imported modules from all later ones."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def keep_stopped_servers_collectable():
    """Keep servers that run inside the test process from collecting and freezing its objects when they start.

    Each stopped server would otherwise keep tens of megabytes until the end of the run.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "freeze", lambda: None)
        patch.setattr("engine.process.process.freeze_live_objects", lambda: None)
        yield


@pytest.fixture(scope="session", autouse=True)
def separate_connections():
    """Give each gRPC channel of the servers and commands in the test process its own connections.

    gRPC shares connections within a process. If a node had been dialing a group that was down, a new command would
    otherwise inherit that node's pause between attempts, and report the group as down after its start.
    """
    options = (*resolve_name("engine.rpc.sockets.CHANNEL_OPTIONS"), ("grpc.use_local_subchannel_pool", 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("engine.rpc.sockets.CHANNEL_OPTIONS", options)
        yield
