"""Tests that a point in time in an archive is consistent across groups, despite clock skew.

Every applied decision must exist at its coordinator, and open transactions must be able to finish.
"""

import copy
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from engine.core.cross_group.states import Step
from engine.core.formats.log_record import decode_log_record, encode_log_record
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.folder import open_folder
from engine.storage.journal.block import decode_block
from engine.storage.journal.step_rows import decode_block_steps
from engine.storage.recovery import open_state_machine
from engine.storage.sums.audit import transit_balances, trial_balances
from operations.backups.backup import explain_shortfall
from operations.backups.journal_copy import BackupResult
from tests.support.storage.archives import CLUSTER, back_up, read_blocks
from tests.support.storage.histories import ROOMY, kill
from tests.support.storage.step_histories import GROUPS, World, identity_of, opened_group

RECORDS = 250
MOMENTS = 60
BEHIND_NS = 60_000_000_000
"""How far the clock of the last group is behind: too far to be followed."""
WHILE = range(40, 70)
"""Records of its log."""
OBEYS = (Step.COMMIT, Step.HOLD)


class Skewed(World):
    """The clock of one group is behind for a while, and not followed by the others."""

    def log(self, group: int, record: bytes) -> Any:
        if group == GROUPS - 1 and len(self.logs[group]) in WHILE:
            old = decode_log_record(record)
            time_ns = old.timestamp_ns - BEHIND_NS
            rows, extra = old.rows.tobytes(), old.extra
            record = encode_log_record(old.kind, rows, timestamp_ns=time_ns, callers=list(old.callers), extra=extra)
        return super().log(group, record)


class Archived:
    """A world, and the archive of all its groups."""

    def __init__(self, world: World, folder: Path) -> None:
        self.world, self.folder = world, folder
        self.manifest = back_up(folder, dict(enumerate(world.machines)))

    @cached_property
    def steps(self) -> dict[int, list[tuple[int, Step, int, bytes]]]:
        """What each group's blocks did, in order: when, the step, its decider and its chain."""
        return {
            group.group: [
                (header.timestamp_ns, Step(int(step["step"])), int(step["decider"]), step["digest"].tobytes())
                for header, data in read_blocks(self.folder, group)
                if (record := decode_block_steps(decode_block(data))) is not None
                for step in record.steps
            ]
            for group in self.manifest.groups
        }


@pytest.fixture(scope="module", params=[World, partial(World, splits=True), Skewed], ids=["plain", "split", "skewed"])
def archived(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Archived]:
    folder = tmp_path_factory.mktemp("archived")
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(folder / f"w{group}", group, ROOMY)) for group in range(GROUPS)]
        world: World = request.param(machines, seed=5)
        world.run(RECORDS)
        yield Archived(world, folder / "archive")


def torn_at(archived: Archived, end_ns: int) -> list[bytes]:
    """Return the chains of which a group has logged a step by `end_ns` without the steps that it depends on."""
    decided: set[tuple[int, bytes]] = set()
    known: set[tuple[int, bytes]] = set()
    obeyed: list[tuple[int, bytes]] = []
    needed: list[tuple[int, bytes]] = []
    others = {chain.digest: chain.participants for chain in archived.world.chains}
    for group, steps in archived.steps.items():
        for time_ns, effect, decider, digest in steps:
            if time_ns > end_ns:
                break
            known.add((group, digest))
            if effect is Step.DECIDE:
                decided.add((group, digest))
                needed += [(other, digest) for other in others[digest]]
            elif effect in OBEYS:
                obeyed.append((decider, digest))
    return [one[1] for one in obeyed if one not in decided] + [one[1] for one in needed if one not in known]


def moments(manifest: ArchiveManifest, seed: int) -> list[int]:
    rng = np.random.default_rng(seed)
    return [int(one) for one in rng.integers(manifest.first_ns, manifest.last_ns, MOMENTS)]


@pytest.mark.long
def test_consistent_point_in_time_has_no_torn_cross_group_transaction(archived: Archived) -> None:
    manifest, tears = archived.manifest, 0
    for time_ns in moments(manifest, 1):
        whole_ns = manifest.last_consistent_time(time_ns)
        assert whole_ns <= time_ns
        assert torn_at(archived, whole_ns) == []
        tears += bool(torn_at(archived, time_ns))
    if isinstance(archived.world, Skewed):
        assert tears, "the clocks must tear some moment, or this shows nothing"
        assert any(group.ahead for group in manifest.groups)
    else:
        assert manifest.last_consistent_time(manifest.last_ns) == manifest.last_ns, "clocks that agree lose no moment"


@pytest.mark.long
def test_transactions_open_at_the_restore_point_finish_atomically(archived: Archived, tmp_path: Path) -> None:
    manifest = archived.manifest
    until_ns = [manifest.last_consistent_time(time_ns) for time_ns in moments(manifest, 2)[:3]]
    opened = 0
    for number, time_ns in enumerate(one for one in until_ns if one >= manifest.first_ns):
        with ExitStack() as stack:
            machines = []
            for group in manifest.groups:
                identity = identity_of(group.group)
                folder = stack.enter_context(open_folder(tmp_path / f"{number}-{group.group}", identity))
                rebuild_store(folder, group.group, read_spans(archived.folder, group, time_ns), ROOMY)
                machines.append(open_state_machine(folder, group.group, ROOMY)[0])
                stack.callback(kill, machines[-1])
            restored = copy.copy(archived.world)
            restored.machines, restored.states, restored.logs = machines, {}, [[] for _ in machines]
            for group_number, machine in enumerate(machines):
                for one in machine.open_queries.list_open_transactions(-1, 1000):
                    opened += 1
                    restored.recover(group_number, one.stored_state)
            assert [machine.ledger_state.open_transaction_count for machine in machines] == [0] * GROUPS
            balances = {
                (own, one.other_group, one.ledger): one.balance
                for own, machine in enumerate(machines)
                for one in transit_balances(machine.ledger_state)
            }
            for (own, other, ledger), balance in balances.items():
                assert balance == -balances.get((other, own, ledger), 0), "money left one group and reached no other"
            assert all(one.is_even for machine in machines for one in trial_balances(machine.ledger_state))
    assert opened, "some moment has something open"


GROUPS_APART = (ArchivedGroup(0, ahead=((10, 20), (30, 35))), ArchivedGroup(1, ahead=((32, 40),)))


@pytest.mark.parametrize(("asked", "whole"), [(5, 5), (10, 9), (19, 9), (20, 20), (31, 29), (39, 29), (50, 50)])
def test_restore_time_inside_a_clock_skew_window_moves_back_to_the_last_consistent_time(asked: int, whole: int) -> None:
    assert ArchiveManifest(CLUSTER, GROUPS_APART).last_consistent_time(asked) == whole


def test_backup_is_complete_although_clock_skew_makes_its_latest_time_inconsistent() -> None:
    groups = tuple(msgspec.structs.replace(group, last_ns=39) for group in GROUPS_APART)
    assert not explain_shortfall(BackupResult(ArchiveManifest(CLUSTER, groups), {}))
