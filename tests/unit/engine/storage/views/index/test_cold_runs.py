"""Tests that view runs in cold storage give the same results, and that only queries of old entries fetch them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.exit_codes import EngineStopped
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.environment import data_file_bytes
from engine.storage.snapshot import shrink_store
from engine.storage.verify.verify import verify
from engine.storage.views.index import cold_runs
from engine.storage.views.index.run import RunSection
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from tests.support.storage.cold_history import MemoryObjects, carry_past, move_history, move_view_runs
from tests.support.storage.histories import GENESIS_NS, TINY, apply_all, number_id, opened, record_of, settings_record
from tests.support.storage.step_histories import opened_group, world
from tests.support.storage.views import covering, views_of

pytestmark = pytest.mark.usefixtures("paging")

ACCOUNTS = [number_id(number) for number in range(1, 13)]
BUSY, POSTDATED, NEWCOMER = ACCOUNTS[0], ACCOUNTS[1], ACCOUNTS[6]
RECORDS, ROWS, COLD_END = 20, 200, 3000
HOT_NS = GENESIS_NS + 1000 * (RECORDS - 1)


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cold_runs, "SLICE_ENTRIES", 100)


@pytest.fixture
def objects() -> MemoryObjects:
    return MemoryObjects()


@contextmanager
def open_history(folder: Path, objects: MemoryObjects) -> Iterator[tuple[StateMachine, Views]]:
    """Yield a ledger whose older rows are cold. `NEWCOMER` is paid only in the last record."""
    rng, accounts = np.random.default_rng(1), np.zeros(len(ACCOUNTS), RECORD_DTYPE)
    accounts["id"], accounts["kind"], accounts["ledger"] = ACCOUNTS, Kind.CREATE_ACCOUNT, 1
    with opened(folder, TINY._replace(cold_storage=objects.connect())) as machine:
        apply_all(machine, [settings_record(), record_of(accounts, GENESIS_NS)])
        for number in range(1, RECORDS + 1):
            rows = np.zeros(ROWS, RECORD_DTYPE)
            rows["id"], rows["kind"], rows["ledger"] = [rng.bytes(16) for _ in rows], Kind.POST, 1
            payees = [account for account in ACCOUNTS[1:] if account != NEWCOMER or number == RECORDS]
            rows["debit"], rows["credit"] = BUSY, [payees[index] for index in rng.integers(0, len(payees), ROWS)]
            rows["amount_low"] = rng.integers(1, 1 << 64, ROWS, np.uint64)
            rows["credit"][0], rows["effective_at"][0] = POSTDATED, GENESIS_NS + (10**6 if number == 1 else 500)
            apply_all(machine, [record_of(rows, GENESIS_NS + 1000 * number)])
        with views_of(machine, folder / "views", 600) as views:
            carry_past(covering(views, machine), COLD_END)
            move_history(machine, COLD_END, 1 << 16)
            yield machine, views


def read_account(views: Views, account: bytes, times_ns: list[int]) -> list[Any]:
    """Return an account's balances, statements and search results from each of `times_ns` on."""
    results: list[Any] = []
    for time_ns in times_ns:
        for basis in StatementBasis:
            balance, page = (
                views.balance_at(account, basis, time_ns),
                views.list_entries(account, basis, time_ns, TIME_MAX, 300),
            )
            assert balance is not None and page is not None
            results += [balance[0], page.positions.tolist(), page.posted.tolist()]
        found = views.find_transfers(TransferSearchQuery(account, from_ns=time_ns), SearchPageRequest(False, 300))
        assert found is not None
        results.append(found.positions.tolist())
    return results


@pytest.mark.long
def test_statement_index_moved_to_cold_storage_gives_the_same_results_and_frees_disk_space(
    tmp_path: Path, objects: MemoryObjects
) -> None:
    times_ns = [0, *range(GENESIS_NS + 1090, HOT_NS, 5000)]
    with open_history(tmp_path, objects) as (machine, views):
        expected = [read_account(views, account, times_ns) for account in ACCOUNTS]
        assert move_view_runs(machine, views) == 4
        assert len(views.find_cold_chunks(0)) > 3 and not views.find_cold_chunks(COLD_END)
        with views.indexer._store.open_reader() as reader:
            assert not len(reader.sections(views.indexer._runs[0])[RunSection.ENTRIES])
        assert [read_account(views, account, times_ns) for account in ACCOUNTS] == expected
    views_bytes = data_file_bytes(tmp_path / "views")
    shrink_store(tmp_path)
    assert 0 < data_file_bytes(tmp_path / "views") < views_bytes
    assert verify(tmp_path, outcomes=False, cold_storage=objects.connect()).views_position


