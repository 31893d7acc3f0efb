"""Tests the periodic work of a running node."""

import time
from pathlib import Path

import pytest

from engine.core.formats.log_record import RecordKind
from engine.replication.wal.disk import Disk
from engine.service.pipeline.leader import Pipeline
from tests.support.clusters.running_node import cluster, running_node


async def test_initial_settings_are_logged_once_although_a_sync_takes_many_ticks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kinds, propose, sync = [], Pipeline.propose_without_rows, Disk.sync

    def note_proposal(pipeline: Pipeline, kind: RecordKind, extra: bytes = b"") -> None:
        kinds.append(kind)
        propose(pipeline, kind, extra)

    def sync_slowly(disk: Disk, descriptor: int) -> None:
        time.sleep(0.2 * (kinds == [RecordKind.SETTINGS]))
        sync(disk, descriptor)

    monkeypatch.setattr(Pipeline, "propose_without_rows", note_proposal)
    monkeypatch.setattr(Disk, "sync", sync_slowly)
    async with running_node(cluster(tmp_path, tick_ms=10)):
        assert kinds.count(RecordKind.SETTINGS) == 1
