"""Tests that reference texts are stored once, found by their 16-byte key and as durable as the journal."""

import time
from pathlib import Path

import lmdb
import numpy as np
import pytest

from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import RECORD_DTYPE, Kind
from engine.core.formats.texts import (
    ResolvedReference,
    decode_texts,
    encode_description,
    encode_reference_text,
    encode_texts,
    may_have_text,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.environment import DATABASES_MAX
from engine.storage.folder import open_folder
from engine.storage.journal.texts import DATABASE
from engine.storage.snapshot import install_snapshot, write_snapshot
from engine.storage.store import Store
from engine.storage.verify.verify import verify
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from postingengine.common.texts import described, reference_of
from tests.support.storage.archives import back_up
from tests.support.storage.histories import (
    GENESIS_NS,
    IDENTITY,
    ROOMY,
    apply_all,
    make_records,
    number_id,
    opened,
    record_of,
    settings_record,
    texts_record,
)

INVOICE, KEY = "invoice 2024/17, Zoë & Söhne", number_id(77)
NAMED = reference_of(INVOICE)
RENT = described(NO_ID, "rent for March")
BOTH, WITH_KEY = described(NAMED, "rent for April"), described(KEY, "rent for May")
TEXTS = [
    (NAMED, encode_reference_text(INVOICE)),
    (RENT, encode_description(NO_ID, "rent for March")),
    (BOTH, encode_description(NAMED, "rent for April")),
    (WITH_KEY, encode_description(KEY, "rent for May")),
]
SAID = {
    NAMED: ResolvedReference(NAMED, INVOICE, ""),
    RENT: ResolvedReference(NO_ID, "", "rent for March"),
    BOTH: ResolvedReference(NAMED, INVOICE, "rent for April"),
    WITH_KEY: ResolvedReference(KEY, "", "rent for May"),
}


def with_texts(folder: Path) -> None:
    """A store that was stopped cleanly, with texts among its records."""
    with opened(folder, ROOMY) as machine:
        apply_all(machine, [*make_records(5, 20), texts_record(TEXTS), *make_records(5, 3)[2:]])
        machine.close()


def said_in(folder: Path) -> dict[bytes, ResolvedReference]:
    with opened(folder, ROOMY) as machine:
        return machine.store.texts.read_texts(SAID)


def test_transfer_descriptions_are_readable_before_and_after_a_flush_and_after_a_crash(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [settings_record(), texts_record(TEXTS)])
        assert machine.store.texts.read_texts([*SAID, KEY, number_id(1)]) == SAID
        machine.save()
        assert machine.store.texts.read_texts([*SAID, KEY]) == SAID
    assert said_in(tmp_path) == SAID


def test_transfer_descriptions_survive_restore_snapshot_and_journal_copy(tmp_path: Path) -> None:
    with opened(tmp_path / "old", ROOMY) as machine:
        apply_all(machine, [*make_records(5, 20), texts_record(TEXTS)])
        machine.save()
        back_up(tmp_path / "archive", {0: machine})
        write_snapshot(machine.store, IDENTITY, tmp_path / "snapshot")
    with open_folder(tmp_path / "new", IDENTITY) as folder:
        install_snapshot(tmp_path / "snapshot", folder, IDENTITY)
    assert said_in(tmp_path / "new") == SAID
    with open_folder(tmp_path / "restored", IDENTITY) as folder:
        (archived,) = read_manifest(tmp_path / "archive").groups
        rebuild_store(folder, IDENTITY.group, read_spans(tmp_path / "archive", archived), ROOMY)
    assert said_in(tmp_path / "restored") == SAID


@pytest.mark.long
def test_verify_detects_an_altered_transfer_description_or_reference(tmp_path: Path) -> None:
    with_texts(tmp_path)
    verify(tmp_path)
    with lmdb.open(str(tmp_path / "store"), max_dbs=DATABASES_MAX) as environment:
        texts = environment.open_db(DATABASE)
        with environment.begin(write=True) as transaction:
            transaction.put(RENT, encode_description(NO_ID, "rent for Nobody"), db=texts)
    with pytest.raises(EngineStopped, match="differ from those in log record") as stopped:
        verify(tmp_path)
    assert stopped.value.code == ExitCode.CHECK_FAILED


def test_older_store_without_a_texts_database_is_readable(tmp_path: Path) -> None:
    with_texts(tmp_path)
    with lmdb.open(str(tmp_path / "store"), max_dbs=DATABASES_MAX) as environment:
        texts = environment.open_db(DATABASE)
        with environment.begin(write=True) as transaction:
            transaction.drop(texts)
    with Store(tmp_path / "store", readonly=True) as store:
        assert store.texts.read_texts(SAID) == {}


def test_unknown_text_type_stops_the_engine_with_upgrade_advice(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [settings_record()])
        with pytest.raises(EngineStopped, match="upgrade this server") as stopped:
            apply_all(machine, [texts_record([(RENT, b"\x7fhm")])])
    assert stopped.value.code == ExitCode.DATA_DAMAGED


def test_log_encoding_of_descriptions_and_references_matches_its_golden_bytes() -> None:
    key = bytes(range(16))
    texts = [
        (described(NO_ID, "rent"), encode_description(NO_ID, "rent")),
        (reference_of("a"), encode_reference_text("a")),
        (described(key, "b"), encode_description(key, "b")),
    ]
    payload = bytes.fromhex(
        "e2d7e9d2844781ea9f7b07d8662f8e7b05000272656e742022f7ee5a01845abddde6a4c395a3e2020001616f01181bf8"
        "fa8bb2945596f2aa348735120003000102030405060708090a0b0c0d0e0f62"
    )
    assert encode_texts(texts) == payload
    assert decode_texts(payload) == texts


@pytest.mark.parametrize("cut", [1, 17, 19, 30])
def test_truncated_log_record_of_transfer_descriptions_is_rejected(cut: int) -> None:
    payload = texts_record(TEXTS[1:2])[64:]
    with pytest.raises(ValueError, match="descriptions and metadata in a log record"):
        decode_texts(payload[:cut])


def test_hashed_text_references_are_distinguishable_from_raw_16_byte_references() -> None:
    assert all(may_have_text(name) for name in SAID)
    assert not any(may_have_text(name) for name in (NO_ID, KEY, b"ORDER-0000012345", bytes([255] * 16)))


def posts(machine: StateMachine, references: list[bytes]) -> None:
    """One POST with each reference."""
    rows = np.zeros(len(references), RECORD_DTYPE)
    for number, (row, reference) in enumerate(zip(rows, references, strict=True)):
        row["id"], row["debit"], row["credit"] = number_id(5_000 + number), number_id(1_000_001), number_id(1_000_002)
        row["amount_low"], row["ledger"], row["kind"], row["reference"] = 1, 1, Kind.POST, reference
    apply_all(machine, [record_of(rows, GENESIS_NS + 10**12)])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("run_rows", [8, 10_000])
def test_transfers_with_a_description_are_still_found_by_their_reference(tmp_path: Path, run_rows: int) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, [*make_records(5, 0), texts_record(TEXTS)])
        posts(machine, [BOTH, KEY, RENT, NAMED, WITH_KEY, NO_ID])
        machine.save()
        views = Views(tmp_path / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26, run_rows=run_rows)
        views.start()
        assert views.wait(machine.applied_index, time.monotonic() + 30)
        found = {
            name: views.find_transfers(TransferSearchQuery(reference=name), SearchPageRequest(False, 10))
            for name in (NAMED, KEY, BOTH)
        }
        numbers = {
            name: [int.from_bytes(row[:2].tobytes(), "big") - 5_000 for row in one.rows] if one else None
            for name, one in found.items()
        }
        views.stop()
        assert numbers == {NAMED: [0, 3], KEY: [1, 4], BOTH: []}
        machine.close()
    verify(tmp_path)
