"""Tests that remembering the addresses of medium blocks changes no row, and hides no damage or move."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from engine.exit_codes import JournalDamaged
from engine.storage.apply.state_machine import StateMachine
from engine.storage.journal.journal import DATABASE
from engine.storage.journal.row_reader import allocate_row_buffers
from engine.storage.journal.saved_blocks import SavedBlocks
from engine.storage.journal.verified_blocks import VerifiedBlocks
from engine.storage.read_ahead import find_buffer_address
from tests.support.storage.cold_history import MemoryObjects, move_history
from tests.support.storage.histories import ROOMY, apply_all, make_records, opened
from tests.support.storage.journal_scans import read_blocks_from

BUFFERS = {first: memoryview(bytes(first)) for first in (10, 20, 40)}


def list_located(blocks: VerifiedBlocks, positions: list[int], stored_position: int = 0):
    table, order, count = blocks.locate(np.array(positions), stored_position)
    ordered = [positions[index] for index in order]
    return [(address, size, end) for address, size, _, end in table.tolist()], ordered[:count], ordered[count:]


def test_positions_are_divided_into_located_and_missing_in_ascending_order() -> None:
    blocks = VerifiedBlocks()
    for first in (40, 10, 20, 10):
        blocks.add(BUFFERS[first], first, first + 10)
    addresses = {first: find_buffer_address(buffer) for first, buffer in BUFFERS.items()}
    assert len(blocks) == 3
    assert list_located(blocks, [9, 10, 19, 20, 30, 39, 49, 49, 50]) == (
        [(addresses[10], 10, 2), (addresses[20], 20, 3), (addresses[40], 40, 5)],
        [10, 19, 20, 49, 49],
        [9, 30, 39, 50],
    )
    assert list_located(blocks, [19, 20], stored_position=20) == ([(addresses[20], 20, 1)], [20], [19])


def test_full_table_starts_again() -> None:
    blocks = VerifiedBlocks(blocks_max=2)
    for first, buffer in BUFFERS.items():
        blocks.add(buffer, first, first + 10)
    assert list_located(blocks, [10, 20, 40])[1:] == ([40], [10, 20])


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[StateMachine]:
    """Yield a reopened store, whose small, medium and large blocks are all read from LMDB."""
    options = ROOMY._replace(cold_storage=MemoryObjects().connect())
    with opened(tmp_path, options) as machine:
        apply_all(machine, make_records(5, 24, 600))
        machine.close()
    with opened(tmp_path, options) as machine:
        yield machine
        machine.abandon()


def read_all_rows(machine: StateMachine) -> np.ndarray:
    return np.concatenate([block.rows for block in read_blocks_from(machine.store.journal, 0)])


def test_third_read_has_the_same_rows_and_locates_only_small_and_large_blocks(machine: StateMachine) -> None:
    journal, rows = machine.store.journal, read_all_rows(machine)
    positions = np.random.default_rng(1).integers(len(rows), size=3000)
    reads, counts = [], []
    for _ in range(3):
        with patch.object(SavedBlocks, "_locate", autospec=True, side_effect=SavedBlocks._locate) as locate:
            reads.append(journal.read(positions, with_details=True))
        counts.append(locate.call_count)
    assert np.array_equal(reads[0].rows, rows[positions])
    assert all(map(np.array_equal, reads[0], reads[2], strict=True))
    assert 0 < 2 * counts[2] < counts[0]


def test_damage_is_found_after_the_verified_pages_are_reset(machine: StateMachine, tmp_path: Path) -> None:
    journal = machine.store.journal
    header = next(block.header for block in read_blocks_from(journal, 0) if 150 < block.header.row_count < 400)
    positions = np.array([header.end_position - 1])
    (row,) = {journal.rows_at(positions).tobytes() for _ in range(3)}
    path = tmp_path / "store" / "data.mdb"
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(row) + 48)
        file.write(bytes([row[48] ^ 1]))
    journal.reset_verified_pages()
    for _ in range(2):
        with pytest.raises(JournalDamaged, match="hash does not match"):
            journal.rows_at(positions)


def test_blocks_that_moved_to_cold_storage_are_not_read_from_their_old_pages(machine: StateMachine) -> None:
    store, rows = machine.store, read_all_rows(machine)
    positions = np.arange(len(rows))
    for _ in range(2):
        store.journal.read(positions)
    move_history(machine)
    for number in range(8):  # These values overwrite the freed pages.
        with store.environment.begin(db=store.state, write=True) as transaction:
            for part in range(30):
                transaction.put(b"filler %d %d" % (number, part), b"\xff" * 8000)
    # A read that began before the move still treats these rows as hot.
    output = allocate_row_buffers(len(rows), with_details=False)
    with store.environment.begin(db=store.environment.open_db(DATABASE), buffers=True) as transaction:
        store.journal._saved.read_rows(transaction.cursor(), positions, positions, output)
    assert np.array_equal(output.rows, rows)
