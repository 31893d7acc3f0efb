"""Tests that padding keeps a store's free list short, wastes a bounded amount of space, and leaves with its blocks."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from engine.storage import padding
from engine.storage.environment import write_transaction
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.saved_blocks import KEY
from engine.storage.padding import PADDING_DATABASE, count_free_pages
from engine.storage.store import Store
from engine.storage.verify.verify import verify
from tests.support.storage.cold_history import MemoryObjects, move_history
from tests.support.storage.histories import TINY, apply_all, make_records, opened, scratch_folder

FREE_PAGES_MAX: Final = 300
"""More than the pages that the last two saves have freed, which LMDB cannot reuse yet."""
BLOCK_PAGES: Final = 64
PART_PAGES: Final = 70


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(padding, "FREE_PAGES_MAX", FREE_PAGES_MAX)
    with scratch_folder() as folder, Store(folder) as store:
        yield store


def save_blocks(store: Store, numbers: range, *, replaces_part: bool = True, pads: bool = True) -> None:
    """Save two large values per transaction, and replace a slightly larger one as a merge of the id index does."""
    page_bytes = store.environment.stat()["psize"]
    for number in numbers:
        with write_transaction(store.environment, store.folder) as transaction:
            for index in range(2):
                transaction.put(KEY.pack(number, index), bytes((BLOCK_PAGES - 1) * page_bytes), db=store.state)
            if replaces_part:
                transaction.put(b"part", bytes((PART_PAGES - 1) * page_bytes), db=store.state)
            if pads:
                store.padding.fill(transaction, PackedBlock(number, number, b""))


def read_free_pages(store: Store) -> int:
    with store.environment.begin() as transaction:
        return count_free_pages(store.environment, transaction)


def list_padding_keys(store: Store) -> list[bytes]:
    with store.environment.begin(db=store.environment.open_db(PADDING_DATABASE)) as transaction:
        return list(map(bytes, transaction.cursor().iternext(values=False)))


def count_file_pages(store: Store) -> int:
    return store.environment.info()["last_pgno"] + 1


@pytest.mark.long
def test_filler_records_keep_the_lmdb_free_list_short_without_extra_file_growth(store: Store) -> None:
    save_blocks(store, range(200), pads=False)
    unpadded_file_pages = count_file_pages(store)
    assert read_free_pages(store) > 4 * FREE_PAGES_MAX
    save_blocks(store, range(200, 400))
    assert read_free_pages(store) < 2 * FREE_PAGES_MAX
    assert count_file_pages(store) <= 2 * unpadded_file_pages


def test_lmdb_store_with_a_short_free_list_gets_no_filler_records(store: Store) -> None:
    save_blocks(store, range(20), replaces_part=False)
    assert not list_padding_keys(store)


def test_lmdb_free_space_large_enough_for_journal_blocks_is_not_consumed_by_filler_records(store: Store) -> None:
    with write_transaction(store.environment, store.folder) as transaction:
        transaction.put(b"dropped", bytes(50 * BLOCK_PAGES * store.environment.stat()["psize"]), db=store.state)
    save_blocks(store, range(1), replaces_part=False)
    with write_transaction(store.environment, store.folder) as transaction:
        transaction.delete(b"dropped", db=store.state)
    save_blocks(store, range(1, 4), replaces_part=False)  # LMDB reuses pages two commits after they were freed.
    padding_keys = list_padding_keys(store)
    save_blocks(store, range(4, 14), replaces_part=False)
    assert read_free_pages(store) > 4 * FREE_PAGES_MAX
    assert list_padding_keys(store) == padding_keys


def test_lmdb_free_list_filler_stays_a_small_share_of_the_file_while_a_reader_pins_pages(store: Store) -> None:
    assert not list_padding_keys(store)
    with store.environment.begin():
        save_blocks(store, range(30))
    assert 0 < len(list_padding_keys(store)) <= count_file_pages(store) // 8


@pytest.mark.long
def test_lmdb_free_list_filler_is_written_on_flush_and_deleted_with_archived_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(padding, "FREE_PAGES_MAX", 0)
    monkeypatch.setattr(padding, "GROWTH_PER_PADDED_PAGE", 1)
    objects = MemoryObjects()
    with opened(tmp_path, TINY._replace(cold_storage=objects.connect())) as machine:
        for record in make_records(1, 30):
            apply_all(machine, [record])
            machine.save()
        keys_before = list_padding_keys(machine.store)
        move_history(machine, machine.head.next_position // 2)
        first_hot_key = KEY.pack(*machine.store.cold.hot_start)
        hot_keys = [key for key in keys_before if key >= first_hot_key]
        assert 0 < len(hot_keys) < len(keys_before)
        assert list_padding_keys(machine.store)[: len(hot_keys)] == hot_keys
        machine.close()
    verify(tmp_path, cold_storage=objects.connect())
