"""Tests that promoting a standby recovers everything in its archive, even after archive faults or a failed attempt."""

import asyncio
import errno
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.access.start_checks import find_policy_problem
from engine.config import ColdHistoryConfig, load_config
from engine.core.roles import Policy
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import load_security, node_name
from engine.service.backups import restore, standby
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import is_secure, read_manifest
from engine.storage.archive.tail import TailRecord
from engine.storage.archive.writer import open_archive
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.folder import open_existing
from engine.storage.journal.pages import JournalCopyCursor as PagePlace
from engine.storage.journal.pages import open_page
from engine.storage.recovery import open_state_machine
from engine.storage.verify.verify import verify
from operations.backups import primary_check
from operations.backups.backup import mark_secure_if_tls
from operations.common.cluster_file import PROMOTING_FILE
from operations.common.credentials import load_operator_credentials
from operations.common.group_sections import write_group
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse
from tests.support.storage.archives import CLUSTER, PART_BYTES, back_up
from tests.support.storage.cold_history import drop_released, move_history
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened

RECORDS = make_records(6, 60)
FIRST, SECOND = 30, 45
"""So many are in the archive of which the standby is made, and so many at first when it is promoted."""


def asked(*words: str | Path) -> Result:
    return CliRunner().invoke(posting_engine, [str(word) for word in words])


def promoted(folder: Path) -> int:
    """Promote a standby; return the log index of the last record that it has of the other cluster."""
    done = asked("promote", "--folder", folder)
    assert done.exit_code == 0, done.output + str(done.exception)
    heads = {verify(folder / "group-0" / name, outcomes=False).head.log_index for name in "ab"}
    assert len(heads) == 1
    return heads.pop() - 1


def refused(folder: Path, code: ExitCode) -> str:
    done = asked("promote", "--folder", folder)
    assert isinstance(done.exception, EngineStopped), done.output
    assert done.exception.code == code
    return str(done.exception)


@pytest.fixture
def machine(tmp_path: Path) -> Any:
    with opened(tmp_path / "data", ROOMY) as made:
        apply_all(made, RECORDS[:FIRST])
        back_up(tmp_path / "archive", {0: made})
        assert asked("standby", tmp_path / "archive", "--to", tmp_path / "standby", "--replicas", 2).exit_code == 0
        yield made


def go_on(machine: StateMachine, archive: Path, until: int) -> None:
    apply_all(machine, RECORDS[machine.applied_index : until])
    back_up(archive, {0: machine})


@pytest.mark.long
def test_verify_expects_no_log_on_a_standby_and_an_empty_log_after_promotion(
    machine: StateMachine, tmp_path: Path
) -> None:
    for name in "ab":
        checked = asked("verify", tmp_path / "standby" / "group-0" / name)
        assert checked.exit_code == 0, str(checked.exception)
        assert "the folder belongs to a standby, which has no log" in checked.output
    promoted(tmp_path / "standby")
    for name in "ab":
        assert "the log is empty" in asked("verify", tmp_path / "standby" / "group-0" / name).output


@pytest.mark.long
@pytest.mark.parametrize("ends_ago_s", [1, -60, 60])
def test_promote_is_refused_while_the_archive_is_still_growing(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends_ago_s: int
) -> None:
    """An archive that stands still is no hindrance, however young; an old one, as a copy is, is not waited for."""
    slept, archive = [0.0], tmp_path / "archive"
    newest_ns = read_manifest(archive).groups[0].last_ns

    def sleep(seconds: float) -> None:
        slept[0] += seconds
        if grows and machine.applied_index < SECOND:
            go_on(machine, archive, SECOND)

    clock = {"time_ns": lambda: newest_ns + int((ends_ago_s + slept[0]) * 1e9), "monotonic": lambda: slept[0]}
    monkeypatch.setattr(primary_check, "time", SimpleNamespace(sleep=sleep, **clock))
    grows = ends_ago_s < 60
    if grows:
        assert "the primary cluster is alive" in refused(tmp_path / "standby", ExitCode.REFUSED)
        assert not (tmp_path / "standby" / PROMOTING_FILE).exists()
        if ends_ago_s < 0:
            done = asked("promote", "--folder", tmp_path / "standby", "--yes")
            assert done.exit_code == 0, done.output
            return
        grows = False
    before_s = slept[0]
    promoted(tmp_path / "standby")
    assert slept[0] - before_s < primary_check.ARCHIVE_IDLE_S + 1
    assert ends_ago_s < 60 or not slept[0]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("is_followed", "is_led", "grows_at_s", "waits_s"),
    [(True, True, 20, None), (True, True, 99, 50), (True, False, 20, 0), (False, True, 20, 0)],
)
def test_backup_stalled_on_one_group_is_not_mistaken_for_a_lost_primary(
    machine: StateMachine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_followed: bool,
    is_led: bool,
    grows_at_s: int,
    waits_s: int | None,
) -> None:
    slept = [0.0]

    def manifest(_: Path) -> SimpleNamespace:
        return SimpleNamespace(
            groups=[SimpleNamespace(last_ns=1 + (slept[0] > grows_at_s)), SimpleNamespace(last_ns=1)]
        )

    clock = {"time_ns": lambda: int((10 + slept[0]) * 1e9), "monotonic": lambda: slept[0]}
    monkeypatch.setattr(primary_check, "time", SimpleNamespace(sleep=lambda _: slept.append(slept.pop() + 1), **clock))
    with open_archive(tmp_path / "archive", CLUSTER) if is_followed else nullcontext():
        monkeypatch.setattr(primary_check, "read_manifest", manifest)
        monkeypatch.setattr(primary_check, "read_tail", lambda *_: None if is_led else ())
        with pytest.raises(EngineStopped, match="is alive") if waits_s is None else nullcontext():
            primary_check.require_primary_lost(tmp_path / "archive", print)
    assert waits_s is None or slept[0] == pytest.approx(waits_s, abs=1)


