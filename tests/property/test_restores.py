"""Restores random histories whose survivors have logged records that were never committed, under any clocks.

A deposed leader receives some of the steps that its successor receives, in another order and at other times. A
diverging tail is therefore a prefix of the real log, followed by a shuffled sample of later records.
"""

from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest

from engine.core.formats.log_record import decode_log_record, encode_log_record
from engine.storage.archive import restore_limits
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.tail import TailRecord
from tests.support.seeds import seeds
from tests.support.storage.archives import CLUSTER, back_up
from tests.support.storage.histories import ROOMY
from tests.support.storage.recoveries import build_tail, require_atomic_recovery, restored_world, select
from tests.support.storage.step_histories import GROUPS, World, opened_group

BACKUPS = 6
ROUNDS_PER_BACKUP = 20
LOSSES = 6
YEAR_NS = 365 * 86_400 * 10**9


class SkewedWorld(World):
    """Each group stamps its records by its own clock, and the clocks are a year apart."""

    def log(self, group: int, record: bytes) -> Any:
        old, time_ns = decode_log_record(record), self.time_ns + group * YEAR_NS
        rows, callers = old.rows.tobytes(), list(old.callers)
        return super().log(
            group, encode_log_record(old.kind, rows, timestamp_ns=time_ns, callers=callers, extra=old.extra)
        )


def draw_tail(rng: Random, world: World, group: ArchivedGroup) -> tuple[TailRecord, ...]:
    later_records = [entry.record for entry in world.logs[group.group][group.log_index :]]
    committed_count = rng.randrange(6)
    candidates = later_records[committed_count:][:12]
    uncommitted = rng.sample(candidates, min(len(candidates), rng.randrange(8)))
    return build_tail(later_records[:committed_count] + uncommitted, group.log_index)


@pytest.mark.quick_cases(1, long=6)
@pytest.mark.parametrize("seed", seeds(6, 200))
def test_restore_keeps_every_transaction_atomic_and_a_complete_backup_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(restore_limits, "PARTITION_ROWS", 100)
    rng, archive, backups = Random(seed), tmp_path / "archive", []
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(tmp_path / str(group), group, ROOMY)) for group in range(GROUPS)]
        world = (SkewedWorld if seed % 3 == 0 else World)(machines, seed, splits=seed % 2 == 1)
        world.sends_runs = seed % 3 == 1
        for _ in range(BACKUPS):
            world.run(ROUNDS_PER_BACKUP)
            backups.append(back_up(archive, dict(enumerate(machines))))
            assert not select(archive, backups[-1], {}).omissions
    for _ in range(LOSSES):
        lost_at = rng.randrange(BACKUPS - 1)
        lost = {group: backups[lost_at].groups[group] for group in rng.sample(range(GROUPS), rng.choice([1, 1, 2]))}
        manifest = ArchiveManifest(CLUSTER, tuple(lost.get(group.group, group) for group in backups[-1].groups))
        tails = {number: draw_tail(rng, world, group) for number, group in lost.items()}
        selection = select(archive, manifest, tails)
        assert all(
            selection.limits.groups[group.group].end_index >= group.log_index for group in backups[lost_at].groups
        )
        with restored_world(world, archive, manifest, tails, selection) as restored:
            require_atomic_recovery(restored)
