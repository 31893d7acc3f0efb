"""Checks and unpacks the journal blocks that a standby or a new group receives instead of log records."""

from collections.abc import Iterable, Iterator

from engine.core.formats.log_record import RecordKind
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.account_metadata import list_metadata_changes
from engine.storage.journal.block import BlockDamaged
from engine.storage.journal.block_span import BlockSpan, join_blocks, verify_span
from engine.storage.journal.journal import JournalHead
from engine.storage.span_sections import find_payloads, read_span_texts, split_at_settings
from engine.storage.store import Store


def verify_copied_blocks(blocks: Iterable[bytes | memoryview], head: JournalHead) -> Iterator[BlockSpan]:
    """Yield the blocks that continue the journal after `head`, split by `split_at_settings`.

    Each item of `blocks` holds one or more complete blocks. After the intact blocks, any other block raises
    `EngineStopped(DATA_DAMAGED)`.
    """
    log_index, previous_hash = head.log_index, head.hash
    try:
        for unverified_span in join_blocks(blocks):
            for span in verify_span(unverified_span, previous_hash):
                log_index, previous_hash = span.last_header.log_index, span.last_header.hash
                yield from split_at_settings(span)
    except BlockDamaged as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"a copied journal block does not follow this replica's journal, which ends at log index {log_index} "
            f"({error}): start again from another copy of the data",
        ) from error


def add_copied_payloads(store: Store, span: BlockSpan) -> None:
    """Add a span's texts, account metadata and changes of cold history to the store's memory."""
    if payload := read_span_texts(span):
        store.texts.add_payload(payload)
    kinds = RecordKind.COLD, RecordKind.EVENTS, RecordKind.CHANGE
    indexes = [index for kind in kinds for index in find_payloads(span, kind).tolist()]
    for index in sorted(indexes):
        block, kind = span.block(index), RecordKind(span.kinds.item(index))
        if kind == RecordKind.COLD:
            store.cold.apply(block.header.log_index, block.extra)
        elif changes := list_metadata_changes(kind, block.rows, block.extra):
            store.account_metadata.add_changes(changes)
