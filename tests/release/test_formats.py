"""Tests that the folders of 0.1.4 and later releases hold their new formats, and that their logs replay exactly."""

import shutil
from contextlib import closing
from pathlib import Path

import lmdb
import numpy as np
import pytest

from engine.core.accounts.amounts import has_amounts
from engine.core.formats.log_record import RecordKind, read_format_version, read_parts, read_record_kind
from engine.core.formats.records import AMOUNT, LAST_WORD, Kind, extract_kinds
from engine.core.formats.tagged_settings import OWNER, decode_settings_payload, decode_tagged_settings
from engine.core.formats.texts import decode_texts
from engine.core.settings import ChainRouting, decode_settings
from engine.storage.archive.manifest import read_manifest
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.journal.block import decode_block
from engine.storage.journal.compact_block import is_compact
from engine.storage.journal.journal import DATABASE
from engine.storage.journal.packs import is_pack
from engine.storage.journal.step_rows import decode_block_steps
from engine.storage.recovery import open_state_machine
from engine.storage.store import Store
from tests.release.log_entries import read_log_entries
from tests.release.seventh import SPLIT_ACCOUNTS
from tests.support.storage.archives import read_blocks
from tests.support.storage.histories import ROOMY


def unpack(release: str, target: Path) -> Path:
    shutil.unpack_archive(Path(__file__).with_name(f"{release}.tar.xz"), target)
    return target / "folder"


@pytest.fixture(scope="module")
def fourth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("fourth", tmp_path_factory.mktemp("fourth"))


@pytest.fixture(scope="module")
def fifth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("fifth", tmp_path_factory.mktemp("fifth"))


@pytest.fixture(scope="module")
def sixth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("sixth", tmp_path_factory.mktemp("sixth"))


