"""Finds the refusals that two buckets of a split account list, so that a search returns each of them once.

A router that has not learned of a split prepares a payment in the account's home group. Another attempt may run in the
bucket of the payee's group, which coordinates both attempts. If the payment is refused, each group has then indexed it
under the account, at its own time and perhaps on another page. The coordinator's entry is the one that counts.

A record does not say in which bucket it ran, so the router searches the coordinator at the time of each refusal.
`tests/checker/lifecycle/test_rerouted_refusals.py` covers both orders of the attempts.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Mapping
from copy import deepcopy

from engine.rpc.faults import CallFailed, Reason
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.fan_out import UNAVAILABLE_CODES, CallGroup, gather_or_cancel


async def find_rerouted_refusals(
    records: Mapping[int, StoredTransfer], query: ListTransfersRequest, call_group: CallGroup, *, is_partial: bool
) -> set[int]:
    """Return the keys of the coordinators' `records` that their own groups list for `query`. Raises `CallFailed`.

    If `is_partial` is set, an unavailable group counts as listing nothing.
    """
    times_by_group, listed = defaultdict[int, set[int]](set), set[tuple[int, bytes]]()
    for record in records.values():
        times_by_group[record.group].add(record.timestamp)

    async def search(group: int, times_ns: list[int]) -> None:
        request = deepcopy(query)
        request.from_time, request.to_time, request.page_size, request.page_token = times_ns[0], times_ns[-1] + 1, 0, ""
        request.only_refusals, request.newest_first = True, False
        while True:
            try:
                page = await call_group("ListTransfers", group, request, ListTransfersResponse)
            except CallFailed as error:
                has_no_bucket = error.fault.reason == Reason.PLACED_ELSEWHERE
                if has_no_bucket or (is_partial and error.fault.code in UNAVAILABLE_CODES):
                    return
                raise
            listed.update((group, stored.transfer.id) for stored in page.transfers if stored.coordinator == group)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
            # A retry can be days later than its refusal, so the pages between two wanted times are skipped.
            if page.transfers and (last_ns := page.transfers[-1].timestamp) < times_ns[-1]:
                index = bisect(times_ns, last_ns)
                if times_ns[index - 1] != last_ns:
                    request.from_time, request.page_token = times_ns[index], ""

    await gather_or_cancel(*(search(group, sorted(times_ns)) for group, times_ns in times_by_group.items()))
    return {key for key, record in records.items() if (record.group, record.transfer.id) in listed}
