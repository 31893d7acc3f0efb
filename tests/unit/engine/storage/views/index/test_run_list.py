"""Tests that the paged list of view runs equals a plain list, and that routine work reads no page."""

import random
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from operator import attrgetter
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from engine.exit_codes import EngineStopped
from engine.storage import migrations
from engine.storage.apply.state_machine import StateMachine
from engine.storage.environment import unseal
from engine.storage.verify.derived import check_views
from engine.storage.views.index import run_list, run_store
from engine.storage.views.index.run_list import (
    SEARCH_INDEX_VERSION,
    RunList,
    RunPage,
    RunPageInfo,
    ViewRunInfo,
    ViewsManifest,
    page_out,
)
from engine.storage.views.index.run_store import MANIFEST_KEY, ViewStore
from engine.storage.views.queries.query_types import TIME_MAX, StatementBasis
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from tests.support.storage.cold_history import MemoryObjects
from tests.support.storage.histories import ROOMY, History, apply_all, opened
from tests.support.storage.tampering import database
from tests.support.storage.views import covering, lines_of, use_tiny_pages, views_of

ACCOUNT = History(5, accounts=6).accounts[1]


def generate_runs(count: int, rng: random.Random) -> tuple[ViewRunInfo, ...]:
    """Return runs of ten rows with overlapping times, some of which have no posted transfers."""
    runs = []
    for index in range(count):
        last_ns = 1000 + 10 * index
        value = sorted(last_ns + rng.randrange(-90, 90) for _ in range(2))
        booked = [last_ns - rng.randrange(90), last_ns]
        if rng.random() < 0.2:
            value = booked = [0, 0]
        fields = [*value, last_ns, *booked, SEARCH_INDEX_VERSION, last_ns - rng.randrange(90)]
        runs.append(ViewRunInfo(10 * index, 10 * index + 10, *fields))
    return tuple(runs)


def open_unstarted(machine: StateMachine, folder: Path) -> Views:
    return Views(folder / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26, run_rows=10)


def index_journal(views: Views) -> None:
    while views.indexer._carry_totals() | views.indexer._index_next_blocks():
        pass


@pytest.fixture
def history() -> History:
    return History(5, accounts=6)


@pytest.fixture
def machine(tmp_path: Path, history: History, monkeypatch: pytest.MonkeyPatch) -> Iterator[StateMachine]:
    """Yield a ledger whose stored views have carried totals and several levels of pages."""
    use_tiny_pages(monkeypatch)
    monkeypatch.setattr("engine.storage.views.index.carried_totals.ROWS_PER_ACCOUNT", 0)
    with opened(tmp_path, ROOMY._replace(cold_storage=MemoryObjects().connect())) as machine:
        apply_all(machine, [*history.first_records(), *(history.record() for _ in range(60))])
        machine.save()
        views = open_unstarted(machine, tmp_path)
        index_journal(views)
        views.stop()
        assert views.indexer._manifest.pages[0].run_count >= 16
        yield machine


@pytest.mark.parametrize("seed", range(3))
def test_paged_catalog_of_statement_index_segments_behaves_like_a_plain_list(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_list, "MANIFEST_RUNS_MAX", 4)
    monkeypatch.setattr(run_list, "PAGE_ITEMS", 2 + seed)
    rng, manifest, pages = random.Random(seed), ViewsManifest(), dict[RunPageInfo, RunPage]()
    all_runs = generate_runs(100, rng)
    for count, new_run in enumerate(all_runs, 1):
        manifest, new_pages = page_out(replace(manifest, runs=(*manifest.runs, new_run)))
        pages |= new_pages
        start, position = rng.choice([0, rng.randrange(10 * count + 9)]), rng.randrange(10 * count + 9)
        runs = RunList(manifest, pages.__getitem__).from_position(start)
        expected = [run for run in all_runs[:count] if run.first_position >= start]
        assert list(runs) == [runs[index] for index in range(len(runs))] == expected
        assert runs.find(position) == next((run for run in expected if run.end_position > position), None)
        for first, last in (("value", "last_value_ns"), ("booked", "last_booked_ns"), ("mentioned", "last_ns")):
            check_selection(runs, expected, f"first_{first}_ns", last, 1000 + position)


def check_selection(runs: RunList, expected: list[ViewRunInfo], first: str, last: str, from_ns: int) -> None:
    def overlaps(run: ViewRunInfo) -> bool:
        return bool(getattr(run, last) >= from_ns and getattr(run, first) < from_ns + 100)

    wanted = list(filter(overlaps, expected))
    assert list(runs.select(overlaps)) == wanted
    assert list(runs.select_sorted(overlaps, attrgetter(first))) == sorted(wanted, key=attrgetter(first))


