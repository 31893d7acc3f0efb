"""Tests promoting a standby on several machines. Each machine is a folder with its own cluster.yml and data folders."""

import shutil
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import load_config
from engine.core.settings_change import AnnounceLedger
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.identity import decode_identity
from engine.storage.archive.rebuild import read_store_progress
from engine.storage.archive.tail import TailRecord
from engine.storage.archive.writer import open_archive
from engine.storage.folder import FolderIdentity, open_folder
from tests.support.storage.archives import CLUSTER, PART_BYTES, back_up
from tests.support.storage.histories import ROOMY, apply_all, change_record, make_records, opened
from tests.support.storage.step_histories import GROUPS, world

RECORDS = make_records(6, 40)


def run(*arguments):
    """Run a command, and return its `EngineStopped` error or None."""
    error = CliRunner().invoke(posting_engine, list(map(str, arguments)), standalone_mode=False).exception
    if error is not None and not isinstance(error, EngineStopped):
        raise error
    return error


def spread_standby(root, **machines):
    """Create a standby of two replicas per group, and move the named data folders to each machine."""
    assert not run("standby", root / "archive", "--to", root / "standby", "--replicas", 2)
    text = (root / "standby/cluster.yml").read_text().replace('b, peer: "127.0.0.1', 'b, peer: "127.0.0.2')
    for machine, folders in machines.items():
        for folder in folders:
            shutil.copytree(root / "standby" / folder, root / machine / folder)
        (root / machine / "cluster.yml").write_text(text)


def promote(machine, flag="--plan"):
    return run("promote", "--folder", machine, "--yes", flag, machine.parent / "plan")


def read_state(machine, group, name):
    """Open a data folder as its node would, and return the state of its store."""
    identity = FolderIdentity(load_config(machine / "cluster.yml").cluster_id, group, name)
    with open_folder(machine / f"group-{group}" / name, identity) as folder:
        return read_store_progress(folder, group, ROOMY)


@pytest.fixture
def primary(tmp_path):
    """Yield a primary of 30 archived records. Its standby on the machines a and b has applied 20 of them."""
    with opened(tmp_path / "primary", ROOMY) as machine:
        apply_all(machine, RECORDS[:20])
        back_up(tmp_path / "archive", {0: machine})
        spread_standby(tmp_path, a=["group-0/a"], b=["group-0/b"])
        shutil.copytree(tmp_path / "archive", tmp_path / "old archive")
        apply_all(machine, RECORDS[20:30])
        back_up(tmp_path / "archive", {0: machine})
        yield machine


@pytest.mark.long
def test_standby_replicas_promoted_separately_end_identical_although_the_archive_grows(primary, tmp_path):
    with open_archive(tmp_path / "archive", CLUSTER, PART_BYTES) as writer:
        writer.commit({0: [TailRecord(index, 1, record) for index, record in enumerate(RECORDS[30:35], 31)]})
    assert not promote(tmp_path / "a", "--new-plan")
    apply_all(primary, RECORDS[30:])
    back_up(tmp_path / "archive", {0: primary})
    assert not promote(tmp_path / "b")
    first, second = (read_state(tmp_path / name, 0, name) for name in "ab")
    assert first == second and first.head.log_index == 35 + 1 and first.settings.cluster_id != CLUSTER
    a, b = (decode_identity((tmp_path / name / "group-0" / name / "log/identity").read_bytes()) for name in "ab")
    assert a.voter and b.voter
    assert (a.peers["b"].incarnation, b.peers["a"].incarnation) == (b.incarnation, a.incarnation)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("step", ["advance_store", "restore.create_logs"])