def test_only_statement_queries_for_archived_entries_need_cold_storage(tmp_path: Path, objects: MemoryObjects) -> None:
    with open_history(tmp_path, objects) as (machine, views):
        expected = read_account(views, ACCOUNTS[2], [HOT_NS]), read_account(views, NEWCOMER, [0])
        move_view_runs(machine, views)
        objects.objects = {name: data for name, data in objects.objects.items() if not name.startswith("views")}
        assert (read_account(views, ACCOUNTS[2], [HOT_NS]), read_account(views, NEWCOMER, [0])) == expected
        with pytest.raises(ColdStorageFailed, match=r"views/.* is missing"):
            read_account(views, ACCOUNTS[2], [0])


@pytest.mark.quick_cases(1)
def test_corrupt_statement_index_in_cold_storage_is_reported_and_rebuilt_from_the_journal(
    tmp_path: Path, objects: MemoryObjects
) -> None:
    with open_history(tmp_path, objects) as (machine, views):
        move_view_runs(machine, views)
        chunk = views.find_cold_chunks(1000)[0]
        intact, objects.objects[chunk.name] = objects.objects[chunk.name], bytes(len(objects.objects[chunk.name]))
        with pytest.raises(ColdStorageFailed, match=f"{chunk.name}.* is damaged"):
            read_account(views, BUSY, [GENESIS_NS + 6000])
        packed = views.indexer.repack_run(chunk, "views")
        assert packed is not None and (packed.cold_run.chunks[0], packed.data) == (chunk, intact)
    with pytest.raises(EngineStopped, match=f"{chunk.name}.* is damaged"):
        verify(tmp_path, outcomes=False, cold_storage=objects.connect())


@pytest.mark.long
def test_verify_detects_a_cold_storage_object_that_holds_the_wrong_statement_index_segment(
    tmp_path: Path, objects: MemoryObjects
) -> None:
    with open_history(tmp_path, objects) as (machine, views):
        move_view_runs(machine, views)
        with views.indexer._store.open_reader() as reader:
            views.indexer._store.write_cold_run(0, reader.read_cold_run(views.indexer._runs[1]))
    with pytest.raises(EngineStopped, match="differ in cold storage"):
        verify(tmp_path, outcomes=False, cold_storage=objects.connect())


@pytest.mark.long
def test_statement_index_segment_rebuilt_during_its_cold_storage_upload_stays_on_local_disk(
    tmp_path: Path, objects: MemoryObjects
) -> None:
    with open_history(tmp_path, objects) as (machine, views):
        packed = views.indexer.pack_droppable_run("views")
        assert packed is not None
        with views_of(machine, tmp_path / "other-views", 300) as other_views:
            covering(other_views, machine).indexer.drop_run(packed)
            assert not other_views.find_cold_chunks(0)


@pytest.mark.long
@pytest.mark.parametrize("sends_runs", [False, True])
def test_cross_group_statement_entries_are_unchanged_after_the_index_moves_to_cold_storage(
    tmp_path: Path, objects: MemoryObjects, monkeypatch: pytest.MonkeyPatch, sends_runs: bool
) -> None:
    monkeypatch.setattr(cold_runs, "SLICE_ENTRIES", 5)
    monkeypatch.setattr("engine.storage.views.index.booking_ranges.TRANSFERS_PER_RANGE_MIN", 1 if sends_runs else 1000)
    with (
        world(tmp_path, 1, 190, sends_runs=sends_runs) as history,
        opened_group(tmp_path / "cold", 0, TINY._replace(cold_storage=objects.connect())) as machine,
    ):
        for transaction in history.machines[0].open_queries.list_open_transactions(-1, 1000):
            history.recover(0, transaction.stored_state)
        apply_all(machine, [logged.record for logged in history.logs[0]])
        rows = machine.store.journal.rows_with_booking_times(np.arange(machine.head.next_position, dtype=np.uint64))
        times_ns = [0, *rows[::25, 13].tolist()]
        with views_of(machine, tmp_path / "cold-views", 40) as views:
            carry_past(covering(views, machine), machine.head.next_position - 1)
            move_history(machine, chunk_bytes=1 << 16)
            expected = [read_account(views, account, times_ns) for account in history.accounts[0]]
            assert move_view_runs(machine, views) >= 3
            assert [read_account(views, account, times_ns) for account in history.accounts[0]] == expected
