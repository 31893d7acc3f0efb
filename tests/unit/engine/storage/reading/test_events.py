"""Tests reading events from the journal, including caller names, ledger filters and responses that end early."""

from itertools import count
from pathlib import Path

import pytest

from engine.core.formats.log_record import decode_log_record
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import open_folder
from engine.storage.reading import events
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter
from engine.storage.reading.row_callers import read_row_callers
from engine.storage.recovery import open_state_machine
from tests.support.storage.histories import IDENTITY, ROOMY, TINY, History, apply_all, kill, make_records, opened
from tests.support.storage.journal_scans import read_blocks_from
from tests.support.storage.step_histories import world

pytestmark = pytest.mark.usefixtures("stopped_scan_clock")

RECORDS = 150


@pytest.fixture
def machine(tmp_path: Path):  # type: ignore[no-untyped-def]
    with open_folder(tmp_path, IDENTITY) as folder:
        made, _ = open_state_machine(folder, 0, ROOMY)
        yield made
        kill(made)


def lived(machine: StateMachine) -> dict[int, dict[bytes, set[str]]]:
    """Apply a history of two callers, full of retries; by log index and id, who asked in that record."""
    history, asked = History(5), dict[int, dict[bytes, set[str]]]()
    for index, record in enumerate([*history.first_records(), *(history.record() for _ in range(RECORDS))], 1):
        machine.apply(index, 1, record)
        decoded, by_id = decode_log_record(record), dict[bytes, set[str]]()
        for caller in decoded.callers:
            for row in decoded.rows[caller.first_row : caller.first_row + caller.rows]:
                by_id.setdefault(row[:2].tobytes(), set()).add(caller.identity)
        asked[index] = by_id
    machine.save()
    return asked


@pytest.mark.long
def test_event_reports_its_caller_only_if_the_journal_identifies_the_caller_unambiguously(
    machine: StateMachine,
) -> None:
    asked, known, unknown = lived(machine), 0, 0
    for block in read_blocks_from(machine.store.journal, 0):
        names, by = read_row_callers(block)
        whole = len(asked[block.header.log_index])
        for row, number in zip(block.rows, by.tolist(), strict=True):
            who = asked[block.header.log_index].get(row[:2].tobytes(), set())
            if number:
                known += 1
                assert names[number - 1] in who
            elif who and len(block.rows) >= whole:
                unknown += 1
    assert known > RECORDS
    assert unknown < known / 4


