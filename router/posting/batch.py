"""One batch from its admission to its response, and the context in which a stage works on some of its rows."""

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.commit_driver.items import Origin
from engine.commit_driver.transaction import TransactionDriver
from engine.core.apply.batch_io import NO_POSITION
from engine.core.cross_group.driver import leg_outcomes
from engine.core.cross_group.move_legs import has_same_transfers, list_caller_legs
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.rounds.table import Integers
from engine.core.cross_group.states import TransactionState, took_effect
from engine.core.cross_group.step_record import Sides, split_into_words
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, StepReply
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Kind, Words
from engine.core.formats.words import LOW_64_BITS
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, FIRST_CONFLICT, LAST_CONFLICT, Outcome, ResultFlag
from engine.core.replanning import PlanFlag
from engine.core.routing.row_copies import mask_undecided, scatter_results
from engine.messages.batch import Batch
from engine.messages.responses import BatchResponse, Results, empty_results
from engine.messages.texts import Texts
from engine.rpc.faults import Fault, Logged, Reason, after_unknown, with_item_index
from engine.rpc.tcp_transport.frames import Metadata
from router.posting.classify import NO_ROWS, RowIndexes
from router.posting.network import GroupNetwork
from router.posting.transitions import TRANSITIONS, WAITING_STATES, Event, RowState, Stage

_REPLANNED = int(PlanFlag.REPLANNED)
_POSTED, _REPLAYED, _RELEASE = int(Outcome.POSTED), int(ResultFlag.REPLAYED), int(Kind.RELEASE)

ResumeDriver: TypeAlias = Callable[[TransactionDriver, int], None]
"""A function that gives a new driver the states that rounds have learned, given the transaction's first row."""


class RoundProgress(NamedTuple):
    """The progress that some transactions have made in their rounds."""

    resume: ResumeDriver | None = None
    coordinators: Mapping[int, int] = MappingProxyType({})
    """The coordinator that the rounds chose, by a transaction's first row."""
    prepared_rows: RowIndexes = NO_ROWS
    """The plain posts that a run has prepared in their participants."""


NO_PROGRESS: Final = RoundProgress()


class Handover(NamedTuple):
    """Some complete chains whose next stage starts at once. A carrier returns them to the pipeline."""

    stage: Stage
    rows: RowIndexes
    progress: RoundProgress


