"""What a batch's rows got: outcomes, faults, or a placement that was too old."""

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
    """The answers of one batch, filled in by whoever posts a part of it."""

    def __init__(self, count: int) -> None:
        """Nothing is answered yet."""
        self.results = no_results(count)
        """Dtype `RESULT`, shape (n,)."""
        self.faults: dict[int, Fault] = {}
        """By row: where there is a fault instead of an outcome."""
        self.stale: list[int] = []
        """Rows that were placed by an old placement, and are to be posted again under a new one."""
        self.begun: set[int] = set()
        """Those of them that a group has on record since this very request: no replay, whatever it says then."""
        self.recorded: set[int] = set()
        """Rows that some group has on record: no fault that comes later can deny that."""
        self.log_indexes: dict[int, int] = {}
        """By group, the log index at which these outcomes are applied."""

    def copy(self) -> "BatchAnswers":
        """Return what is known now, for changes of its own."""
        copied = BatchAnswers(0)
        copied.results, copied.faults, copied.stale = self.results.copy(), dict(self.faults), list(self.stale)
        copied.begun, copied.recorded = set(self.begun), set(self.recorded)
        copied.log_indexes = dict(self.log_indexes)
        return copied

    def so_far(self, rows: Rows) -> Answered:
        """Return the outcomes of some rows that are done with, where they have one, and nothing of the others."""
        open_rows = [*self.faults, *self.stale]
        closed = np.setdiff1d(rows, open_rows) if open_rows else rows
        results = no_results(len(self.results))
        results[closed] = self.results[closed]
        return Answered(results, [], sorted(self.log_indexes.items()))

    def is_in_doubt(self, row: int) -> bool:
        """Whether a row without an outcome may be logged, or may come to be."""
        if self.results["outcome"][row]:
            return False
        fault = self.faults.get(row)
        return fault.logged is Logged.UNKNOWN if fault else row not in self.stale or row in self.recorded

    def take_over(self, rows: Rows, again: "BatchAnswers") -> None:
        """Take over what a later run did for some of these rows."""
        begun, self.stale = [row for row in rows.tolist() if row in self.begun], []
        self.take_apart(rows, again)
        self.results["flags"][begun] &= ~np.uint16(ResultFlag.REPLAYED)

    def take_apart(self, rows: Rows, other: "BatchAnswers") -> Rows:
        """Take over what a run of its own did for some rows; return those with which it is not done, by their places
        among them."""
        self.results[rows] = other.results
        for row in rows.tolist():
            self.faults.pop(row, None)
        self.begun |= {int(rows[at]) for at in other.begun}
        self.recorded |= {int(rows[at]) for at in other.recorded}
        self._note(rows, other.faults.items())
        self.stale += rows[other.stale].tolist()
        self.note_log_indexes(other.log_indexes)
        done = other.results["outcome"] != 0
        done[[*other.faults, *other.stale]] = True
        undone: Rows = np.flatnonzero(~done)
        return undone

    def give_up(self, rows: Rows, fault: Fault) -> None:
        """Let some stale rows have a fault after all."""
        self._note(rows, ((at, fault) for at in range(len(rows))))
        self.stale = []

    def take_decided(self, group: int, rows: Rows, found: LocalAnswers) -> bool:
        """Take a group's answers over if it has decided every row, as nearly always; return whether it has."""
        if found.faults or self.faults or (found.results["flags"] & _UNDECIDED).any():
            return False
        self.results[rows] = found.results
        self.note_log_index(group, found.log_index)
        return True

    def take_local(self, group: int, rows: Rows, found: LocalAnswers) -> "ToldLocally":
        """Take a group's answers over."""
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
        """Take the answers of a run of batched chains over."""
        results = np.empty(len(rows), RESULT)
        results["position"], results["timestamp"] = run.positions, run.timestamps
        results["outcome"], results["flags"], results["group"] = run.outcomes(), run.flags(), decider
        self.results[rows] = _conflicts_unstored(results)
        for at, fault in run.faults.items():
            self.fail(rows[at : at + 1], fault)
        self.stale += rows[run.stale].tolist()
        self.begun |= {int(rows[at]) for at in run.stale if run.is_begun(at)}
        self.recorded |= {int(rows[at]) for at in (*run.stale, *run.individual) if run.is_on_record(at)}
        self.note_log_indexes(run.log_indexes)

    def take_lone(self, row: int, run: LoneRun, decider: int) -> None:
        """Take over that a transfer by itself took effect."""
        self.results[row] = (run.position, run.timestamp, Outcome.POSTED, 0, decider)
        self.note_log_indexes(run.log_indexes)

    def take_individual(self, rows: Rows, driven: IndividualChain, logged: ChainState, *, replayed: bool) -> None:
        """Take the answer of one chain over; `replayed`: whatever its own steps say."""
        own = driven.own
        results = no_results(len(rows))
        results["outcome"], results["group"] = outcomes(own, logged), logged.chain.decider
        if logged.chain.rows == own.rows:
            legs = np.arange(len(rows), dtype=np.uint64)
            results["position"], results["timestamp"] = logged.position + legs, logged.timestamp_ns + legs
            known = replayed or driven.replayed or logged.chain.digest != own.digest  # posted under another plan
            results["flags"] = ResultFlag.REPLAYED if known else 0
        self.results[rows] = _conflicts_unstored(results)
        self.note_log_indexes(driven.log_indexes)

    def take_burned(self, rows: Rows, burned: Chain, reply: Reply) -> None:
        """Say where and when the new legs of a chain that met a known id were refused."""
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
        """Let rows have a fault, or be stale if that is what it says."""
        self.results[rows] = no_results(len(rows))
        if fault.reason == Reason.PLACEMENT_STALE:
            self.stale += rows.tolist()
        else:
            self._note(rows, ((at, fault) for at in range(len(rows))))

    def fail_all(self, rows: Rows, failed: CallFailed) -> None:
        """Let rows have the fault of a call."""
        self.fail(rows, failed.fault)

    def _note(self, rows: Rows, faults: Iterable[tuple[int, Fault]]) -> None:
        """Note faults, each with its place among some rows."""
        for at, fault in faults:
            row = int(rows[at])
            self.faults[row] = at_item(after_unknown(fault) if row in self.recorded else fault, row)

    def note_log_index(self, group: int, log_index: int) -> None:
        """Note that a group's outcomes are applied at this log index, or earlier; 0: none was told."""
        if log_index:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    def note_log_indexes(self, by_group: Mapping[int, int]) -> None:
        """The same of several groups."""
        for group, log_index in by_group.items():
            self.note_log_index(group, log_index)


def _conflicts_unstored(results: Results) -> Results:
    """Let conflicts name nothing that is stored: what the groups noted of them is no answer to their body."""
    for at in np.flatnonzero((results["outcome"] >= FIRST_CONFLICT) & (results["outcome"] <= LAST_CONFLICT)).tolist():
        results["position"][at], results["timestamp"][at], results["flags"][at] = NO_POSITION, 0, 0
    return results


class ToldLocally(NamedTuple):
    """What a group said beside outcomes."""

    elsewhere: npt.NDArray[np.bool_]
    """Shape (n,): rows that another group decides."""
    short: npt.NDArray[np.bool_]
    """Shape (n,): rows of units that a bucket was short for."""
    missing: Rows
    """Rows for which it lacks a bucket; they have that fault."""