@pytest.mark.long
def test_event_pages_of_any_size_concatenate_to_the_same_stream(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    lived(machine)
    reader = EventReader(0, JournalEventFilter(with_refusals=True))
    whole = reader.read(machine.store.journal, JournalEventCursor(0))
    assert whole.is_end
    for bound in (1, 7):
        monkeypatch.setattr(events, "EVENTS_MAX", bound)
        place, packed, positions = JournalEventCursor(0), b"", list[int]()
        while True:
            part = reader.read(machine.store.journal, place)
            assert len(part.positions) <= bound
            packed, place = packed + part.packed, part.cursor
            positions += part.positions.tolist()
            before = list(unpack(packed))[-1:]
            assert place.before_ns == (before[0].timestamp if before else 0)
            if part.is_end:
                break
        assert (packed, positions) == (whole.packed, whole.positions.tolist())
        assert place == whole.cursor


@pytest.mark.long
def test_slow_journal_scan_returns_partial_pages_at_the_time_limit(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    lived(machine)
    reader = EventReader(0, JournalEventFilter(with_refusals=True))
    whole, times = reader.read(machine.store.journal, JournalEventCursor(0)), count()
    monkeypatch.setattr(events, "SPAN_BYTES", 1)
    monkeypatch.setattr(events, "monotonic", lambda: next(times) * events.SCAN_TIME_S_MAX)  # so much for each block
    place, packed, answers = JournalEventCursor(0), b"", 0
    while place.position < whole.cursor.position:
        part = reader.read(machine.store.journal, place)
        assert part.cursor > place
        place, packed, answers = part.cursor, packed + part.packed, answers + 1
    assert packed == whole.packed
    assert answers > RECORDS / 3


@pytest.mark.long
def test_account_filter_returns_the_right_events_for_any_number_of_accounts(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    lived(machine)
    whole = list(unpack(EventReader(0, JournalEventFilter()).read(machine.store.journal, JournalEventCursor(0)).packed))
    created = [one.id for one in whole if one.kind == Kind.CREATE_ACCOUNT]
    for accounts in (created[:1], created[1:4]):
        wanted, told = set(accounts), set[bytes]()
        for few in (0, events.PYTHON_LOOP_ROWS_MAX, 10**6):
            monkeypatch.setattr(events, "PYTHON_LOOP_ROWS_MAX", few)
            told.add(
                EventReader(0, JournalEventFilter(accounts=frozenset(wanted)))
                .read(machine.store.journal, JournalEventCursor(0))
                .packed
            )
        (packed,) = told
        assert [one.id for one in unpack(packed)] == [
            one.id
            for one in whole
            if wanted & {one.debit, one.credit} or (one.kind == Kind.CREATE_ACCOUNT and one.id in wanted)
        ]


@pytest.mark.long
def test_ledger_filter_returns_only_events_of_those_ledgers(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "SCAN_TIME_S_MAX", 3600)
    lived(machine)
    whole = list(unpack(EventReader(0, JournalEventFilter()).read(machine.store.journal, JournalEventCursor(0)).packed))
    there = {one.ledger for one in whole}
    assert len(there) > 1
    for ledgers in (*({one} for one in there), there, {min(there), 1 << 31}, {0xFFFFFFFF}):
        found = EventReader(0, JournalEventFilter(ledgers=frozenset(ledgers))).read(
            machine.store.journal, JournalEventCursor(0)
        )
        assert list(unpack(found.packed)) == [one for one in whole if one.ledger in ledgers]


@pytest.mark.long
def test_time_filter_excludes_events_booked_earlier(machine: StateMachine) -> None:
    lived(machine)
    whole = list(
        unpack(
            EventReader(0, JournalEventFilter(with_refusals=True))
            .read(machine.store.journal, JournalEventCursor(0))
            .packed
        )
    )
    for at in range(0, len(whole), 40):
        from_ns = whole[at].timestamp
        reader = EventReader(0, JournalEventFilter(with_refusals=True, from_ns=from_ns))
        found = reader.read(machine.store.journal, JournalEventCursor(0))
        assert list(unpack(found.packed)) == [one for one in whole if one.timestamp >= from_ns]
        assert found.positions[0] == at


def test_events_are_readable_before_the_journal_is_flushed_and_identical_afterwards(machine: StateMachine) -> None:
    history, reader = History(5), EventReader(0, JournalEventFilter(with_refusals=True))
    records = [*history.first_records(), *(history.record() for _ in range(20))]
    place, told, journal = JournalEventCursor(0), b"", machine.store.journal
    for index, record in enumerate(records, 1):
        machine.apply(index, 1, record)
        if index % 7 == 0:
            machine.save()
        found = reader.read(journal, place)
        assert found.is_end and found.cursor.position == machine.head.next_position
        assert reader.read(journal, JournalEventCursor(place.position)).packed == found.packed, (
            "also where the block is looked for"
        )
        told, place = told + found.packed, found.cursor
        last_ns = place.before_ns
        assert journal.applied_position_after_time(last_ns) == place.position
        assert journal.applied_position_after_time(last_ns - 1) == max(0, place.position - 1)
    assert journal.last_header().log_index < len(records)  # type: ignore[union-attr]
    machine.save()
    assert reader.read(journal, JournalEventCursor(0)).packed == told


@pytest.mark.long
def test_blocks_evicted_from_memory_during_a_read_are_still_returned(tmp_path: Path) -> None:
    """Else they would be told that this was all."""
    with opened(tmp_path, TINY) as machine:
        records = make_records(5, 60)
        apply_all(machine, records[:10])
        machine.close()
    with opened(tmp_path, TINY) as machine:
        spans = machine.store.journal.spans_from(0, applied=True, bytes_max=1)
        read = next(spans).log_indexes.tolist()
        for record in records[10:-1]:
            apply_all(machine, [record])
            machine.save()
        apply_all(machine, records[-1:])
        assert machine.store.journal.recent.blocks_after(10) is None
        read += [log_index for span in spans for log_index in span.log_indexes.tolist()]
        assert read == list(range(1, len(records) + 1))


@pytest.mark.long
def test_event_page_lists_only_the_callers_of_the_events_that_it_contains(machine, monkeypatch):
    lived(machine)
    monkeypatch.setattr(events, "EVENTS_MAX", 1)
    reader, cursor, names = EventReader(0, JournalEventFilter(with_refusals=True)), JournalEventCursor(0), set()
    while not (response := reader.read(machine.store.journal, cursor)).is_end:
        assert len(response.callers) <= 1
        cursor, names = response.cursor, names | set(response.callers)
    assert len(names) > 1


def read_in_spans(machine, monkeypatch, bytes_max):
    monkeypatch.setattr(events, "SPAN_BYTES", bytes_max)
    reader = EventReader(machine.ledger_state.group, JournalEventFilter(with_refusals=True))
    page = reader.read(machine.store.journal, JournalEventCursor(0))
    callers = [("", *page.callers)[number] for number in page.caller_numbers]
    return page._replace(positions=page.positions.tolist(), callers=callers, caller_numbers=None, kinds=None)


@pytest.mark.long
def test_events_of_joined_blocks_equal_those_of_single_blocks(machine, tmp_path_factory, monkeypatch):
    lived(machine)
    with world(tmp_path_factory.mktemp("groups"), 3, 60, sends_runs=True) as groups:
        for source in (machine, *groups.machines):
            assert read_in_spans(source, monkeypatch, 1 << 20) == read_in_spans(source, monkeypatch, 1)
