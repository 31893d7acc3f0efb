"""The data that storage and the kernel exchange: the stored rows loaded for a batch, and the results of applying it.

A row of a cross-group transaction records the step that stored it in the top three bits of `leg`
(`engine.core.cross_group.states.Step`; zero for local rows). The first row of an id is either local or comes from a
RESERVE, DECIDE or ABORT step, and `PreloadedRows` holds that row. Rows of COMMIT, HOLD, RELEASE and EXPIRE steps repeat
the id of a leg that is already stored.
"""

from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.step_record import Sides
from engine.core.cross_group.step_responses import StepResponses
from engine.core.records import Words

I64: Final = np.int64
CrossGroupFields: TypeAlias = tuple[npt.NDArray[np.uint8], Words, Sides, npt.NDArray[np.uint16], Words]
"""The five cross-group fields of `PreloadedRows`, from `transaction_state` to `expected_return`."""
NO_ORIGINS: Final[Words] = np.empty((0, 2), np.uint64)


class PreloadedRows(NamedTuple):
    """The m stored journal rows that a batch of n records refers to, which storage loads before the batch is applied.

    The rows are transfers and UPDATE_ACCOUNT commands, whether posted or refused. For a CREATE_ACCOUNT of an existing
    account, they also include the row that created it, whose position is word 15 of the account row. EXPIRE and
    SETTINGS rows are never included. The kernel itself finds open reservations, and earlier records of the same batch.

    Each stored row must appear only once, because the kernel updates `ended` and `reversed` in place.
    """

    id_row: npt.NDArray[np.int64]
    """Shape (n,): the index into `rows` of the first stored row with each record's id, or -1 if the id is new."""
    original_row: npt.NDArray[np.int64]
    """Shape (n,): the index into `rows` of the original transfer of each COMMIT, RELEASE or REVERSE.

    The value is -1 for other kinds, and if the original is not stored. Open reservations are included.
    """
    rows: Words
    """Shape (m, 16): the journal rows as stored, with their outcome, leg, timestamp and the amount that moved."""
    positions: npt.NDArray[np.uint64]
    """Shape (m,): the journal position of each row."""
    requested: Words
    """Shape (m, 2): the requested amount (low, high), which can differ from the moved amount, as in a balancing
    transfer.
    """
    is_last_leg: npt.NDArray[np.bool_]
    """Shape (m,): whether each row is a single transfer or the last stored leg of its chain.

    The LINKED flag cannot be used for this, because a chain that reused an id is stored without that leg.
    """
    ended: npt.NDArray[np.uint8]
    """Shape (m,), writable: the `ReservationEnd` of each RESERVE that took effect and is no longer open, otherwise 0.

    In a participant group, a RESERVE takes effect when its transaction becomes HELD.
    """
    reversed: Words
    """Shape (m, 2), writable: the total amount reversed so far of each POST or COMMIT that took effect.

    Only reversals that this group decided are counted: local REVERSE rows and those of DECIDE steps.
    """
    transaction_state: npt.NDArray[np.uint8]
    """Shape (m,), writable: this group's `State` of each row's cross-group transaction, or NONE for a local row."""
    digest: Words
    """Shape (m, 2): the digest of each row's cross-group transaction, or zeros for a local row."""
    sides: npt.NDArray[np.uint16]
    """Shape (m, 2): the groups of each row's debit and credit accounts. Both are this group for a local row."""
    coordinator: npt.NDArray[np.uint16]
    """Shape (m,): the coordinator group of each row's transaction, or this group for a local row."""
    expected_return: Words
    """Shape (m, 2): for a prepared leg, the amount that its transaction expects the leg to return from a
    reservation.
    """
    reserved_ns: npt.NDArray[np.uint64] | None = None
    """Shape (m,): for a COMMIT that is being reversed, the timestamp of the first row of its RESERVE.

    The field is None if no account of the group has velocity limits.
    """


class ReservationEnd:
    """The codes (u8) that record how a reservation ended."""

    OPEN: Final = 0
    COMMITTED: Final = 1
    RELEASED: Final = 2
    EXPIRED: Final = 3


