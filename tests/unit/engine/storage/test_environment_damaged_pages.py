"""Tests that a replica reports a damaged store page as data corruption, however LMDB reacts to the page."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.storage.environment import check_pages
from engine.storage.folder import FATAL_ERROR_FILE, open_existing, record_fatal_errors
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened
from tests.support.storage.journal_scans import read_blocks_from

PAGE_BYTES = 4096
FLAGS_AT, BRANCH_OR_LEAF = 10, 3
FALLS = """
import faulthandler, sys
from pathlib import Path
from engine.storage.folder import record_fatal_errors
from engine.storage.folder import open_existing
with open_existing(Path(sys.argv[1])) as folder, record_fatal_errors(folder):
    faulthandler._sigsegv()
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    with opened(tmp_path) as machine:
        apply_all(machine, make_records(40, 60))
        machine.close()
    return tmp_path


@pytest.mark.long
@pytest.mark.parametrize("rows_max", [3, 3000])
def test_every_read_path_rejects_a_corrupt_journal_block(tmp_path: Path, rows_max: int) -> None:
    """Neither by who looks up a few nor by who goes through all; a large block is not read whole each time."""
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(5, 9, rows_max))
        machine.close()
    path = tmp_path / "store" / "data.mdb"
    with opened(tmp_path, ROOMY) as machine:  # from now on rows are read from the store
        journal = machine.store.journal
        headers = [block.header for block in read_blocks_from(journal, 0)]
        largest = max(headers, key=lambda one: one.row_count)
        assert (largest.row_count > 1000) == (rows_max > 1000)
        last = largest.end_position - 1
        asked = np.array([last], np.uint64)
        row = journal.rows_at(asked).tobytes()
        data = bytearray(path.read_bytes())
        at = data.find(row)
        assert at > 0
        while at > 0:  # LMDB may keep an older copy of a page
            data[at + 48] ^= 0x10
            at = data.find(row, at + 1)
        with path.open("r+b") as file:
            file.write(data)
        journal.reset_verified_pages()
        for read in (journal.rows_at, journal.rows_with_booking_times, lambda _: next(read_blocks_from(journal, last))):
            with pytest.raises(JournalDamaged, match="hash does not match"):
                read(asked)
        machine.abandon()


def tree_pages(whole: bytes) -> list[int]:
    """Where a store's file has pages of trees, those that are free by now, too."""
    pages = range(2 * PAGE_BYTES, len(whole), PAGE_BYTES)
    numbered = [at for at in pages if int.from_bytes(whole[at : at + 8], "little") * PAGE_BYTES == at]
    return [at for at in numbered if whole[at + FLAGS_AT] & BRANCH_OR_LEAF]


def damage(folder: Path, flags: int) -> list[bytes]:
    """The store's file, once for each page of a tree that is another one."""
    whole, found = (folder / "store" / "data.mdb").read_bytes(), []
    for at in tree_pages(whole):
        one = bytearray(whole)
        one[at + FLAGS_AT] ^= flags
        found.append(bytes(one))
    return found


def test_lmdb_page_of_the_wrong_type_fails_startup_as_data_damaged(folder: Path) -> None:
    codes = set()
    for data in damage(folder, 0x10):
        (folder / "store" / "data.mdb").write_bytes(data)
        try:
            with opened(folder) as machine:
                machine.close()
        except EngineStopped as stopped:
            codes.add(stopped.code)
    assert codes == {ExitCode.DATA_DAMAGED}


def test_startup_after_a_segfault_checks_the_store_for_corrupt_lmdb_pages(folder: Path) -> None:
    fell = subprocess.run([sys.executable, "-c", FALLS, str(folder)], check=False, timeout=60)
    assert fell.returncode < 0
    assert "Segmentation fault" in (folder / FATAL_ERROR_FILE).read_text()
    whole = (folder / "store" / "data.mdb").read_bytes()
    damaged = bytearray(whole)
    for at in tree_pages(whole):  # of any single one it depends on the store's databases whether it is in use
        damaged[at + FLAGS_AT] ^= 0x10
    (folder / "store" / "data.mdb").write_bytes(damaged)
    for _ in range(2):
        with (
            open_existing(folder) as held,
            pytest.raises(EngineStopped) as stopped,
            record_fatal_errors(held),
        ):
            pytest.fail("the store was not checked")
        assert stopped.value.code == ExitCode.DATA_DAMAGED
    (folder / "store" / "data.mdb").write_bytes(whole)
    check_pages(folder / "store")
    for _ in range(2):
        with open_existing(folder) as held, record_fatal_errors(held):
            assert not (folder / FATAL_ERROR_FILE).exists() or not (folder / FATAL_ERROR_FILE).stat().st_size