@pytest.fixture(scope="module")
def seventh(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("seventh", tmp_path_factory.mktemp("seventh"))


@pytest.fixture(scope="module")
def eighth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("eighth", tmp_path_factory.mktemp("eighth"))


@pytest.fixture(scope="module")
def ninth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack("ninth", tmp_path_factory.mktemp("ninth"))


def test_fourth_release_backup_fixture_contains_the_record_formats_added_in_that_release(fourth: Path) -> None:
    archive = fourth / "archive"
    manifest = read_manifest(archive)
    assert manifest.refers_to_cold_storage
    blocks = [decode_block(data) for group in manifest.groups for _, data in read_blocks(archive, group)]
    assert {read_format_version(block.preamble) for block in blocks} >= set(range(7, 18)) - {10}
    assert {read_record_kind(block.preamble) for block in blocks} >= {RecordKind.CLAIMS, RecordKind.COLD}
    steps = [record for block in blocks if (record := decode_block_steps(block)) is not None]
    assert any(not record.stores_digests for record in steps), "only steps of version 4 have no digests"
    assert any(record.amounts["original_coordinator"].any() for record in steps), "only plans of version 2 have this"
    payloads = [block.extra for block in blocks if read_record_kind(block.preamble) == RecordKind.TEXTS]
    assert {text[0] for payload in payloads for _, text in decode_texts(payload)} >= {4, 5, 6, 7}


def test_fourth_release_fixture_contains_cold_storage_history_and_a_compact_journal_block(fourth: Path) -> None:
    compact_count = 0
    for path in fourth.glob("group-*/a/store"):
        with Store(path) as store, store.environment.begin(db=store.environment.open_db(DATABASE)) as transaction:
            assert store.cold.hot_start.position
            compact_count += sum(is_compact(block) for _, block in transaction.cursor())
    assert compact_count and any(fourth.glob("cold/*/group-*/views/*/*.zst"))


def test_fifth_release_fixture_contains_controls_block_reasons_replaced_names_and_indexed_updates(fifth: Path) -> None:
    archive = fifth / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    kinds = {read_record_kind(block.preamble) for block in blocks if read_format_version(block.preamble) == 18}
    assert kinds == {RecordKind.EVENTS, RecordKind.STEPS}, "account commands, and aborts because of a block"
    payloads = [block.extra for block in blocks if read_record_kind(block.preamble) == RecordKind.TEXTS]
    assert 8 in {text[0] for payload in payloads for _, text in decode_texts(payload)}
    for replica in (fifth / "group-0/a", fifth / "group-1/a"):
        assert any(key.startswith(b"v") for key in read_database(replica / "store", b"beside"))
        sections = read_database(replica / "views", b"entries")
        assert any(key[-1] == 255 and len(words) > 8 for key, words in sections.items())


def test_sixth_release_fixture_contains_tagged_settings_combined_records_packs_keys_and_chain_routing(
    sixth: Path,
) -> None:
    archive = sixth / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    kinds = {read_record_kind(block.preamble) for block in blocks if read_format_version(block.preamble) == 19}
    assert kinds == {RecordKind.EVENTS, RecordKind.STEPS}, "account commands, and steps that take locks"
    payloads = [
        block.extra for block in blocks if read_format_version(block.preamble) == 19 and b"Wallet" in block.extra
    ]
    rows = [row for payload in payloads for row in decode_settings_payload(payload).by_row.values()]
    assert any(has_amounts(decode_tagged_settings(row)) for row in rows)
    settings = decode_settings(blocks[0].extra)
    assert (settings.placement_hash, settings.chain_routing) == (3, ChainRouting.ON)
    for replica in (sixth / "group-0/a", sixth / "group-1/a"):
        assert 20 in {read_format_version(record) for _, _, record in read_log_entries(replica / "log")}
        assert any(map(is_pack, read_database(replica / "store", DATABASE).values()))


def test_seventh_release_fixture_contains_route_rules_ranks_annotations_owners_and_pins(seventh: Path) -> None:
    archive = seventh / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    new_blocks = [block for block in blocks if read_format_version(block.preamble) == 21]
    kinds = {read_record_kind(block.preamble) for block in new_blocks}
    assert kinds == {RecordKind.EVENTS, RecordKind.STEPS, RecordKind.ANNOTATIONS, RecordKind.CHANGE}
    events = [block for block in new_blocks if read_record_kind(block.preamble) == RecordKind.EVENTS]
    rows = np.concatenate([block.rows for block in events])
    assert rows[extract_kinds(rows[:, LAST_WORD]) == Kind.BUCKET, AMOUNT].any(), "only a rank has an amount"
    payloads = [decode_settings_payload(block.extra) for block in events if b"tenant:" in block.extra]
    assert any(OWNER in decode_tagged_settings(row) for payload in payloads for row in payload.by_row.values())
    changes = [block.extra for block in new_blocks if read_record_kind(block.preamble) == RecordKind.CHANGE]
    assert any(
        account in change or account.hex().encode() in change for account in SPLIT_ACCOUNTS for change in changes
    )


def test_eighth_release_fixture_contains_conditions_annotation_sides_and_the_new_changes(eighth: Path) -> None:
    archive = eighth / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    new_blocks = [block for block in blocks if read_format_version(block.preamble) == 22]
    kinds = {read_record_kind(block.preamble) for block in new_blocks}
    assert kinds >= {RecordKind.STEPS, RecordKind.ANNOTATIONS, RecordKind.CHANGE}
    changes = b"".join(block.extra for block in new_blocks if read_record_kind(block.preamble) == RecordKind.CHANGE)
    for text in (b"set chart", b"set period lock", b"add tested codes", b"change grants", b"mirror"):
        assert text in changes


def test_ninth_release_fixture_contains_the_payment_rules_and_only_encrypted_texts(ninth: Path) -> None:
    archive = ninth / "archive"
    blocks = [decode_block(data) for group in read_manifest(archive).groups for _, data in read_blocks(archive, group)]
    kinds = {read_record_kind(block.preamble) for block in blocks if read_format_version(block.preamble) == 23}
    assert kinds >= {RecordKind.EVENTS, RecordKind.STEPS, RecordKind.ANNOTATIONS}
    combined = [read_parts(block.preamble) for block in blocks if read_format_version(block.preamble) == 20]
    assert any(step_rules == 23 and texts_bytes for _, step_rules, texts_bytes in combined)
    assert (archive / "keys").exists()
    assert not any(b"Order with" in block.extra for block in blocks)


def read_database(folder: Path, name: bytes) -> dict[bytes, bytes]:
    with (
        lmdb.open(str(folder), max_dbs=1, readonly=True, lock=False) as environment,
        environment.begin(db=environment.open_db(name, create=False)) as transaction,
    ):
        return dict(iter(transaction.cursor()))


@pytest.mark.parametrize("group", [0, 1])
@pytest.mark.parametrize("release", ["fourth", "fifth", "sixth", "seventh", "eighth", "ninth"])
def test_log_of_a_release_replays_to_the_state_hash_that_the_release_stored(
    request: pytest.FixtureRequest, tmp_path: Path, release: str, group: int
) -> None:
    replica = request.getfixturevalue(release) / f"group-{group}" / "a"
    with (
        open_folder(tmp_path, FolderIdentity("0" * 32, group, "a")) as new_folder,
        closing(open_state_machine(new_folder, group, ROOMY)[0]) as machine,
        Store(replica / "store", readonly=True) as old_store,
    ):
        for entry in read_log_entries(replica / "log"):
            machine.apply(*entry)
        assert machine.head == old_store.head()
