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
from engine.core.formats.records import Words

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
    """For each of the batch's `n` records, the index into `rows` of the first journal row with the same id.

    The value is -1 if the id is new, or `ID_CLAIMED` if only a claim keeps the record from using it. Shape (n,).
    """
    original_row: npt.NDArray[np.int64]
    """For each of the batch's `n` records, the index into `rows` of the transfer that it commits, releases or reverses.

    The value is -1 for other kinds, and if the original is not stored. Open reservations are included. Shape (n,).
    """
    rows: Words
    """The `m` journal rows that the batch refers to, as stored, with their outcome, leg number, timestamp and moved
    amount.

    Shape (m, 16).
    """
    positions: npt.NDArray[np.uint64]
    """The journal position of each of the `m` preloaded journal rows. Shape (m,)."""
    requested: Words
    """The amount that the caller requested for each of the `m` preloaded transfers, as (low, high) 64-bit halves.

    It can differ from the moved amount, as in a balancing transfer. Shape (m, 2).
    """
    is_last_leg: npt.NDArray[np.bool_]
    """Whether each of the `m` preloaded journal rows is a single transfer or the last stored leg of a linked chain.

    The LINKED flag cannot be used for this, because a chain that reused an id is stored without that leg. Shape (m,).
    """
    ended: npt.NDArray[np.uint8]
    """For each of the `m` preloaded journal rows, how its reservation ended, as a `ReservationEnd` code.

    The value is 0 unless the row is a RESERVE that took effect and is no longer open. In a participant group, a RESERVE
    takes effect when its transaction becomes HELD. Shape (m,), writable.
    """
    reversed: Words
    """For each of the `m` preloaded journal rows that is a successful POST or COMMIT, the total reversed so far.

    Only reversals that this group decided are counted: local REVERSE rows and those of DECIDE steps. Shape (m, 2),
    writable.
    """
    transaction_state: npt.NDArray[np.uint8]
    """For each of the `m` preloaded journal rows, the state of its cross-group transaction in this group.

    The value is a `State`, which is NONE for a transfer within one group. Shape (m,), writable.
    """
    digest: Words
    """For each of the `m` preloaded journal rows, the 128-bit hash of its cross-group transaction's contents.

    The hash is zero for a transfer within one group. Shape (m, 2).
    """
    sides: npt.NDArray[np.uint16]
    """For each of the `m` preloaded journal rows, the groups that own its debit and credit accounts.

    Both are this group for a local transfer. Shape (m, 2).
    """
    coordinator: npt.NDArray[np.uint16]
    """For each of the `m` preloaded journal rows, the group that coordinates its cross-group transaction.

    The value is this group for a local transfer. Shape (m,).
    """
    expected_return: Words
    """For each of the `m` preloaded journal rows that is a prepared transfer, the reserved amount that it should free.

    This is the amount that its cross-group transaction expects the transfer to return from a reservation. Shape (m, 2).
    """
    reserved_ns: npt.NDArray[np.uint64] | None = None
    """For each of the `m` preloaded journal rows that is a COMMIT being reversed, when its reservation was made.

    The time is the timestamp of the RESERVE's first journal row. The field is None if no account of the group has
    velocity limits. Shape (m,).
    """


class ReservationEnd:
    """The codes (u8) that record how a reservation ended."""

    OPEN: Final = 0
    COMMITTED: Final = 1
    RELEASED: Final = 2
    EXPIRED: Final = 3
    LOCKED: Final = 255
    """Marks a POST or COMMIT that a prepared transaction has locked in order to reverse it. It is never stored."""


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
    """The `k` rows to append to the journal, in order. Shape (k, 16).

    Reservation expiries come first, then every transfer or account command that stored an outcome.
    """
    requested_index: npt.NDArray[np.uint32]
    """The indices of the `r` journal rows that moved a different amount than was requested. Shape (r,)."""
    requested_amount: Words
    """The requested amounts of the `r` transfers that moved a different amount, which `requested_index` lists.

    Shape (r, 2).
    """
    results: npt.NDArray[np.void]
    """One result for each of the batch's `n` transfers and account commands, in order.

    Shape (n,), dtype `RESULT_DTYPE`.
    """
    timestamp_ns: int
    """The time at which the log record was applied: its own timestamp, clamped to be after all earlier journal rows."""
    origins: Words = NO_ORIGINS
    """For each reversal that refunded velocity limit usage, its index in `rows` and when its original was counted (ns).

    The journal stores these times because replay cannot look up the original transfer. Shape (reversals, 2).
    """


class StepBatchResult(NamedTuple):
    """The result of applying a log record of two-phase commit steps: the new journal rows, and one response per
    step.
    """

    rows: Words
    """The `k` rows to append to the journal, in order. Shape (k, 16).

    Reservation expiries come first, then the rows of each two-phase commit step that changed its transaction's state.
    """
    requested_index: npt.NDArray[np.uint32]
    """The indices of the `r` journal rows whose stored amount differs from the requested amount. Shape (r,)."""
    requested_amount: Words
    """The requested amounts of the `r` transfers that were stored with a different amount, which `requested_index`
    lists.

    Shape (r, 2).
    """
    extra: bytes
    """The encoded two-phase commit steps that changed a transaction's state, with their final amounts, for the journal.

    The encoding is that of `engine.core.cross_group.step_record`, and covers the rows after the expiries. The payload
    is empty if no step changed any state.
    """
    responses: StepResponses
    """One response per two-phase commit step in the log record, in order.

    The response to an ignored step is incomplete, and has the `ON_RECORD` flag. Its `position` points at a journal row
    of the transaction whose state must be returned, or is `NO_POSITION` if this group has no such row. The storage
    layer completes these responses, and those to EXPIRE steps, as it does for a state query (ASK step).
    """
    changed: npt.NDArray[np.bool_]
    """For each of the `s` two-phase commit steps in the record, whether it changed its transaction's state.

    Shape (s,).
    """
    timestamp_ns: int
    """The time at which the log record was applied: its own timestamp, clamped to be after all earlier journal rows."""
    origins: Words = NO_ORIGINS
    """For each reversal that refunded velocity limit usage, its index in `rows` and when its original was counted (ns).

    The journal stores these times because replay cannot look up the original transfer. Shape (reversals, 2).
    """


def build_local_fields(row_count: int, group: int) -> CrossGroupFields:
    """Build default values of the cross-group fields of `PreloadedRows`, for transfers that involve only one group."""
    sides, coordinator = np.empty((row_count, 2), np.uint16), np.empty(row_count, np.uint16)
    sides.fill(group)
    coordinator.fill(group)
    zeros = np.zeros((row_count, 2), np.uint64)
    return np.zeros(row_count, np.uint8), zeros, sides, coordinator, zeros.copy()


def build_empty_preload(record_count: int) -> PreloadedRows:
    """Build an empty set of preloaded journal rows, for a batch whose ids are all new."""
    no_rows = np.empty(record_count, np.int64)
    no_rows.fill(-1)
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
