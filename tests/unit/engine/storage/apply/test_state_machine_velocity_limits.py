"""Tests the row format and period boundaries of velocity limits, and that usage is recovered from the journal."""

from collections.abc import Iterable
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import numpy as np
import pytest

from engine.core.accounts.limit_zones import LimitZone
from engine.core.accounts.velocity_limits import (
    NO_LIMIT,
    decode_limits,
    decode_velocity_row,
    is_encodable_limit,
    with_limits,
    without_limits,
)
from engine.core.business_days import DAY_NS, Calendar, CalendarState, DayEnds, find_period_ends
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind, as_words
from engine.core.ledger_state import CHUNK_ROWS
from engine.exit_codes import EngineStopped
from engine.settings.days import business_day_at, compute_cutoff, day_ends
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.folder import open_folder
from engine.storage.snapshot import install_snapshot, write_snapshot
from engine.storage.verify.derived import check_checkpoint
from engine.storage.verify.verify import verify
from tests.support.seeds import seeds
from tests.support.storage.archives import back_up
from tests.support.storage.histories import (
    GENESIS_NS,
    IDENTITY,
    ROOMY,
    TINY,
    History,
    apply_all,
    change_record,
    number_id,
    opened,
    record_of,
    settings_record,
)
from tests.support.storage.journal_scans import read_blocks_from
from tests.support.storage.step_histories import GROUPS, World, limiting, opened_group


def record(events: Iterable[Event], time_ns: int = GENESIS_NS) -> bytes:
    return record_of(as_words(b"".join(map(pack, events))), time_ns)


def counted(machine: StateMachine) -> object:
    return (
        machine.ledger_state.velocity_rows().tolist(),
        machine.ledger_state.day_ends,
        machine.ledger_state.zones,
        machine.state_hash,
    )


def test_velocity_limit_encoding_matches_its_golden_bytes_and_is_removable_from_the_record() -> None:
    limits = [500, 0, NO_LIMIT, None, 17 * 10**37, 99_999_999_999_999]
    plain = Event(number_id(1), Kind.CREATE_ACCOUNT, ledger=1)
    words = as_words(pack(command := with_limits(plain, limits)))
    last = 99_999_999_999_999 << 5 | 1
    fields = (5 << 5 | 3, 2, 31, 0, 17 * 10**8 << 5 | 30)
    assert words[0, [4, 5, 8, 9, 12]].tolist() == [
        one | (last >> 11 * at & 2047) << 53 for at, one in enumerate(fields)
    ]
    assert (command.flags, decode_limits(command)) == (128, limits)
    assert without_limits(words).tobytes() == pack(plain)
    assert [is_encodable_limit(one) for one in (10**14 + 1, 10**14 + 10, 18 * 10**37, NO_LIMIT)] == [
        False,
        True,
        False,
        True,
    ]


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/Santiago", "Pacific/Kiritimati"])
def test_velocity_limit_days_end_at_the_business_day_cutoff_in_any_zone(zone: str) -> None:
    random, calendar = Random(zone), Calendar(1, zone, 150, (6, 7))
    ends = None if zone == "UTC" else day_ends(calendar, 2024)
    for time_ns in (GENESIS_NS + random.randrange(9000 * DAY_NS) for _ in range(100)):
        cut_ns = compute_cutoff(calendar, business_day_at(calendar, time_ns)).cut_ns
        assert [
            find_period_ends(CalendarState(calendar), ends, at)[0] == cut_ns for at in (time_ns, cut_ns, cut_ns + 1)
        ] == [
            True,
            True,
            False,
        ]


def test_month_end_weekend_counts_toward_the_next_month_limit() -> None:
    def ns(month: int, day: int) -> int:
        return int(datetime(2026, month, day, tzinfo=UTC).timestamp()) * 10**9

    calendar = Calendar(weekend=(6, 7))
    assert find_period_ends(CalendarState(calendar), None, ns(5, 5)) == (ns(5, 6) - 1, ns(5, 30) - 1)
    assert find_period_ends(CalendarState(calendar), None, ns(5, 30)) == (ns(6, 2) - 1, ns(7, 1) - 1)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 8))
