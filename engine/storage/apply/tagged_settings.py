"""Applies the tagged settings of account commands (`engine.core.formats.tagged_settings`), and reads them back."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from engine.core.accounts.amounts import write_tagged_amounts
from engine.core.accounts.metadata import select_labels
from engine.core.apply.batch_io import NO_POSITION, BatchResult
from engine.core.formats.log_record import LogRecord, RecordKind, read_record_kind
from engine.core.formats.records import FLAGS_WORD, ID, TIMESTAMP, Words
from engine.core.formats.tagged_settings import (
    OWNER,
    AccountSettings,
    SettingsPayload,
    decode_settings_payload,
    decode_tagged_settings,
    encode_settings_payload,
    encode_tagged_settings,
)
from engine.core.kernel.accounts import CLOSED
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome
from engine.storage.accounts.account_metadata import AccountMetadataStore, list_metadata_changes
from engine.storage.journal.block import Block


def apply_tagged_settings(
    ledger_state: LedgerState, store: AccountMetadataStore, record: LogRecord, applied: BatchResult
) -> bytes:
    """Apply the settings of an EVENTS record whose rows the kernel has just applied, and return its block's payload."""
    first_position, results = ledger_state.next_position - len(applied.rows), applied.results
    # A result with any flag has stored no row. If it is in doubt, its position is the number of a leg.
    is_stored = ((results["flags"] == 0) & (results["position"] != np.uint64(NO_POSITION))).tolist()
    positions = results["position"].tolist()
    by_row, repeated_creations = dict[int, bytes](), dict[int, bytes]()
    for index, settings in decode_settings_payload(record.extra).by_row.items():
        if is_stored[index]:
            by_row[positions[index] - first_position] = settings
        elif results["outcome"].item(index) == Outcome.ACCOUNT_CREATED:
            repeated_creations[index] = settings
    adopted = list(_adopt_labels(ledger_state, store, record.rows, repeated_creations)) if repeated_creations else []
    payload = encode_settings_payload(SettingsPayload(by_row, adopted))
    write_tagged_amounts(ledger_state, applied.rows, by_row)
    store.add_changes(list_metadata_changes(RecordKind.EVENTS, applied.rows, payload))
    return payload


def _adopt_labels(
    ledger_state: LedgerState, store: AccountMetadataStore, commands: Words, settings_by_row: dict[int, bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the id and the labels of each repeated creation whose account is open and has never had labels.

    A creation that names an owner adopts nothing, because it would let a caller take over another caller's account.
    """
    ids = np.ascontiguousarray(commands[list(settings_by_row), ID : ID + 2])
    are_open = ledger_state.tables.accounts[ledger_state.find_accounts(ids), FLAGS_WORD] & CLOSED == 0
    accounts = ids.view("V16").reshape(-1).tolist()
    labeled_accounts = store.read_sealed(accounts)
    for account, is_open, settings in zip(accounts, are_open.tolist(), settings_by_row.values(), strict=True):
        labels = select_labels(decode_tagged_settings(settings))
        if is_open and account not in labeled_accounts and labels and OWNER not in labels:
            yield account, encode_tagged_settings(labels)


def read_tagged_settings(block: Block, row_indexes: Iterable[int]) -> dict[int, AccountSettings]:
    """Return the tagged settings of some rows of a block, by the row's timestamp. Rows without any are omitted."""
    if not block.extra or read_record_kind(block.preamble) != RecordKind.EVENTS:
        return {}
    by_row = decode_settings_payload(block.extra).by_row
    return {
        block.rows.item(row, TIMESTAMP): decode_tagged_settings(by_row[row]) for row in row_indexes if row in by_row
    }


def read_owners(block: Block, row_indexes: Sequence[int]) -> list[str]:
    """Return the owner that each of some rows of a block names, or ""."""
    if OWNER.encode() not in bytes(block.extra) or read_record_kind(block.preamble) != RecordKind.EVENTS:
        return [""] * len(row_indexes)
    by_row = decode_settings_payload(block.extra).by_row
    return [str(decode_tagged_settings(by_row.get(row)).get(OWNER, "")) for row in row_indexes]
