"""Posts the plain posts of one or more calls as arrays, with one lane item per group and phase.

Cross-group posts travel as runs and settlements (`engine.core.cross_group.runs`), so no Python object is created per
transfer. An array handles only success. It hands each transfer that a group skipped, or did not decide at once, back to
its call.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.runs.routing import Phase
from engine.core.formats.records import RECORD_WORDS
from engine.core.outcomes import Outcome
from engine.core.routing.batch_routing import partition_unlinked
from engine.core.routing.row_copies import gather_transfers, mask_undecided, scatter_results
from engine.rpc.cross_group.items import AwaitedItem, RunsItem, TransferOptions, TransfersItem, TransfersReply
from engine.rpc.cross_group.origin import Origin
from engine.rpc.cross_group.runs import Numbers, PhaseRequest, PlainPosts
from engine.rpc.cross_group.sender import PART_SIZE_MAX, may_be_item_specific
from engine.rpc.cross_group.transaction import mark_in_progress
from engine.rpc.faults import Fault
from engine.rpc.messages.responses import empty_results
from router.posting.array_rounds import ArrayRounds, can_take_part
from router.posting.batch_results import BatchResults
from router.posting.classify import RowIndexes, split_by_key
from router.posting.local_driver import is_worth_resending
from router.posting.network import BatchContext


class ArrayCall(NamedTuple):
    """The plain posts that one call contributes to an array."""

    context: BatchContext
    results: BatchResults
    rows: RowIndexes
    hand_back: Callable[[RowIndexes, Numbers], None]
    """Takes over transfers without an outcome, with the times at which their participants prepared them, or 0."""
    ended: "asyncio.Future[None]"


class ArrayPoster:
    """Posts the transfers of calls that have the same caller, routing and groups."""

    def __init__(self, calls: Sequence[ArrayCall]) -> None:
        self._calls, self._context = calls, (context := calls[0].context)
        self._lanes, self._ends = context.network.lanes, list(accumulate(len(call.rows) for call in calls))
        is_one_batch = len(calls) == 1 and len(calls[0].rows) == len(context.transfers)
        self._transfers = np.ascontiguousarray(context.transfers) if is_one_batch else _join_rows(calls, "transfers")
        self._sides = _join_rows(calls, "sides")
        self._origin = origin = context.origin
        if len(calls) > 1:
            deadline_s = min(call.context.deadline_s for call in calls)
            self._origin = Origin(origin.sent_as, deadline_s, max(call.context.origin.abort_ns for call in calls))
            self._origin.is_bulk = origin.is_bulk
        self._posts = PlainPosts(self._transfers, self._sides, self._origin.abort_ns)
        self._results, self._log_indexes = empty_results(len(self._sides)), dict[int, int]()
        self._may_be_logged, self._is_unreported = np.zeros((2, len(self._sides)), np.bool_)
        self._was_tried = np.zeros(len(self._sides), np.bool_)
        """A mask of the local transfers that were sent tentatively."""
        self._fault_numbers, self._faults = np.zeros(len(self._sides), np.int32), list[Fault]()
        """For each transfer, 0 or one more than the index of its fault."""
        self._posted_rows = list[RowIndexes]()
        """The cross-group transfers that are decided, but have no entries in the results yet."""
        self._rounds = ArrayRounds[tuple[AwaitedItem[Any], PhaseRequest]](self._lanes)
        """The items in the lanes. Local transfers have the phase ORDINARY."""

    async def post(self) -> None:
        """Give each transfer an outcome or a fault, or hand it back."""
        local_rows, ready_rows, groups = partition_unlinked(self._sides)
        for group in groups:
            if not can_take_part(self._lanes, group):
                self._posts.phases[(self._sides == group).any(axis=1)] = Phase.ORDINARY
        self._advance(ready_rows)
        for group, rows in local_rows.items():
            self._send_local(group, rows)
        await self._rounds.run(self._end_round, self._report)
        self._report()

    def _end_round(self, ended: list[tuple[AwaitedItem[Any], PhaseRequest]]) -> None:
        self._advance(np.concatenate([self._receive(*entry) for entry in ended]))
        # Bulk rounds often end in parts, and a stall reports too.
        if self._rounds.slow_groups and not self._origin.is_bulk:
            self._report()

    def _send_local(self, group: int, rows: RowIndexes) -> None:
        context, calls = self._context, self._calls
        if group not in self._lanes or not self._origin.can_combine:
            self._is_unreported[rows] = True
            self._report()  # These transfers must leave with the first round too.
            return
        self._was_tried[rows] = context.is_tentative
        is_bulk = self._origin.is_bulk or max(len(call.rows) for call in calls) > context.network.live_rows_max
        options = TransferOptions(context.is_tentative, is_bulk, False)
        transfers = self._transfers
        if len(rows) < len(transfers):
            gather_transfers(self._transfers, rows, transfers := np.empty((len(rows), RECORD_WORDS), np.uint64))
        self._put(TransfersItem(self._origin, transfers, options), PhaseRequest(Phase.ORDINARY, group, rows))

    def _advance(self, ready_rows: RowIndexes) -> None:
        """Queue the next phase of cross-group transfers."""
        posts = self._posts
        for request in _limit_sizes(posts.divide(ready_rows)):
            phase, group, rows = request
            if phase is Phase.ORDINARY:
                self._is_unreported[rows] = True
                continue
            item = RunsItem(self._origin, posts.build_request(phase, rows), is_open=phase is not Phase.RESERVE)
            if phase is Phase.SETTLE:
                self._lanes.background.schedule(group, item, len(rows))
                self._posted_rows.append(rows)
            else:
                self._put(item, request)

    def _put(self, item: AwaitedItem[Any], request: PhaseRequest) -> None:
        self._rounds.put(request.group, item, (item, request))

    def _receive(self, item: AwaitedItem[Any], request: PhaseRequest) -> RowIndexes:
        """Store the response to an item, and return the transfers that need their next phase."""
        (phase, group, rows), response = request, item.ended.result()
        self._log_indexes[group] = max(item.log_index, self._log_indexes.get(group, 0))
        if item.may_be_logged:
            self._may_be_logged[rows] = True
        if isinstance(response, RunResults):
            self._posts.record(phase, rows, response)
            return rows
        self._is_unreported[rows] = True
        if isinstance(response, TransfersReply):
            scatter_results(response.results, rows, self._results)
            if response.is_in_doubt.any():
                self._may_be_logged[rows[response.is_in_doubt]] = True
        elif response is not None and not (is_worth_resending if phase is Phase.ORDINARY else may_be_item_specific)(
            response
        ):
            self._faults.append(mark_in_progress(response) if phase is Phase.DECIDE else response)
            self._fault_numbers[rows] = len(self._faults)
        return rows[:0]

    def _store_posted(self, rows: RowIndexes) -> None:
        results, coordinators = empty_results(len(rows)), self._sides[:, 1].take(rows)
        results["position"], results["timestamp"] = self._posts.decided_positions[rows], self._posts.decided_ns[rows]
        results["outcome"], results["group"] = Outcome.POSTED.value, coordinators
        scatter_results(results, rows, self._results)
        self._is_unreported[rows] = True

    def _report(self) -> None:
        """Pass the transfers that have left the array to their calls."""
        if self._posted_rows:
            self._store_posted(np.concatenate(self._posted_rows))
            self._posted_rows.clear()
        indexes = self._is_unreported.nonzero()[0]
        results = self._results if len(indexes) == len(self._results) else self._results.take(indexes)
        is_undecided, edges = mask_undecided(results), [0, *indexes.searchsorted(self._ends).tolist()]
        self._is_unreported[:], has_undecided = False, is_undecided.any()
        for call, offset, start, end in zip(self._calls, [0, *self._ends], edges, edges[1:], strict=False):
            if start == end or call.ended.done():
                continue
            rows = call.rows if end - start == len(call.rows) else call.rows[indexes[start:end] - offset]
            call.results.store_outcomes(rows, results[start:end])
            call.results.note_log_indexes(self._log_indexes)
            if has_undecided:
                self._hand_back(call, indexes[start:end][is_undecided[start:end]], offset)

    def _hand_back(self, call: ArrayCall, indexes: RowIndexes, offset: int) -> None:
        for share in split_by_key(indexes, self._fault_numbers[indexes]):
            rows, prepared_ns = call.rows[share - offset], self._posts.prepared_ns[share]
            call.results.defer_validated(rows[self._was_tried[share] & (self._fault_numbers[share] == 0)])
            is_deferred = call.results.is_deferred[rows]
            call.results.store_outcomes(rows, empty_results(len(rows)))
            call.results.recorded.update(rows[self._may_be_logged[share] | (prepared_ns != 0)].tolist())
            if fault_number := self._fault_numbers[share[0]]:
                call.results.fail(rows, self._faults[fault_number - 1])
            elif not is_deferred.all():
                call.hand_back(rows[~is_deferred], prepared_ns[~is_deferred])


def _join_rows(calls: Sequence[ArrayCall], field: str) -> npt.NDArray[Any]:
    """Return an aligned copy of the calls' rows of one array of their contexts."""
    arrays = [(getattr(call.context, field), call.rows) for call in calls]
    return np.concatenate([array if len(rows) == len(array) else array.take(rows, axis=0) for array, rows in arrays])


def _limit_sizes(requests: Iterator[PhaseRequest]) -> Iterator[PhaseRequest]:
    for request in requests:
        count = -(-len(request.rows) // PART_SIZE_MAX)
        yield from (
            [request] if count == 1 else (request._replace(rows=rows) for rows in np.array_split(request.rows, count))
        )
