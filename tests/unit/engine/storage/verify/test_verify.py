"""Tests that `verify` accepts an intact folder and reports any damage or mismatch with its location."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest

from engine.core.apply.batch_io import ReservationEnd
from engine.core.formats.records import RECORD_DTYPE, Flag, Kind
from engine.core.settings import SlotCutover
from engine.core.settings_change import MoveSlots
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import with_checksum
from engine.storage.folder import open_folder
from engine.storage.ids.entries import ENDED_MASK, ENTRY_WORDS, EntryFamily
from engine.storage.journal.block import HEADER_BYTES, decode_header
from engine.storage.journal.journal import JournalHead, read_head, write_head
from engine.storage.recovery import open_state_machine
from engine.storage.store import Store
from engine.storage.verify.report import AuditedHead
from engine.storage.verify.verify import verify
from engine.storage.views.views import Views
from tests.support.storage.histories import (
    GENESIS_NS,
    IDENTITY,
    ROOMY,
    TINY,
    History,
    apply_all,
    change_record,
    make_records,
    number_id,
    opened,
    record_of,
)
from tests.support.storage.tampering import database, rewrite

RECORDS = 40


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A data folder with runs, merges, a checkpoint behind the end, and views."""
    folder, history = tmp_path_factory.mktemp("whole") / "data", History(21, accounts=6)
    with opened(folder) as machine:
        views = Views(folder / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26, run_rows=150)
        views.start()
        for record in [*history.first_records(), *(history.record() for _ in range(RECORDS))]:
            apply_all(machine, [record])
            machine.save()
        views.indexer.wake()
        assert views.wait(machine.applied_index, time.monotonic() + 20)
        views.stop()
        assert machine._checkpoints.manifest.log_index < machine.applied_index
    return folder


@pytest.fixture
def copy(whole: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(whole, tmp_path / "data"))


def refused(folder: Path, code: ExitCode, words: str, **arguments: object) -> None:
    with pytest.raises(EngineStopped, match=words) as stopped:
        verify(folder, **arguments)  # type: ignore[arg-type]
    assert stopped.value.code == code
    assert "\n" not in str(stopped.value)


def test_verify_passes_an_intact_folder_without_modifying_it(copy: Path) -> None:
    before = (copy / "store" / "data.mdb").read_bytes()
    report = verify(copy)
    assert (copy / "store" / "data.mdb").read_bytes() == before
    assert report.outcomes_judged
    assert report.blocks == RECORDS + 2
    assert report.head.log_index == RECORDS + 2
    assert len(report.ledgers) == 2
    assert 0 < report.checkpoint_position < report.head.next_position
    assert report.id_runs_position > 0
    assert report.views_position is not None
    assert report.views_position >= 100
    assert report.head.hash.hex() in report.format_summary()


@pytest.mark.long
@pytest.mark.parametrize("group", [0, 1])
def test_verify_passes_with_reservations_on_resharded_accounts(tmp_path: Path, group: int) -> None:
    """In the group that gave them away, and in the new one, which begins with its journal."""
    own = [number_id(1_000_000 + number) for number in (1, 2, 3, 5, 6, 7, 9, 10, 11)]  # accounts of ledger 1
    identity, cut = (
        msgspec.structs.replace(IDENTITY, group=group),
        MoveSlots(SlotCutover(source=0, group=1, slots=((2048, 4095),))),
    )
    with open_folder(tmp_path, identity) as folder:
        machine, _ = open_state_machine(folder, group, ROOMY, source=0 if group else None)
        records, history = make_records(2, 100), History(2)
        large = np.zeros(30, RECORD_DTYPE)  # of 2^64 - 1 each: their sums carry
        large["kind"], large["flags"], large["ledger"], large["amount_low"] = Kind.RESERVE, Flag.FORCE, 1, (1 << 64) - 1
        for number, row in enumerate(large):
            row["id"], (row["debit"], row["credit"]) = number_id(900_000 + number), history.rng.permutation(own)[:2]
        apply_all(machine, [*records[:80], record_of(large, GENESIS_NS), change_record(cut), *records[80:]])
        assert machine.ledger_state.open_reservation_count > len(large)
        machine.close()
    assert verify(tmp_path).outcomes_judged


def test_verify_works_without_read_models_or_outcome_checks(copy: Path) -> None:
    shutil.rmtree(copy / "views")
    report = verify(copy, outcomes=False)
    assert not report.outcomes_judged
    assert report.views_position is None


@pytest.mark.long
def test_verify_fails_if_the_supplied_state_hash_is_not_in_the_journal(copy: Path) -> None:
    with Store(copy / "store", readonly=True) as store:
        block = store.journal.block_for_log_index(10)
    assert block is not None
    verify(copy, audited_head=AuditedHead(10, block.header.hash))
    refused(copy, ExitCode.DATA_DAMAGED, "log index 10", audited_head=AuditedHead(10, bytes(32)))
    refused(copy, ExitCode.DATA_DAMAGED, "log index 999", audited_head=AuditedHead(999, bytes(32)))