def test_lost_group_whose_clock_was_ahead_does_not_hide_that_the_primary_is_alive(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifests = (SimpleNamespace(groups=[SimpleNamespace(last_ns=ns) for ns in (now_ns, 1 << 62)]) for now_ns in (1, 2))
    monkeypatch.setattr(primary_check, "read_manifest", lambda _: next(manifests))
    with pytest.raises(EngineStopped, match="is alive"):
        primary_check.require_primary_lost(tmp_path / "archive", print)


def test_promote_fails_on_a_corrupt_archive_and_succeeds_with_a_good_copy(
    machine: StateMachine, tmp_path: Path
) -> None:
    go_on(machine, tmp_path / "archive", SECOND)
    path = tmp_path / "archive" / "group-0" / read_manifest(tmp_path / "archive").groups[0].parts[-1].name
    whole = path.read_bytes()
    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    assert "intact part with `restore --at " in refused(tmp_path / "standby", ExitCode.DATA_DAMAGED)
    path.write_bytes(whole)
    assert promoted(tmp_path / "standby") == SECOND


@pytest.mark.long
def test_promotion_after_an_interrupted_one_includes_newer_records(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on(machine, tmp_path / "archive", SECOND)
    with monkeypatch.context() as patch:
        patch.setattr(restore, "promote", Mock(side_effect=KeyboardInterrupt))
        refused(tmp_path / "standby", ExitCode.INCOMPLETE)
    assert (tmp_path / "standby" / PROMOTING_FILE).exists()
    go_on(machine, tmp_path / "archive", len(RECORDS))
    assert promoted(tmp_path / "standby") == len(RECORDS)


def test_concurrent_promote_is_refused_and_an_interrupted_one_can_resume(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, said = tmp_path / "standby", list[str]()

    def meanwhile(*_: object) -> None:
        said.append(refused(folder, ExitCode.FOLDER_IN_USE))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("os.kill", lambda *_: pytest.fail("no standby runs"))
        patch.setattr(restore, "_finalize_cluster", meanwhile)
        assert "interrupted: run this again" in refused(folder, ExitCode.INCOMPLETE)
        patch.setattr("cli.cluster.up.signal.signal", lambda *_: None)
        patch.setattr("cli.cluster.up.Supervisor", None)
        assert f"`posting-engine promote --folder {folder}`" in str(asked("up", "--folder", folder).exception)
    assert "is being promoted at this moment" in said[0]
    assert promoted(folder) == FIRST


@pytest.mark.long
@pytest.mark.parametrize("is_lost", [False, True])
def test_standby_without_its_first_replica_is_promoted_from_another(
    machine: StateMachine, tmp_path: Path, is_lost: bool
) -> None:
    go_on(machine, tmp_path / "archive", SECOND)
    shutil.rmtree(tmp_path / "standby" / "group-0" / "a")
    if not is_lost:
        (tmp_path / "standby" / "group-0" / "a").mkdir()  # another disk is there
    assert promoted(tmp_path / "standby") == SECOND


@pytest.mark.long
def test_standby_promotion_keeps_archived_unapplied_log_records_despite_a_concurrent_backup(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group is led again: its journal has now what the archive had beside it."""
    tail = [TailRecord(number, 1, record) for number, record in enumerate(RECORDS[FIRST:], FIRST + 1)]
    with open_archive(tmp_path / "archive", CLUSTER, PART_BYTES) as writer:
        writer.commit({0: tail})

    def go_on_and_promote(*arguments: Any, **options: Any) -> None:
        go_on(machine, tmp_path / "archive", len(RECORDS))
        promote(*arguments, **options)

    promote = restore.promote
    monkeypatch.setattr(restore, "promote", go_on_and_promote)
    assert promoted(tmp_path / "standby") == len(RECORDS)


@pytest.mark.long
def test_promotion_includes_records_logged_without_a_majority(machine: StateMachine, tmp_path: Path) -> None:
    go_on(machine, tmp_path / "archive", SECOND)
    tail = [TailRecord(number, 1, record) for number, record in enumerate(RECORDS[SECOND:], SECOND + 1)]
    with open_archive(tmp_path / "archive", CLUSTER, PART_BYTES) as writer:
        writer.commit({0: tail})
    assert promoted(tmp_path / "standby") == len(RECORDS)


def test_failed_promotion_precheck_leaves_the_standby_running(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cli.backups.standby._stop_standby", lambda *_: pytest.fail("it answers no reads any more"))
    path = tmp_path / "standby" / "cluster.yml"
    text = path.read_text()
    path.write_text(text.replace("cluster_id: ", "'cluster_id': "))
    assert "cannot be edited automatically" in refused(path.parent, ExitCode.CONFIG_INVALID)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    path.write_text(text + "cold_history: {location: 's3://history', endpoint: 'http://127.0.0.1:1'}")
    assert "needs credentials" in refused(path.parent, ExitCode.CONFIG_INVALID)
    path.write_text(text)
    passing_over = asked("promote", "--folder", tmp_path / "standby", "--without-archive")
    assert "omit --without-archive" in str(passing_over.exception)
    (tmp_path / "archive").rename(tmp_path / "lost")
    assert "add --without-archive" in refused(tmp_path / "standby", ExitCode.DATA_MISSING)
    write_group(tmp_path / "standby" / "cluster.yml", 1, 1)
    done = asked("promote", "--folder", tmp_path / "standby", "--without-archive")
    assert "a standby with several groups needs the archive" in str(done.exception)


@pytest.mark.long
def test_promote_without_archive_uses_the_most_advanced_replica(machine: StateMachine, tmp_path: Path) -> None:
    (tmp_path / "archive").rename(tmp_path / "lost")
    assert "add --without-archive" in refused(tmp_path / "standby", ExitCode.DATA_MISSING)
    apply_all(machine, RECORDS[FIRST:SECOND])
    machine.save()
    with open_existing(tmp_path / "standby" / "group-0" / "b") as folder:
        further, _ = open_state_machine(folder, 0, ROOMY)
        further.replay_blocks(further_blocks(machine, further))
        further.close()
    done = asked("promote", "--folder", tmp_path / "standby", "--without-archive")
    assert done.exit_code == 0, done.output + str(done.exception)
    heads = {verify(tmp_path / "standby" / "group-0" / name, outcomes=False).head for name in "ab"}
    assert [one.log_index for one in heads] == [SECOND + 1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("loss", ["nothing", "archive", "majority"])
def test_a_standby_that_has_dropped_cold_history_is_promoted(tmp_path: Path, loss: str) -> None:
    archive, folder, cold = tmp_path / "archive", tmp_path / "standby", tmp_path / "cold"
    cold.mkdir()
    limits = ROOMY._replace(cold_storage=ColdStorage(ColdHistoryConfig(str(cold))))
    with opened(tmp_path / "primary", limits) as primary:
        apply_all(primary, RECORDS[:FIRST])
        move_history(primary)
        back_up(archive, {0: primary})
        assert asked("standby", archive, "--to", folder, "--replicas", 2).exit_code == 0
        tail = [TailRecord(index, 1, record) for index, record in enumerate(RECORDS[FIRST:], primary.applied_index + 1)]
        for record in () if loss == "archive" else tail:
            primary.apply(*record)
        if loss == "nothing":
            back_up(archive, {0: primary})
    with (folder / "cluster.yml").open("a") as file:
        file.write("cold_history: {location: ../cold}")
    with open_existing(folder / "group-0" / "a") as data_folder:
        replica, _ = open_state_machine(data_folder, 0, limits)
        drop_released(replica)
        assert replica.store.cold.hot_start.position
        replica.close()

    cold.rename(tmp_path / "unmounted")
    if loss == "majority":  # Only records without a journal block are validated, which reads earlier transfers.
        with open_archive(archive, CLUSTER, PART_BYTES) as writer:
            writer.commit({0: tail})
        assert "cannot be applied without old transfers from cold storage" in refused(folder, ExitCode.UNREACHABLE)
        shutil.copytree(tmp_path / "unmounted", cold)
    result = asked("promote", "--folder", folder, "--yes", *["--without-archive"] * (loss == "archive"))
    assert result.exit_code == 0, result.exception
    shutil.copytree(tmp_path / "unmounted", cold, dirs_exist_ok=True)
    for name in "ab":
        head = verify(folder / "group-0" / name, cold_storage=limits.cold_storage).head
        assert head.log_index == primary.applied_index + 1


def further_blocks(machine: StateMachine, behind: StateMachine) -> list[bytes]:
    """Return what one store has that another one lacks."""
    with open_page(machine.store.journal, PagePlace(behind.applied_index, behind.head.next_position), 1 << 30) as page:
        return [bytes(block) for block in page.blocks]


@pytest.mark.long
def test_promote_refuses_an_archive_older_than_the_standby(machine: StateMachine, tmp_path: Path) -> None:
    with opened(tmp_path / "older", ROOMY) as older:
        apply_all(older, RECORDS[: FIRST - 10])
        (tmp_path / "archive").rename(tmp_path / "newest")
        back_up(tmp_path / "archive", {0: older})
    assert "restore the newest copy" in refused(tmp_path / "standby", ExitCode.REFUSED)
    (tmp_path / "archive").rename(tmp_path / "reset to an earlier state")
    (tmp_path / "newest").rename(tmp_path / "archive")
    assert promoted(tmp_path / "standby") == FIRST


def replica_of(machine: StateMachine) -> Any:
    """What a standby needs of a replica."""

    async def run[T](job: Callable[[], T]) -> T:
        try:
            return job()
        except EngineStopped as stopped:
            raise AssertionError("it would end the replica") from stopped

    applier = SimpleNamespace(run=run, on_save=[], skip_to=lambda _: None)
    place = SimpleNamespace(group=0, config=SimpleNamespace(groups=[SimpleNamespace(group=0)]))
    return SimpleNamespace(
        machine=machine, applier=applier, identity=place, stop_admitting=lambda _: None, space_warning=""
    )


async def test_standby_waits_for_a_corrupt_or_unavailable_archive_to_recover(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its replica would end by a block that does not follow, which the archive's next copy may mend."""
    monkeypatch.setattr(standby, "ARCHIVE_POLL_INTERVAL_S", 0.01)
    go_on(machine, tmp_path / "archive", SECOND)
    path = tmp_path / "archive" / "group-0" / read_manifest(tmp_path / "archive").groups[0].parts[-1].name
    whole, is_away = path.read_bytes(), [False]
    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    newest = standby.newest_archive

    def newest_archive(folder: Path) -> Path:
        if is_away[0]:
            raise OSError(errno.ESTALE, "Stale file handle")
        return newest(folder)

    monkeypatch.setattr(standby, "newest_archive", newest_archive)
    with opened(tmp_path / "follower", ROOMY) as follower:
        log = standby.ArchiveLog("a")
        following = standby.ArchiveFollower(replica_of(follower), log, tmp_path / "archive")
        following.start()
        async with asyncio.timeout(60):
            while "does not follow" not in log.stall_reason:
                await asyncio.sleep(0.01)
            assert follower.applied_index == SECOND - 1
            is_away[0] = True
            while "Stale file handle" not in log.stall_reason:
                await asyncio.sleep(0.01)
            path.write_bytes(whole)
            is_away[0] = False
            while log.stall_reason or follower.applied_index < SECOND:
                await asyncio.sleep(0.01)
        await following.stop()


async def test_standby_pauses_replay_while_its_disk_is_nearly_full(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "ARCHIVE_POLL_INTERVAL_S", 0.01)
    with opened(tmp_path / "follower", ROOMY) as follower:
        replica, log = replica_of(follower), standby.ArchiveLog("a")
        replica.space_warning = "the disk is nearly full"
        following = standby.ArchiveFollower(replica, log, tmp_path / "archive")
        following.start()
        async with asyncio.timeout(60):
            while log.stall_reason != replica.space_warning:
                await asyncio.sleep(0.01)
            assert (follower.applied_index, log.complete_until_ns) == (0, 0)
            replica.space_warning = ""
            while follower.applied_index < FIRST:
                await asyncio.sleep(0.01)
        await following.stop()


async def test_standby_continues_with_the_next_archive_after_rotation(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "ARCHIVE_POLL_INTERVAL_S", 0.01)
    kept = tmp_path / "kept"
    back_up(kept / "2026-01-01T000000Z", {0: machine})
    with opened(tmp_path / "follower", ROOMY) as follower:
        log = standby.ArchiveLog("a")
        following = standby.ArchiveFollower(replica_of(follower), log, kept)
        following.start()
        async with asyncio.timeout(60):
            while follower.applied_index < FIRST:
                await asyncio.sleep(0.01)
            apply_all(machine, RECORDS[FIRST:])
            back_up(kept / "2026-02-01T000000Z", {0: machine})
            while follower.applied_index < len(RECORDS):
                await asyncio.sleep(0.01)
        await following.stop()
        assert follower.head == machine.head


@pytest.mark.long
@pytest.mark.parametrize("command", ["restore", "standby", "promote"])
def test_cluster_built_from_a_tls_cluster_archive_requires_certificates(
    machine: StateMachine, tmp_path: Path, command: str
) -> None:
    archive, folder = tmp_path / "archive", tmp_path / ("standby" if command == "promote" else "made")
    open_archive(archive, CLUSTER, secure=True).__exit__(None, None, None)
    words = [command, "--folder", folder] if command == "promote" else [command, archive, "--to", folder]
    done = asked(*words)
    assert done.exit_code == 0, done.output + str(done.exception)
    assert "nobody gets in before it has certificates of its own" in done.output
    config = load_config(folder / "cluster.yml")
    with pytest.raises(EngineStopped, match="with `posting-engine certs`, or pass your own"):
        load_operator_credentials(config)  # without which `up` starts nothing
    with pytest.raises(EngineStopped, match="create the certificates with `posting-engine certs`"):
        load_security(config, node_name(0, "a"))
    told = next(line for line in done.output.splitlines() if "posting-engine certs" in line)
    assert ("--renew" in told) == ("ca.key" in done.output) == (command == "promote")
    assert asked(*told.replace("NAME", "shop").split()[1:]).exit_code == 0
    assert load_operator_credentials(config) is not None
    assert load_security(config, node_name(0, "a")) is not None


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("command", ["restore", "standby", "promote"])
def test_opting_out_of_tls_prints_an_open_access_warning(machine: StateMachine, tmp_path: Path, command: str) -> None:
    archive, folder = tmp_path / "archive", tmp_path / ("standby" if command == "promote" else "made")
    open_archive(archive, CLUSTER, secure=True).__exit__(None, None, None)
    words = [command, "--folder", folder] if command == "promote" else [command, archive, "--to", folder]
    done = asked(*words, "--plain")
    assert "anyone who reaches its ports can read and post everything, whatever `roles list` says" in done.output
    assert load_operator_credentials(load_config(folder / "cluster.yml")) is None
    assert find_policy_problem(load_config(folder / "cluster.yml"), Policy.ENFORCED) is None


def test_promote_warns_of_open_access_if_plaintext_is_still_accepted(machine: StateMachine, tmp_path: Path) -> None:
    path = tmp_path / "standby/cluster.yml"
    path.write_text(f"{path.read_text()}\nsecurity: {{plain: accepted}}\n")
    said = asked("promote", "--folder", path.parent).output
    assert ("can read and post everything" in said, "nobody gets in" in said) == (True, False)


@pytest.mark.parametrize("has_certificates", [False, True])
def test_archive_is_marked_secure_if_its_cluster_has_certificates(tmp_path: Path, has_certificates: bool) -> None:
    mark_secure_if_tls(tmp_path, lambda: DescribeClusterResponse(has_certificates=has_certificates))
    assert is_secure(tmp_path) == has_certificates


@pytest.mark.long
def test_certificates_are_reissued_after_a_standby_is_promoted(machine: StateMachine, tmp_path: Path) -> None:
    open_archive(tmp_path / "archive", CLUSTER, secure=True).__exit__(None, None, None)
    folder = tmp_path / "another"
    assert asked("standby", tmp_path / "archive", "--to", folder).exit_code == 0
    for _ in range(2):
        assert "files in" in asked("certs", "--folder", folder, "--client", "shop").output
        assert load_security(load_config(folder / "cluster.yml"), node_name(0, "a")) is not None
        asked("promote", "--folder", folder)
