"""Tests how the state machine applies records, saves, recovers at startup and stops on fatal errors."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import lmdb
import msgspec
import numpy as np
import pytest

from engine.core.apply.batch_io import PreloadedRows
from engine.core.formats.records import RECORD_DTYPE, Kind, as_records, as_words
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.state_machine import StateMachine
from engine.storage.environment import DATA_FILE, seal, write_transaction
from engine.storage.folder import open_folder
from engine.storage.ids import run_store
from engine.storage.ids.index import IdIndexLimits
from engine.storage.journal.block import decode_header
from engine.storage.recovery import open_state_machine
from engine.storage.store import MAP_BYTES_SPARE, Store
from tests.support.storage.histories import (
    IDENTITY,
    ROOMY,
    TINY,
    History,
    Rows,
    apply_all,
    change_record,
    make_records,
    number_id,
    opened,
    record_of,
)
from tests.support.storage.tampering import database

WAIT_S_MAX = 30.0


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[StateMachine]:
    with opened(tmp_path, ROOMY) as one:
        yield one


def test_state_machine_ignores_a_log_record_that_it_has_already_applied(machine: StateMachine) -> None:
    records = make_records(1, 5)
    apply_all(machine, records)
    before = machine.head
    for log_index, record in enumerate(records, start=1):
        assert len(machine.apply(log_index, 1, record)) == 0
    assert machine.head == before


def test_applied_log_records_reach_the_on_disk_store_only_when_it_is_flushed(machine: StateMachine) -> None:
    apply_all(machine, make_records(1, 5))
    assert (machine.applied_index, machine.synced_log_index) == (7, 0)
    assert machine.store.head().log_index == 0
    machine.save()
    assert machine.synced_log_index == 7
    assert machine.store.head() == machine.head


def test_state_hash_differs_for_different_log_records(tmp_path: Path) -> None:
    hashes = set()
    for seed in range(3):
        with opened(tmp_path / str(seed)) as machine:
            apply_all(machine, make_records(seed, 1))
            hashes.add(machine.head.hash)
    assert len(hashes) == 3


@pytest.mark.long
def test_restart_after_a_clean_stop_replays_no_blocks(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        apply_all(machine, make_records(2, 10))
        head = machine.head
        machine.close()
    with open_folder(tmp_path, IDENTITY) as folder:
        machine, recovered = open_state_machine(folder, 0, ROOMY)
        assert (recovered.blocks_replayed, recovered.log_index) == (0, head.log_index)
        assert machine.head == head
        assert f"{head.next_position} journal rows" in recovered.format_summary()
        machine.close()


@pytest.mark.long
def test_large_checkpoint_is_written_incrementally_over_several_store_flushes(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(4, 0, accounts=30_000))
        machine._checkpoints.begin(machine.ledger_state)
        machine.save()
        assert machine._checkpoints.in_progress
        assert machine._checkpoints.manifest.log_index == 0
        machine.save()
        assert not machine._checkpoints.in_progress
        assert machine._checkpoints.manifest.log_index == 2


@pytest.mark.long
def test_checkpoints_are_triggered_by_journal_growth(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        for record in make_records(4, 60):
            apply_all(machine, [record])
            machine.save()
        assert machine._checkpoints.manifest.generation > 5


def test_checkpoint_after_a_cutover_stores_exactly_the_existing_accounts(tmp_path: Path) -> None:
    """Tables have room for more: that of 9,000 accounts for a chunk that has none. Every replica of a cluster would end
    at the first checkpoint after a group was added, and again after each start."""
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(4, 0, accounts=9_000))
        machine.checkpoint()
        cut = MoveSlots(SlotCutover(source=0, group=1, slots=((2048, 4095),)))
        apply_all(machine, [change_record(cut)])
        accounts = machine.ledger_state.account_rows().copy()
        machine.close()
    with opened(tmp_path, ROOMY) as machine:
        assert machine._checkpoints.manifest.log_index == machine.applied_index == 3
        assert np.array_equal(machine.ledger_state.account_rows(), accounts)


def nobody() -> None:
    """Nobody waits for a save."""


def test_records_applied_during_a_background_flush_are_written_by_the_next_flush(tmp_path: Path) -> None:
    written = threading.Event()
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        assert machine.begin_save(written.set)
        apply_all(machine, make_records(1, 9)[7:])
        assert (machine.applied_index, machine.synced_log_index) == (11, 0)
        assert written.wait(WAIT_S_MAX)
        machine.end_save()
        assert machine.synced_log_index == machine.store.head().log_index == 7
        machine.save()
        assert machine.synced_log_index == 11
        assert not machine.begin_save(written.set)


@pytest.mark.long
def test_background_flush_failure_stops_the_engine_and_blocks_later_flushes(tmp_path: Path) -> None:
    history, written = History(9), threading.Event()
    with opened(tmp_path, ROOMY._replace(map_bytes_max=1 << 20)) as machine:
        apply_all(machine, history.first_records())
        for _ in range(20):
            machine.apply(machine.applied_index + 1, 1, history.record(2000))
        assert machine.begin_save(written.set)
        assert written.wait(WAIT_S_MAX)
        with pytest.raises(EngineStopped, match="store_map_bytes_max") as stopped:
            machine.end_save()
        assert stopped.value.code == ExitCode.MAP_FULL
        with pytest.raises(EngineStopped) as stopped:
            machine.save()
        assert (stopped.value.code, machine.synced_log_index) == (ExitCode.APPLY_FAILED, 0)


def test_exceeding_the_unflushed_bytes_limit_triggers_a_store_flush(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.storage.apply.state_machine.UNSAVED_BYTES_MAX", 10_000)
    apply_all(machine, make_records(2, 30))
    assert machine.synced_log_index > 0


def test_unflushed_journal_rows_stay_readable_even_if_they_exceed_the_cache_size(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY._replace(recent_rows=8)) as machine:
        apply_all(machine, make_records(2, 30, rows_max=60))
        rows = np.arange(machine.head.next_position, dtype=np.uint64)
        unsaved = machine.loader.stored_rows_at(rows)
        assert machine.synced_log_index == 0
        machine.save()
        assert all(map(np.array_equal, unsaved, machine.loader.stored_rows_at(rows), strict=True))
        assert machine.store.journal.recent.start > 0


def test_other_operations_fail_between_begin_apply_and_finish_apply(tmp_path: Path) -> None:
    records = make_records(1, 3)
    steps: list[Callable[[StateMachine], object]] = [
        StateMachine.save,
        lambda machine: machine.begin_save(nobody),
        lambda machine: machine.prepare(records[-1]),
        lambda machine: machine.apply(5, 1, records[-1]),
    ]
    for number, step in enumerate(steps):
        with opened(tmp_path / str(number)) as machine:
            apply_all(machine, records[:-2])
            machine.begin_apply(4, 1, records[-2])
            assert machine.applied_index == 3
            with pytest.raises(EngineStopped) as stopped:
                step(machine)
            assert stopped.value.code == ExitCode.APPLY_FAILED
            machine.finish_apply()
            assert machine.applied_index == 4
            step(machine)


def test_half_applied_record_is_not_saved_on_close(tmp_path: Path) -> None:
    records = make_records(1, 3)
    with opened(tmp_path) as machine:
        apply_all(machine, records[:-1])
        machine.save()
        machine.begin_apply(5, 1, records[-1])
        machine.close()
    with opened(tmp_path) as machine:
        assert machine.applied_index == 4
        apply_all(machine, records[-1:])


def test_corrupt_log_record_stops_the_engine_and_fails_later_operations(machine: StateMachine) -> None:
    records = make_records(1, 3)
    apply_all(machine, records[:-1])
    record = bytearray(records[-1])
    record[-1] ^= 1
    with pytest.raises(EngineStopped, match="log record 5") as stopped:
        machine.apply(5, 1, bytes(record))
    assert stopped.value.code == ExitCode.DATA_DAMAGED
    for step in (machine.save, lambda: machine.apply(6, 1, b"")):
        with pytest.raises(EngineStopped) as stopped:
            step()
        assert stopped.value.code == ExitCode.APPLY_FAILED


@pytest.mark.long
def test_full_lmdb_map_stops_the_engine_and_keeps_the_last_saved_state(tmp_path: Path) -> None:
    history = History(9)
    with opened(tmp_path, ROOMY._replace(map_bytes_max=1 << 20)) as machine:
        apply_all(machine, history.first_records())
        with pytest.raises(EngineStopped, match="store_map_bytes_max") as stopped:
            while True:
                machine.save()
                machine.apply(machine.applied_index + 1, 1, history.record(400))
        assert stopped.value.code == ExitCode.MAP_FULL
        saved = machine.synced_log_index
        assert saved == machine.applied_index - 1
    with opened(tmp_path, ROOMY) as machine:
        assert machine.applied_index == saved


def test_nearly_full_warning_precedes_a_full_lmdb_map_or_disk(tmp_path: Path) -> None:
    with Store(tmp_path, map_bytes_max=64 << 20) as store:
        assert store.space(0).nearly_full is None
        assert "disk" in str(store.space(1 << 62).nearly_full)
        filler = 0
        while store.space(0).nearly_full is None:
            with write_transaction(store.environment, tmp_path) as transaction:
                transaction.put(b"filler %d" % filler, bytes(1 << 20))
            filler += 1
        space = store.space(0)
        assert "store_map_bytes_max" in str(space.nearly_full)
        assert 0 < space.map_bytes_max - space.map_bytes_used < min(MAP_BYTES_SPARE, 64 << 20)


@pytest.mark.long
def test_nearly_full_lmdb_map_pauses_merges_and_checkpoints(tmp_path: Path) -> None:
    """Merges and checkpoints rest, a clean stop needs no room, and a larger map brings all back."""
    history = History(9)
    with opened(tmp_path, TINY._replace(map_bytes_max=2 << 20)) as machine:
        apply_all(machine, history.first_records())
        while not machine.store.is_map_nearly_full:
            apply_all(machine, [history.record()])
            machine.save()
        generation = machine._checkpoints.manifest.generation
        while machine._checkpoints.in_progress:
            machine.save()
        for _ in range(20):
            apply_all(machine, [history.record()])
            machine.save()
        assert machine._checkpoints.manifest.generation <= generation + 1
        head = machine.head
        machine.close()
    with opened(tmp_path, TINY) as machine:
        assert machine.head == head
        machine.checkpoint()
        assert machine._checkpoints.manifest.log_index == head.log_index


def change_last_blocks(path: Path, change: Callable[[lmdb.Cursor], object]) -> None:
    """Let `change` loose on a cursor that stands on the journal's last block."""
    with opened(path) as machine:
        apply_all(machine, make_records(1, 5))
        machine._checkpoints._journal_bytes_max = 1 << 40
        machine.save()
    with Store(path / "store") as store, store.environment.begin(write=True) as transaction:
        cursor = transaction.cursor(db=store.environment.open_db(b"journal", txn=transaction))
        cursor.last()
        change(cursor)