def test_verify_refuses_a_data_folder_that_is_in_use_or_has_no_store(copy: Path, tmp_path: Path) -> None:
    with open_folder(copy, IDENTITY):
        refused(copy, ExitCode.FOLDER_IN_USE, "another process")
    (tmp_path / "empty").mkdir()
    refused(tmp_path / "empty", ExitCode.DATA_MISSING, "no store")
    refused(tmp_path / "nowhere", ExitCode.DATA_MISSING, "nowhere")


@pytest.mark.long
def test_flipped_store_byte_is_either_detected_or_harmless(whole: Path, copy: Path) -> None:
    """Bytes that no page refers to any more may change; nothing that verify reads may."""
    path = copy / "store" / "data.mdb"
    data = path.read_bytes()
    original = verify(copy)
    rng, found = np.random.default_rng(7), 0
    for at in rng.integers(0, len(data), 80).tolist():
        damaged = bytearray(data)
        damaged[at] ^= 1 << int(rng.integers(0, 8))
        path.write_bytes(damaged)
        try:
            report = verify(copy, outcomes=False)
        except EngineStopped as stopped:
            found += 1
            assert stopped.code in (ExitCode.DATA_DAMAGED, ExitCode.CHECK_FAILED)
            assert "\n" not in str(stopped)
        else:
            assert report[:5] == original[:5]
    assert found > 10


@pytest.mark.parametrize("at", [8, 20, 30, 40, 60, 70, 100, HEADER_BYTES + 3, -20])
def test_verify_reports_the_position_of_an_altered_block(copy: Path, at: int) -> None:
    with database(copy, b"journal") as cursor:
        cursor.last()
        for _ in range(5):
            cursor.prev()
        header = decode_header(bytes(cursor.value()))
        data = bytearray(cursor.value())
        data[at] ^= 1
        cursor.put(cursor.key(), bytes(data))
    refused(copy, ExitCode.DATA_DAMAGED, rf"position {header.first_position} \(log index {header.log_index}\)")


def first_row_with(data: bytearray, kind: int, outcome: int) -> int:
    """The offset in a block of the first row of this kind and outcome."""
    header = decode_header(bytes(data))
    for at in range(header.rows_offset, header.requested_offset, 128):
        if data[at + 122] == kind and data[at + 124] == outcome:
            return at
    raise LookupError


def find_block_with(folder: Path, kind: int, outcome: int) -> int:
    with database(folder, b"journal") as cursor:
        cursor.last()
        for number in range(RECORDS):
            try:
                first_row_with(bytearray(cursor.value()), kind, outcome)
            except LookupError:
                cursor.prev()
            else:
                return number
    raise LookupError


def test_verify_detects_a_changed_outcome_in_a_rehashed_journal(copy: Path) -> None:
    def refuse_a_post(data: bytearray) -> None:
        data[first_row_with(data, 1, 1) + 124] = 70  # POSTED becomes INSUFFICIENT_FUNDS

    position = rewrite(copy, refuse_a_post, find_block_with(copy, 1, 1))
    refused(copy, ExitCode.CHECK_FAILED, "the ledger rules give")
    assert position > 0


@pytest.mark.long
def test_verify_detects_a_tampered_and_rehashed_journal_given_an_earlier_recorded_state_hash(copy: Path) -> None:
    with Store(copy / "store", readonly=True) as store:
        noted = store.head()

    def other_reference(data: bytearray) -> None:
        data[first_row_with(data, 1, 1) + 80] ^= 1

    rewrite(copy, other_reference, find_block_with(copy, 1, 1))
    verify(copy)
    refused(copy, ExitCode.DATA_DAMAGED, "the expected hash is", audited_head=AuditedHead(noted.log_index, noted.hash))


def test_verify_detects_a_head_pointer_past_the_journal_end(copy: Path) -> None:
    with Store(copy / "store", map_bytes_max=1 << 30) as store, store.environment.begin(write=True) as transaction:
        head = read_head(transaction, store.state)
        write_head(transaction, store.state, JournalHead(head.log_index + 1, head.term, head.next_position, head.hash))
    refused(copy, ExitCode.DATA_DAMAGED, "the journal ends")


def test_verify_detects_a_missing_journal_block(copy: Path) -> None:
    with database(copy, b"journal") as cursor:
        cursor.last()
        for _ in range(8):
            cursor.prev()
        position = decode_header(bytes(cursor.value())).end_position
        cursor.delete()
    refused(copy, ExitCode.DATA_DAMAGED, f"position {position}")