class Posting:
    """A batch of `n` rows in the router. Each row keeps its index, and ends with an outcome or a fault."""

    on_partial: Callable[[Posting, RowIndexes], None] | None = None
    """Receives the rows of a shared batch that have finished well before the others."""
    reported_count = 0
    """How many rows had finished at the latest partial response from a round."""
    has_events = False
    """Whether a row has ever had to wait for an earlier stage."""
    has_retried_chain = False
    """Whether a claim or a driver has found that the id of a chain was used before."""
    reroute_limit: tuple[float, Fault] | None = None
    """The time until which stale rows wait for a newer placement, and their fault after that time."""
    sent: Batch | None = None
    """The batch with its caller's text keys, until its texts have been compared with stored ones."""
    has_doubtful_texts = False

    def __init__(self, batch: Batch, deadline_s: float, caller: Metadata, rejections: list[Fault]) -> None:
        """Admit all rows except for the items of `rejections`. `deadline_s` is on the event loop's clock."""
        count = len(batch.words)
        self.batch, self.deadline_s, self.caller, self.rejections = batch, deadline_s, caller, rejections
        self.transfers, self.texts, self.admitted_rows = batch.words, batch.texts, np.arange(count)
        if rejections:
            rejected_rows = [fault.item or 0 for fault in rejections]
            self.transfers, self.admitted_rows = batch.words.copy(), np.delete(self.admitted_rows, rejected_rows)
            self.transfers[rejected_rows] = 0  # A rejected row must not be linked to an admitted one.
        self.is_claimed = bool(batch.plan_flags & _REPLANNED)
        """Whether the ids of all open rows are claimed."""
        self.states = np.zeros(count, np.uint8)
        """The `RowState` of each row, shape (n,)."""
        self.states[self.admitted_rows if rejections else ...] = RowState.UNROUTED.value
        self.results = empty_results(count)
        """The outcome of each row, shape (n,), dtype `RESULT_DTYPE`."""
        self.faults: dict[int, Fault] = {}
        """The error that a row has instead of an outcome."""
        self.background_faults: dict[int, Fault] = {}
        """The response for each row whose carrier continues in the background. No stage takes such a row again."""
        self._may_be_logged = np.zeros(count, np.bool_)
        self.newly_logged: set[int] = set()
        """The rows that a group first logged for this request before they were sent again. They are no replays."""
        self.groups_to_check: dict[int, set[int]] = {}
        """The other groups that may have logged the id of each contested row."""
        self.redirected: list[int] = []
        self.prepared: list[int] = []
        """The deferred rows that their group has redirected, and those that a run has prepared."""
        self._decided_amounts: dict[int, int] = {}
        self._amount_arrays: list[tuple[RowIndexes, Words]] = []
        """The amounts that groups have reported with their outcomes, by index: from drivers, and from arrays."""
        self.log_indexes: dict[int, int] = {}
        """Maps each group to an index of its replicated log by which this batch's outcomes have been applied."""

    # ---- States and events ----

    def report(self, event: Event, rows: RowIndexes, progress: RoundProgress = NO_PROGRESS) -> list[Handover]:
        """Give rows the next stage that `TRANSITIONS` has for an event. Nothing else sends a row back.

        Rows for an earlier stage lose their provisional results, and wait for that stage. The others are returned.
        """
        handovers, states = list[Handover](), self.states[rows]
        for state in np.flatnonzero(np.bincount(states)).tolist() if len(rows) else ():
            stage, own_rows = TRANSITIONS[RowState(state), event], rows[states == state]
            if stage not in WAITING_STATES:
                handovers.append(Handover(stage, own_rows, progress))
                continue
            self.states[own_rows], self.has_events = WAITING_STATES[stage], True
            self.clear(own_rows)
            if event is Event.REDIRECTED:
                self.redirected += own_rows.tolist()
            self.prepared += progress.prepared_rows.tolist()
            self.newly_logged.update(progress.prepared_rows.tolist())
        return handovers

    def mask(self, state: RowState) -> npt.NDArray[np.bool_]:
        """Return which rows have a state, and do not continue in the background."""
        has_state: npt.NDArray[np.bool_] = self.states == state.value
        if self.background_faults:
            has_state[list(self.background_faults)] = False
        return has_state

    def mark_logged(self, rows: RowIndexes | range) -> None:
        """Record that a group may have logged these rows. No later fault can then claim that they were not logged."""
        self._may_be_logged[rows] = True

    def may_be_logged(self, row: int) -> bool:
        """Return whether `mark_logged` was ever called for a row."""
        return bool(self._may_be_logged[row])

    def find_in_doubt(self, rows: RowIndexes) -> RowIndexes:
        """Return the positions in `rows` of those without an outcome that may have been logged, or may still be."""
        outcomes = self.results["outcome"] if len(rows) == len(self.results) else self.results["outcome"][rows]
        if np.count_nonzero(outcomes) == len(outcomes):
            return NO_ROWS
        positions = np.flatnonzero(outcomes == 0)
        open_rows = rows[positions]
        is_in_doubt = self._may_be_logged[open_rows] | (self.states[open_rows] <= RowState.TENTATIVE.value)
        for index, row in enumerate(open_rows.tolist()) if self.faults else ():
            if fault := self.faults.get(row):
                is_in_doubt[index] = fault.logged is Logged.UNKNOWN
        return positions[np.flatnonzero(is_in_doubt)]

    def mask_ended(self, rows: RowIndexes) -> npt.NDArray[np.bool_]:
        """Return which of these rows have an outcome or a final fault, or wait for an earlier stage."""
        is_ended = ~mask_undecided(self.results[rows])
        if self.has_events:
            is_ended |= self.states[rows] > RowState.TENTATIVE.value
        failed_rows = [row for row, fault in self.faults.items() if fault.reason != Reason.BUCKET_MISSING]
        return is_ended | np.isin(rows, failed_rows) if failed_rows else is_ended

    def replace_keys(self, rows: RowIndexes, transfers: Words, texts: Texts) -> None:
        """Give decided rows other text keys, with which they are claimed and posted again."""
        self.transfers, self.texts = self.transfers.copy(), texts
        self.transfers[rows] = transfers
        self.is_claimed &= bool(self.batch.plan_flags & _REPLANNED)
        self.has_retried_chain, self.reroute_limit = False, None
        self._decided_amounts, self._amount_arrays = {}, []
        self.newly_logged.difference_update(rows.tolist())
        self.mark_logged(rows)
        self.report(Event.KEYS_REPLACED, rows)

    # ---- Outcomes and faults ----

    def clear(self, rows: RowIndexes) -> None:
        """Discard the provisional results and the faults of rows that will be sent again."""
        self.store_outcomes(rows, empty_results(len(rows)))

    def store_outcomes(self, rows: RowIndexes, results: Results) -> None:
        """Store `results`, dtype `RESULT_DTYPE`, for `rows`, in place of any faults."""
        scatter_results(results, rows, self.results)
        for row in rows.tolist() if self.faults else ():
            self.faults.pop(row, None)

    def store_decision(
        self, first_row: int, own: PlannedTransaction, logged: TransactionState, *, is_replay: bool = False
    ) -> None:
        """Store the outcome of each leg of the transaction `own`, given the decision that may be reported."""
        decided, results = logged.transaction, self.results
        coordinator = decided.plan.coordinator
        if decided is own and took_effect(logged) and not (is_replay or own.plan.resolved):  # The usual case.
            for leg, amount in enumerate(logged.amounts):
                results[first_row + leg] = logged.position + leg, logged.timestamp_ns + leg, _POSTED, 0, coordinator
                if own.rows[leg * RECORD_BYTES + KIND_BYTE] != _RELEASE:
                    self._decided_amounts[first_row + leg] = amount
            return
        if decided is not own and not has_same_transfers(decided, own):
            for row, outcome in enumerate(leg_outcomes(own, logged), first_row):
                results[row] = NO_POSITION, 0, outcome, 0, coordinator
            return
        # A decision under another plan must come from an earlier attempt.
        flags, legs = _REPLAYED if is_replay or decided.digest != own.digest else 0, list_caller_legs(decided)
        for row, (leg, outcome) in enumerate(zip(legs, leg_outcomes(own, logged), strict=True), first_row):
            if FIRST_CONFLICT <= outcome <= LAST_CONFLICT:  # The other details would describe the other transfer.
                results[row] = NO_POSITION, 0, outcome, 0, coordinator
            else:
                results[row] = logged.position + leg, logged.timestamp_ns + leg, outcome, flags, coordinator

    def store_withdrawal(self, rows: range) -> None:
        """Give a chain the result WITHDRAWN, which only the server of a payment reads (`engine.core.replanning`)."""
        self.results[rows.start : rows.stop] = NO_POSITION, 0, Outcome.WITHDRAWN, 0, 0

    def store_moved(self, rows: RowIndexes, moved: Words) -> None:
        """Store the amounts, shape (n, 2), that a group has reported for local transfers."""
        self._amount_arrays.append((rows, moved))

    def store_refused_ids(self, rows: RowIndexes, reply: StepReply) -> None:
        """Store the journal position and time at which a conflicting chain's unused ids were recorded as refused."""
        logged_state = reply.logged
        if logged_state is not None and not reply.flags & OTHER_TRANSACTION:
            legs = np.arange(len(rows), dtype=np.uint64)
            self.results["position"][rows] = logged_state.position + legs
            self.results["timestamp"][rows] = logged_state.timestamp_ns + legs
            self.results["group"][rows] = logged_state.transaction.coordinator
            self.results["flags"][rows] = ResultFlag.REPLAYED if reply.flags & ON_RECORD else 0

    def fail(self, rows: RowIndexes, fault: Fault) -> None:
        """Give rows a fault, or report their stale route if the fault is PLACEMENT_STALE."""
        if fault.reason == Reason.PLACEMENT_STALE:
            self.report(Event.STALE_ROUTE, rows[self.states[rows] != RowState.STALE.value])
        else:
            self.results[rows] = empty_results(len(rows))
            self.store_faults((row, fault) for row in rows.tolist())

    def give_up(self, rows: RowIndexes, fault: Fault) -> None:
        """End rows with a fault, even if they wait for a stage."""
        self.states[rows], self.results[rows] = RowState.FIRM, empty_results(len(rows))
        self.store_faults((row, fault) for row in rows.tolist())

    def store_faults(self, faults: Iterable[tuple[int, Fault]]) -> None:
        """Store a fault for each row. A row that may be logged gets "outcome unknown"."""
        for row, fault in faults:
            if fault.logged is Logged.UNKNOWN:  # The row may be sent again, which drops this fault.
                self._may_be_logged[row] = True
            self.faults[row] = with_item_index(after_unknown(fault) if self._may_be_logged[row] else fault, row)

    def collect_faults(self) -> Mapping[int, Fault]:
        """Return the fault with which each admitted row would be reported now."""
        return self.faults | self.background_faults if self.background_faults else self.faults

    def note_log_index(self, group: int, log_index: int) -> None:
        """Record that a group's outcomes are applied at or before `log_index`. The value 0 is ignored."""
        if log_index:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    def note_log_indexes(self, by_group: Mapping[int, int]) -> None:
        """Record, for several groups, the log index by which this batch's outcomes have been applied."""
        for group, log_index in by_group.items():
            self.note_log_index(group, log_index)

    # ---- Responses ----

    def build_response(self) -> BatchResponse:
        """Return each row's outcome or fault."""
        results, faults = self.results, self.rejections
        if self.newly_logged:
            results["flags"][list(self.newly_logged)] &= ~np.uint16(_REPLAYED)
        if self.background_faults:
            results = results.copy()
            results[list(self.background_faults)] = empty_results(1)
        if self.faults or self.background_faults:
            faults = sorted([*faults, *self.collect_faults().values()], key=lambda fault: fault.item or 0)
        return BatchResponse(results, faults, sorted(self.log_indexes.items()))

    def build_partial_response(self, rows: RowIndexes) -> BatchResponse:
        """Return a response with the outcomes of the finished `rows`. All other results are blank."""
        results = empty_results(len(self.results))
        results[rows] = self.results[rows]
        return BatchResponse(results, [], sorted(self.log_indexes.items()))

    def collect_moved(self, results: Results) -> tuple[Words, npt.NDArray[np.bool_]]:
        """Return the reported amounts, shape (n, 2), and which of them are known and took effect in `results`."""
        amounts, outcomes = np.full((len(results), 2), LOW_64_BITS, np.uint64), results["outcome"]
        for rows, moved in self._amount_arrays:
            amounts[rows] = moved
        if self._decided_amounts:
            amounts[list(self._decided_amounts)] = split_into_words(list(self._decided_amounts.values()))
        return amounts, (amounts[:, 1] != LOW_64_BITS) & (outcomes != 0) & (outcomes <= EFFECTIVE_OUTCOME_MAX)


