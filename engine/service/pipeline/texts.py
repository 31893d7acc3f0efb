"""Packs the descriptions and text references of transfers, which are logged with or before those transfers.

A log that loses a record also loses all later records, so no transfer is ever committed without its texts. Recently
logged texts are skipped. An older text must be logged again, because its key may have been destroyed
(`engine.storage.erasure.text_uses`). Use this module only on the event loop.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from typing import Final, Protocol, TypeAlias

import numpy as np

from engine.core.formats.records import Words
from engine.core.formats.texts import encode_texts, find_text_keys
from engine.messages.texts import Texts
from engine.rpc.faults import Fault
from engine.service.pipeline.capacity import Mask, count_transfer_needs, mask_held_rows
from engine.service.pipeline.write import Packed, Slice, Write, WriteQueue
from engine.storage.erasure.text_uses import TEXT_REUSE_S
from engine.storage.erasure.transfer_sealing import needs_sealing

TextItems: TypeAlias = list[tuple[bytes, bytes]]
"""The key and the encoded value of each text."""

RECORD_BYTES_TARGET: Final = 256 << 10
RECENT_TEXTS_MAX: Final = 1 << 16
_TEXT_HEADER_BYTES: Final = 18


class Sealer(Protocol):
    """Encrypts the texts of transfers before they are logged."""

    refusal: Fault | None
    """The fault that transfers with texts currently get, if any."""
    hold: asyncio.Event | None
    """While it is present, even the writes without texts wait for this event."""

    def is_ready(self, texts: Texts) -> bool:
        """Return whether a write with these texts may be admitted at once. Otherwise it needs `find_fault`."""

    async def find_fault(self, texts: Texts) -> Fault | None:
        """Wait for a key for a bounded time, and return the fault of the transfers that have these texts, if any."""

    def seal(self, texts: TextItems) -> TextItems:
        """Return the texts as they must be logged."""


class RecentTexts:
    """The keys of the texts that this leader has recently queued or logged."""

    def __init__(self) -> None:
        self._keys, self._unapplied_keys, self._expires_s = set[bytes](), set[bytes](), 0.0

    def expire(self, now_s: float) -> None:
        """Forget all texts if any of them may be older than `TEXT_REUSE_S`."""
        if now_s >= self._expires_s:
            self._expires_s = now_s + TEXT_REUSE_S
            self.forget()

    def select_new(self, texts: Texts) -> TextItems:
        """Return the texts that must be queued."""
        return [item for item in texts.items() if item[0] not in self._keys]

    def track(self, write: Write[TextItems, None]) -> None:
        """Remember the texts of a queued write, unless that write fails."""
        keys, write.on_end = dict(write.items), self._record_end
        if len(self._keys) + len(keys) > RECENT_TEXTS_MAX:
            self.forget()
        self._unapplied_keys.update(keys)
        self._keys.update(keys)

    def are_applied(self, texts: Texts) -> bool:
        """Return whether all of the texts are known to be stored."""
        return self._keys.issuperset(texts) and self._unapplied_keys.isdisjoint(texts)

    def forget(self) -> None:
        """Forget all texts, so that the next request logs its texts again."""
        self._keys.clear()

    def _record_end(self, write: Write[TextItems, None]) -> None:
        self._unapplied_keys.difference_update(dict(write.items))
        if write.fault is not None:
            self.forget()


def mask_rows_needing_keys(rows: Words, texts: Texts, *, is_shared: bool) -> Mask:
    """Return the rows, of shape (n, 16), whose chain has a text to seal, and the later rows that may depend on them."""
    needs, has_text = count_transfer_needs(rows), np.zeros(len(rows), np.bool_)
    has_text[[row for row, key in find_text_keys(rows).items() if key in texts and needs_sealing(texts[key])]] = True
    if not has_text.any():
        return has_text
    is_refused = np.logical_or.reduceat(has_text, needs.starts)
    return mask_held_rows(needs, is_refused, np.zeros_like(has_text), is_shared=is_shared)


def count_text_bytes(items: Iterable[tuple[bytes, bytes]]) -> int:
    """Return the space that some texts take in a log record."""
    return sum([len(value) + _TEXT_HEADER_BYTES for _, value in items])


def fill_texts(queue: WriteQueue) -> list[Slice]:
    """Take the texts of the next record, in the order of their arrival."""
    slices, room_bytes = list[Slice](), RECORD_BYTES_TARGET
    while room_bytes > 0 and (write := queue.peek()):
        count, size_bytes = write.count - write.next_item, write.queued_bytes
        if size_bytes > room_bytes:
            ends = list(accumulate(count_text_bytes([item]) for item in write.items[write.next_item :]))
            count = bisect_left(ends, room_bytes) + 1
            size_bytes = ends[count - 1]
        slices.append(queue.take(write, count, size_bytes))
        room_bytes -= size_bytes
    return slices


def pack_texts(slices: list[Slice], sealer: Sealer | None = None) -> Packed:
    """Return the texts of the slices as the payload."""
    items = [item for piece in slices for item in piece.write.items[piece.first : piece.first + piece.count]]
    return Packed((), encode_texts(items if sealer is None else sealer.seal(items)), [])
