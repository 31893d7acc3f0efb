"""Tests the counted load that the developers' benchmarks take from the load generator."""

import pytest

from bench.accounts import count_wrong_balances
from bench.harness.local_cluster import BenchCluster
from bench.uniform_load import UniformLoad, round_robin_pairs


async def test_uniform_load_generator_posts_all_batches_and_detects_refusals_and_wrong_balances(
    posting_engine, monkeypatch
):
    monkeypatch.setattr("bench.uniform_load.BATCH_TRANSFERS", 10)  # Other tests share the engine.
    cluster = BenchCluster(posting_engine.folder, posting_engine.address, (), ())
    load = UniformLoad(cluster, seed=8203, accounts=5)
    with pytest.raises(RuntimeError, match=r"10 transfers were not posted.*ACCOUNT_UNKNOWN"):
        await load.post(1)
    await load.create_accounts()
    for batches in (3, 2):
        run = await load.post(batches)
        assert run.posted == 10 * batches and run.per_s > 0 and run.cpu_s > 0
    assert (await load.post_singles(round_robin_pairs(5, 3), in_flight=2)).calls == 3
    assert await count_wrong_balances(cluster, load.expected) == 0
    load.expected.posted[0] += 1
    assert await count_wrong_balances(cluster, load.expected) == 1