def test_truncated_journal_fails_startup_as_data_damaged(tmp_path: Path) -> None:
    change_last_blocks(tmp_path, lambda cursor: bool(cursor.delete()))
    with pytest.raises(EngineStopped, match="journal ends") as stopped, opened(tmp_path):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("offset", [40, 100, 200, -1])
def test_corrupt_block_after_the_checkpoint_fails_startup(tmp_path: Path, offset: int) -> None:
    def flip(cursor: lmdb.Cursor) -> None:
        cursor.prev()
        data = bytearray(cursor.value())
        data[offset] ^= 1
        cursor.put(cursor.key(), bytes(data))

    change_last_blocks(tmp_path, flip)
    with pytest.raises(EngineStopped, match=r"\(log index 6\) is damaged") as stopped, opened(tmp_path):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_broken_hash_chain_after_the_checkpoint_fails_startup(tmp_path: Path) -> None:
    with opened(tmp_path / "one") as machine:
        apply_all(machine, make_records(1, 5))
        machine.checkpoint()
        checkpoint = machine._checkpoints.manifest
        apply_all(machine, [History(7).record()])
        machine.save()
    with Store(tmp_path / "one" / "store") as store, write_transaction(store.environment, store.folder) as transaction:
        other = msgspec.structs.replace(checkpoint, hash=bytes(32))
        transaction.put(b"checkpoint", seal(other), db=store.state)
    with pytest.raises(EngineStopped, match="does not follow") as stopped, opened(tmp_path / "one"):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def events(*rows: dict[str, object]) -> bytes:
    return record_of(packed(*rows), 1_800_000_000_000_000_000)


