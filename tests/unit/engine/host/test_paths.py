"""Tests that a folder that cannot be read is never taken for a missing one, on any version of Python."""

import errno
import os
import re
import sys
from pathlib import Path

import pytest

from cli.main import main
from engine.exit_codes import ExitCode
from engine.host.paths import exists, is_dir, is_file, list_matching
from engine.replication.inspection import records_folder
from engine.service.health.data_marker import has_data
from engine.storage.archive.manifest import is_archive
from engine.storage.folder import read_identity
from tests.support.paths import ROOT

EXEMPT_SOURCES = (
    *("engine/core/compiler/", "engine/host/files.py", "engine/host/threads.py", "engine/storage/read_ahead.py"),
    *(
        "cli/installed/",
        "cli/cluster/fork_server/",
        "chaos/commands/",
        "bench/commands/",
        "bench/harness/",
        "apps/jobs/statements/",
    ),
)
"""Sources that only probe for optional files, such as /proc, caches and fonts, or that run disposable clusters."""


@pytest.fixture
def unreadable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a folder whose entries cannot be examined even by root."""
    (folder := tmp_path / "data").mkdir()
    real_stat = os.stat

    def stat(path, **options):
        if str(path).startswith(f"{folder}/"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    return folder


def test_files_folders_and_missing_paths_are_distinguished(tmp_path: Path) -> None:
    (file := tmp_path / "segment-1").touch()
    (tmp_path / "other").touch()
    paths = [tmp_path, file, tmp_path / "missing", file / "below"]
    assert [list(filter(probe, paths)) for probe in (exists, is_dir, is_file)] == [paths[:2], [tmp_path], [file]]
    assert [list_matching(path, "segment-*") for path in paths] == [[file], [], [], []]


def test_unreadable_folder_is_neither_lost_nor_new(unreadable: Path) -> None:
    assert has_data(unreadable)
    for read in (read_identity, is_archive, records_folder):
        with pytest.raises(PermissionError):
            read(unreadable)


def test_command_names_the_path_that_it_may_not_read(
    unreadable: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["posting-engine", "balance", "1", "--folder", str(unreadable)])
    monkeypatch.setattr(os, "environ", dict(os.environ))
    with pytest.raises(SystemExit) as stopped:
        main()
    assert stopped.value.code == ExitCode.FAILED
    assert f"access to '{unreadable}/cluster.yml' is denied" in capsys.readouterr().err


def test_servers_and_commands_use_no_path_test_that_hides_errors() -> None:
    sources = [
        path
        for package in (
            "engine",
            "router",
            "operations",
            "apps",
            "cli",
            "bench/harness",
            "bench/commands",
            "chaos/commands",
        )
        for path in (ROOT / package).rglob("*.py")
    ]
    pattern = re.compile(r"\.(exists|is_dir|is_file)\(\)")
    users = [str(path.relative_to(ROOT)) for path in sources if pattern.search(path.read_text())]
    assert [name for name in users if not name.startswith(EXEMPT_SOURCES)] == [], "use engine.host.paths"
