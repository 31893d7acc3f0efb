"""Repeats the recorded effects of a journal block on the ledger state, without validating anything."""

from engine.core.account_amounts import write_tagged_amounts
from engine.core.apply.batch import (
    advance_position,
    apply_change,
    apply_settings,
    replay_rows,
)
from engine.core.apply.steps import replay_steps
from engine.core.formats.log_record import (
    RecordKind,
    read_format_version,
    read_record_kind,
)
from engine.core.formats.tagged_settings import decode_settings_payload
from engine.core.ledger_state import LedgerState
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.storage.journal.block import (
    Block,
)


def replay_block(ledger_state: LedgerState, block: Block) -> None:
    """Apply the recorded effects of one journal block to a ledger state. Raises `EngineStopped(DATA_DAMAGED)`."""
    if read_record_kind(block.preamble) == RecordKind.CHANGE:
        apply_change(ledger_state, decode_change(block.extra), block.header.timestamp_ns)
    elif not len(block.rows):
        advance_position(ledger_state, block.rows, block.header.timestamp_ns, read_format_version(block.preamble))
    elif not block.extra:
        replay_rows(ledger_state, block.rows, block.header.timestamp_ns, block.origins)
    elif read_record_kind(block.preamble) == RecordKind.EVENTS:
        replay_rows(ledger_state, block.rows, block.header.timestamp_ns, block.origins)
        write_tagged_amounts(ledger_state, block.rows, decode_settings_payload(block.extra).by_row)
    elif read_record_kind(block.preamble) == RecordKind.STEPS:
        replay_steps(
            ledger_state,
            block.rows,
            block.extra,
            block.header.timestamp_ns,
            read_format_version(block.preamble),
            block.origins,
        )
    else:
        apply_settings(ledger_state, decode_settings(block.extra), block.header.timestamp_ns)
