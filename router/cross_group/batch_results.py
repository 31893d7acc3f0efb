"""Collects the result of each row of a batch: an outcome, a fault, or a mark that its placement was stale."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import NO_POSITION, RESULT
from engine.core.cross_group.driver import outcomes
from engine.core.cross_group.plan import Chain
from engine.core.cross_group.states import ChainState
from engine.core.outcomes import FIRST_CONFLICT, LAST_CONFLICT, Outcome, ResultFlag
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, after_unknown, at_item
from engine.rpc.responses import Answered, Results, no_results
from router.cross_group.classify import Rows
from router.cross_group.general_driver import IndividualChain, Reply
from router.cross_group.network import LocalAnswers
from router.cross_group.single_transfer import LoneRun
from router.cross_group.vectorized_driver import BatchedRun

_UNDECIDED: Final = np.uint16(ResultFlag.DECIDED_ELSEWHERE | ResultFlag.SHORT)


class BatchAnswers:
    """The results of one batch, which each posting path fills in for its own rows."""

    def __init__(self, count: int) -> None:
        """Create results for `count` rows, none of which has an outcome yet."""
        self.results = no_results(count)
        """The outcome of each row, shape (n,), dtype `RESULT`."""
        self.faults: dict[int, Fault] = {}
        """Maps a row index to the fault that the row has instead of an outcome."""
        self.stale: list[int] = []
        """The rows that were routed by a stale placement and must be posted again under the new placement."""
        self.begun: set[int] = set()
        """The stale rows that this request put on record.

        They must not be reported as replays after they are posted again.
        """
        self.recorded: set[int] = set()
        """The rows that a group may have on record. A later fault must not claim that they were not logged."""
        self.log_indexes: dict[int, int] = {}
        """Maps each group to a log index at which these outcomes are applied."""

    def copy(self) -> "BatchAnswers":
        """Return an independent copy of the current results."""
        copied = BatchAnswers(0)
        copied.results, copied.faults, copied.stale = self.results.copy(), dict(self.faults), list(self.stale)
        copied.begun, copied.recorded = set(self.begun), set(self.recorded)
        copied.log_indexes = dict(self.log_indexes)
        return copied

    def so_far(self, rows: Rows) -> Answered:
        """Return a partial response with the outcomes of the finished `rows`. All other rows are left blank."""
        open_rows = [*self.faults, *self.stale]
        closed = np.setdiff1d(rows, open_rows) if open_rows else rows
        results = no_results(len(self.results))
        results[closed] = self.results[closed]
        return Answered(results, [], sorted(self.log_indexes.items()))

    def is_in_doubt(self, row: int) -> bool:
        """Return whether a row has no outcome but may have been logged, or may still be logged."""
        if self.results["outcome"][row]:
            return False
        fault = self.faults.get(row)
        return fault.logged is Logged.UNKNOWN if fault else row not in self.stale or row in self.recorded

    def take_over(self, rows: Rows, again: "BatchAnswers") -> None:
        """Merge the results of posting the stale `rows` again, and reset the list of stale rows."""
        begun, self.stale = [row for row in rows.tolist() if row in self.begun], []
        self.take_apart(rows, again)
        self.results["flags"][begun] &= ~np.uint16(ResultFlag.REPLAYED)

    def take_apart(self, rows: Rows, other: "BatchAnswers") -> Rows:
        """Merge the results of a separate run that posted `rows`.

        Returns the rows that the run has not finished, as indexes into `rows`.
        """
        self.results[rows] = other.results
        for row in rows.tolist():
            self.faults.pop(row, None)
        self.begun |= {int(rows[index]) for index in other.begun}
        self.recorded |= {int(rows[index]) for index in other.recorded}
        self._note(rows, other.faults.items())
        self.stale += rows[other.stale].tolist()
        self.note_log_indexes(other.log_indexes)
        done = other.results["outcome"] != 0
        done[[*other.faults, *other.stale]] = True
        unfinished: Rows = np.flatnonzero(~done)
        return unfinished

    def give_up(self, rows: Rows, fault: Fault) -> None:
        """Give the stale `rows` a fault instead of posting them again."""
        self._note(rows, ((index, fault) for index in range(len(rows))))
        self.stale = []

    def take_decided(self, group: int, rows: Rows, found: LocalAnswers) -> bool:
        """Store a group's results if it decided every row, which is the usual case, and return whether it did."""
        if found.faults or self.faults or (found.results["flags"] & _UNDECIDED).any():
            return False
        self.results[rows] = found.results
        self.note_log_index(group, found.log_index)
        return True

    def take_local(self, group: int, rows: Rows, found: LocalAnswers) -> "ToldLocally":
        """Store a group's results and faults, and return the rows that need more work."""
        self.results[rows] = found.results
        self.recorded.update(rows.tolist() if found.follows_lost else ())
        for row in rows.tolist() if self.faults else ():
            self.faults.pop(row, None)
        self._note(rows, ((fault.item or 0, fault) for fault in found.faults))
        self.note_log_index(group, found.log_index)
        flags = found.results["flags"]
        missing = [fault.item or 0 for fault in found.faults if fault.reason == Reason.BUCKET_MISSING]
        elsewhere, short = (flags & ResultFlag.DECIDED_ELSEWHERE) != 0, (flags & ResultFlag.SHORT) != 0
        return ToldLocally(elsewhere, short, rows[missing])

    def take_batched(self, rows: Rows, run: BatchedRun, decider: int) -> None:
        """Store the results of a vectorized driver."""
        results = np.empty(len(rows), RESULT)
        results["position"], results["timestamp"] = run.positions, run.timestamps
        results["outcome"], results["flags"], results["group"] = run.outcomes(), run.flags(), decider
        self.results[rows] = _conflicts_unstored(results)
        for index, fault in run.faults.items():
            self.fail(rows[index : index + 1], fault)
        self.stale += rows[run.stale].tolist()
        self.begun |= {int(rows[index]) for index in run.stale if run.is_begun(index)}
        self.recorded |= {int(rows[index]) for index in (*run.stale, *run.individual) if run.is_on_record(index)}
        self.note_log_indexes(run.log_indexes)

    def take_lone(self, row: int, run: LoneRun, decider: int) -> None:
        """Store the POSTED result of a single-transfer driver."""
        self.results[row] = (run.position, run.timestamp, Outcome.POSTED, 0, decider)
        self.note_log_indexes(run.log_indexes)

    def take_individual(self, rows: Rows, driven: IndividualChain, logged: ChainState, *, replayed: bool) -> None:
        """Store the result of a general driver. If `replayed` is true, the rows are marked as replays in any case."""
        own = driven.own
        results = no_results(len(rows))
        results["outcome"], results["group"] = outcomes(own, logged), logged.chain.decider
        if logged.chain.rows == own.rows:
            legs = np.arange(len(rows), dtype=np.uint64)
            results["position"], results["timestamp"] = logged.position + legs, logged.timestamp_ns + legs
            # A decision under another plan must come from an earlier attempt.
            is_replay = replayed or driven.replayed or logged.chain.digest != own.digest
            results["flags"] = ResultFlag.REPLAYED if is_replay else 0
        self.results[rows] = _conflicts_unstored(results)
        self.note_log_indexes(driven.log_indexes)

    def take_burned(self, rows: Rows, burned: Chain, reply: Reply) -> None:
        """Store the position and time at which the unused ids of a conflicting chain were recorded as refused."""
        logged = reply.logged
        if logged is not None and logged.chain.digest == burned.digest:
            legs = np.arange(len(rows), dtype=np.uint64)
            self.results["position"][rows], self.results["timestamp"][rows] = (
                logged.position + legs,
                logged.timestamp_ns + legs,
            )
            self.results["group"][rows] = burned.decider
            self.results["flags"][rows] = ResultFlag.REPLAYED if reply.on_record else 0

    def fail(self, rows: Rows, fault: Fault) -> None:
        """Give `rows` a fault, or mark them as stale if the fault is PLACEMENT_STALE."""
        self.results[rows] = no_results(len(rows))
        if fault.reason == Reason.PLACEMENT_STALE:
            self.stale += rows.tolist()
        else:
            self._note(rows, ((index, fault) for index in range(len(rows))))

    def fail_all(self, rows: Rows, failed: CallFailed) -> None:
        """Give `rows` the fault of a failed call."""
        self.fail(rows, failed.fault)

    def _note(self, rows: Rows, faults: Iterable[tuple[int, Fault]]) -> None:
        """Store faults, each paired with an index into `rows`. A row that may be on record gets an unknown outcome."""
        for index, fault in faults:
            row = int(rows[index])
            self.faults[row] = at_item(after_unknown(fault) if row in self.recorded else fault, row)

    def note_log_index(self, group: int, log_index: int) -> None:
        """Record that a group's outcomes are applied at or before `log_index`. The value 0 is ignored."""
        if log_index:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    def note_log_indexes(self, by_group: Mapping[int, int]) -> None:
        """Record the log indexes of several groups."""
        for group, log_index in by_group.items():
            self.note_log_index(group, log_index)


def _conflicts_unstored(results: Results) -> Results:
    """Clear the position, timestamp and flags of id conflicts, because those values describe the other transfer."""
    for index in np.flatnonzero(
        (results["outcome"] >= FIRST_CONFLICT) & (results["outcome"] <= LAST_CONFLICT)
    ).tolist():
        results["position"][index], results["timestamp"][index], results["flags"][index] = NO_POSITION, 0, 0
    return results


class ToldLocally(NamedTuple):
    """The rows for which a group's response to a local post was not final."""

    elsewhere: npt.NDArray[np.bool_]
    """A mask of the rows that another group coordinates, shape (n,)."""
    short: npt.NDArray[np.bool_]
    """A mask of the rows of transfers and chains for which a bucket was underfunded, shape (n,)."""
    missing: Rows
    """The rows for which the group has no bucket yet. They have the fault BUCKET_MISSING."""
