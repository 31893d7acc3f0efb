"""Tests that commands keep ledger data from other users, and never take a URL for a local path."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cli import main
from engine.host.files import make_private
from engine.storage.archive.writer import open_archive
from engine.storage.folder import open_folder
from tests.support.storage.histories import IDENTITY


def read_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def list_path_parameters(command: click.Command) -> Iterator[click.Parameter]:
    yield from (parameter for parameter in command.params if isinstance(parameter.type, click.Path))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from list_path_parameters(command.get_command(context, name))


def test_every_path_parameter_rejects_a_url_without_repeating_its_password() -> None:
    parameters = list(list_path_parameters(main.posting_engine))
    assert len(parameters) > 100
    for parameter in parameters:
        with pytest.raises(click.BadParameter, match="is a URL") as refusal:
            parameter.type.convert("sftp://me:hunter2@bucket/ledger", parameter, None)
        assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("url", ["http://127.0.0.1/ledger", "s3:/bucket/ledger", "S3://bucket/ledger"])
def test_backup_to_a_url_creates_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main.posting_engine, ["backup", url])
    assert "is a URL" in result.output and result.exit_code and not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("command", "umask", "mode"),
    [("restore", 0o022, 0o600), ("relay", 0o002, 0o600), ("node", 0o027, 0o640), ("targets", 0o022, 0o644)],
)
def test_files_of_commands_are_private_unless_the_umask_names_a_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, umask: int, mode: int
) -> None:
    monkeypatch.setattr("sys.argv", ["posting-engine", command])
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(main, "_run_command", (tmp_path / "file").touch)
    original_umask = os.umask(umask)
    try:
        with pytest.raises(SystemExit):
            main.main()
    finally:
        os.umask(original_umask)
    assert read_mode(tmp_path / "file") == mode


@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o750, 0o750)])
def test_existing_data_folder_and_archive_are_closed_to_other_users(tmp_path: Path, before: int, after: int) -> None:
    data, archive = tmp_path / "data", tmp_path / "archive"
    for folder in data, archive:
        folder.mkdir()
        folder.chmod(before)
    with open_folder(data, IDENTITY), open_archive(archive, "a" * 32):
        assert (read_mode(data), read_mode(archive)) == (after, after)


def test_entries_of_another_users_folder_are_restricted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "store").mkdir()
    for folder in tmp_path, tmp_path / "store":
        folder.chmod(0o755)

    def change_mode(path: Path, mode: int) -> None:
        if path == tmp_path:
            raise PermissionError
        os.chmod(path, mode)  # noqa: PTH101

    monkeypatch.setattr(Path, "chmod", change_mode)
    make_private(tmp_path)
    assert read_mode(tmp_path / "store") == 0o700