def change_words(folder: Path, name: bytes, key: bytes, change: Callable[[np.ndarray], None]) -> None:
    """Alter a value that ends in its checksum, and seal it anew."""
    with database(folder, name) as cursor:
        assert cursor.set_range(key)
        words = np.frombuffer(cursor.value(), np.uint64)[:-1].copy()
        change(words)
        cursor.put(cursor.key(), with_checksum(words.tobytes()))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("word", [2, 12, 14, 15])
def test_verify_detects_an_altered_account_in_the_checkpoint(copy: Path, word: int) -> None:
    def change(words: np.ndarray) -> None:
        words[5 * 16 + word] ^= np.uint64(4)

    change_words(copy, b"checkpoint", b"a", change)
    refused(copy, ExitCode.CHECK_FAILED, "checkpoint .* differs from the journal in account")


def test_verify_detects_an_altered_reservation_in_the_checkpoint(copy: Path) -> None:
    def change(words: np.ndarray) -> None:
        words[6] += np.uint64(1)

    change_words(copy, b"checkpoint", b"r", change)
    refused(copy, ExitCode.CHECK_FAILED, "open reservations")


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    ("family", "word", "ended"),
    [
        (1, 0, None),
        (1, 1, None),
        (2, 1, ReservationEnd.RELEASED),
        (2, 3, ReservationEnd.RELEASED),
        (2, 5, ReservationEnd.RELEASED),
        (2, 3, ReservationEnd.OPEN),
    ],
)
def test_verify_detects_an_id_index_that_differs_from_the_journal(
    copy: Path, family: int, word: int, ended: int | None
) -> None:
    with Store(copy / "store") as store:
        runs = [run for run in store.runs.read_manifest().runs if run.family == family]
        # The index's hash seed decides which part has a suitable entry.
        run, part, entries, row = next(
            (run, part, entries, row)
            for run in sorted(runs, key=lambda run: -run.entry_count)
            for part in run.live_parts
            for entries in [store.runs.read_entries(run, part)]
            for row in entries.reshape(-1, ENTRY_WORDS[EntryFamily(family)])
            if ended is None or int(row[5] & ENDED_MASK) == ended
        )
        bit = 40 if word == 3 else 0  # of one minor unit less, the last commits alone may be the sum
        row[word] ^= np.uint64(1 << bit)
        with store.runs.write_transaction() as transaction:
            store.runs.put_part(transaction, run, part, run.encode(entries, part))
    refused(copy, ExitCode.CHECK_FAILED, "does not lead to|do not match its dependent|have no dependent")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "key", "what"),
    [
        (b"runs", b"\1", "of the id index is damaged"),
        (b"runs", b"\2", "of the id index is damaged"),
        (b"runs", b"\4", "of the id index is damaged"),
        (b"checkpoint", b"a", "chunk"),
        (b"checkpoint", b"r", "chunk"),
        (b"state", b"id index", "manifest"),
        (b"state", b"checkpoint", "manifest"),
    ],
)
def test_corrupt_derived_data_fails_verify_and_is_rebuilt_at_startup(
    copy: Path, tmp_path: Path, name: bytes, key: bytes, what: str
) -> None:
    sent_again = make_records(21, RECORDS, accounts=6)[2:]
    shutil.copytree(copy, tmp_path / "sound")
    with opened(tmp_path / "sound") as machine:
        expected = apply_all(machine, sent_again), machine.head
    with Store(copy / "store") as store:
        store.delete_unlisted_runs()
    with database(copy, name) as cursor:
        assert cursor.set_range(key)
        data = bytearray(cursor.value())
        data[20] ^= 1
        cursor.put(cursor.key(), bytes(data))
    refused(copy, ExitCode.DATA_DAMAGED, what)
    with opened(copy) as machine:
        assert (apply_all(machine, sent_again), machine.head) == expected
        machine.save()
    verify(copy)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("section", [1, 2, 3, 6, 13, 16, 17, 31, 32])
def test_verify_detects_read_models_that_differ_from_the_journal(copy: Path, section: int) -> None:
    with database(copy, b"entries", "views") as cursor:
        found = next(key for key, value in cursor if key[8] == section and value)
        cursor.set_key(found)
        data = bytearray(cursor.value())
        data[len(data) // 2] ^= 1
        cursor.put(cursor.key(), bytes(data))
    refused(copy, ExitCode.CHECK_FAILED, "the read models of positions")


def test_fixture_store_has_several_id_index_levels(whole: Path) -> None:
    with Store(whole / "store", readonly=True) as store:
        levels = {(entry.family, entry.level) for entry in store.runs.read_manifest().runs}
    assert {(1, 0), (1, 1)} <= levels
    assert TINY.ids.newest_entries == 32
