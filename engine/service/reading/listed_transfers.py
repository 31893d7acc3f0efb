"""Turns the journal rows that a search has found into the serialized transfers of its pages."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.formats.records import LAST_WORD, TIMESTAMP, Kind, Words, extract_outcomes
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.rpc.wire.transfers import extend_record
from engine.service.reading.accounts import IDS_PER_JOB_MAX, SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE, relax_after_barrier
from engine.service.reading.finality import Attempt
from engine.service.reading.inherited_references import read_inherited_references
from engine.service.reading.payment_ids import read_payment_ids
from engine.service.reading.snapshot_reads import transfers_at
from engine.service.reading.transfers import EncodedTransfers, encode_current_transfers, encode_transfers_at
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import ChunksMissing
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.reading.transfer_lookup import ListedRows
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.queries.account_pages import PageSlices
from engine.storage.views.queries.dependents import lacks_reference
from engine.storage.views.queries.entry_ranges import SortKey
from engine.storage.views.queries.query_types import ViewsProgress
from engine.storage.views.queries.transfer_search import AMOUNT_MAX, TransferSearchQuery
from postingengine.common.amounts import unsigned
from postingengine.common.metadata import encode_pairs
from postingengine.v1.posting_service_pb2 import TransferAnswer
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_OPEN, StoredTransfer

_KINDS_WITHOUT_AMOUNT: Final = (int(Kind.RELEASE), int(Kind.ADJUST))


class TransferPages(NamedTuple):
    """The m journal rows on the pages of several queries, one page after another."""

    rows: Words
    """The rows with their booking times, shape (m, 16). In a search by reference, they have the callers' references."""
    positions: U64Array
    pages: PageSlices
    covered: ViewsProgress
    stored: ListedRows | None = None
    """The rows as the journal stores them, if the search has kept those."""
    inheriting: frozenset[int] = frozenset()
    """The positions of the rows that match through the reference of their original."""

    def select(self, pages: Mapping[int, tuple[list[int], SortKey | None]]) -> TransferPages:
        """Return other pages of these rows, given the row indexes and the next cursor of each."""
        indexes, slices = list[int](), {}
        for item, (page, cursor) in pages.items():
            slices[item] = slice(len(indexes), len(indexes) + len(page)), cursor
            indexes += page
        return TransferPages(self.rows[indexes], self.positions[indexes], slices, self.covered)


async def confirm_inherited_references(
    replica: Replica, found: TransferPages, references: Sequence[tuple[bytes, ...]], deadline_s: float
) -> TransferPages:
    """Drop the dependent transfers that do not inherit one of their query's `references`. Raises `CallFailed`."""
    if not any(references) or not (is_lacking := lacks_reference(found.rows)).any():
        return found
    inherited, pages = await read_inherited_references(replica, found.rows, found.positions, deadline_s), {}
    for item, (page, cursor) in found.pages.items():
        indexes = [*range(page.start, page.stop)]
        if wanted := references[item]:
            indexes = [index for index in indexes if not is_lacking[index] or inherited.get(index) in wanted]
        pages[item] = indexes, cursor
    return found.select(pages)._replace(inheriting=frozenset(found.positions[is_lacking].tolist()))


async def encode_listed(
    replica: Replica, found: TransferPages, criteria: TransferSearchQuery, moment_ns: int, attempt: Attempt
) -> list[bytes] | None:
    """Return each transfer's message as it stood at `moment_ns`, or b"" if the list omits it. Raises `CallFailed`.

    Returns None if that needs cold storage or another group's decision, and the attempt is not slow.
    """
    messages, deadline_s = list[bytes](), attempt.deadline_s
    for first in range(0, len(found.rows), IDS_PER_JOB_MAX):
        part = slice(first, first + IDS_PER_JOB_MAX)
        rows, positions = found.rows[part], found.positions[part]
        job = partial(_encode_part, replica, found, part)
        if attempt.is_slow:
            consistency, is_short = relax_after_barrier(attempt.consistency), len(rows) <= SHORT_IDS_MAX
            encoded = await encode_current_transfers(replica, job, consistency, deadline_s, is_short=is_short)
        elif ready := await replica.read(CURRENT_STATE, deadline_s, partial(_encode_if_ready, job), is_short=True):
            encoded = ready
        else:
            return None
        messages += await _select_messages(replica, encoded, (rows, positions), criteria, moment_ns, deadline_s)
        if criteria.substituted_groups:
            is_reported = np.isin(encoded.coordinators, [replica.identity.group, *criteria.substituted_groups])
            for index in np.flatnonzero(~is_reported).tolist():
                if positions.item(index) not in found.inheriting:
                    messages[first + index] = b""
    return messages


