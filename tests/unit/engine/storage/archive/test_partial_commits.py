"""Tests that a restore drops an expiry only if the expiry overtook a partial commit whose decision may be lost."""

from pathlib import Path

import pytest

from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Flag, Kind
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.restore_limits import RestoreLimits
from engine.storage.archive.tail import TailRecord
from tests.support.core.protocol_rows import laid_out, row
from tests.support.storage.archives import CLUSTER

HOLD, OTHER_HOLD = (laid_out(row(name, amount=100, kind=Kind.RESERVE), sides=((0, 1),)) for name in ("hold", "other"))
COMMIT = laid_out(row("part", followed="hold", kind=Kind.COMMIT, flags=Flag.KEEP_REST), sides=((0, 1),))
PREPARE, EXPIRY = StepCommand(Step.RESERVE, 0, COMMIT), StepCommand(Step.EXPIRE, 0, HOLD, given_back=(70,))
MANIFEST = ArchiveManifest(CLUSTER, (ArchivedGroup(0), ArchivedGroup(1)))


def build_record(log_index: int, time_ns: int, command: StepCommand, remote_ns: int = 0) -> TailRecord:
    steps = build_steps([command], [remote_ns])
    record = encode_log_record(
        RecordKind.STEPS, steps.rows.tobytes(), timestamp_ns=time_ns, callers=[], extra=encode_steps(steps)
    )
    return TailRecord(log_index, 1, record)


@pytest.mark.parametrize("lost_after_ns", [50, 150])
@pytest.mark.parametrize(
    ("commands", "expected_end_ns"),
    [
        ([PREPARE, EXPIRY], 199),
        ([PREPARE, EXPIRY._replace(transaction=OTHER_HOLD)], 200),
        ([PREPARE, StepCommand(Step.COMMIT, 0, COMMIT, (30,)), EXPIRY], 300),
    ],
    ids=["overtaken", "another reservation", "in order"],
)
def test_restore_drops_a_reservation_expiry_only_if_it_overtook_an_undecided_partial_capture(
    tmp_path: Path, commands: list[StepCommand], expected_end_ns: int, lost_after_ns: int
) -> None:
    tail = tuple(build_record(index, 100 * index, command) for index, command in enumerate(commands, 1))
    assert RestoreLimits(tmp_path, MANIFEST, {0: tail}, lost_after_ns).compute_end_times()[0] == expected_end_ns


def test_restore_keeps_an_expiry_if_its_coordinator_is_rolled_back_only_to_a_later_time(tmp_path: Path) -> None:
    early_decision, lost_decision = (StepCommand(Step.DECIDE, 1, hold, (100,)) for hold in (HOLD, OTHER_HOLD))
    tails = {
        0: (build_record(1, 100, PREPARE), build_record(2, 200, EXPIRY)),
        1: (build_record(1, 50, early_decision), build_record(2, 300, lost_decision, remote_ns=250)),
    }
    limits = RestoreLimits(tmp_path, MANIFEST, tails, 50)
    limits.record_restored(0, end_ns=200, last_row_ns=200)
    limits.record_restored(1, end_ns=299, last_row_ns=50)
    assert limits.compute_end_times() == {0: 200, 1: 299}
