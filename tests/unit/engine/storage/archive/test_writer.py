"""Tests that an archive is a verifiable copy of the journals from which a new cluster can be restored.

A damaged archive must produce a clear error and no partial result.
"""

import os
import re
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from blake3 import blake3
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.config import load_config
from engine.core.business_days import Calendar, CalendarState, ClosedDay, SetCalendar
from engine.core.roles import Grant, Policy, Role, Roles
from engine.core.settings_change import AnnounceLedger, BecomeCluster, OpenLedger, apply_settings_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import MANIFEST_FILE, ArchivedGroup, ArchiveManifest, BlockFile, read_manifest
from engine.storage.archive.reader import scrub_archive
from engine.storage.archive.rebuild import plan_settings_changes
from engine.storage.archive.tail import TailRecord, extend_with_tails, read_record_time, read_tail, read_tails
from engine.storage.archive.writer import open_archive
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import open_state_machine
from engine.storage.verify.verify import verify
from operations.common.values import format_timestamp
from tests.support.storage.archives import CLUSTER, PAGE_BYTES, PART_BYTES, add_all, back_up, page_of, read_blocks
from tests.support.storage.histories import (
    GENESIS_NS,
    ROOMY,
    SETTINGS,
    TINY,
    apply_all,
    change_record,
    make_records,
    opened,
)
from tests.support.storage.journal_scans import read_stored_blocks

RECORDS = 60
MICROSECOND_NS = 1000


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StateMachine]:
    with opened(tmp_path_factory.mktemp("machine"), ROOMY) as made:
        apply_all(made, make_records(3, RECORDS))
        made.save()
        yield made


@pytest.fixture
def archive(machine: StateMachine, tmp_path: Path) -> Path:
    back_up(tmp_path / "archive", {0: machine})
    return tmp_path / "archive"


def restored(archive: Path, folder: Path, *options: str) -> Result:
    arguments = ["restore", str(archive), "--to", str(folder), "--replicas", "2", *options]
    return CliRunner().invoke(posting_engine, arguments)


def refused(done: Result, code: ExitCode) -> str:
    """The one sentence of a command that ended with an error."""
    assert isinstance(done.exception, EngineStopped), done.output
    assert done.exception.code == code, done.exception
    return str(done.exception)


@pytest.mark.long
def test_incremental_backup_appends_new_blocks_and_matches_the_journal(tmp_path: Path) -> None:
    folder = tmp_path / "archive"
    records = make_records(4, RECORDS)
    with opened(tmp_path / "data", TINY) as machine:
        apply_all(machine, records[:20])
        before = back_up(folder, {0: machine}).groups[0]
        first = (folder / "group-0" / before.parts[0].name).read_bytes()
        apply_all(machine, records[20:])
        after = back_up(folder, {0: machine}).groups[0]
        files = b"".join((folder / "group-0" / part.name).read_bytes() for part in after.parts)
        assert files == b"".join(bytes(data) for _, data in read_stored_blocks(machine.store.journal))
        assert (after.log_index, after.position, bytes.fromhex(after.hash)) == (
            machine.head.log_index,
            machine.head.next_position,
            machine.head.hash,
        )
    assert files.startswith(first)
    assert len(after.parts) > 2
    assert all(part.bytes >= PART_BYTES for part in after.parts[:-1])


@pytest.mark.long
def test_uncommitted_blocks_of_an_interrupted_backup_are_ignored(tmp_path: Path) -> None:
    folder, records = tmp_path / "archive", make_records(4, RECORDS)
    with opened(tmp_path / "data", TINY) as machine:
        apply_all(machine, records[:20])
        before = back_up(folder, {0: machine})
        apply_all(machine, records[20:])
        machine.save()
        with open_archive(folder, CLUSTER, PART_BYTES) as writer:
            writer.group_writer(0).add(page_of(machine, writer.group_writer(0).cursor, 1 << 20))
        assert read_manifest(folder) == before
        assert len(list(read_blocks(folder, before.groups[0]))) == 20
        after = back_up(folder, {0: machine})
        assert len(list(read_blocks(folder, after.groups[0]))) == machine.head.log_index