RESULT_DTYPE: Final = np.dtype(
    [("position", "<u8"), ("timestamp", "<u8"), ("outcome", "<u2"), ("flags", "<u2"), ("group", "<u4")]
)
"""The 24-byte result of one record, which is also the packed wire format.

`position` is the journal position of the stored row. If nothing was stored, as for an id conflict or a refused
CREATE_ACCOUNT, `position` is `NO_POSITION` and `timestamp` is 0.
"""

NO_POSITION: Final = (1 << 64) - 1


class BatchResult(NamedTuple):
    """The result of applying one log record: the rows to append to the journal, and one result per record."""

    rows: Words
    """Shape (k, 16): the journal rows in order. Expiries come first, then every record that stored an outcome."""
    requested_index: npt.NDArray[np.uint32]
    """Shape (r,): the indices of the rows that moved a different amount than was requested."""
    requested_amount: Words
    """Shape (r, 2): the requested amounts of the rows in `requested_index`."""
    results: npt.NDArray[np.void]
    """Shape (n,), dtype `RESULT_DTYPE`: one result per record, in batch order."""
    timestamp_ns: int
    """The time at which the record was applied: the header's timestamp, clamped to be after all earlier rows."""
    origins: Words = NO_ORIGINS
    """Shape (o, 2): the row index of each REVERSE that refunded velocity limit usage, and when the original was counted
    (ns).

    The journal stores these times because replay cannot look up the original transfer.
    """


class StepBatchResult(NamedTuple):
    """The result of applying one STEPS record: the rows to append to the journal, and one response per step."""

    rows: Words
    """Shape (k, 16): the journal rows in order.

    Expiries come first, then the rows of each step that changed the state.
    """
    requested_index: npt.NDArray[np.uint32]
    """Shape (r,): the indices of the rows whose stored amount differs from the requested amount."""
    requested_amount: Words
    """Shape (r, 2): the requested amounts of the rows in `requested_index`."""
    extra: bytes
    """The journal block's payload: the steps that changed the state, with their final amounts.

    The encoding is that of `engine.core.cross_group.step_record`, and covers the rows after the expiries. The payload
    is empty if no step changed the state.
    """
    responses: StepResponses
    """One response per step, in order.

    The response to an ignored step has `ON_RECORD` set, and its `position` points at a stored row of the transaction
    whose state must be returned (`NO_POSITION` if this group has none). Storage completes these responses, and those to
    EXPIRE, in the same way as for an ASK step.
    """
    changed: npt.NDArray[np.bool_]
    """Shape (s,): whether each step changed the state."""
    timestamp_ns: int
    """The time at which the record was applied: the header's timestamp, clamped to be after all earlier rows."""
    origins: Words = NO_ORIGINS
    """Shape (o, 2): the row index of each REVERSE that refunded velocity limit usage, and when the original was counted
    (ns).

    The journal stores these times because replay cannot look up the original transfer.
    """


def build_local_fields(row_count: int, group: int) -> CrossGroupFields:
    """Build the cross-group fields of `PreloadedRows` for rows that are all local to one group."""
    groups, zeros = np.full((row_count, 3), group, np.uint16), np.zeros((row_count, 2), np.uint64)
    return np.zeros(row_count, np.uint8), zeros, groups[:, :2].copy(), groups[:, 2].copy(), zeros.copy()


def build_empty_preload(record_count: int) -> PreloadedRows:
    """Build the `PreloadedRows` of a batch whose ids are all new."""
    no_rows = np.full(record_count, -1, np.int64)
    return PreloadedRows(no_rows, no_rows, *_NO_ROWS)


_NO_ROWS: Final = (
    np.empty((0, 16), np.uint64),
    np.empty(0, np.uint64),
    np.empty((0, 2), np.uint64),
    np.empty(0, np.bool_),
    np.empty(0, np.uint8),
    np.empty((0, 2), np.uint64),
    *build_local_fields(0, 0),
)
"""Empty values for the per-row fields of `PreloadedRows`. They can be shared, because empty arrays cannot change."""
