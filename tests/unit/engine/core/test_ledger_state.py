"""Tests that the ledger state's tables grow, are saved and restored, and roll forward over journal rows."""

from random import Random
from typing import Any

import numpy as np
import pytest
from msgspec import structs

from engine.core.apply.batch import apply_events, apply_settings
from engine.core.apply.batch_io import BatchResult, build_empty_preload
from engine.core.apply.replay import replay_rows
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import DEPENDENT_KINDS, Kind, Words, as_words
from engine.core.ledger_state import CHUNK_ROWS, LedgerState
from engine.core.outcomes import Outcome
from engine.core.settings import Ledger, check_change
from engine.exit_codes import EngineStopped, ExitCode
from tests.support.core.fake_store import KnownIds
from tests.support.core.histories import SECOND, name, settings
from tests.support.core.model_and_kernel import by_position

SETTINGS = settings(slots_of_group_1=100)


class Group:
    """A book with its store's stand-in."""

    def __init__(self) -> None:
        self.ledger_state = LedgerState(0, accounts=1, reservations=1)
        self.known = KnownIds()
        self.known.add(apply_settings(self.ledger_state, SETTINGS, SECOND))

    def apply(self, events: list[Event], timestamp_ns: int = SECOND) -> BatchResult:
        batch = as_words(b"".join(map(pack, events))).copy()
        applied = apply_events(self.ledger_state, batch, self.known.known(batch), timestamp_ns)
        self.known.add(applied)
        return applied

    def accounts(self, count: int) -> list[bytes]:
        """Create accounts; return those that are this group's."""
        names = [name(number) for number in range(1, count + 1)]
        for first in range(0, count, 8000):
            part = names[first : first + 8000]
            self.apply([Event(id=account, kind=Kind.CREATE_ACCOUNT, ledger=1) for account in part])
        found = self.ledger_state.find_accounts(ids_of(names))
        return [account for account, row in zip(names, found, strict=True) if row >= 0]


def ids_of(names: list[bytes]) -> Words:
    return np.frombuffer(b"".join(names), np.uint64).reshape(-1, 2)


def hold(number: int, debit: bytes, credit: bytes, timeout_s: int = 0) -> Event:
    return Event(name(10**9 + number), Kind.RESERVE, debit, credit, 7, ledger=1, timeout_or_version=timeout_s)


def release(number: int, original: Event) -> Event:
    return original._replace(
        id=name(2 * 10**9 + number), kind=Kind.RELEASE, amount=0, followed=original.id, timeout_or_version=0
    )


