"""Compares the stream of entries with the stream of events, which the model has already checked."""

from collections import Counter

from postingengine.common.ids import NO_ID
from postingengine.events import Event, EventBatch, EventKind
from postingengine.following import TRANSFER_EVENT_KINDS
from tests.checker.violations import require_equal
from tests.equality.play import name_of


def _identify(event: Event, account: bytes) -> tuple[str, str, str]:
    return event.kind.name, name_of(event.id), name_of(account)


def _describe(event: Event) -> tuple[object, ...]:
    times = () if event.kind is EventKind.EXPIRE else (event.timestamp, event.effective_at)
    texts = event.reference, event.description, event.metadata
    return event.amount, event.requested, event.adjusted_by, event.code, *texts, *times


def check_entries(entry_batches: list[EventBatch], event_batches: list[EventBatch]) -> None:
    """Require one entry per side of each effective event, in sequence and after the entry of its original."""
    entries = [event for batch in entry_batches for event in batch]
    expected = {
        _identify(event, account): _describe(event)
        for batch in event_batches
        for event in batch
        if event.posted and event.kind in TRANSFER_EVENT_KINDS
        for account in (event.debit, event.credit)
    }
    keys = [_identify(event, event.entry.account) for event in entries]
    require_equal("number of entries", dict(Counter(keys)), dict.fromkeys(expected, 1))
    require_equal("entries", dict(zip(keys, map(_describe, entries), strict=True)), expected)
    sequences, last_sequences = dict[tuple[bytes, bytes], int](), dict[int, int]()
    for key, event in zip(keys, entries, strict=True):
        account, sequence = event.entry.account, event.entry.sequence
        follows_original = event.followed == NO_ID or sequences.get((event.followed, account), sequence) < sequence
        is_in_order = follows_original and last_sequences.get(event.group, -1) < sequence
        require_equal("order of entries", {key: is_in_order}, {key: True})
        sequences[event.id, account] = last_sequences[event.group] = sequence