class RoundClaims(NamedTuple):
    """The claims that rounds must make before they post some rows."""

    groups: Integers
    """The claim group of each row's id, or `NO_CLAIM`. Shape (n,)."""
    context: BatchContext
    """The context for the rows whose ids are claimed."""


class BatchContext(NamedTuple):
    """Some complete chains of a posting under one routing. Every array has an entry for each of the batch's rows."""

    posting: Posting
    rows: RowIndexes
    """The rows that travel together."""
    transfers: Words
    """The batch's `n` transfers, shape (n, 16)."""
    sides: Sides
    """The groups that run each transfer's debit side and credit side, shape (n, 2). Only `rows` have valid entries."""
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the transfers that were routed to a split account's bucket, shape (n,), or None if there are none."""
    network: GroupNetwork
    origin: Origin
    deadline_s: float
    """The request's deadline on the event loop's clock."""
    routed_s: float
    is_plain: bool
    """Whether all `rows` are unlinked posts without any traits (`locate_transfers`)."""
    is_shared: bool
    expects_replays: bool
    """Whether the groups probably know the ids of the cross-group posts, and would therefore skip them in runs."""
    is_tentative: bool = False
    """Whether `rows` are in the state `RowState.TENTATIVE`."""
    claims: RoundClaims | None = None

    def compact(self) -> BatchContext:
        """Return a context whose arrays have only the entries of `rows`. Use it for analysis, never for posting."""
        if len(rows := self.rows) == len(self.transfers):
            return self
        return self._replace(
            transfers=self.transfers.take(rows, axis=0),
            sides=self.sides.take(rows, axis=0),
            routed_by_map=None if self.routed_by_map is None else self.routed_by_map[rows],
        )