def test_velocity_usage_survives_crashes_snapshots_and_restores(tmp_path: Path, seed: int) -> None:
    history = History(seed)
    records = [*history.first_records(), change_record(DayEnds(((0, 3600),)))]
    records.append(record(limiting(one, history.ledger_of[one]) for one in history.accounts[1::2]))
    records.append(change_record(LimitZone("Asia/Tokyo", DayEnds(((0, 15 * 3600),)), is_default=True)))
    records.append(record(limiting(one, history.ledger_of[one]) for one in history.accounts[2::2]))
    for number in range(40):
        history.time_ns += DAY_NS * (number % 6 == 5) * (1 + number // 2)
        records.append(history.record())
    with opened(tmp_path / "whole", ROOMY) as machine:
        apply_all(machine, records)
        machine.save()
        right = counted(machine)
        assert any(len(block.origins) for block in read_blocks_from(machine.store.journal, 0))
        back_up(tmp_path / "archive", {0: machine})
        write_snapshot(machine.store, IDENTITY, tmp_path / "snapshot")
    for end in range(9, len(records) + 9, 9):
        with opened(tmp_path / "killed", TINY) as machine:
            for one in records[machine.applied_index : end]:
                apply_all(machine, [one])
                machine.save()
            apply_all(machine, records[end : end + 2])  # lost
    with open_folder(tmp_path / "new", IDENTITY) as folder:
        install_snapshot(tmp_path / "snapshot", folder, IDENTITY)
    with open_folder(tmp_path / "restored", IDENTITY) as folder:
        (archived,) = read_manifest(tmp_path / "archive").groups
        rebuild_store(folder, IDENTITY.group, read_spans(tmp_path / "archive", archived), ROOMY)
    for name in ("whole", "killed", "new", "restored"):
        with opened(tmp_path / name, ROOMY) as machine:
            assert counted(machine) == right
        verify(tmp_path / name)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 8))
def test_cross_group_velocity_usage_is_recovered_on_restart_and_verified(tmp_path: Path, seed: int) -> None:
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(tmp_path / str(group), group, ROOMY)) for group in range(GROUPS)]
        world = World(machines, seed)
        world.limit()
        for _ in range(5):
            world.run(25)
            world.time_ns += DAY_NS
        for machine in machines:
            machine.save()
        right = list(map(counted, machines))
    for group in range(GROUPS):
        with opened_group(tmp_path / str(group), group, ROOMY) as machine:
            assert counted(machine) == right[group]
        verify(tmp_path / str(group))


def test_checkpoint_stores_velocity_limits_only_for_accounts_that_have_them(tmp_path: Path) -> None:
    names = [number_id(1 + number) for number in range(CHUNK_ROWS + 2)]
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [settings_record(), record(Event(one, Kind.CREATE_ACCOUNT, ledger=1) for one in names)])
        assert not machine.ledger_state.tables.velocity_rows.size
        apply_all(machine, [record(map(limiting, (names[-1], names[0])))])
        machine.checkpoint()
        apply_all(machine, [record([Event(b"p" * 16, Kind.POST, names[-1], names[-2], 7, ledger=1)])])
        assert machine.ledger_state.dirty_account_chunks() == [1]
        machine.close()
    with opened(tmp_path, ROOMY) as machine:
        rows = machine.ledger_state.velocity_rows()
        assert [decode_velocity_row(row).day.spent for row in rows.tolist()] == [7, 0, 0, 0]
        rows[0, 6] += np.uint64(1)
        with pytest.raises(EngineStopped, match="velocity limits or their usage"):
            check_checkpoint(machine._checkpoints, 0, machine.ledger_state)
