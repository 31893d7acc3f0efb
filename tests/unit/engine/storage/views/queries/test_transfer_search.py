"""Tests that searches by account and reference match a full journal scan, across pages, restarts and older folders."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.storage.apply.state_machine import StateMachine
from engine.storage.environment import seal, unseal
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter
from engine.storage.verify.verify import verify
from engine.storage.views.index.run import RunSection
from engine.storage.views.index.run_list import ViewsManifest
from engine.storage.views.index.run_store import MANIFEST_KEY
from engine.storage.views.index.search_index import find_term_slice
from engine.storage.views.queries import transfer_search
from engine.storage.views.queries.transfer_search import EXAMINED_ROWS_MAX, SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from tests.support.storage.histories import ROOMY, History, apply_all, number_id, opened, record_of
from tests.support.storage.step_histories import GROUPS, World, group_of, opened_group
from tests.support.storage.step_views import finish, following
from tests.support.storage.tampering import database
from tests.support.storage.views import covering, views_of

pytestmark = [pytest.mark.usefixtures("paging"), pytest.mark.usefixtures("stopped_scan_clock")]

REFERENCES = [number_id(77_000 + number) for number in range(4)]
MOVING = (Kind.POST, Kind.COMMIT, Kind.REVERSE)
TRANSFERS = range(Kind.POST, Kind.REVERSE + 1)


class Referring(History):
    """Two thirds of the transfers have a reference, and every other account."""

    def _fill(self, row: Any, *, in_chain: bool) -> None:
        super()._fill(row, in_chain=in_chain)
        if row["kind"] in TRANSFERS and int.from_bytes(row["id"].tobytes(), "big") % 3:
            row["reference"] = REFERENCES[int.from_bytes(row["id"].tobytes(), "big") % len(REFERENCES)]


class Sample(NamedTuple):
    machine: StateMachine
    views: Views
    accounts: list[bytes]
    rows: list[Event]


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory, paging: None) -> Iterator[Sample]:
    folder, history = tmp_path_factory.mktemp("views"), Referring(11, accounts=6)
    with opened(folder, ROOMY) as machine, views_of(machine, folder / "views") as views:
        for record in [*history.first_records(), *(history.record() for _ in range(90))]:
            apply_all(machine, [record])
        covering(views, machine)
        yield Sample(machine, views, history.accounts, rows_of(machine))


def rows_of(machine: StateMachine) -> list[Event]:
    every = np.arange(machine.head.next_position, dtype=np.uint64)
    return list(unpack(machine.store.journal.rows_at(every).tobytes()))


def find_all(views: Views, wanted: TransferSearchQuery, *, newest_first: bool = False, limit: int = 7) -> list[Event]:
    found, behind = list[Event](), None
    while True:
        page = views.find_transfers(wanted, SearchPageRequest(newest_first, limit, behind))
        assert page is not None
        assert len(page.rows) <= limit
        found += unpack(page.rows.tobytes())
        behind = page.next_cursor
        if behind is None:
            return found


def debits(row: Event, account: bytes) -> bool:
    return (row.debit == account) != (row.kind == Kind.REVERSE)


def moves(row: Event, least: int, most: int) -> bool:
    """What a RELEASE gave back its row does not say: it may be any amount."""
    return row.kind == Kind.RELEASE or least <= row.amount <= most


WANTED: list[tuple[str, dict[str, Any], Callable[[Event, bytes], bool]]] = [
    ("all", {}, lambda row, account: row.outcome == 1),
    ("refusals too", {"with_refusals": True}, lambda row, account: True),
    ("debits", {"debited": True}, lambda row, account: row.outcome == 1 and debits(row, account)),
    ("credits", {"debited": False}, lambda row, account: row.outcome == 1 and not debits(row, account)),
    ("holds", {"kinds": frozenset({2, 4})}, lambda row, account: row.outcome == 1 and row.kind in (2, 4)),
    ("codes", {"codes": frozenset({1, 3})}, lambda row, account: row.outcome == 1 and row.code in (1, 3)),
    ("small", {"amount_max": 20}, lambda row, account: row.outcome == 1 and moves(row, 0, 20)),
    ("large", {"amount_min": 1 << 69}, lambda row, account: row.outcome == 1 and moves(row, 1 << 69, 1 << 128)),
    (
        "between",
        {"amount_min": 20, "amount_max": (1 << 70) + 20},
        lambda row, account: row.outcome == 1 and moves(row, 20, (1 << 70) + 20),
    ),
]


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize(("asked", "passes"), [one[1:] for one in WANTED], ids=[one[0] for one in WANTED])
def test_paginated_search_returns_all_matching_transfers_of_an_account_in_order(
    sample: Sample, newest_first: bool, asked: dict[str, Any], passes: Callable[[Event, bytes], bool]
) -> None:
    assert len(sample.views.indexer._runs) >= 5
    total = 0
    for account in sample.accounts:
        named = [row for row in sample.rows if row.kind in TRANSFERS and account in (row.debit, row.credit)]
        expected = [row for row in named if passes(row, account)][:: -1 if newest_first else 1]
        assert find_all(sample.views, TransferSearchQuery(account, **asked), newest_first=newest_first) == expected
        total += len(expected)
    assert total > 10


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
def test_search_respects_the_time_range(sample: Sample, newest_first: bool) -> None:
    account = sample.accounts[1]
    named = [
        row for row in sample.rows if row.kind in TRANSFERS and row.outcome == 1 and account in (row.debit, row.credit)
    ]
    for first in range(0, len(named), 17):
        start, end = named[first].timestamp, named[-1 - first // 2].timestamp
        expected = [row for row in named if start <= row.timestamp < end][:: -1 if newest_first else 1]
        assert (
            find_all(sample.views, TransferSearchQuery(account, from_ns=start, to_ns=end), newest_first=newest_first)
            == expected
        )


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
def test_search_by_reference_returns_all_matching_transfers(sample: Sample, newest_first: bool) -> None:
    for reference in REFERENCES:
        named = [row for row in sample.rows if row.kind in TRANSFERS and row.reference == reference]
        wanted = TransferSearchQuery(reference=reference, with_refusals=True)
        found = find_all(sample.views, wanted, newest_first=newest_first)
        assert found == named[:: -1 if newest_first else 1]
        assert len(found) > 20
        account = sample.accounts[1]
        both = find_all(sample.views, TransferSearchQuery(account, reference), newest_first=True)
        assert both == [row for row in named if row.outcome == 1 and account in (row.debit, row.credit)][::-1]
    assert find_all(sample.views, TransferSearchQuery(reference=number_id(5))) == []


@pytest.mark.long
def test_pagination_is_stable_while_new_transfers_arrive(tmp_path: Path) -> None:
    history = Referring(4, accounts=6)
    with opened(tmp_path, ROOMY) as machine, views_of(machine, tmp_path / "views") as views:
        apply_all(machine, [*history.first_records(), *(history.record() for _ in range(40))])
        covering(views, machine)
        wanted = TransferSearchQuery(history.accounts[1])
        before = find_all(views, wanted, newest_first=True)
        found, behind = list[Event](), None
        while not found or behind is not None:
            page = views.find_transfers(wanted, SearchPageRequest(True, 5, behind))
            assert page is not None
            found += unpack(page.rows.tobytes())
            behind = page.next_cursor
            apply_all(machine, [history.record() for _ in range(3)])
            covering(views, machine)
        assert found == before


def test_search_with_few_matches_returns_a_partial_page_and_a_cursor_at_the_scan_limit(tmp_path: Path) -> None:
    history = History(3, accounts=6)
    with opened(tmp_path, ROOMY) as machine, views_of(machine, tmp_path / "views", run_rows=1 << 14) as views:
        apply_all(machine, history.first_records())
        rows = np.zeros(3 * EXAMINED_ROWS_MAX, RECORD_DTYPE)
        rows["id"] = [number_id(5_000_000 + number) for number in range(len(rows))]
        rows["debit"], rows["credit"], rows["ledger"] = history.accounts[1], history.accounts[3], 1
        rows["kind"], rows["amount_low"], rows["code"] = Kind.POST, 1, 3
        rows["code"][[0, -1]] = 4
        for part in np.split(rows, 6):
            apply_all(machine, [record_bytes(part, history)])
        covering(views, machine)
        wanted = TransferSearchQuery(history.accounts[1], codes=frozenset({4}))
        first = views.find_transfers(wanted, SearchPageRequest(True, 10))
        assert first is not None
        assert len(first.rows) == 1
        assert first.next_cursor is not None
        assert [row.id for row in find_all(views, wanted)] == [rows["id"][0].tobytes(), rows["id"][-1].tobytes()]


def record_bytes(rows: Any, history: History) -> bytes:
    return record_of(rows, history._tick())


@pytest.mark.long
@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("looked", [1, 6, 40])
def test_transfer_search_pages_cut_short_by_the_scan_limit_concatenate_without_gaps(
    sample: Sample, monkeypatch: pytest.MonkeyPatch, newest_first: bool, looked: int
) -> None:
    wanted = [TransferSearchQuery(account, codes=frozenset({2}), with_refusals=True) for account in sample.accounts[:4]]
    wanted += [TransferSearchQuery(reference=reference, kinds=frozenset({2, 3})) for reference in REFERENCES]
    whole = [find_all(sample.views, one, newest_first=newest_first, limit=8000) for one in wanted]
    monkeypatch.setattr(transfer_search, "EXAMINED_ROWS_MAX", looked)
    for one, expected in zip(wanted, whole, strict=True):
        assert len(expected) > 5
        for limit in (1, 4):
            assert find_all(sample.views, one, newest_first=newest_first, limit=limit) == expected


def test_accounts_are_found_by_reference(tmp_path: Path) -> None:
    history = History(5, accounts=6)
    with opened(tmp_path, ROOMY) as machine, views_of(machine, tmp_path / "views", run_rows=3) as views:
        genesis, _ = history.first_records()
        rows = np.zeros(9, RECORD_DTYPE)
        rows["id"] = [number_id(100 + number) for number in range(9)]
        rows["kind"], rows["ledger"] = Kind.CREATE_ACCOUNT, 1
        rows["reference"][::2] = REFERENCES[0]
        apply_all(machine, [genesis, *(record_bytes(part, history) for part in np.split(rows, 9))])
        covering(views, machine)
        found, behind = list[int](), -1
        while not found or behind is not None:
            positions, behind, covered = views.find_accounts(REFERENCES[:1], behind, 2)
            found += positions.tolist()
            assert covered.log_index == machine.applied_index
        ids = [row.id for row in unpack(machine.store.journal.rows_at(np.array(found, np.uint64)).tobytes())]
        assert ids == [number_id(100 + number) for number in range(0, 9, 2)]
        assert find_all(views, TransferSearchQuery(reference=REFERENCES[0])) == []


def test_dependent_transfers_are_listed_oldest_first_up_to_the_limit(tmp_path: Path) -> None:
    """A payment may be reversed in any number of parts."""
    history = History(6, accounts=6)
    with opened(tmp_path, ROOMY) as machine, views_of(machine, tmp_path / "views", run_rows=7) as views:
        rows = np.zeros(21, RECORD_DTYPE)
        rows["id"] = [number_id(5_000_000 + number) for number in range(len(rows))]
        rows["debit"], rows["credit"], rows["ledger"] = history.accounts[1], history.accounts[3], 1
        rows["kind"], rows["amount_low"] = Kind.REVERSE, 1
        rows["followed"] = rows["id"][0]
        rows[0]["kind"], rows[0]["amount_low"], rows[0]["followed"] = Kind.POST, 100, bytes(16)
        apply_all(machine, [*history.first_records(), *(record_bytes(part, history) for part in np.split(rows, 7))])
        covering(views, machine)
        for most in (3, 11, 100):
            followers, positions = views.find_dependents(number_id(5_000_000), most)
            assert [row.id for row in unpack(followers.tobytes())] == [one.tobytes() for one in rows["id"][1:][:most]]
            assert positions.tolist() == sorted(positions.tolist())


def test_transfer_without_a_reference_adds_no_index_entry(tmp_path: Path) -> None:
    history = History(6, accounts=6)
    with opened(tmp_path, ROOMY) as machine, views_of(machine, tmp_path / "views", run_rows=400) as views:
        rows = np.zeros(500, RECORD_DTYPE)
        rows["id"] = [number_id(5_000_000 + number) for number in range(len(rows))]
        rows["debit"], rows["credit"], rows["ledger"] = history.accounts[1], history.accounts[3], 1
        rows["kind"], rows["amount_low"] = Kind.POST, 1
        apply_all(machine, [*history.first_records(), record_bytes(rows, history)])
        covering(views, machine)
        until(lambda: bool(views.indexer._runs))
        with views.indexer._store.open_reader() as reader:
            assert sum(len(reader.sections(run)[RunSection.MENTIONS]) for run in views.indexer._runs) == 0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("first", [RunSection.MENTIONS, RunSection.BOOKED_ACCOUNTS], ids=lambda one: one.name)
def test_views_without_a_search_index_are_rebuilt(tmp_path: Path, first: RunSection) -> None:
    history = Referring(8, accounts=6)
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [*history.first_records(), *(history.record() for _ in range(60))])
        unpaged = patch("engine.storage.views.index.run_list.MANIFEST_RUNS_MAX", 1024)  # Older engines wrote no pages.
        with unpaged, views_of(machine, tmp_path / "views") as views:
            covering(views, machine)
            expected = find_all(views, TransferSearchQuery(history.accounts[1], with_refusals=True))
        forget_from(tmp_path, first)
        machine.close()
    assert verify(tmp_path).views_position == 0
    with opened(tmp_path, ROOMY) as machine:
        with views_of(machine, tmp_path / "views") as views:
            covering(views, machine)
            assert find_all(views, TransferSearchQuery(history.accounts[1], with_refusals=True)) == expected
        machine.close()
    verify(tmp_path)


def until(is_so: Callable[[], bool]) -> None:
    """Wait for the thread of the views, which goes on once it has let readers go."""
    until_s = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < until_s
        time.sleep(0.01)


def forget_from(folder: Path, first: RunSection) -> None:
    """Make views what an engine left that did not know of a section, nor of those behind it."""
    with database(folder, b"entries", "views") as cursor:
        for key in [key for key in cursor.iternext(values=False) if key[8] >= first]:
            assert cursor.set_key(key)
            cursor.delete()
    with database(folder, b"state", "views") as cursor:
        assert cursor.set_key(MANIFEST_KEY)
        manifest = msgspec.to_builtins(unseal(bytes(cursor.value()), ViewsManifest, folder))
        for run in manifest["runs"]:
            del run["mentions"], run["first_mentioned_ns"]
            if first <= RunSection.BOOKED_ACCOUNTS:
                del run["first_booked_ns"], run["last_booked_ns"]
        cursor.put(MANIFEST_KEY, seal(msgspec.convert(manifest, ViewsManifest)))


class ReferringWorld(World):
    """Every transfer has a reference."""

    def _fill(self, row: Any, accounts: Any) -> None:
        super()._fill(row, accounts)
        row["reference"] = REFERENCES[int(row["amount_low"]) % len(REFERENCES)]


@pytest.mark.long
@pytest.mark.parametrize("splits", [False, True])
def test_cross_group_transfer_is_found_once_per_account_and_once_by_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, splits: bool
) -> None:
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(tmp_path / f"w{at}", at, ROOMY)) for at in range(GROUPS)]
        lived = ReferringWorld(machines, 9, splits=splits)
        lived.run(170)
        finish(lived)
        views = [stack.enter_context(following(one, tmp_path / f"v{at}")) for at, one in enumerate(machines)]
        told = [row for group, machine in enumerate(machines) for row in told_by(group, machine)]
        for reference in REFERENCES:
            expected = Counter(named(row) for row in told if row.reference == reference)
            found = [
                row
                for one in views
                for row in find_all(one, TransferSearchQuery(reference=reference, with_refusals=True))
            ]
            assert Counter(named(row) for row in found) == expected
            assert len(expected) > 10
        ids = [account for accounts in lived.accounts.values() for account in accounts]
        for account in ids:
            expected = Counter(named(row) for row in told if row.outcome == 1 and account in (row.debit, row.credit))
            groups = range(GROUPS) if account in lived.split else [group_of(account)]
            found = [row for group in groups for row in find_all(views[group], TransferSearchQuery(account))]
            assert Counter(named(row) for row in found) == expected
            for group in groups:
                assert_in_time(views[group], account, monkeypatch)
            refused = find_all(views[group_of(account)], TransferSearchQuery(account, with_refusals=True))
            assert max(Counter(row.id for row in refused).values()) == 1


def assert_in_time(views: Views, account: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """What other groups decided is listed where it belongs, however pages are cut."""
    newest = find_all(views, TransferSearchQuery(account), newest_first=True, limit=8000)
    assert newest == sorted(newest, key=lambda row: -row.timestamp)
    moved = [row for row in newest if row.kind in (1, 3)]
    with monkeypatch.context() as early:
        for looked in (EXAMINED_ROWS_MAX, 5):
            early.setattr(transfer_search, "EXAMINED_ROWS_MAX", looked)
            wanted = TransferSearchQuery(account, kinds=frozenset({1, 3}))
            assert find_all(views, wanted, newest_first=True, limit=2) == moved
            assert find_all(views, wanted, limit=2) == moved[::-1]


def named(row: Event) -> tuple[bytes, int, int]:
    return row.id, row.kind, row.timestamp


def told_by(group: int, machine: StateMachine) -> list[Event]:
    """The transfers that a group tells those who follow events, refusals too, but for those whose ids are others'."""
    found = EventReader(group, JournalEventFilter(kinds=frozenset(TRANSFERS), with_refusals=True)).read(
        machine.store.journal, JournalEventCursor(0)
    )
    assert found.is_end
    return [row for row in unpack(found.packed) if row.outcome not in range(10, 40)]


@pytest.mark.parametrize("same", [0.0, 0.4, 1.0])
@pytest.mark.parametrize("count", [0, 1, 510, 511, 5000])
def test_search_index_finds_all_entries_of_a_key_for_any_hash_distribution(count: int, same: float) -> None:
    rng = np.random.default_rng(count)
    hashes = rng.integers(0, 1 << 32, count, np.uint64)
    hashes[rng.random(count) < same] = rng.integers(0, 1 << 32, 1, np.uint64)
    words = np.sort(hashes << np.uint64(32) | np.arange(count, dtype=np.uint64))
    for one in {0, (1 << 32) - 1, *hashes[:50].tolist(), *rng.integers(0, 1 << 32, 50).tolist()}:
        there = find_term_slice(words, np.uint64(one << 32))
        assert words[there].tolist() == words[words >> np.uint64(32) == np.uint64(one)].tolist()
