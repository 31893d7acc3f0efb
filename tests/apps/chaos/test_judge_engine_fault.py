"""Tests that the chaos history validator detects a bug that is planted in the engine itself."""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from chaos.history import read_history
from chaos.judge import Promise, judge
from chaos.workload.runner import RunPlan, run
from engine.commit_driver.background import BackgroundCommits
from engine.service.reading import account_batches, atomic_reads
from postingengine import AsyncClient
from tests.support.clusters.running_cluster import running, two_groups

LATE_S = 0.6
"""How long a payer's group learns later that a payment was decided: long enough for reads, however busy the machine."""
PLAN = RunPlan(ledger=1, rate=50.0, seconds=4.0, settle_s=30.0, seed=1)
SEEDS = range(1, 4)
"""The load is repeated with these seeds, because a busy machine may finish too few reads in one run to hit the bug."""


@pytest.mark.long
async def test_validator_detects_a_planted_stale_cross_group_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = BackgroundCommits.schedule

    def send_late(*arguments) -> None:
        asyncio.get_running_loop().call_later(LATE_S, send, *arguments)

    monkeypatch.setattr(BackgroundCommits, "schedule", send_late)
    monkeypatch.setattr(atomic_reads, "find_undecided", lambda *_: np.zeros(0, np.int64))
    monkeypatch.setattr(account_batches, "find_undecided_by_read", lambda *_: {})
    config = two_groups(tmp_path / "data")
    async with running(config), AsyncClient(config.routers[0].grpc) as client:
        for seed in SEEDS:
            history = tmp_path / f"history-{seed}"
            await run([client], history, PLAN._replace(seed=seed), asyncio.Event(), lambda _: None)
            if Promise.READ in judge(read_history(history)).broken:
                return
    pytest.fail("the validator found no stale read in any run")
