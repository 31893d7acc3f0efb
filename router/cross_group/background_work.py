"""Tracks posting work that continues after the response to its batch was sent.

There are two such cases. A shared batch (`PostTransfersRequest.shared`) combines several callers, and an unavailable
group must not delay the callers that do not need it. Funding a bucket of a split account takes several round trips, and
would never finish for a caller with short deadlines if each retry started from scratch. In both cases a retry attaches
to the running work and receives its outcome.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence, Set
from typing import Any, Final, NamedTuple

import numpy as np

from engine.core.outcomes import ResultFlag
from engine.core.records import Words
from engine.rpc.batch import GRACE_S, PATIENCE_S
from engine.rpc.faults import Fault, fate_unknown, stale_placement
from router.cross_group.batch_results import BatchAnswers
from router.cross_group.classify import Rows, whole_chains

ROWS_MAX: Final = 1 << 16
"""The maximum number of rows in background work. Above this limit, a batch waits for all of its parts."""
GRACE_TIMES: Final = 3
"""A part counts as delayed after this multiple of the first part's duration, but not before `GRACE_S`."""
SILENT_RETRY_MS: Final = 250
"""The retry delay for rows that wait for an unresponsive group. It is long because thousands of callers may retry."""
HELD_UP: Final = fate_unknown(
    "this transfer is taking longer than the rest of its batch; retry with the same ids"
)._replace(retry_after_ms=0)
"""The fault for a row that is merely slow. An immediate retry continues to wait for the same work."""
GOES_ON_S: Final = 30.0
"""How long the funding of a bucket continues after the caller's deadline. A retry after that time starts it again."""
KEPT_S: Final = 5.0
"""How long the result of finished background work is kept for a retry."""


class Work(NamedTuple):
    """A coroutine, not yet started, that posts some rows of a batch."""

    rows: Rows
    groups: Set[int]
    """The groups that the rows touch."""
    run: Coroutine[Any, Any, None]


class Part(NamedTuple):
    """A running task that posts some rows of a batch and ends by its callers' deadline."""

    rows: Rows
    groups: Set[int]
    task: "asyncio.Task[None]"
    why: Callable[[], Fault] | None = None
    """Returns the fault to report while the task is running, if a specific reason is known."""


class Left(NamedTuple):
    """A row whose posting continues in the background."""

    record: bytes
    row: int
    """The row's index in `results`."""
    answers: BatchAnswers
    part: Part
    is_told: bool = False
    """Whether a different request has since posted the same id, so that the outcome must be marked as a replay."""