def test_interrupted_standby_promotion_starts_no_node_and_resumes_to_the_same_state(
    primary, tmp_path, monkeypatch, step
):
    assert not promote(tmp_path / "a", "--new-plan")
    with monkeypatch.context() as patch:
        patch.setattr(f"operations.backups.planned_promotion.{step}", Mock(side_effect=KeyboardInterrupt))
        assert promote(tmp_path / "b").code is ExitCode.INCOMPLETE
    for _ in ("the standby's cluster.yml", "the promoted cluster.yml"):
        with pytest.raises(EngineStopped, match="being promoted"):
            read_state(tmp_path / "b", 0, "b")
        shutil.copy(tmp_path / "a/cluster.yml", tmp_path / "b")
    assert not promote(tmp_path / "b")
    assert read_state(tmp_path / "a", 0, "a") == read_state(tmp_path / "b", 0, "b")


def test_repeating_a_standby_promotion_keeps_the_log_of_an_already_promoted_replica(primary, tmp_path):
    assert not promote(tmp_path / "a", "--new-plan")
    (later_file := tmp_path / "a/group-0/a/log/written later").touch()
    assert not promote(tmp_path / "a")
    assert later_file.exists()


def test_standby_promotion_changes_nothing_with_a_bad_plan_file_or_an_outdated_archive(primary, tmp_path):
    assert "pass --new-plan FILE here" in str(run("promote", "--folder", tmp_path / "b", "--yes"))
    assert not promote(tmp_path / "a", "--new-plan")
    shutil.rmtree(tmp_path / "archive")
    (tmp_path / "old archive").rename(tmp_path / "archive")
    assert "update this machine's copy" in str(promote(tmp_path / "b"))
    (tmp_path / "plan").write_bytes((tmp_path / "plan").read_bytes()[:-1])
    assert "copy the plan to this machine again" in str(promote(tmp_path / "b"))
    assert read_state(tmp_path / "b", 0, "b").head.log_index == 20


def test_standby_promotion_refuses_a_replica_that_is_past_the_planned_promotion_point(primary, tmp_path):
    assert not promote(tmp_path / "a", "--new-plan")
    apply_all(primary, RECORDS[30:])
    back_up(tmp_path / "archive", {0: primary})
    assert not run("standby", tmp_path / "archive", "--to", tmp_path / "ahead", "--replicas", 2)
    assert "after the end of the promotion plan" in str(promote(tmp_path / "ahead"))


@pytest.mark.long
def test_standby_groups_promoted_on_separate_machines_get_the_newest_cluster_settings(tmp_path):
    with world(tmp_path / "primary", seed=5, records=20) as groups:
        machines = dict(enumerate(groups.machines))
        back_up(tmp_path / "archive", machines)
        spread_standby(tmp_path, first=["group-0/a"], second=[f"group-{group}/a" for group in range(1, GROUPS)])
        groups.log(1, change_record(AnnounceLedger(77, "GBP", 2), machines[1].ledger_state.last_timestamp_ns + 1))
        groups.run(30)
        back_up(tmp_path / "archive", machines)
    assert "the promotion plan still needs group 1" in str(promote(tmp_path / "first", "--new-plan"))
    assert not promote(tmp_path / "second")
    assert not promote(tmp_path / "first")
    assert not run("promote", "--folder", tmp_path / "standby", "--yes")
    for group in range(GROUPS):
        state = read_state(tmp_path / ("second" if group else "first"), group, "a")
        assert 77 in state.settings.announced
        assert state.head.log_index == read_state(tmp_path / "standby", group, "a").head.log_index


def test_standby_promotion_refuses_an_archive_that_is_outdated_in_only_one_group(tmp_path):
    with world(tmp_path / "primary", seed=5, records=5) as groups:
        machines = dict(enumerate(groups.machines))
        back_up(tmp_path / "archive", machines)
        spread_standby(tmp_path, first=["group-0/a"], second=["group-1/a"])
        shutil.copytree(tmp_path / "archive", tmp_path / "old archive")
        groups.log(1, change_record(AnnounceLedger(77, "GBP", 2), machines[1].ledger_state.last_timestamp_ns + 1))
        back_up(tmp_path / "archive", machines)
    assert "still needs group 1" in str(promote(tmp_path / "first", "--new-plan"))
    shutil.rmtree(tmp_path / "archive")
    (tmp_path / "old archive").rename(tmp_path / "archive")
    assert "update this machine's copy" in str(promote(tmp_path / "second"))
