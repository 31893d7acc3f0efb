"""Tests that `verify` can check a read-only copy of a data folder without changing the copy."""

import json
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode
from operations.backups.read_only_folder import open_lockable_view
from operations.local_cluster import kernels
from tests.support.clusters.running_node import cluster, identity, running_node, transfer

NOBODY = 65_534


@contextmanager
def no_rights() -> Iterator[None]:
    """Root may write everywhere, whatever a file's mode says."""
    if os.geteuid() != 0:
        yield
        return
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.fixture
async def copy(tmp_path: Path) -> AsyncIterator[Path]:
    """A replica's data folder, with one transfer, that nobody can write."""
    config = cluster(tmp_path)
    async with running_node(config) as node:
        await node.make_accounts(identity(1), identity(2))
        await node.post(transfer(3, identity(1), identity(2)))
    with TemporaryDirectory() as place:  # pytest's own folder is closed to others
        folder = Path(place) / "copy"
        shutil.copytree(config.groups[0].replicas[0].folder, folder)
        Path(place).chmod(0o755)
        for one in (folder, *folder.rglob("*")):
            one.chmod(0o555 if one.is_dir() else 0o444)
        yield folder
        for one in (folder, *folder.rglob("*")):
            one.chmod(0o755)


def test_verify_checks_a_read_only_copy_without_modifying_it(
    copy: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = {one: one.stat().st_mtime_ns for one in copy.rglob("*")}
    # A whole run imports every module that the command needs, because only root may be able to read those files.
    warm_up_folder = shutil.copytree(copy, tmp_path / "warm-up", copy_function=shutil.copyfile)
    CliRunner().invoke(posting_engine, ["verify", str(warm_up_folder), "--json"])
    monkeypatch.setattr(
        kernels, "is_cache_complete", lambda: True
    )  # the machine code, too, may be in root's own folder
    with no_rights():
        done = CliRunner().invoke(posting_engine, ["verify", str(copy), "--json"])
    assert done.exception is None, done.output
    assert json.loads(done.stdout)["accounts"] == 2
    assert {one: one.stat().st_mtime_ns for one in copy.rglob("*")} == before


def test_verify_error_names_the_real_data_folder_instead_of_its_temporary_link(copy: Path) -> None:
    with (
        no_rights(),
        pytest.raises(EngineStopped, match=f"^{copy}/store is damaged$"),
        open_lockable_view(copy) as links,
    ):
        raise EngineStopped(ExitCode.DATA_DAMAGED, f"{links}/store is damaged")


def test_verify_refuses_a_read_only_data_folder_that_is_already_in_use(copy: Path) -> None:
    with no_rights(), open_lockable_view(copy), pytest.raises(EngineStopped) as refused, open_lockable_view(copy):
        pass
    assert refused.value.code == ExitCode.FOLDER_IN_USE
