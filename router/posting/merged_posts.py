"""Posts the local transfers of several calls to one group in a single request.

A request and its log record cost as much as a few hundred transfers, so small calls are far cheaper if they share them.
But a group normally delays its response while a transfer is in doubt, and that would let one call delay the others.

1. The router sends the calls' transfers one call after another, and marks the request with `MERGED_CALLS`.
2. The group logs the request once and responds at once. A transfer that is in doubt has no outcome in that response,
   and neither has a later transfer that depends on it. The group stores nothing for either.
3. Each call stores the outcomes that it received. It then sends its other transfers again, in their original order and
   in a request of its own, on which the group waits as usual.

A call's transfers keep their order, because the group never lets a transfer overtake an earlier one on which it depends
(`engine.core.kernel.in_doubt`). Step 3 also follows any fault that may concern only some of the calls. A leader of an
earlier release ignores the mark and waits, which is slower but gives the same outcomes.

Example: Alice's payment in call A is in doubt. Call B has another payment from Alice, and a payment from Carol. Carol's
payment is posted by the merged request. A and B then each send their payment from Alice again.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from engine.core.formats.records import RECORD_WORDS, Words
from engine.rpc.faults import CallFailed, Logged
from engine.rpc.responses import empty_results
from engine.rpc.steps import StepRequestOptions
from router.posting.classify import RowIndexes
from router.posting.local_driver import LocalDriver
from router.posting.network import LocalPostResponse

SendMerged = Callable[[int, Words, StepRequestOptions, int, float, bool], Awaitable[LocalPostResponse]]
"""A function that sends a merged request, without retrying the transfers that get no outcome.

Its arguments are the group, the transfers of shape (n, 16), the caller and placement epoch, the epoch of the map of
split accounts (or 0), the deadline, and whether the request is tentative. It raises `CallFailed`.
"""


class MergedPostSender(NamedTuple):
    """A router's means to send merged requests."""

    send: SendMerged
    call_rows_max: int
    """The largest number of transfers that a small call may contribute to a request of `send`.

    A group treats that request as live traffic, so only transfers that would count as live on their own are merged.
    """
    send_bulk: SendMerged | None = None
    """Sends the transfers of merged bulk calls, which get no priority. If it is None, bulk calls are not merged."""


class LocalPart(NamedTuple):
    """The local transfers of one call."""

    send: SendMerged
    driver: LocalDriver
    rows_by_group: Mapping[int, RowIndexes]
    resend: Callable[[int, RowIndexes], object]
    """Starts posting some of these transfers to a group in a request of their own."""


async def post_merged(
    group: int, parts: Sequence[LocalPart], sent_as: StepRequestOptions, deadline_s: float
) -> list[RowIndexes | None]:
    """Post several calls' transfers to `group` in one request, and store each call's outcomes in its driver.

    Returns, for each part, the batch indexes of the transfers that its call must send again, or None if there are none.
    """
    calls = [(part.driver, part.rows_by_group[group]) for part in parts]
    transfers, start = np.empty((sum(len(rows) for _, rows in calls), RECORD_WORDS), np.uint64), 0
    for driver, rows in calls:
        driver.copy_transfers(rows, transfers[start : (start := start + len(rows))])
    split_epoch = max(driver.split_epoch(rows) for driver, rows in calls)
    try:
        response = await parts[0].send(group, transfers, sent_as, split_epoch, deadline_s, parts[0].driver.is_tentative)
    except CallFailed as error:
        if error.fault.logged is Logged.NO:
            return [rows for _, rows in calls]
        for driver, rows in calls:
            driver.results.fail(rows, error.fault)
        return [None] * len(parts)
    start = 0
    for driver, rows in calls:
        driver.results.store_outcomes(rows, response.results[start : (start := start + len(rows))])
        driver.results.note_log_index(group, response.log_index)
    if np.count_nonzero(response.results["outcome"]) == len(transfers):
        return [None] * len(parts)
    return _list_rows_to_resend(calls, response)


def _list_rows_to_resend(
    calls: Sequence[tuple[LocalDriver, RowIndexes]], response: LocalPostResponse
) -> list[RowIndexes | None]:
    """Return each call's transfers without an outcome, and record those that the group may have logged."""
    may_be_logged = np.full(len(response.results), response.follows_lost_attempt)
    for fault in response.faults:
        may_be_logged[fault.item or 0] |= fault.logged is not Logged.NO
    rows_to_resend, start = list[RowIndexes | None](), 0
    for driver, rows in calls:
        span = slice(start, start := start + len(rows))
        if not (is_open := response.results["outcome"][span] == 0).any():
            rows_to_resend.append(None)
            continue
        driver.results.store_outcomes(rows[is_open], empty_results(int(is_open.sum())))
        driver.results.recorded.update(rows[is_open & may_be_logged[span]].tolist())
        rows_to_resend.append(rows[is_open])
    return rows_to_resend