def restored(ledger_state: LedgerState) -> LedgerState:
    chunks = [ledger_state.account_chunk(chunk).copy() for chunk in range(-(-ledger_state.account_count // CHUNK_ROWS))]
    return LedgerState.restore(
        ledger_state.group, ledger_state.settings, ledger_state.scalars(), chunks, ledger_state.open_reservations()
    )


def test_a_full_account_table_keeps_every_row_when_it_grows() -> None:
    group = Group()
    ledger_state = group.ledger_state
    capacity, names = len(ledger_state.tables.accounts), map(name, range(1, 10**6))
    while free_rows := capacity - ledger_state.account_count:  # Some names belong to the other group.
        group.apply([Event(id=next(names), kind=Kind.CREATE_ACCOUNT, ledger=1) for _ in range(free_rows)])
    rows = ledger_state.account_rows().copy()
    ledger_state.ensure_capacity(accounts=1, reservations=0)
    assert len(ledger_state.tables.accounts) > capacity == len(rows)
    assert np.array_equal(ledger_state.account_rows(), rows)


def test_ledger_state_finds_every_account_after_its_tables_grow() -> None:
    group = Group()
    names = group.accounts(20_000)
    assert len(names) > 19_000
    rows = group.ledger_state.find_accounts(ids_of(names))
    assert sorted(rows.tolist()) == list(range(len(names)))
    assert len(group.ledger_state.account_rows()) == len(names)
    assert group.ledger_state.account(names[-1]) is not None
    assert group.ledger_state.account(name(10**6)) is None
    assert set(group.ledger_state.locate_accounts(ids_of([name(number) for number in range(1, 9000)])).tolist()) >= {
        -2,
        0,
        1,
    }


@pytest.mark.long
def test_open_reservations_are_found_after_many_reserves_and_releases() -> None:
    group, random = Group(), Random(7)
    alice, bob = group.accounts(6)[:2]
    opened: dict[int, Event] = {}
    for turn in range(8):
        events = [hold(turn * 4000 + number, alice, bob, random.choice((0, 500))) for number in range(4000)]
        group.apply(events)
        opened |= dict(enumerate(events, turn * 4000))
        ending = random.sample(sorted(opened), len(opened) * 2 // 3)
        answers = group.apply([release(number, opened.pop(number)) for number in ending]).results
        assert set(answers["outcome"].tolist()) == {Outcome.POSTED}
        found = group.ledger_state.find_reservations(ids_of([event.id for event in opened.values()]))
        assert len(set(found.tolist())) == len(opened) == group.ledger_state.open_reservation_count
        assert found.min() >= 0
    debit = group.ledger_state.account(alice)
    assert debit is not None
    assert debit["debits_reserved_low"] == 7 * len(opened)
    assert group.ledger_state.find_reservations(ids_of([hold(0, alice, bob).id])) == (0 if 0 in opened else -1)


def test_reservations_expire_in_order_of_deadline_then_of_age() -> None:
    group = Group()
    alice, bob = group.accounts(6)[:2]
    timeouts = [5, 3, 9, 3, 1, 5, 3, 0]
    group.apply([hold(number, alice, bob, timeout) for number, timeout in enumerate(timeouts)])
    rows = group.apply([], 100 * SECOND).rows
    order = sorted((timeout, number) for number, timeout in enumerate(timeouts) if timeout)
    assert [row.tobytes()[:16] for row in rows] == [hold(number, alice, bob).id for _, number in order]
    assert group.ledger_state.open_reservation_count == 1
    assert group.ledger_state.next_deadline_ns() is None


@pytest.mark.long
def test_expiry_heap_drops_entries_of_released_reservations_and_stays_bounded() -> None:
    group = Group()
    alice, bob = group.accounts(6)[:2]
    for turn in range(12):
        events = [hold(turn * 4000 + number, alice, bob, 1000 + number) for number in range(4000)]
        group.apply(events)
        group.apply([release(turn * 4000 + number, event) for number, event in enumerate(events[1:], 1)])
    assert len(group.ledger_state.tables.deadlines) < 20_000
    due = group.apply([], 10_000 * SECOND).rows
    assert len(due) == 12


def test_ledger_state_is_restored_from_its_saved_tables() -> None:
    group = Group()
    names = group.accounts(5000)
    holds = [hold(number, names[number], names[number + 1], number % 3) for number in range(100)]
    group.apply(holds)
    group.apply([release(number, holds[number]) for number in range(0, 100, 7)])
    ledger_state = restored(group.ledger_state)
    assert ledger_state.scalars() == group.ledger_state.scalars()
    assert ledger_state.account_rows().tobytes() == group.ledger_state.account_rows().tobytes()
    assert by_position(ledger_state.open_reservations()) == by_position(group.ledger_state.open_reservations())
    assert ledger_state.next_deadline_ns() == group.ledger_state.next_deadline_ns()
    assert ledger_state.dirty_account_chunks() == []
    before, group.ledger_state = group.ledger_state, ledger_state
    after = group.apply([], 4 * SECOND)
    assert group.ledger_state.open_reservation_count < before.open_reservation_count
    assert len(after.rows) > 0


def test_account_count_mismatch_on_restore_stops_the_engine() -> None:
    group = Group()
    group.accounts(10)
    for wrong in (-1, 1):
        scalars = group.ledger_state.scalars()
        scalars = scalars._replace(account_count=scalars.account_count + wrong)
        with pytest.raises(EngineStopped) as stopped:
            LedgerState.restore(
                0, SETTINGS, scalars, [group.ledger_state.account_rows()], group.ledger_state.open_reservations()
            )
        assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_transfer_marks_only_the_table_chunks_of_its_accounts_dirty_for_the_checkpoint() -> None:
    group = Group()
    names = group.accounts(10_000)
    assert group.ledger_state.dirty_account_chunks() == [0, 1, 2]
    group.ledger_state.tables.dirty_accounts[:] = 0
    event = Event(name(5), Kind.POST, names[0], names[1], 1, ledger=1)
    group.apply([event])
    assert group.ledger_state.dirty_account_chunks() == [0]
    group.apply([event._replace(id=name(6), credit=names[9_000])])
    assert group.ledger_state.dirty_account_chunks() == [0, 2]


def test_replaying_out_of_order_rows_or_unknown_accounts_stops_the_engine() -> None:
    group = Group()
    names = group.accounts(5)
    rows = group.apply([Event(name(5), Kind.POST, names[0], names[1], 1, ledger=1)]).rows
    fresh = LedgerState(0)
    apply_settings(fresh, SETTINGS, SECOND)
    for ledger_state, damaged in ((group.ledger_state, rows), (fresh, rows)):
        with pytest.raises(EngineStopped) as stopped:
            replay_rows(ledger_state, damaged, int(damaged[0, 13]))
        assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_replaying_a_release_of_a_closed_reservation_stops_the_engine() -> None:
    group = Group()
    alice, bob = group.accounts(6)[:2]
    original = hold(1, alice, bob)
    group.apply([original])
    rows = group.apply([release(1, original)]).rows.copy()
    rows[:, 13] += np.uint64(10**9)
    with pytest.raises(EngineStopped) as stopped:
        replay_rows(group.ledger_state, rows, int(rows[0, 13]))
    assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.parametrize("kind", [0, 7, 63, 67, Kind.EXPIRE, Kind.SETTINGS, 255])
def test_log_record_with_an_unknown_operation_kind_stops_the_engine_before_any_state_change(kind: int) -> None:
    group = Group()
    names = group.accounts(5)
    before = group.ledger_state.account_rows().tobytes(), group.ledger_state.scalars()
    good = Event(name(5), Kind.POST, names[0], names[1], 1, ledger=1)
    with pytest.raises(EngineStopped) as stopped:
        group.apply([good, good._replace(kind=kind)])
    assert stopped.value.code == ExitCode.APPLY_FAILED
    assert (group.ledger_state.account_rows().tobytes(), group.ledger_state.scalars()) == before


@pytest.mark.parametrize("kind", sorted({*DEPENDENT_KINDS, Kind.CREATE_ACCOUNT} - {Kind.REVERSE, Kind.ADJUST}))
def test_missing_stored_row_referenced_by_the_ledger_state_stops_the_engine(kind: Kind) -> None:
    group = Group()
    alice, bob = group.accounts(6)[:2]
    original = hold(1, alice, bob)
    group.apply([original])
    event = Event(alice, kind, ledger=1)
    if kind in DEPENDENT_KINDS:
        event = release(1, original)._replace(kind=kind, amount=0 if kind == Kind.RELEASE else 7)
    batch = as_words(pack(event)).copy()
    with pytest.raises(EngineStopped) as stopped:
        apply_events(group.ledger_state, batch, build_empty_preload(1), SECOND)
    assert stopped.value.code == ExitCode.APPLY_FAILED


def test_out_of_range_timestamp_stops_the_engine() -> None:
    with pytest.raises(EngineStopped) as stopped:
        Group().apply([], 1 << 63)
    assert stopped.value.code == ExitCode.APPLY_FAILED


def test_apply_accepts_read_only_preload_arrays() -> None:
    group = Group()
    names = group.accounts(6)
    event = Event(name(5), Kind.POST, names[0], names[1], 1, ledger=1)
    group.apply([event])
    batch = as_words(pack(event)).copy()
    known = group.known.known(batch)
    for array in (known.id_row, known.original_row, known.rows, known.positions, known.requested, known.is_last_leg):
        array.flags.writeable = False
    assert apply_events(group.ledger_state, batch, known, SECOND).results["flags"].tolist() == [1]


WRONG_SETTINGS = {
    "seed": {"hash_seed": 1},
    "cluster": {"cluster_id": "d" * 32},
    "ledger missing": {"ledgers": SETTINGS.ledgers[:1]},
    "ledger twice": {"ledgers": SETTINGS.ledgers * 2},
    "scale changed": {"ledgers": (SETTINGS.ledgers[0], Ledger(ledger=2, code="L2", scale=3))},
    "ledger zero": {"ledgers": (*SETTINGS.ledgers, Ledger(ledger=0, code="L0", scale=2))},
    "scale too large": {"ledgers": (*SETTINGS.ledgers, Ledger(ledger=3, code="L3", scale=39))},
    "slots missing": {"slots": SETTINGS.slots[:1]},
}


@pytest.mark.parametrize("change", WRONG_SETTINGS.values(), ids=WRONG_SETTINGS)
def test_invalid_settings_change_fails_validation_and_stops_the_engine_on_apply(
    change: dict[str, Any],
) -> None:
    after = structs.replace(SETTINGS, **change)
    assert check_change(SETTINGS, after) is not None
    group = Group()
    with pytest.raises(EngineStopped) as stopped:
        apply_settings(group.ledger_state, after, SECOND)
    assert stopped.value.code == ExitCode.APPLY_FAILED


def test_settings_change_may_add_ledgers_and_reassign_slots() -> None:
    assert check_change(None, SETTINGS) is None
    assert check_change(SETTINGS, settings(3, slots_of_group_1=700)) is None
