"""Tests that metadata and new descriptions are as durable as the journal, and that `verify` checks them."""

import time
from pathlib import Path
from typing import Any, Final

import lmdb
import pytest

from engine.core.accounts.metadata import AccountMetadata
from engine.core.formats.log_record import ISOLATION_RULES, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_DTYPE
from engine.core.formats.tagged_settings import SettingsPayload, encode_settings_payload, encode_tagged_settings
from engine.core.formats.texts import TextKind, encode_texts
from engine.exit_codes import EngineStopped
from engine.messages.account_codec import AccountCommands, encode_accounts, encode_updates
from engine.messages.message_codec import transfers_to_rows
from engine.messages.texts import Texts
from engine.storage.accounts.account_metadata import DATABASE
from engine.storage.accounts.account_texts import AccountTexts
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.manifest import read_manifest
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.environment import DATABASES_MAX
from engine.storage.folder import open_folder
from engine.storage.snapshot import install_snapshot, write_snapshot
from engine.storage.verify.verify import verify
from engine.storage.views.queries.transfer_search import SearchPageRequest, TransferSearchQuery
from engine.storage.views.views import Views
from postingengine.common.amounts import uint128
from postingengine.common.texts import compute_metadata_key, encode_metadata_text
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.transfer_pb2 import Transfer
from tests.support.storage.archives import back_up, read_blocks
from tests.support.storage.histories import (
    GENESIS_NS,
    IDENTITY,
    ROOMY,
    apply_all,
    number_id,
    opened,
    record_of,
    settings_record,
    texts_record,
)

A, B, C = map(number_id, (1, 2, 3))
LONG_MAXIMUM = 10**18 + 1
EXPECTED: Final = {A: AccountTexts("new", (b"tier=gold",)), B: AccountTexts(None, (b"region=eu", b"tier=gold"))}


def encode_record(commands: AccountCommands) -> bytes:
    extra = encode_settings_payload(SettingsPayload(dict(enumerate(map(encode_tagged_settings, commands.tagged)))))
    rows = commands.rows.tobytes()
    return encode_log_record(
        RecordKind.EVENTS, rows, timestamp_ns=GENESIS_NS, callers=[], extra=extra, version=ISOLATION_RULES
    )


def apply_history(machine: StateMachine) -> None:
    """Apply a history that leaves the texts in `EXPECTED`, with a save in the middle."""

    def update(number: int, account: bytes, version: int, **fields: Any) -> AccountUpdate:
        return AccountUpdate(id=number_id(number), account=account, ledger=1, expected_version=version, **fields)

    texts = Texts()
    accounts = [
        Account(id=A, ledger=1, metadata={"tier": "silver", "region": "eu"}),
        Account(id=B, ledger=1, description="kept", name="Bob", balance_max=uint128(LONG_MAXIMUM)),
        Account(id=C, ledger=1),
    ]
    updates = [
        update(11, A, 1, name="Ann", description="new"),
        update(12, A, 2, metadata={"tier": "gold"}),
        update(13, B, 1, metadata={"tier": "gold", "region": "eu"}),
        update(14, C, 7, name="Refused", metadata={"tier": "gold"}),  # The version is wrong.
    ]
    payment = {"debit_account": A, "credit_account": B, "ledger": 1, "amount": uint128(1), "kind": 1}
    transfers = [Transfer(id=number_id(20 + n), metadata={"n": str(n % 2)}, **payment) for n in range(6)]  # type: ignore[arg-type]
    created, updated = encode_accounts(accounts, {}), encode_updates(updates, {})
    texts |= created.texts | updated.texts
    transfer_rows = transfers_to_rows(transfers, texts)[0].view(RECORD_DTYPE).reshape(-1)
    records = [encode_record(created), encode_record(updated), record_of(transfer_rows, GENESIS_NS)]
    apply_all(machine, [settings_record(), texts_record(texts.items()), records[0]])
    machine.save()
    apply_all(machine, records[1:])


def check_folder(folder: Path) -> None:
    with opened(folder, ROOMY) as machine:
        store = machine.store.account_metadata.texts
        assert store.read([A, B, C]) == EXPECTED
        assert store.find([b"tier=gold"], cursor=b"", count=9) == ([A, B], b"")
        assert store.find([b"region=eu"], cursor=b"", count=9) == ([B], b"")
        assert machine.store.account_metadata.read([A, B, C]) == {
            A: AccountMetadata(2, "Ann"),
            B: AccountMetadata(1, "Bob"),
        }
        assert machine.ledger_state.control_rows()[:, 0].tolist() == [LONG_MAXIMUM]
        views = Views(folder / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26, run_rows=4)
        views.start()
        assert views.wait(machine.applied_index, time.monotonic() + 30)
        page = views.find_transfers(TransferSearchQuery(metadata=frozenset([b"n=1"])), SearchPageRequest(False, 9))
        views.stop()
        assert page is not None
        assert [row[:2].tobytes() for row in page.rows] == [number_id(21), number_id(23), number_id(25)]
        machine.close()
    verify(folder)


@pytest.mark.long
def test_metadata_survives_a_crash_snapshot_install_backup_restore_and_journal_replay(tmp_path: Path) -> None:
    with opened(tmp_path / "killed", ROOMY) as machine:
        apply_history(machine)
        assert machine.store.account_metadata.texts.read([A, B, C]) == EXPECTED
        machine.save()
        back_up(tmp_path / "archive", {0: machine})
        write_snapshot(machine.store, IDENTITY, tmp_path / "snapshot")
    with open_folder(tmp_path / "installed", IDENTITY) as folder:
        install_snapshot(tmp_path / "snapshot", folder, IDENTITY)
    (archived,) = read_manifest(tmp_path / "archive").groups
    with open_folder(tmp_path / "restored", IDENTITY) as folder:
        rebuild_store(folder, IDENTITY.group, read_spans(tmp_path / "archive", archived), ROOMY)
    with opened(tmp_path / "replayed", ROOMY) as machine:
        machine.replay_blocks(data for _, data in read_blocks(tmp_path / "archive", archived))
        machine.save()
    for name in ("killed", "installed", "restored", "replayed"):
        check_folder(tmp_path / name)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("prefix", [b"t", b"p"], ids=["texts", "index"])
def test_verify_detects_a_deleted_account_metadata_or_description_record(tmp_path: Path, prefix: bytes) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_history(machine)
        machine.close()
    with lmdb.open(str(tmp_path / "store"), max_dbs=DATABASES_MAX) as environment:
        database = environment.open_db(DATABASE)
        with environment.begin(write=True) as transaction, transaction.cursor(database) as cursor:
            assert cursor.set_range(prefix)
            cursor.delete()
    with pytest.raises(EngineStopped, match="descriptions or metadata of accounts differ"):
        verify(tmp_path)


def test_stored_metadata_encoding_matches_its_golden_bytes() -> None:
    value = encode_metadata_text(TextKind.METADATA, bytes(range(16)), "rent", {"b": "2", "a": "="})
    assert value == b"\x04" + bytes(range(16)) + b"rent\0a==\0b=2"
    assert (
        encode_texts([(compute_metadata_key(value), value)])
        == bytes.fromhex("dece84e28d658c668d68fcdf8aa72d9a1d00") + value
    )
