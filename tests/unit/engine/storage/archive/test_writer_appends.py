"""Tests that an archive file contains exactly the bytes that were appended, regardless of the size of each write."""

import errno
import os
import random
import resource
from pathlib import Path

import pytest

from engine.storage.archive.folder_target import BUFFER_BYTES, SECTOR_BYTES, DirectAppendFile

SIZES = (1, 511, SECTOR_BYTES - 1, SECTOR_BYTES, SECTOR_BYTES + 1, BUFFER_BYTES - 1, BUFFER_BYTES, 3 * BUFFER_BYTES + 7)


@pytest.fixture(params=["past the cache", "through it"])
def path(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    if request.param == "through it":
        monkeypatch.setattr(os, "O_DIRECT", 0)
    return tmp_path / "file"


@pytest.mark.long
def test_append_file_holds_exactly_the_flushed_bytes_across_reopens(path: Path) -> None:
    chosen, whole, file = random.Random(1), b"", DirectAppendFile(path, 0)
    for _ in range(20):
        for _ in range(chosen.randrange(3)):
            data = chosen.randbytes(chosen.choice(SIZES))
            file.write(memoryview(data))
            whole += data
        file.flush()
        assert path.read_bytes() == whole
        if chosen.random() < 0.3:
            file.write(memoryview(b"not flushed" * 200_000))
            file.close()
            file = DirectAppendFile(path, len(whole))
            assert path.read_bytes() == whole
    file.close()


def test_write_past_the_file_size_limit_raises_efbig(path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    file = DirectAppendFile(path, 0)
    resource.setrlimit(resource.RLIMIT_FSIZE, (BUFFER_BYTES + 100, limits[1]))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
            file.write(memoryview(bytes(4 * BUFFER_BYTES)))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        file.close()