@pytest.mark.long
def test_restored_cluster_has_the_same_accounts_and_a_new_cluster_id(
    archive: Path, machine: StateMachine, tmp_path: Path
) -> None:
    done = restored(archive, tmp_path / "new")
    assert done.exit_code == 0, done.output
    config = load_config(tmp_path / "new" / "cluster.yml")
    assert config.cluster_id != CLUSTER
    assert (config.hash_seed, config.ledgers) == (SETTINGS.hash_seed, SETTINGS.ledgers)
    for replica in config.groups[0].replicas:
        assert verify(Path(replica.folder)).head.log_index == machine.head.log_index + 1
        with open_folder(Path(replica.folder), FolderIdentity(config.cluster_id, 0, replica.id)) as folder:
            made, _ = open_state_machine(folder, 0, ROOMY)
            assert (made.ledger_state.account_rows() == machine.ledger_state.account_rows()).all()
            assert made.ledger_state.settings is not None
            assert made.ledger_state.settings.cluster_id == config.cluster_id
            made.close()


@pytest.mark.long
def test_point_in_time_restore_includes_records_logged_up_to_that_time(archive: Path, tmp_path: Path) -> None:
    (group,) = read_manifest(archive).groups
    headers = [header for header, _ in read_blocks(archive, group)]
    for header, following in list(pairwise(headers))[10::17]:
        moment_ns = (header.timestamp_ns // MICROSECOND_NS + 1) * MICROSECOND_NS
        assert moment_ns < following.timestamp_ns
        folder = tmp_path / str(header.log_index)
        assert restored(archive, folder, "--at", format_timestamp(moment_ns)).exit_code == 0
        assert verify(folder / "group-0" / "b", outcomes=False).head.log_index == header.log_index + 1


@pytest.mark.long
def test_restore_to_a_business_date_ends_at_the_cutoff_of_the_archived_calendar(tmp_path: Path) -> None:
    hour_ns = 3600 * 10**9
    with opened(tmp_path / "machine", ROOMY) as machine:
        # The history starts on 2023-11-14 at 22:13 UTC, and the day ends in Berlin at 23:00 UTC.
        calendar = change_record(SetCalendar(Calendar(1, "Europe/Berlin")), GENESIS_NS + hour_ns // 2)
        later = [change_record(AnnounceLedger(7 + n, f"X{n}", 2), GENESIS_NS + n * hour_ns) for n in (1, 2)]
        apply_all(machine, [*make_records(3, 0), calendar, *later])
        machine.save()
        back_up(tmp_path / "archive", {0: machine})
    for name, has_later_record in (("business", False), ("utc", True)):
        result = restored(tmp_path / "archive", tmp_path / name, "--at", "2023-11-15", "--calendar", name)
        assert result.exit_code == 0, result.output
        assert ("2023-11-15 starts at 2023-11-14T23:00:00Z" in result.output) == (name == "business")
        assert ("X1" in (tmp_path / name / "cluster.yml").read_text()) == has_later_record


def test_restore_from_a_corrupt_archive_fails_and_leaves_no_folder(archive: Path, tmp_path: Path) -> None:
    parts = sorted((archive / "group-0").iterdir())
    for path in parts:
        whole, at = path.read_bytes(), path.stat().st_size // 2
        for damaged in (whole[:-1], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :], None):
            path.unlink()
            if damaged is not None:
                path.write_bytes(damaged)
            told = refused(restored(archive, tmp_path / "new"), ExitCode.DATA_DAMAGED)
            assert str(path) in told
            assert ("cannot be read: No such file" in told) == (damaged is None)
            assert "Errno" not in told
            assert [one.name for one in tmp_path.iterdir()] == ["archive"]
            path.write_bytes(whole)
    assert restored(archive, tmp_path / "new").exit_code == 0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("option", ["--outcomes", "--no-outcomes"])
def test_verify_checks_an_archive_offline(archive: Path, machine: StateMachine, option: str) -> None:
    told = CliRunner().invoke(posting_engine, ["verify", str(archive), option])
    assert told.exit_code == 0, told.output
    assert f"up to log index {machine.head.log_index}" in told.output
    assert machine.head.hash.hex() in told.output
    path = archive / "group-0" / "blocks-000002"
    path.write_bytes(path.read_bytes()[:-20] + bytes(20))
    refused(CliRunner().invoke(posting_engine, ["verify", str(archive), option]), ExitCode.DATA_DAMAGED)


def test_version_1_manifest_stays_readable(tmp_path: Path) -> None:
    group = b'{"group":7,"parts":[{"name":"blocks-000001","bytes":640}],"log_index":3,"term":2,"position":4,"hash":"ab"'
    times = b',"first_ns":5,"last_ns":9,"ahead":[[6,8]]}'
    archive = b'{"cluster_id":"c","groups":[' + group + times + b'],"version":1}'
    digest = blake3(archive).hexdigest().encode()
    (tmp_path / MANIFEST_FILE).write_bytes(b'{"blake3":"' + digest + b'","archive":' + archive + b"}")
    known = ArchivedGroup(7, (BlockFile("blocks-000001", 640),), 3, 2, 4, "ab", 5, 9, ((6, 8),))
    assert read_manifest(tmp_path) == ArchiveManifest("c", (known,))


def test_restore_refuses_an_archive_whose_manifest_was_altered(archive: Path, tmp_path: Path) -> None:
    path = archive / MANIFEST_FILE
    path.write_bytes(path.read_bytes().replace(b'"log_index":', b'"log_index":1'))
    assert "digest" in refused(restored(archive, tmp_path / "new"), ExitCode.DATA_DAMAGED)


def test_restore_refuses_a_non_empty_target_folder(archive: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "cluster.yml").write_text("mine")
    assert "not empty" in refused(restored(archive, tmp_path / "new"), ExitCode.REFUSED)
    assert (tmp_path / "new" / "cluster.yml").read_text() == "mine"


@pytest.mark.long
@pytest.mark.parametrize("moment", ["2001-01-01", "2200-01-01"])
def test_restore_time_outside_the_archive_reports_the_available_range(
    archive: Path, tmp_path: Path, moment: str
) -> None:
    message = refused(restored(archive, tmp_path / "new", "--at", moment, "--calendar", "utc"), ExitCode.REFUSED)
    rejected, first, last = re.findall(r"\d{4}-\d\d-\d\d(?:T[\d:.]+Z)?", message.removeprefix(str(archive)))
    assert rejected == moment
    for number, one in enumerate((first, last)):
        assert restored(archive, tmp_path / str(number), "--at", one).exit_code == 0


def test_restore_from_a_missing_or_unfinished_archive_fails_as_data_missing(tmp_path: Path) -> None:
    refused(restored(tmp_path / "none", tmp_path / "new"), ExitCode.DATA_MISSING)
    with open_archive(tmp_path / "begun", CLUSTER):
        pass
    assert "did not finish" in refused(restored(tmp_path / "begun", tmp_path / "new"), ExitCode.DATA_MISSING)


def test_archive_rejects_another_cluster_and_a_second_writer(archive: Path, tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="is the archive of cluster") as other:
        open_archive(archive, "1" * 32)
    assert other.value.code == ExitCode.CLUSTER_MISMATCH
    with open_archive(archive, CLUSTER), pytest.raises(EngineStopped, match="another backup") as second:
        open_archive(archive, CLUSTER)
    assert second.value.code == ExitCode.FOLDER_IN_USE
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat").touch()
    with pytest.raises(EngineStopped, match="holds other files"):
        open_archive(tmp_path / "photos", CLUSTER)
    next((archive / "group-0").iterdir()).unlink()
    with pytest.raises(EngineStopped, match="missing or too short"):
        open_archive(archive, CLUSTER)


@pytest.mark.long
def test_backup_of_a_journal_that_diverges_from_the_archive_is_refused(archive: Path, tmp_path: Path) -> None:
    with opened(tmp_path / "other", TINY) as other:
        apply_all(other, make_records(9, 2 * RECORDS))
        with pytest.raises(EngineStopped, match="was reset to an earlier state") as told:
            back_up(archive, {0: other})
    assert told.value.code == ExitCode.CLUSTER_MISMATCH


def test_full_or_missing_disk_fails_a_backup_without_losing_committed_blocks(
    machine: StateMachine, tmp_path: Path
) -> None:
    folder = tmp_path / "archive"
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with open_archive(folder, CLUSTER) as writer:
        data = page_of(machine, writer.group_writer(0).cursor, 10 * PAGE_BYTES)
        resource.setrlimit(resource.RLIMIT_FSIZE, (PAGE_BYTES, hard))
        try:
            with pytest.raises(EngineStopped, match="no space is left") as full:
                writer.group_writer(0).add(data)
                writer.commit()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert full.value.code == ExitCode.DISK_FULL
    assert read_manifest(folder).groups == ()
    assert back_up(folder, {0: machine}).groups[0].log_index == machine.head.log_index
    with open_archive(folder, CLUSTER) as writer:
        shutil.rmtree(folder)
        with pytest.raises(EngineStopped, match="cannot be written"):
            add_all(writer, {0: machine})


def test_disk_failure_during_a_restore_leaves_no_partial_folder(archive: Path, tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for bytes_max in (PAGE_BYTES, 5 * PART_BYTES):
        resource.setrlimit(resource.RLIMIT_FSIZE, (bytes_max, hard))
        try:
            done = restored(archive, tmp_path / "new")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert isinstance(done.exception, EngineStopped), done.output
        assert done.exception.code in (ExitCode.DISK_FULL, ExitCode.SYNC_FAILED)  # by whether others could still write
        assert [one.name for one in tmp_path.iterdir()] == ["archive"]


def test_restore_completes_a_ledger_change_that_only_some_groups_had() -> None:
    first, added = SETTINGS, AnnounceLedger(3, "GBP", 2)
    second = apply_settings_change(apply_settings_change(SETTINGS, added) or SETTINGS, OpenLedger(3)) or SETTINGS
    for own in (first, second):
        for change in plan_settings_changes("1" * 32, own, [first, second]):
            own = apply_settings_change(own, change) or own  # noqa: PLW2901
        assert (own.ledgers, own.announced, own.cluster_id) == (second.ledgers, (), "1" * 32)
    assert plan_settings_changes("1" * 32, second, [first, second]) == [BecomeCluster("1" * 32)]


def test_restore_completes_a_day_close_that_only_some_groups_had() -> None:
    days = CalendarState(Calendar(1, "Europe/Berlin"), (ClosedDay(1, 10), ClosedDay(2, 20)))
    ahead = msgspec.structs.replace(SETTINGS, days=days)
    behind = msgspec.structs.replace(SETTINGS, days=CalendarState(closed=days.closed[:1]))
    for own in (ahead, behind):
        for change in plan_settings_changes("1" * 32, own, [behind, ahead]):
            own = apply_settings_change(own, change) or own  # noqa: PLW2901
        assert own.days == days


def test_restore_rewrites_role_grants_to_the_new_cluster_id() -> None:
    alice, gateway = "spiffe://{}/client/alice", "pay.example"
    roles = Roles(3, Policy.ENFORCED, (Grant(gateway, Role.POST), Grant(alice.format(CLUSTER), Role.ADMIN)))
    own = apply_settings_change(msgspec.structs.replace(SETTINGS, roles=roles), BecomeCluster("1" * 32))
    assert own is not None
    assert own.roles.grants == (Grant(gateway, Role.POST), Grant(alice.format("1" * 32), Role.ADMIN))
    assert (own.roles.version, own.roles.policy) == (3, Policy.ENFORCED)


@pytest.mark.long
def test_restore_time_suggested_by_a_corruption_error_succeeds(archive: Path, tmp_path: Path) -> None:
    (group,) = read_manifest(archive).groups
    path = archive / "group-0" / group.parts[-1].name
    whole = path.read_bytes()
    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    told = refused(restored(archive, tmp_path / "new"), ExitCode.DATA_DAMAGED)
    moment = re.search(r"`restore --at (\S+)` or earlier", told)
    assert moment, told
    assert restored(archive, tmp_path / "new", "--at", moment[1]).exit_code == 0
    last = verify(tmp_path / "new" / "group-0" / "a", outcomes=False).head.log_index
    assert last == group.log_index - 1, "all but the damaged block, the one before it, and one that makes it its own"


def test_archive_scrub_detects_corruption_in_old_files(archive: Path) -> None:
    manifest = read_manifest(archive)
    assert sum(scrub_archive(archive, manifest)) == sum(part.bytes for part in manifest.groups[0].parts)
    path = archive / "group-0" / "blocks-000001"
    path.write_bytes(path.read_bytes().replace(b"payroll", b"payrole", 1))
    with pytest.raises(EngineStopped) as stopped:
        sum(scrub_archive(archive, manifest))
    assert stopped.value.code is ExitCode.DATA_DAMAGED


@pytest.mark.parametrize("place", ["new", "group-0/new", "."])
def test_restore_into_the_archive_folder_is_refused(archive: Path, place: str) -> None:
    before = sorted(archive.rglob("*"))
    assert "is within the archive" in refused(restored(archive, archive / place), ExitCode.REFUSED)
    assert sorted(archive.rglob("*")) == before


def test_backup_accepts_a_target_folder_that_contains_only_lost_and_found(
    machine: StateMachine, tmp_path: Path
) -> None:
    (tmp_path / "disk" / "lost+found").mkdir(parents=True)
    back_up(tmp_path / "disk", {0: machine})
    assert read_manifest(tmp_path / "disk").groups[0].log_index == machine.head.log_index


@pytest.mark.long
def test_restore_warns_about_later_writes_and_the_old_cluster(archive: Path, tmp_path: Path) -> None:
    output = restored(archive, tmp_path / "new").stdout
    assert "callers must resend them with the same ids" in output
    assert "Stop the old cluster before you start this one" in output


def test_verify_accepts_a_matching_state_hash_and_suggests_a_typo_for_a_mismatched_one(
    archive: Path, tmp_path: Path
) -> None:
    assert restored(archive, tmp_path / "new").exit_code == 0
    folder = tmp_path / "new" / "group-0" / "a"
    head = verify(folder).head
    arguments = ["verify", str(folder), "--head"]
    output = CliRunner().invoke(posting_engine, [*arguments, f"{head.log_index}:{head.hash.hex()}"]).stdout
    assert f"the state hash at log index {head.log_index} matches {head.hash.hex()}" in output
    assert "the log is empty" in output
    mistyped = CliRunner().invoke(posting_engine, [*arguments, f"{head.log_index}:{'0' * 64}"])
    assert "first check that --head has no typing error" in refused(mistyped, ExitCode.DATA_DAMAGED)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("command", ["restore", "standby"])
def test_restore_and_standby_write_into_a_mount_point_without_replacing_it(
    archive: Path, tmp_path: Path, command: str
) -> None:
    disk = tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    inode = disk.stat().st_ino
    result = CliRunner().invoke(posting_engine, [command, str(archive), "--to", str(disk)])
    assert result.exception is None
    assert sorted(entry.name for entry in disk.iterdir()) == ["cluster.yml", "group-0", "lost+found"]
    assert disk.stat().st_ino == inode, "a mount point cannot be replaced"


def run_restricted(restriction: list[str], *arguments: str | Path) -> None:
    """Run a command that must succeed under a wrapper such as `prlimit`."""
    command = [*restriction, sys.executable, "-m", "cli", *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("parent_mode", [0o555, 0o111], ids=["read-only", "unreadable"])
def test_a_restore_needs_no_access_to_the_parent_folder(archive: Path, tmp_path: Path, parent_mode: int) -> None:
    target = tmp_path / "parent" / "target"
    target.mkdir(parents=True)
    target.parent.chmod(parent_mode)
    without_root_privileges = ["setpriv", "--inh-caps=-all", "--bounding-set=-all"] if os.geteuid() == 0 else []
    try:
        run_restricted(without_root_privileges, "restore", archive, "--to", target, "--replicas", "1")
    finally:
        target.parent.chmod(0o755)
    assert verify(target / "group-0" / "a").head.log_index > RECORDS // 2


@pytest.mark.long
@pytest.mark.full_run
def test_restore_and_verify_work_in_a_limited_address_space(archive: Path, tmp_path: Path) -> None:
    limited = ["prlimit", f"--as={8 << 30}"]
    run_restricted(limited, "restore", archive, "--to", tmp_path / "new", "--replicas", "1")
    run_restricted(limited, "verify", tmp_path / "new" / "group-0" / "a")


@pytest.mark.long
def test_restore_includes_records_logged_without_a_majority(tmp_path: Path) -> None:
    records = make_records(4, RECORDS)
    with opened(tmp_path / "data", ROOMY) as machine:
        apply_all(machine, records[:40])
        folder = tmp_path / "archive"
        back_up(folder, {0: machine})
        tail = [TailRecord(number, machine.head.term, record) for number, record in enumerate(records[40:], 41)]
        with open_archive(folder, CLUSTER, PART_BYTES) as writer:
            manifest = writer.commit({0: tail})
        assert (
            extend_with_tails(manifest, read_tails(folder, manifest)).last_ns
            == read_record_time(tail[-1])
            > manifest.last_ns
        )
        assert restored(folder, tmp_path / "all").exit_code == 0
        earlier = ("--at", format_timestamp(read_record_time(tail[4]) + MICROSECOND_NS))
        assert restored(folder, tmp_path / "part", *earlier).exit_code == 0
        apply_all(machine, records[40:])
        for name, last in (("all", len(records)), ("part", 45)):
            assert verify(tmp_path / name / "group-0" / "b").head.log_index == last + 1
        identity = FolderIdentity(load_config(tmp_path / "all" / "cluster.yml").cluster_id, 0, "a")
        with open_folder(tmp_path / "all" / "group-0" / "a", identity) as restored_folder:
            made, _ = open_state_machine(restored_folder, 0, ROOMY)
            assert (made.ledger_state.account_rows() == machine.ledger_state.account_rows()).all()
            made.close()
        back_up(folder, {0: machine})
        assert read_tail(folder, read_manifest(folder).groups[0]) is None, "the group was led again: the journal has it"


@pytest.mark.long
def test_archived_log_tail_is_kept_after_its_source_replica_is_lost(tmp_path: Path) -> None:
    records, folder = make_records(4, RECORDS), tmp_path / "archive"
    with opened(tmp_path / "data", ROOMY) as machine:
        apply_all(machine, records[:40])
        tail = [TailRecord(number, 1, record) for number, record in enumerate(records[40:], 41)]
        back_up(folder, {0: machine})
        for told in (tail, tail[:3], []):  # by fewer and fewer replicas
            with open_archive(folder, CLUSTER, PART_BYTES) as writer:
                writer.commit({0: told})
            assert read_tail(folder, read_manifest(folder).groups[0]) == tuple(tail)
        path = folder / "group-0" / "tail"
        kept = path.read_bytes()
        apply_all(machine, records[40:45])
        back_up(folder, {0: machine})
        path.write_bytes(kept)  # as where a backup is killed before it has replaced it
        assert read_tail(folder, read_manifest(folder).groups[0]) == tuple(tail[5:])
        assert restored(folder, tmp_path / "all").exit_code == 0
    assert verify(tmp_path / "all" / "group-0" / "b").head.log_index == len(records) + 1


def test_corrupt_log_tail_in_a_backup_is_detected_by_verify_and_replaced_by_the_next_backup(archive: Path) -> None:
    path = archive / "group-0" / "tail"
    path.write_bytes(bytes(40))
    refused(CliRunner().invoke(posting_engine, ["verify", str(archive), "--no-outcomes"]), ExitCode.DATA_DAMAGED)
    with open_archive(archive, CLUSTER, PART_BYTES) as writer:
        writer.commit({0: []})
    assert read_tail(archive, read_manifest(archive).groups[0]) == ()


def test_verify_fails_if_the_first_backup_never_finished(tmp_path: Path) -> None:
    with open_archive(tmp_path / "archive", CLUSTER):
        pass
    refused(CliRunner().invoke(posting_engine, ["verify", str(tmp_path / "archive")]), ExitCode.DATA_MISSING)
