"""Collects the result of each transfer of a batch: an outcome, a fault, or a mark that it must be routed again."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import NO_POSITION
from engine.core.cross_group.driver import leg_outcomes
from engine.core.cross_group.move_legs import has_same_transfers, list_caller_legs
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import TransactionState
from engine.core.outcomes import FIRST_CONFLICT, LAST_CONFLICT, Outcome, ResultFlag
from engine.core.row_copies import scatter_results
from engine.rpc.faults import Fault, Logged, Reason, after_unknown, with_item_index
from engine.rpc.responses import BatchResponse, Results, empty_results
from router.posting.classify import RowIndexes
from router.posting.general_driver import GeneralDriver, StepReply
from router.posting.network import LocalPostResponse
from router.posting.single_transfer import SingleTransferDriver
from router.posting.vectorized_driver import VectorizedDriver

_UNDECIDED_FLAGS: Final = np.uint16(ResultFlag.DECIDED_ELSEWHERE | ResultFlag.SHORT | ResultFlag.IN_DOUBT)


class BatchResults:
    """The results of one batch, which each posting path fills in for its own transfers."""

    def __init__(self, count: int) -> None:
        """Create results for `count` transfers, none of which has an outcome yet."""
        self.results = empty_results(count)
        """The outcome of each of the batch's `n` transfers, shape (n,), dtype `RESULT_DTYPE`."""
        self.faults: dict[int, Fault] = {}
        """Maps a transfer's index in the batch to the error that it has instead of an outcome."""
        self.stale: list[int] = []
        """The indexes of the transfers that were routed by an outdated placement and must be posted again under the new
        one.
        """
        self.is_deferred = np.zeros(count, np.bool_)
        """A mask of the transfers that must be sent after their suppliers (`batch_order`), shape (n,)."""
        self.redirected: list[int] = []
        """The indexes of the tentative local transfers for which their group named another coordinator."""
        self.newly_logged: set[int] = set()
        """The indexes of the transfers that a group first logged for this request, before they were deferred or
        their routing proved outdated.

        They must not be reported as replays after they are posted again.
        """
        self.recorded: set[int] = set()
        """The indexes of the transfers that a group may have logged.

        A later fault must not claim that they were not logged.
        """
        self.log_indexes: dict[int, int] = {}
        """Maps each group to an index of its replicated log by which this batch's outcomes have been applied."""

    def copy(self) -> "BatchResults":
        """Return an independent copy of the current results."""
        results_copy = BatchResults(0)
        vars(results_copy).update((name, value.copy()) for name, value in vars(self).items())
        return results_copy

    def partial_response(self, rows: RowIndexes) -> BatchResponse:
        """Return a partial response with the outcomes of the finished transfers in `rows`.

        All others are left blank.
        """
        open_rows = [*self.faults, *self.stale]
        decided_rows = np.setdiff1d(rows, open_rows) if open_rows else rows
        results = empty_results(len(self.results))
        results[decided_rows] = self.results[decided_rows]
        return BatchResponse(results, [], sorted(self.log_indexes.items()))

    def mask_in_doubt(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        """Return which of these transfers without an outcome may have been logged, or may still be logged."""
        is_in_doubt: npt.NDArray[np.bool_] = ~(self.is_deferred[rows] | np.isin(rows, self.stale))
        if self.faults or self.recorded:
            for index, row in enumerate(rows.tolist()):
                if fault := self.faults.get(row):
                    is_in_doubt[index] = fault.logged is Logged.UNKNOWN
                elif row in self.recorded:
                    is_in_doubt[index] = True
        return is_in_doubt

    def defer(self, rows: RowIndexes) -> None:
        """Mark the transfers at the indexes `rows` as deferred, and discard their provisional results."""
        self.store_outcomes(rows, empty_results(len(rows)))
        self.is_deferred[rows] = True
        for row in rows.tolist() if self.faults else ():
            self.faults.pop(row, None)

    def merge_retry(self, rows: RowIndexes, retry: "BatchResults") -> None:
        """Merge the results of transfers that were posted again under a newer placement, and reset the `stale` list."""
        self.stale = []
        self.merge_resent(rows, retry)

    def merge_resent(self, rows: RowIndexes, resent: "BatchResults") -> None:
        """Merge the results of a separate dispatcher that sent stale or deferred transfers again."""
        newly_logged_rows = sorted(self.newly_logged.intersection(rows.tolist())) if self.newly_logged else []
        self.results[rows] = resent.results
        self.results["flags"][newly_logged_rows] &= ~np.uint16(ResultFlag.REPLAYED)
        for row in rows.tolist():
            self.faults.pop(row, None)
        self.newly_logged |= {int(rows[index]) for index in resent.newly_logged}
        self.recorded |= {int(rows[index]) for index in resent.recorded}
        self._store_faults(rows, resent.faults.items())
        self.stale += rows[resent.stale].tolist()
        self.note_log_indexes(resent.log_indexes)

    def fail_stale_rows(self, rows: RowIndexes, fault: Fault) -> None:
        """Give transfers that were routed by an outdated placement a fault instead of posting them again."""
        self._store_faults(rows, ((index, fault) for index in range(len(rows))))
        self.stale = []

    def store_outcomes(self, rows: RowIndexes, results: Results) -> None:
        """Store `results`, dtype `RESULT_DTYPE`, for the transfers at the indexes `rows`."""
        scatter_results(results, rows, self.results)

    def store_if_all_decided(self, group: int, rows: RowIndexes, response: LocalPostResponse) -> bool:
        """Store a group's results if it decided every transfer, which is the usual case, and return whether it did."""
        if response.faults or self.faults or (response.results["flags"] & _UNDECIDED_FLAGS).any():
            return False
        self.store_outcomes(rows, response.results)
        self.note_log_index(group, response.log_index)
        return True

    def store_local(self, group: int, rows: RowIndexes, response: LocalPostResponse) -> "UndecidedRows":
        """Store a group's results and faults for one-group transfers, and return the transfers that need more work."""
        self.results[rows] = response.results
        self.recorded.update(rows.tolist() if response.follows_lost_attempt else ())
        for row in rows.tolist() if self.faults else ():
            self.faults.pop(row, None)
        self._store_faults(rows, ((fault.item or 0, fault) for fault in response.faults))
        self.note_log_index(group, response.log_index)
        flags = response.results["flags"]
        missing_bucket_indexes = [fault.item or 0 for fault in response.faults if fault.reason == Reason.BUCKET_MISSING]
        blocked_rows = rows[(flags & (ResultFlag.SHORT | ResultFlag.IN_DOUBT)) != 0]
        return UndecidedRows((flags & ResultFlag.DECIDED_ELSEWHERE) != 0, rows[missing_bucket_indexes], blocked_rows)

    def store_vectorized(self, rows: RowIndexes, driver: VectorizedDriver, driver_rows: RowIndexes) -> None:
        """Store a vectorized driver's results for transfers with the batch indexes `rows` and driver indexes
        `driver_rows`.
        """
        self.store_outcomes(rows, _clear_conflict_details(driver.results(driver_rows)))
        indexes_by_fault: dict[Fault, list[int]] = {}
        for index, driver_row in enumerate(driver_rows.tolist()) if driver.faults else ():
            if fault := driver.faults.get(driver_row):
                indexes_by_fault.setdefault(fault, []).append(index)
        for fault, indexes in indexes_by_fault.items():
            self.fail(rows[indexes], fault)
        for index in np.flatnonzero(driver.is_stale[driver_rows] | driver.is_general[driver_rows]).tolist():
            row, driver_row = int(rows[index]), int(driver_rows[index])
            if driver.is_stale[driver_row]:
                self.stale.append(row)
                if driver.is_begun(driver_row):
                    self.newly_logged.add(row)
            if driver.is_on_record(driver_row):
                self.recorded.add(row)
        if (is_deferred := driver.is_deferred[driver_rows]).any():
            self.defer(rows[is_deferred])
            prepared_rows = rows[is_deferred & driver.begun_mask(driver_rows)].tolist()
            self.newly_logged.update(prepared_rows)
            self.recorded.update(prepared_rows)
        self.note_log_indexes(driver.log_indexes)

    def store_single(self, row: int, driver: SingleTransferDriver, coordinator: int) -> None:
        """Store the POSTED result of a single-transfer driver."""
        self.results[row] = (driver.position, driver.timestamp, Outcome.POSTED, 0, coordinator)
        self.note_log_indexes(driver.log_indexes)

    def store_general(
        self, rows: RowIndexes, driver: GeneralDriver, logged: TransactionState, *, replayed: bool
    ) -> None:
        """Store the outcome of each leg of a transaction that `GeneralDriver` drove to the decision `logged`.

        If `replayed` is true, the transfers are marked as replays in any case.
        """
        transaction = driver.own
        results = empty_results(len(rows))
        results["outcome"], results["group"] = leg_outcomes(transaction, logged), logged.transaction.coordinator
        if has_same_transfers(logged.transaction, transaction):
            legs = np.array(list_caller_legs(logged.transaction), np.uint64)
            results["position"], results["timestamp"] = logged.position + legs, logged.timestamp_ns + legs
            # A decision under another plan must come from an earlier attempt.
            is_replay = replayed or driver.replayed or logged.transaction.digest != transaction.digest
            results["flags"] = ResultFlag.REPLAYED if is_replay else 0
        self.results[rows] = _clear_conflict_details(results)
        self.note_log_indexes(driver.log_indexes)

    def store_refused_ids(self, rows: RowIndexes, refused: PlannedTransaction, reply: StepReply) -> None:
        """Store the journal position and time at which a conflicting chain's unused ids were recorded as refused."""
        logged_state = reply.logged
        if logged_state is not None and logged_state.transaction.digest == refused.digest:
            legs = np.arange(len(rows), dtype=np.uint64)
            self.results["position"][rows] = logged_state.position + legs
            self.results["timestamp"][rows] = logged_state.timestamp_ns + legs
            self.results["group"][rows] = refused.coordinator
            self.results["flags"][rows] = ResultFlag.REPLAYED if reply.on_record else 0

    def fail(self, rows: RowIndexes, fault: Fault) -> None:
        """Give the transfers at the indexes `rows` a fault, or mark them for rerouting if the fault is
        PLACEMENT_STALE.
        """
        self.results[rows] = empty_results(len(rows))
        if fault.reason == Reason.PLACEMENT_STALE:
            self.stale += rows.tolist()
        else:
            self._store_faults(rows, ((index, fault) for index in range(len(rows))))

    def _store_faults(self, rows: RowIndexes, faults: Iterable[tuple[int, Fault]]) -> None:
        """Store faults, each paired with an index into `rows`. A transfer that may be logged gets "outcome unknown"."""
        for index, fault in faults:
            row = int(rows[index])
            self.faults[row] = with_item_index(after_unknown(fault) if row in self.recorded else fault, row)

    def note_log_index(self, group: int, log_index: int) -> None:
        """Record that a group's outcomes are applied at or before `log_index`. The value 0 is ignored."""
        if log_index:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    def note_log_indexes(self, by_group: Mapping[int, int]) -> None:
        """Record, for several groups, the log index by which this batch's outcomes have been applied."""
        for group, log_index in by_group.items():
            self.note_log_index(group, log_index)


def read_final_results(driver: VectorizedDriver, driver_rows: RowIndexes) -> Results | None:
    """Return a vectorized driver's results for these settled transfers, or None unless every one has its outcome."""
    if driver.faults or (driver.is_stale | driver.is_general | driver.is_deferred)[driver_rows].any():
        return None
    return _clear_conflict_details(driver.results(driver_rows))


def _clear_conflict_details(results: Results) -> Results:
    """Clear the position, timestamp and flags of results that report a reused id, because they describe the other
    transfer.
    """
    for index in np.flatnonzero(
        (results["outcome"] >= FIRST_CONFLICT) & (results["outcome"] <= LAST_CONFLICT)
    ).tolist():
        results["position"][index], results["timestamp"][index], results["flags"][index] = NO_POSITION, 0, 0
    return results


class UndecidedRows(NamedTuple):
    """The transfers that were sent to a single group and for which its response was not final."""

    elsewhere: npt.NDArray[np.bool_]
    """A mask of the transfers that another group coordinates, shape (n,)."""
    missing_bucket: RowIndexes
    """The indexes of the transfers whose split account has no bucket in the group yet.

    They have the fault BUCKET_MISSING.
    """
    blocked: RowIndexes
    """The indexes of the transfers that a tentative post did not accept, or that need a recall during an upgrade."""