def packed(*rows: dict[str, object]) -> Rows:
    records = np.zeros(len(rows), RECORD_DTYPE)
    for row, fields in zip(records, rows, strict=True):
        for name, value in fields.items():
            row[name] = value  # type: ignore[assignment]
    return records


def load(machine: StateMachine, *rows: dict[str, object]) -> PreloadedRows:
    return machine.loader.load(as_words(packed(*rows).tobytes()).copy())


@pytest.fixture
def seven(machine: StateMachine) -> StateMachine:
    """A machine that knows one transfer, a RESERVE with id 7."""
    history = History(1)
    apply_all(machine, history.first_records())
    move = {"debit": history.accounts[1], "credit": history.accounts[2], "ledger": 1, "amount_low": 5}
    apply_all(machine, [events({"id": number_id(7), "kind": Kind.RESERVE, **move})])
    return machine


def test_original_transfer_lookup_finds_a_transfer_that_is_applied_but_not_yet_flushed(seven: StateMachine) -> None:
    known = load(seven, {"id": number_id(8), "kind": Kind.COMMIT, "followed": number_id(7)})
    assert (known.id_row.tolist(), known.original_row.tolist()) == ([-1], [0])
    assert known.positions.tolist() == [seven.head.next_position - 1]
    assert known.ended.tolist() == [0]


