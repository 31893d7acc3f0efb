"""Turns the journal rows that a search has found into the serialized transfers of its pages."""

from typing import Final

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.formats.records import LAST_WORD, Kind, Words, extract_outcomes
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.service.reading.snapshot_reads import transfers_at
from engine.service.reading.transfers import EncodedTransfers
from engine.service.replica import Replica
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.views.entry_loops import U64Array
from engine.storage.views.transfer_search import AMOUNT_MAX, TransferSearchQuery
from postingengine.amounts import unsigned
from postingengine.v1.posting_service_pb2 import TransferAnswer
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_OPEN, StoredTransfer

_KINDS_WITHOUT_AMOUNT: Final = (int(Kind.RELEASE), int(Kind.ADJUST))


async def select_listed_messages(
    replica: Replica,
    encoded: EncodedTransfers,
    found: tuple[Words, U64Array],
    criteria: TransferSearchQuery,
    moment_ns: int,
    deadline_s: float,
) -> list[bytes]:
    """Return each transfer's message as it stood at `moment_ns`, or b"" if the list omits it. Raises `CallFailed`.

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
    if criteria.only_open_reservations or (criteria.amount_min, criteria.amount_max) != (0, AMOUNT_MAX):
        return [
            message if _matches(TransferAnswer.FromString(message).stored, criteria) else b"" for message in messages
        ]
    return messages


def _matches(transfer: StoredTransfer, criteria: TransferSearchQuery) -> bool:
    """Apply the filters that a journal row cannot decide (`match_rows`)."""
    is_within = criteria.amount_min <= unsigned(transfer.moved) <= criteria.amount_max
    if criteria.only_open_reservations:
        return is_within and transfer.reservation_state == RESERVATION_STATE_OPEN
    return is_within or transfer.transfer.kind not in _KINDS_WITHOUT_AMOUNT
