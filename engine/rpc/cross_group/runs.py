"""Follows an array of plain posts through runs and settlements (`engine.core.cross_group.runs`)."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.runs.request import NO_ROWS, NO_RUNS, SETTLEMENT_WORDS, RunRequest
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.runs.routing import (
    Indexes,
    Phase,
    assign_first_phases,
    pack_runs,
    pack_settlements,
    record_results,
    sort_into_requests,
)
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import RECORD_WORDS, Words

Numbers = npt.NDArray[np.uint64]
_PHASES: Final = tuple(Phase)


class PhaseRequest(NamedTuple):
    """The indexes of the transfers that need the same phase at the same group, in the order in which they are sent."""

    phase: Phase
    group: int
    rows: Indexes


class PlainPosts:
    """Holds the phase of each of `n` unlinked cross-group transfers, and builds their runs and settlements."""

    def __init__(self, transfers: Words, sides: Sides, deadline_ns: int) -> None:
        """Start every plain post in the RESERVE phase. `deadline_ns` is the abort deadline of their transactions."""
        count = len(transfers)
        self._transfers, self._sides, self._deadline_ns = transfers, sides, deadline_ns
        self.phases = np.empty(count, np.uint8)
        """The `Phase` of each transfer. Set it to ORDINARY to send no more runs for a transfer."""
        self._group_count = assign_first_phases(transfers, sides, self.phases)
        self._prepared_positions = np.empty(count, np.uint64)
        self.prepared_ns, self.decided_positions, self.decided_ns = np.zeros((3, count), np.uint64)
        """The time of each transfer's RESERVE row, and the position and time of its DECIDE row, or 0 until known."""

    def divide(self, rows: Indexes) -> Iterator[PhaseRequest]:
        """Divide transfers into one request per phase and group. Those in the ORDINARY phase stay together in order."""
        group_count, sorted_rows = self._group_count, np.empty(len(rows), np.int64)
        ends, scratch = np.zeros(len(_PHASES) * group_count, np.int64), np.zeros(group_count + len(rows), np.int64)
        sort_into_requests(rows, self.phases, self._sides, scratch, sorted_rows, ends)
        start = 0
        for request, end in enumerate(ends.tolist()):
            if end > start:
                yield PhaseRequest(_PHASES[request // group_count], request % group_count, sorted_rows[start:end])
                start = end

    def build_request(self, phase: Phase, rows: Indexes) -> RunRequest:
        """Return the runs or settlements for the transfers of a `PhaseRequest`."""
        if phase is Phase.SETTLE:
            settlements = np.empty((len(rows), SETTLEMENT_WORDS), np.uint64)
            count = pack_settlements(
                self._sides, rows, self._prepared_positions, self.prepared_ns, self.decided_ns, settlements
            )
            return RunRequest(NO_ROWS, NO_RUNS, settlements[:count].copy())
        packed_rows = np.empty((len(rows), RECORD_WORDS), np.uint64)
        runs = np.empty((self._group_count, RUN_WORDS), np.uint64)
        step = int(Step.RESERVE if phase is Phase.RESERVE else Step.DECIDE)
        count = pack_runs(
            self._transfers, self._sides, rows, step, self._deadline_ns, self.prepared_ns, packed_rows, runs
        )
        return RunRequest(packed_rows, runs[:count])

    def record(self, phase: Phase, rows: Indexes, results: RunResults) -> None:
        """Record a group's results for RESERVE or DECIDE runs. A skipped transfer enters the ORDINARY phase."""
        positions, times = (
            (self._prepared_positions, self.prepared_ns)
            if phase is Phase.RESERVE
            else (self.decided_positions, self.decided_ns)
        )
        record_results(
            rows, results.skipped, results.first_position, results.first_timestamp_ns, self.phases, positions, times
        )