def test_original_transfer_referenced_by_several_reversals_in_a_batch_is_loaded_once(seven: StateMachine) -> None:
    follow = {"kind": Kind.REVERSE, "followed": number_id(7)}
    known = load(seven, *({"id": number_id(number), **follow} for number in (7, 8, 9)))
    assert known.id_row.tolist() == [0, -1, -1]
    assert known.original_row.tolist() == [0, 0, 0]
    assert len(known.rows) == 1


def test_repeated_account_creation_loads_the_journal_row_that_created_the_account(seven: StateMachine) -> None:
    account = History(1).accounts[3]
    known = load(seven, {"id": account, "kind": Kind.CREATE_ACCOUNT})
    assert known.id_row.tolist() == [0]
    assert known.positions.tolist() == [4]  # behind genesis and three accounts
    assert known.rows[0, 0:2].tobytes() == account


@pytest.mark.long
def test_stored_transfer_ids_are_found_and_unknown_ids_are_not(tmp_path: Path) -> None:
    with opened(tmp_path) as machine:
        for record in make_records(6, 60):
            apply_all(machine, [record])
            machine.save()
        rows = machine.store.journal.rows_at(np.arange(machine.head.next_position, dtype=np.uint64))
        kinds = as_records(rows)["kind"]
        transfers = np.flatnonzero(~np.isin(kinds, [Kind.EXPIRE, Kind.CREATE_ACCOUNT, Kind.SETTINGS]))
        ids = rows[transfers, 0:2]
        assert len(transfers) > 300
        assert machine.loader.find_positions(ids).tolist() == transfers.tolist()
        assert set(machine.loader.find_positions(ids + np.uint64(1 << 50)).tolist()) == {-1}


