"""Serves a batch of GetTransfers requests with one frame per group, and merges the groups' records.

Every group receives every request that `short_lookups` could not serve. A read finishes in its batch if the
coordinators' records settle all of its ids. Otherwise it takes the groups' results along and continues alone, for
example to wait for a decision.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Final, TypeAlias

from engine.rpc.faults import Fault, fault_to_status, unreachable_fault, with_item_index
from engine.rpc.groups.outages import is_outage
from engine.rpc.read_batches.queue import Read, ReadResult
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from router.admin.merge_responses import (
    merge_transfer_records,
    select_not_found,
    select_settled_result,
    to_group_record,
)
from router.directory import Placement
from router.reading.fan_out import MOVED_REASONS, SLOW_GROUP_WAIT_S, CallerContext, separate_faults
from router.reading.read_batches import BatchRouter

BATCHED_IDS_MAX: Final = 64
"""A read of more ids leaves its batch, because merging its records in one step would delay payments."""

GroupResults: TypeAlias = dict[int, GetTransfersResponse | Fault]
CompleteLookup: TypeAlias = Callable[
    [GetTransfersRequest, CallerContext, GroupResults | None], Awaitable[GetTransfersResponse]
]
"""A function that serves one request, starting from the groups' first results if there are any."""


class TransferBatch:
    """Collects the groups' results for the reads of one batch. Use it only on the event loop."""

    def __init__(self, router: BatchRouter, placement: Placement, complete: CompleteLookup) -> None:
        self._router, self._placement, self._complete, self._groups = router, placement, complete, placement.groups
        self._pending: dict[Read, tuple[GetTransfersRequest, int, dict[int, ReadResult]]] = {}
        """For each unfinished read: its request, its index in each list of `_calls`, and its results by group."""
        self._calls: list[list[Read]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_slow = False

    def start(self, reads: list[Read], queries: list[GetTransfersRequest]) -> None:
        """Send the reads to all groups."""
        for read, query in zip(reads, queries, strict=True):
            if len(query.ids) > BATCHED_IDS_MAX:
                self._continue_alone(read, query, None)
            else:
                self._pending[read] = query, len(self._pending), {}
        if not (requests := [(read, read.request, query) for read, (query, _, _) in self._pending.items()]):
            return
        if len(self._groups) == 1:
            self._router.send("GetTransfers", self._groups[0], requests, self._forward)
            return
        self._timer = asyncio.get_running_loop().call_later(SLOW_GROUP_WAIT_S, self._stop_waiting_for_all)
        for group in self._groups:
            self._calls.append(self._router.send("GetTransfers", group, requests, partial(self._add_result, group)))

    def _forward(self, read: Read, query: GetTransfersRequest, result: ReadResult) -> None:
        if isinstance(result, Fault) and result.reason in MOVED_REASONS:
            self._continue_alone(read, query, None)
        else:
            read.finish(result)

    def _add_result(self, group: int, read: Read, query: GetTransfersRequest, result: ReadResult) -> None:
        results = self._pending[read][2]
        results[group] = result
        if isinstance(result, Fault) and result.reason in MOVED_REASONS:
            self._continue_alone(read, query, None)
        elif len(results) == len(self._groups):
            response = _merge_settled([results[group] for group in self._groups])
            if response is not None and is_from_one_instant(response):
                read.finish(response.SerializeToString())
            else:
                self._continue_alone(read, query, self._parse(results))
        elif not self._is_slow or not self._continue_if_known(read):
            return
        self._remove(read)

    def _stop_waiting_for_all(self) -> None:
        """From now on, let a read continue as soon as the slow groups cannot change its response."""
        self._is_slow = True
        for read in [*self._pending]:
            if not read.is_pending or self._continue_if_known(read):
                self._remove(read)

    def _continue_if_known(self, read: Read) -> bool:
        query, _, results = self._pending[read]
        is_stale, parsed = query.consistency.HasField("stale"), self._parse(results)
        if is_known := all(merge_transfers(parsed, self._placement, is_partial=is_stale, is_stale=is_stale)):
            self._continue_alone(read, query, parsed)
        return is_known

    def _continue_alone(self, read: Read, query: GetTransfersRequest, results: GroupResults | None) -> None:
        complete = self._complete
        self._router.continue_alone(read, lambda caller: complete(query, caller, results))

    def _remove(self, read: Read) -> None:
        """Forget a read that has left the batch, and stop its calls to unresponsive groups."""
        _, index, results = self._pending.pop(read)
        if len(results) < len(self._groups):
            for calls in self._calls:
                calls[index].cancel()
        if not self._pending and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _parse(self, results: Mapping[int, ReadResult]) -> GroupResults:
        """Return the result of every group, with a fault for each group that has not responded yet."""
        all_results = ((group, results.get(group, unreachable_fault(group))) for group in self._groups)
        return {
            group: result if isinstance(result, Fault) else GetTransfersResponse.FromString(result)
            for group, result in all_results
        }


def _merge_settled(results: list[ReadResult]) -> GetTransfersResponse | None:
    """Return the merged response if all groups have responded and every id is settled, and otherwise None."""
    responses = [result for result in results if not isinstance(result, Fault)]
    if len(responses) < len(results):
        return None
    merged = GetTransfersResponse.FromString(b"".join(responses))  # This concatenates the repeated fields.
    transfers = merged.transfers
    records, count = transfers[:], len(transfers) // len(responses)
    for item in range(count):
        if (settled := select_settled_result(records[item::count])) is None:
            return None
        if settled is not records[item]:
            records[item].CopyFrom(settled)
    del transfers[count:]
    return merged


def is_from_one_instant(response: GetTransfersResponse) -> bool:
    """Return whether a merged response is certain to show all of its transfers as they were at one instant.

    The groups are read at different times. A response with records of two groups could therefore show a chain's fee,
    but not yet the capture of the same chain. "Not found" combined with any record could likewise be outdated.
    """
    transfers = response.transfers
    return len(transfers) == 1 or len({item.stored.group if item.HasField("stored") else -1 for item in transfers}) <= 1


def merge_transfers(
    results: Mapping[int, GetTransfersResponse | Fault],
    placement: Placement,
    *,
    is_partial: bool,
    is_stale: bool = False,
    is_final: bool = False,
) -> Iterator[TransferAnswer | None]:
    """Yield the merged result for each id in the groups' GetTransfers responses.

    Yields a single None if no group responded. Unless `is_final` is set, it also yields None for an id whose result a
    pending group could change.
    """
    responses, fault_by_group = separate_faults(results)
    if not responses:
        yield None
    for item, item_responses in enumerate(zip(*(result.transfers for result in responses), strict=True)):
        if not fault_by_group and (settled := select_settled_result(item_responses)) is not None:
            yield settled
            continue
        stored_transfers = [result.stored for result in item_responses if result.HasField("stored")]
        if not is_final and not any(is_stale or to_group_record(result).is_final for result in stored_transfers):
            yield None
            continue
        if stored_transfers:
            best_response, waits_for = merge_transfer_records(stored_transfers, placement, fault_by_group)
        else:  # "Not found" proves nothing while a group is unavailable.
            best_response, waits_for = select_not_found(item_responses), None
            if fault_by_group:
                first_fault = next(iter(fault_by_group.values()))
                best_response = TransferAnswer(fault=fault_to_status(with_item_index(first_fault, item)))
        if waits_for is not None and not is_partial:
            if not is_final:
                yield None
                continue
            message = f"group {waits_for}, which knows the transfer's outcome, does not answer"
            fault = unreachable_fault(waits_for, f"{message}; retry when it is back, or use a stale read")
            if is_outage(fault_by_group[waits_for]):
                fault = fault_by_group[waits_for]._replace(message=fault.message)
            best_response = TransferAnswer(fault=fault_to_status(with_item_index(fault, item)))
        yield best_response
