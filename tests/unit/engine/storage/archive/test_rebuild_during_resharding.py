"""Tests that a restore contains each account once if the cluster lost a majority during resharding."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import load_config
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.storage.archive.manifest import ArchiveManifest
from engine.storage.archive.tail import TailRecord, read_record_time
from engine.storage.archive.writer import open_archive
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from tests.support.storage.archives import CLUSTER, PART_BYTES, add_all, back_up
from tests.support.storage.histories import ROOMY, apply_all, change_record, make_records, opened
from tests.support.storage.recoveries import select
from tests.support.storage.step_histories import world

RECORDS = make_records(4, 40)
BEFORE = 30
CUT_NS = read_record_time(TailRecord(BEFORE, 1, RECORDS[BEFORE - 1])) + 10**9
CUT = change_record(MoveSlots(SlotCutover(0, 1, ((2048, 4095),))), CUT_NS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_kept", [False, True])
def test_restore_keeps_accounts_in_the_source_group_if_the_new_group_is_missing(tmp_path: Path, is_kept: bool) -> None:
    archive, path = tmp_path / "archive", tmp_path / "new"
    with opened(tmp_path / "data", ROOMY) as machine:
        apply_all(machine, RECORDS[:BEFORE])
        back_up(archive, {0: machine})
        logged = [CUT, *RECORDS[BEFORE:]]
        tail = [TailRecord(number, machine.head.term, record) for number, record in enumerate(logged, BEFORE + 1)]
        for told in (tail, []) if is_kept else (tail,):
            with open_archive(archive, CLUSTER, PART_BYTES) as writer:
                writer.commit({0: told})
        apply_all(machine, RECORDS[BEFORE:])
        arguments = ["restore", str(archive), "--to", str(path), "--replicas", "1"]
        assert CliRunner().invoke(posting_engine, arguments).exit_code == 0
        identity = FolderIdentity(load_config(path / "cluster.yml").cluster_id, 0, "a")
        with open_folder(path / "group-0" / "a", identity) as folder:
            made, _ = open_state_machine(folder, 0, ROOMY)
            assert (made.ledger_state.account_rows()[:, :11] == machine.ledger_state.account_rows()[:, :11]).all()
            assert made.ledger_state.settings is not None and not made.ledger_state.settings.cuts
            made.close()


@pytest.mark.parametrize("lost_group", [None, 0, 1])
def test_restore_keeps_a_cutover_only_if_every_group_has_it(tmp_path: Path, lost_group: int | None) -> None:
    archive = tmp_path / "archive"
    with world(tmp_path, seed=1, records=0) as made:
        machines = dict(enumerate(made.machines))
        before = back_up(archive, machines).groups
        for group in machines:
            made.log(group, change_record(MoveSlots(SlotCutover(0, 3, ((0, 99),))), made.time_ns + 10**9))
        with open_archive(archive, CLUSTER, PART_BYTES) as writer:
            add_all(writer, machines)
            list(writer.seed_new_groups())
            after = writer.commit().groups
    groups = tuple(before[group.group] if group.group == lost_group else group for group in after)
    limits = select(archive, ArchiveManifest(CLUSTER, groups), {} if lost_group is None else {lost_group: ()}).limits
    indexes_before, indexes_after = [group.log_index for group in before], [group.log_index for group in after]
    expected = indexes_after if lost_group is None else [*indexes_before, 0]
    assert [limit.end_index for limit in limits.groups.values()] == expected