async def add_payment_ids(
    replica: Replica, found: TransferPages, messages: list[bytes], deadline_s: float
) -> list[bytes]:
    """Return the messages of `encode_listed` with the ids of their requests and payments. Raises `CallFailed`."""
    ids = await read_payment_ids(replica, found.rows, found.positions, deadline_s)
    fields = (StoredTransfer(request_id=request, payment_id=payment).SerializeToString() for request, payment in ids)
    return [message and extend_record(message, more) for message, more in zip(messages, fields, strict=True)]


def _encode_part(replica: Replica, found: TransferPages, part: slice) -> EncodedTransfers:
    stored = None if found.stored is None else (found.stored[0], found.stored[1][part])
    return encode_transfers_at(replica, found.positions[part], found.rows[part, TIMESTAMP], stored)


def _encode_if_ready(encode: Callable[[], EncodedTransfers]) -> EncodedTransfers | None:
    try:
        encoded = encode()
    except ChunksMissing:
        return None
    return None if encoded.may_be_outdated else encoded


async def _select_messages(
    replica: Replica,
    encoded: EncodedTransfers,
    found: tuple[Words, U64Array],
    criteria: TransferSearchQuery,
    moment_ns: int,
    deadline_s: float,
) -> list[bytes]:
    """Roll the messages back to `moment_ns`, and clear those that the filter omits.

    `found` holds the rows and positions from which `encoded` was read. A refusal is omitted if it only repeats an id
    that was already on record, as part of another chain.
    """
    (rows, positions), messages, read_ns = found, encoded.messages, encoded.read_at.as_of
    if read_ns > moment_ns and (indexes := encoded.has_dependents.nonzero()[0].tolist()):
        originals = [TransferAnswer.FromString(messages[index]) for index in indexes]
        await transfers_at(replica, [(original.stored, read_ns) for original in originals], moment_ns, deadline_s)
        for index, original in zip(indexes, originals, strict=True):
            messages[index] = original.SerializeToString()
    if criteria.with_refusals:
        is_refusal = (extract_outcomes(rows[:, LAST_WORD]) > EFFECTIVE_OUTCOME_MAX) & (
            read_row_steps(rows) != Step.RELEASE
        )
        for index in np.flatnonzero(is_refusal & (positions.astype(np.int64) > encoded.positions)).tolist():
            messages[index] = b""
    if (
        criteria.only_open_reservations
        or criteria.annotations
        or (criteria.amount_min, criteria.amount_max) != (0, AMOUNT_MAX)
    ):
        return [
            message if _matches(TransferAnswer.FromString(message).stored, criteria) else b"" for message in messages
        ]
    return messages


def _matches(transfer: StoredTransfer, criteria: TransferSearchQuery) -> bool:
    """Apply the filters that a journal row cannot decide (`match_rows`)."""
    if not criteria.annotations.issubset(pair.encode() for pair in encode_pairs(transfer.annotations)):
        return False  # The annotations have changed since the index was read.
    is_within = criteria.amount_min <= unsigned(transfer.moved) <= criteria.amount_max
    if criteria.only_open_reservations:
        return is_within and transfer.reservation_state == RESERVATION_STATE_OPEN
    return is_within or transfer.transfer.kind not in _KINDS_WITHOUT_AMOUNT