@pytest.mark.long
def test_id_index_merges_run_only_on_the_merge_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set[str]()

    def read_and_note_thread(*arguments: object) -> object:
        threads.add(threading.current_thread().name.split("_")[0])
        return decode_part(*arguments)

    decode_part = run_store.decode_part
    monkeypatch.setattr(run_store, "decode_part", read_and_note_thread)
    with opened(tmp_path) as machine:
        for record in make_records(4, 60):
            apply_all(machine, [record])
            machine.begin_save(nobody)
        machine.end_save(wait=True)
        assert any(run.level for runs in machine._ids.stored_runs.runs.values() for run in runs)
        assert threads == {"merge-ids"}


@pytest.mark.long
def test_startup_reads_only_a_bounded_part_of_the_idempotency_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path) as machine:
        for record in make_records(4, 60):
            apply_all(machine, [record])
            machine.save()
    read_parts, decode_part = list[object](), run_store.decode_part
    monkeypatch.setattr(run_store, "decode_part", lambda *part: read_parts.append(part[1]) or decode_part(*part))
    monkeypatch.setattr("engine.storage.recovery.STARTUP_CHECK_BYTES", 1)
    with opened(tmp_path) as machine:
        assert sum(run.parts for run in machine.store.runs.read_manifest().runs) > 5
        assert len(read_parts) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_freed_wrongly", [False, True])
def test_corrupt_id_index_is_rebuilt_unless_lmdb_would_free_unrelated_pages(
    tmp_path: Path, is_freed_wrongly: bool
) -> None:
    limits = ROOMY._replace(ids=IdIndexLimits(newest_entries=512, part_bytes=8 << 10, filter_keys=64))
    with opened(tmp_path, limits) as machine:
        for record in make_records(4, 120):
            apply_all(machine, [record])
            machine.save()
        while not machine._ids.stored_runs.is_idle:
            machine.save()
        head = machine.head
        machine.close()
    with database(tmp_path, b"runs") as cursor:
        part = max((bytes(value) for _, value in cursor), key=len)
    path = tmp_path / "store" / DATA_FILE
    data = bytearray(path.read_bytes())
    at = data.index(part)
    data[at + 1000] ^= 1
    data[at - 4] ^= is_freed_wrongly  # how many pages it fills
    path.write_bytes(data)
    if is_freed_wrongly:
        with pytest.raises(EngineStopped, match="overflow page") as stopped, opened(tmp_path, limits):
            pass
        assert stopped.value.code == ExitCode.DATA_DAMAGED
    else:
        with opened(tmp_path, limits) as machine:
            assert machine.head == head


def test_corrupt_transfer_id_before_the_checkpoint_fails_startup(tmp_path: Path) -> None:
    """The index of the newest ids is made of the journal at a start: the id would be posted again."""
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(1, 5))
        machine.close()
    with database(tmp_path, b"journal") as cursor:
        cursor.last()
        cursor.prev()
        data = bytearray(cursor.value())
        data[decode_header(bytes(data)).rows_offset] ^= 1
        cursor.put(cursor.key(), bytes(data))
    with pytest.raises(EngineStopped, match=r"block at position \d+ .* is damaged") as stopped, opened(tmp_path, ROOMY):
        pass
    assert stopped.value.code == ExitCode.DATA_DAMAGED


@pytest.mark.long
def test_retry_of_a_corrupted_id_stops_the_engine_instead_of_posting_twice(tmp_path: Path) -> None:
    records = make_records(4, 60)
    with opened(tmp_path) as machine:
        for record in records:
            apply_all(machine, [record])
            machine.save()
        machine.close()
    with database(tmp_path, b"journal") as cursor:
        cursor.first()
        while decode_header(bytes(cursor.value())).first_position < 100:
            cursor.next()
        data = bytearray(cursor.value())
        header = decode_header(bytes(data))
        data[header.rows_offset] ^= 1
        cursor.put(cursor.key(), bytes(data))
    with opened(tmp_path) as machine:
        assert machine._ids.covered_position > header.end_position
        with pytest.raises(EngineStopped, match=r"block at position \d+ is damaged") as stopped:
            apply_all(machine, [records[header.log_index - 1]])
    assert stopped.value.code == ExitCode.DATA_DAMAGED
