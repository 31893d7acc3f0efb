"""Tests that a failure to write a sum cache file neither fails the query nor wastes disk space."""

import os
import resource
import signal
from pathlib import Path

import pytest

from engine.storage.sums.date_sum_cache import SumCacheFile, write_cache_file


class Sums(SumCacheFile, frozen=True):
    """Something that was added up."""

    sums: bytes


def test_cache_write_on_a_full_disk_keeps_the_old_file_and_leaves_no_temp_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_cache_file(tmp_path / "sums", Sums(1, b"", b"few"))
    before = (tmp_path / "sums").read_bytes()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))
    try:
        write_cache_file(tmp_path / "sums", Sums(2, b"", bytes(200_000)))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, handler)
    assert [one.name for one in tmp_path.iterdir()] == ["sums"]
    assert (tmp_path / "sums").read_bytes() == before
    assert "sums cannot be written" in caplog.text


def test_cache_file_sync_failure_is_logged_not_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(_: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fsync", refuse)
    write_cache_file(tmp_path / "sums", Sums(1, b"", b"few"))
    assert not list(tmp_path.iterdir())
    assert "sums cannot be written" in caplog.text
