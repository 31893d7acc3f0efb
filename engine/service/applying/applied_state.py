"""The state machine interface that the applier drives, and the committed log records that it receives."""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.annotations import AnnotationResults
from engine.core.cross_group.id_claims import ClaimResults
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.step_responses import StepResponses

Results: TypeAlias = (
    "npt.NDArray[np.void] | StepResponses | RunResults | CombinedResults | ClaimResults | AnnotationResults"
)
"""The results of applying a log record: one `RESULT_DTYPE` per transfer or account command, one response per
two-phase commit step, or the results of runs or of id claims.
"""


class RecordResults(NamedTuple):
    """The results of one applied log record, with its log index and term."""

    log_index: int
    term: int
    results: Results


class CommittedRecord(NamedTuple):
    """A committed log record with its index and term."""

    log_index: int
    term: int
    record: bytes | memoryview


RecordFields = tuple[int, int, bytes | memoryview]
"""The fields of a `CommittedRecord` as a plain tuple, which is faster to build."""
IndexedHashes = Sequence[tuple[int, bytes]]
"""The log index and state hash after each of some applied records."""
RecordCounter = Callable[[int, Results, float], None]
"""Receives an applied record's size, its results and its duration in seconds."""


class AppliedStateMachine(Protocol):
    """The state machine interface that the apply thread drives: the group's ledger state and its store."""

    @property
    def applied_index(self) -> int:
        """The log index of the last record applied."""

    @property
    def state_hash(self) -> bytes:
        """The running hash of the state at `applied_index`, with which replicas detect divergence."""

    def apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply one log record in memory.

        Return one `RESULT` per transfer or account command, or one response per two-phase commit step.
        """

    def apply_without_responses(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Apply a record whose results no caller waits for. The returned results serve only for metrics."""

    def prepare(self, record: bytes | memoryview) -> None:
        """Preload the data that a proposed record needs, without changing any state."""

    def begin_apply(self, log_index: int, term: int, record: bytes | memoryview) -> Results:
        """Run the first half of `apply`, which computes a log record's results. `finish_apply` must be called next."""

    def finish_apply(self) -> None:
        """Run the second half of `apply`, which packs the record's rows for the journal."""

    def begin_apply_small(self, log_index: int, term: int, record: bytes | memoryview) -> "Results | None":
        """Do the work of `begin_apply` for a small record that needs no stored row, or else return None."""

    def report_rows(self) -> None:
        """Bring the observers of journal rows up to date, because a job may read their state."""

    def save(self) -> None:
        """Save everything applied since the last call, in one synced transaction."""

    def begin_save(self, on_done: Callable[[], None]) -> bool:
        """Start a save or idle-time maintenance in another thread. Return False if there is nothing to do.

        `on_done` is called when the work completes, and `end_save` must be called after that.
        """

    def end_save(self) -> None:
        """Record that the save started by `begin_save` has completed."""


def apply_burst(
    machine: AppliedStateMachine, records: Sequence[RecordFields], count: RecordCounter
) -> tuple[IndexedHashes, int]:
    """Apply records for which no caller waits, and return their state hashes and their total size."""
    hashes, total_bytes, started_s = list[tuple[int, bytes]](), 0, time.perf_counter()
    for log_index, term, record in records:
        results = machine.apply_without_responses(log_index, term, record)
        hashes.append((machine.applied_index, machine.state_hash))
        ended_s = time.perf_counter()
        count(len(record), results, ended_s - started_s)
        started_s, total_bytes = ended_s, total_bytes + len(record)
    return hashes, total_bytes
