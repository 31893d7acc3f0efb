"""Makes simulated servers cheap to start, and their runs repeatable."""

import random
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, lru_cache, partial
from types import ModuleType
from typing import Final
from unittest import mock

from tests.equality import cluster as simulated
from tests.equality.cluster import Cluster
from tests.simulation.groups.layout import owners
from tests.simulation.groups.node import Node
from tests.simulation.groups.virtual_time import VirtualClock

VIEW_ROWS: Final = 1024
"""The capacity of the in-memory statement index, which exceeds the journal of any scenario."""

_cached_config = lru_cache(maxsize=4)(simulated.config_of)


@contextmanager
def cheap_processes(view_rows: int = VIEW_ROWS) -> Iterator[None]:
    """Leave out the work of starting a server that no response depends on."""
    replacements = {
        "tests.equality.cluster.config_of": _cached_config,
        # A store's memory map is needed only to prefetch and release pages.
        "engine.storage.read_ahead.find_mapped_range": lambda _: (0, 0),
        "engine.storage.store.find_mapped_range": lambda _: (0, 0),
        "engine.service.reading.statements.Views": partial(simulated.StepwiseViews, run_rows=view_rows),
        "engine.core.model.model.list_slot_owners": owners,
        "engine.core.reshard_history.list_slot_owners": owners,
    }
    with ExitStack() as patches:
        for target, replacement in replacements.items():
            patches.enter_context(mock.patch(target, replacement))
        yield


def serve_short_calls(is_enabled: bool) -> AbstractContextManager[object]:
    """Make the nodes that start from now on offer each post and step to the short path, as real nodes do."""
    return mock.patch.object(Node, "serves_short_calls", is_enabled)


@cache
def _list_clocked_modules() -> list[ModuleType]:
    """Return the router's modules that read the real clock."""
    modules = (module for name, module in list(sys.modules.items()) if name.startswith("router."))
    return [module for module in modules if getattr(module, "time", None) is time]


@contextmanager
def deterministic(cluster: Cluster, seed: int) -> Iterator[None]:
    """Replace the routers' remaining real clocks and the source of random ids."""
    random_bytes = random.Random(seed).randbytes
    with ExitStack() as patches:
        for module in _list_clocked_modules():
            patches.enter_context(mock.patch.object(module, "time", VirtualClock(cluster.loop)))
        patches.enter_context(mock.patch("secrets.token_bytes", random_bytes))
        patches.enter_context(mock.patch("os.urandom", random_bytes))
        # `GetTotals` looks up a new id, which determines the first group that it calls.
        new_id = partial(random.Random(f"lookups {seed}").randbytes, 16)
        for module in ("engine.reading.totals", "postingengine.common.totals"):
            patches.enter_context(mock.patch(f"{module}.new_unused_id", new_id))
        yield