@pytest.mark.long
def test_read_model_manifest_and_page_cache_stay_bounded_with_20000_index_segments(tmp_path: Path) -> None:
    runs = generate_runs(20_000, random.Random(1))
    assert page_out(ViewsManifest(runs[:1024])) == (ViewsManifest(runs[:1024]), {})
    with closing(ViewStore(tmp_path, map_bytes_max=1 << 26)) as store:
        manifest = store.write_run(ViewsManifest(runs), {})
        assert (len(manifest.pages), len(manifest.runs)) == (22, 928)
        assert tuple(RunList(store.read_manifest(), store.read_page)) == runs
        assert store.read_page.cache_info().currsize == run_store.CACHED_PAGES_MAX


@pytest.mark.long
def test_routine_read_model_operations_load_no_catalog_page_of_old_index_segments(
    machine: StateMachine, history: History, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_store, "CACHED_PAGES_MAX", 0)
    monkeypatch.setattr(run_list, "MANIFEST_RUNS_MAX", 4)
    views = open_unstarted(machine, tmp_path)
    with closing(views.indexer._store) as store:
        index_journal(views)
        assert views.indexer._manifest.pages and store.read_page.cache_info().misses == 0, "start"
        assert not (views.indexer._carry_totals() or views.indexer._index_next_blocks())
        assert store.read_page.cache_info().misses == 0, "idle poll"
        earlier_pages = views.indexer._manifest.pages
        apply_all(machine, [history.record() for _ in range(30)])
        machine.save()
        index_journal(views)
        assert views.indexer._manifest.pages != earlier_pages and store.read_page.cache_info().misses == 0, "new runs"
        views.list_entries(ACCOUNT, StatementBasis.BOOKED, views.indexer._runs[-1].last_ns, TIME_MAX, 10)
        views.find_transfers(
            TransferSearchQuery(ACCOUNT, from_ns=views.indexer._runs[-1].last_ns), SearchPageRequest(True, 9)
        )
        assert store.read_page.cache_info().misses == 0, "recent queries"
        views.list_entries(ACCOUNT, StatementBasis.BOOKED, 0, TIME_MAX, 1)
        assert 0 < store.read_page.cache_info().misses < len(views.indexer._runs) // 4, "oldest line"


class EarlierManifest(msgspec.Struct):
    """The fields of the manifest that earlier releases use."""

    runs: tuple[ViewRunInfo, ...]
    log_index: int
    hash: bytes


@pytest.mark.long
def test_paged_read_model_manifest_fails_the_journal_hash_check_of_older_releases(
    machine: StateMachine, tmp_path: Path
) -> None:
    with database(tmp_path, b"state", "views") as cursor:
        assert cursor.set_key(MANIFEST_KEY)
        manifest = unseal(bytes(cursor.value()), EarlierManifest, tmp_path)
    block = machine.store.journal.block_for_log_index(manifest.log_index)
    assert manifest.runs and block is not None and block.header.hash != manifest.hash


@pytest.mark.long
def test_paged_read_models_with_an_outdated_search_index_version_are_discarded(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrations, "SEARCH_INDEX_VERSION", SEARCH_INDEX_VERSION + 1)
    migrations.migrate_views(tmp_path / "views", machine.store, machine.ledger_state)
    with closing(ViewStore(tmp_path / "views", map_bytes_max=1 << 26)) as store:
        assert store.read_manifest() == ViewsManifest()


@pytest.mark.long
def test_verify_detects_wrong_recorded_bounds_of_a_read_model_catalog_page(
    machine: StateMachine, tmp_path: Path
) -> None:
    with closing(ViewStore(tmp_path / "views", map_bytes_max=1 << 26)) as store:
        manifest = store.read_manifest()
        assert check_views(store, machine.store, machine.ledger_state) == manifest.end_position
        page = replace(manifest.pages[0], bounds=replace(manifest.pages[0].bounds, last_value_ns=1))
        store.write_run(replace(manifest, pages=(page, *manifest.pages[1:])), {})
        with pytest.raises(EngineStopped, match="index page of the read models is recorded as"):
            check_views(store, machine.store, machine.ledger_state)


def test_corrupt_read_model_catalog_page_fails_the_query_and_triggers_a_rebuild(
    machine: StateMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.storage.views.indexer.RETRY_S_MIN", 0.001)
    with database(tmp_path, b"entries", "views") as cursor:
        assert cursor.set_range(run_store._PAGE_PREFIX)
        cursor.put(bytes(cursor.key()), b"damaged" * 9)
    with views_of(machine, tmp_path / "views") as views:
        with pytest.raises(EngineStopped, match="damaged"):
            views.list_entries(ACCOUNT, StatementBasis.BOOKED, 0, TIME_MAX, 8000)
        page, deadline_s = None, time.monotonic() + 20
        while page is None or page.covered.position < machine.head.next_position:
            assert time.monotonic() < deadline_s
            time.sleep(0.01)
            with suppress(EngineStopped):
                page = covering(views, machine).list_entries(ACCOUNT, StatementBasis.BOOKED, 0, TIME_MAX, 8000)
        assert page.positions.tolist() == [line.position for line in lines_of(machine, ACCOUNT, StatementBasis.BOOKED)]
