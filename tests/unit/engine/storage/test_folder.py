"""Tests data folder ownership, exclusive locking and the handling of disk errors."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import open_environment, write_transaction
from engine.storage.folder import FolderIdentity, open_existing, open_folder, read_identity
from tests.support.paths import ROOT

OURS = FolderIdentity("0" * 32, 0, "g0r0")


def test_new_data_folder_records_its_replica_identity_and_can_be_reopened(tmp_path: Path) -> None:
    open_folder(tmp_path / "data", OURS).close()
    assert read_identity(tmp_path / "data") == OURS
    with open_folder(tmp_path / "data", OURS) as folder:
        assert folder.identity == OURS


@pytest.mark.parametrize(
    "other",
    [FolderIdentity("1" * 32, 0, "g0r0"), FolderIdentity("0" * 32, 1, "g0r0"), FolderIdentity("0" * 32, 0, "x")],
)
def test_data_folder_of_another_cluster_group_or_replica_is_refused_and_left_unchanged(
    tmp_path: Path, other: FolderIdentity
) -> None:
    open_folder(tmp_path, OURS).close()
    with pytest.raises(EngineStopped, match="belongs to replica g0r0") as stopped:
        open_folder(tmp_path, other)
    assert stopped.value.code == ExitCode.CLUSTER_MISMATCH
    assert read_identity(tmp_path) == OURS


@pytest.mark.parametrize("name", ["file", "file/data"])
def test_uncreatable_data_folder_is_a_config_error(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(EngineStopped, match=r"cannot be created .*correct `folder` in cluster\.yml") as stopped:
        open_folder(tmp_path / name, OURS)
    assert stopped.value.code == ExitCode.CONFIG_INVALID


def test_second_open_of_a_data_folder_fails_as_in_use(tmp_path: Path) -> None:
    with open_folder(tmp_path, OURS), pytest.raises(EngineStopped) as stopped:
        open_existing(tmp_path)
    assert stopped.value.code == ExitCode.FOLDER_IN_USE


def test_folder_lock_is_released_when_its_process_is_killed(tmp_path: Path) -> None:
    script = (
        "import os, sys, pathlib; from engine.storage.folder import *\n"
        "folder = open_folder(pathlib.Path(sys.argv[1]), Identity('0' * 32, 0, 'g0r0')); os.kill(os.getpid(), 9)"
    )
    subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=False, cwd=ROOT)
    open_folder(tmp_path, OURS).close()


def test_data_folder_with_a_corrupt_identity_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "identity").write_bytes(b'{"cluster_id":')
    with pytest.raises(EngineStopped) as stopped:
        open_folder(tmp_path, OURS)
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_data_folder_with_a_store_but_no_identity_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    with pytest.raises(EngineStopped) as stopped:
        open_folder(tmp_path, OURS)
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_missing_folder_raises_data_missing_with_its_path(tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="nowhere") as stopped:
        open_existing(tmp_path / "nowhere")
    assert stopped.value.code == ExitCode.DATA_MISSING


@pytest.mark.parametrize("readonly", [False, True])
def test_truncated_data_file_is_reported_before_lmdb_reads_it(tmp_path: Path, readonly: bool) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment, environment.begin(write=True) as transaction:
        for number in range(2000):
            transaction.put(str(number).encode(), bytes(200))
    os.truncate(tmp_path / "data.mdb", 200_000)
    with pytest.raises(EngineStopped, match="is damaged") as stopped:
        open_environment(tmp_path, map_bytes_max=1 << 24, readonly=readonly)
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_end_of_a_large_value_in_a_truncated_file_reads_as_zeros(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"key", b"1" * 400_000)
    os.truncate(tmp_path / "data.mdb", 200_000)
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment, environment.begin() as transaction:
        assert transaction.get(b"key", b"").endswith(bytes(200_000))


def test_full_lmdb_map_raises_map_full_and_rolls_back_the_transaction(tmp_path: Path) -> None:
    with open_environment(tmp_path, map_bytes_max=1 << 20) as environment:
        with pytest.raises(EngineStopped) as stopped, write_transaction(environment, tmp_path) as transaction:
            transaction.put(b"first", b"small")
            transaction.put(b"second", bytes(2 << 20))
        assert stopped.value.code == ExitCode.MAP_FULL
        with environment.begin() as transaction:
            assert transaction.get(b"first") is None


def test_short_write_on_a_full_disk_raises_disk_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resource = pytest.importorskip("resource")
    signal = pytest.importorskip("signal")
    monkeypatch.setattr("engine.storage.environment.disk_bytes_free", lambda folder: 0)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    with open_environment(tmp_path, map_bytes_max=1 << 24) as environment:
        resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, hard))
        try:
            with pytest.raises(EngineStopped) as stopped, write_transaction(environment, tmp_path) as transaction:
                transaction.put(b"key", os.urandom(400_000))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
            signal.signal(signal.SIGXFSZ, before)
    assert stopped.value.code == ExitCode.DISK_FULL
