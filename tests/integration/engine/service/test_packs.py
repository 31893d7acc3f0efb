"""Tests that a group whose settings predate packs starts to pack its journal with its first write."""

from pathlib import Path

import pytest

from engine.core.settings import ChainRouting
from engine.storage.store import Store
from tests.support.clusters.running_node import cluster, running_node
from tests.support.router.old_routing import start_with_routing


@pytest.mark.parametrize("has_write", [False, True])
async def test_first_write_enables_packs(tmp_path: Path, has_write: bool) -> None:
    with start_with_routing(ChainRouting.OFF):
        async with running_node(cluster(tmp_path)) as node:
            if has_write:
                await node.make_accounts(bytes(15) + b"a")
    with Store(tmp_path / "data" / "store", readonly=True) as store:
        assert store.uses_packs == has_write