class Unfinished:
    """The rows that one router is still posting, or has recently finished, without having reported their outcomes."""

    def __init__(self, is_silent: Callable[[int], bool]) -> None:
        """Create an empty tracker. `is_unresponsive` tells whether a group has failed to respond for some time."""
        self._is_silent = is_silent
        self._left: dict[bytes, Left] = {}
        self._going = 0
        """The number of rows in running tasks.

        It can exceed the tracked rows if a running transfer is sent again as new.
        """

    @property
    def rows(self) -> int:
        """The number of rows that count toward `BACKGROUND_ROWS_MAX`."""
        return max(len(self._left), self._going)

    async def settle(
        self,
        words: Words,
        answers: BatchAnswers,
        parts: Sequence[Part],
        earlier: "dict[int, Left]",
        tell: Callable[[Rows], None] | None = None,
        *,
        until_s: float | None = None,
    ) -> BatchAnswers:
        """Wait for the parts of a batch, shape (n, 16), move slow parts to the background, and return the results so
        far.

        `earlier` holds the rows that earlier requests started (see `find_running`). `on_partial` is called with any
        rows that finish well before the others. `until_s` is set for a single caller's batch, and makes this method
        wait for all parts until that time on the event loop's clock.
        """

        def report_finished(done: "Set[asyncio.Task[None]]") -> None:
            rows = [part.rows for part in parts if part.task in done]
            if tell is not None and rows:
                tell(np.concatenate(rows))

        tasks = {
            part.task: part.groups for part in (*parts, *(background_row.part for background_row in earlier.values()))
        }
        try:
            waits_for_all = until_s is not None or self.rows >= ROWS_MAX
            waiting = await (_all(tasks.keys(), until_s) if waits_for_all else self._held_up(tasks, report_finished))
        except asyncio.CancelledError:
            for part in parts:
                part.task.cancel()
            raise
        for part in parts:
            if part.task not in waiting:
                part.task.result()
        slow_parts = [part for part in parts if part.task in waiting]
        result = answers.copy() if slow_parts else answers
        for part in slow_parts:
            self.leave(words, answers, part)
            result.fail(part.rows, self._not_yet(part))
        rows_by_running_part = defaultdict[int, list[int]](list)
        parts_by_id = {id(background_row.part): background_row.part for background_row in earlier.values()}
        for row, background_row in earlier.items():
            if background_row.part.task in waiting:
                rows_by_running_part[id(background_row.part)].append(row)
            else:
                _take_over(result, row, background_row)
                self._forget([background_row])
        for part_id, rows in rows_by_running_part.items():
            result.fail(np.array(rows), self._not_yet(parts_by_id[part_id]))
        return result

    def again(self, words: Words, attempt: int) -> "dict[int, Left]":
        """Return the background work for the rows of a retried batch, by row index and for complete chains only.

        A first attempt gets nothing, because it is a different request and must be served from the groups' records.
        """
        if not self._left:
            return {}
        if attempt == 1:
            ids = words[:, :2].tobytes()
            for transfer_id in {ids[offset : offset + 16] for offset in range(0, len(ids), 16)} & self._left.keys():
                self._left[transfer_id] = self._left[transfer_id]._replace(is_told=True)
            return {}
        tracked = {
            row: background_row
            for row in range(len(words))
            if (background_row := self._left.get(words[row, :2].tobytes()))
        }
        identical = {row for row, background_row in tracked.items() if background_row.record == words[row].tobytes()}
        others = np.array([row for row in range(len(words)) if row not in identical], np.int64)
        incomplete = set(whole_chains(words, others).tolist()) if len(others) else set[int]()
        return {row: background_row for row, background_row in tracked.items() if row not in incomplete}

    async def _held_up(
        self, tasks: "Mapping[asyncio.Task[None], Set[int]]", first: "Callable[[Set[asyncio.Task[None]]], None]"
    ) -> "set[asyncio.Task[None]]":
        """Wait for tasks, each mapped to its groups, and return those that take much longer than the first to finish.

        If no task finishes while a group is unresponsive, all tasks are returned. If the groups are only busy, the wait
        continues, because retries would add load. `on_first_done` is called with the finished tasks if others are
        slower.
        """
        if not tasks:
            return set()
        loop, groups = asyncio.get_running_loop(), frozenset[int]().union(*tasks.values())
        started_s, waiting = loop.time(), set(tasks)
        while True:
            done, waiting = await asyncio.wait(waiting, timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
            if done or any(map(self._is_silent, groups)):
                break
        took_s = loop.time() - started_s
        # Tasks with no more groups than the first finish at about the same time, so report them in one message.
        similar = (
            {task for task in waiting if len(tasks[task]) <= max(len(tasks[finished]) for finished in done)}
            if done
            else None
        )
        if similar:
            more, _ = await asyncio.wait(similar, timeout=took_s)
            done, waiting = done | more, waiting - more
        if done and waiting:
            first(done)
            _, waiting = await asyncio.wait(waiting, timeout=max(GRACE_S, GRACE_TIMES * took_s))
        return waiting

    def leave(self, words: Words, answers: BatchAnswers, part: Part) -> None:
        """Let a part of a batch continue in the background, and remember its rows for retries."""
        background_rows = [Left(words[row].tobytes(), row, answers, part) for row in part.rows.tolist()]
        self._left.update((background_row.record[:16], background_row) for background_row in background_rows)
        self._going += len(background_rows)
        part.task.add_done_callback(lambda _: self._ended(background_rows))

    def _ended(self, left: Sequence[Left]) -> None:
        self._going -= len(left)
        asyncio.get_running_loop().call_later(KEPT_S, self._forget, left)

    def _forget(self, left: Iterable[Left]) -> None:
        for background_row in left:
            if (tracked := self._left.get(background_row.record[:16])) and tracked.part is background_row.part:
                del self._left[background_row.record[:16]]

    def _not_yet(self, part: Part) -> Fault:
        if part.why is not None:
            return part.why()
        unresponsive = sorted(group for group in part.groups if self._is_silent(group))
        if not unresponsive:
            return HELD_UP
        names = (
            f"group {unresponsive[0]} does"
            if len(unresponsive) == 1
            else f"groups {', '.join(map(str, unresponsive))} do"
        )
        fault = fate_unknown(f"{names} not answer; retry with the same ids")
        return fault._replace(retry_after_ms=SILENT_RETRY_MS, group=unresponsive[0])


def begin(works: Iterable[Work]) -> list[Part]:
    """Start a task for each unit of work."""
    return [Part(work.rows, work.groups, asyncio.create_task(work.run)) for work in works]


async def outlasting(work: Coroutine[Any, Any, None], deadline_s: float) -> "asyncio.Task[None] | None":
    """Run `work` until a deadline on the event loop's clock.

    Return its task if it is still running, and otherwise None.
    """
    task = asyncio.create_task(work)
    try:
        waiting = await _all({task}, deadline_s)
    except asyncio.CancelledError:
        task.cancel()
        raise
    if waiting:
        return task
    task.result()
    return None


async def _all(tasks: "Set[asyncio.Task[None]]", until_s: float | None = None) -> "set[asyncio.Task[None]]":
    """Wait for all tasks, and return those that have not finished at `until_s` on the event loop's clock."""
    if not tasks:
        return set()
    remaining_s = None if until_s is None else max(0.0, until_s - asyncio.get_running_loop().time())
    return (await asyncio.wait(tasks, timeout=remaining_s))[1]


def _take_over(result: BatchAnswers, row: int, left: Left) -> None:
    """Copy the result of a finished background row into `result`."""
    results, rows = left.answers, np.array([row])
    if left.row in results.recorded:
        result.recorded.add(row)
    if left.part.task.cancelled() or left.part.task.exception() is not None:
        result.fail(rows, fate_unknown("the router failed while posting this transfer; retry with the same ids"))
    elif left.row in results.faults:
        result.recorded.add(row)  # Another router may have posted the row since this fault.
        result.fail(rows, results.faults[left.row])
    elif left.row in results.stale:
        result.fail(rows, stale_placement("the transfer was routed by an outdated placement; retry with the same id"))
    else:
        result.results[row] = results.results[left.row]
        result.results["flags"][row] |= ResultFlag.REPLAYED if left.is_told else 0
        result.note_log_indexes(results.log_indexes)
