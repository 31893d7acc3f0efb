"""What goes on after the batch that it came in was answered.

A shared batch is of several callers (`PostTransfersRequest.shared`), and a group that is away must not keep those
waiting who do not need it. And what needs money from other buckets of a split account asks all groups several times:
who asks again every few seconds would never see the end of it, if it began anew each time. Whoever asks again is told
how it ended, as if it had been waited for.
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
"""That go on at a time; beyond it, batches are waited for."""
GRACE_TIMES: Final = 3
"""What takes so many times as long as the first part is held up, if that is more than `GRACE_S`."""
SILENT_RETRY_MS: Final = 250
"""When to ask again for what a silent group holds up: thousands may."""
HELD_UP: Final = fate_unknown("this takes longer than what was sent with it; ask again with the same ids")._replace(
    retry_after_ms=0
)
"""Nothing is wrong: who asks again, at once, waits on for the same."""
GOES_ON_S: Final = 30.0
"""So long money is looked for behind a caller's deadline. Who asks again then has it begun anew, with as much time."""
KEPT_S: Final = 5.0
"""How long it is known how something ended, if nobody asks."""


class Work(NamedTuple):
    """What is to be done for some rows of a batch."""

    rows: Rows
    groups: Set[int]
    """That they touch."""
    run: Coroutine[Any, Any, None]


class Part(NamedTuple):
    """Rows of a batch that are being posted, by a task that ends by the deadline of its callers."""

    rows: Rows
    groups: Set[int]
    task: "asyncio.Task[None]"
    why: Callable[[], Fault] | None = None
    """What to tell of them meanwhile, if that is known."""


class Left(NamedTuple):
    """A row that was left to itself."""

    record: bytes
    row: int
    """In `answers`."""
    answers: BatchAnswers
    part: Part
    is_told: bool = False
    """Somebody else has asked for it since, and been told from the record."""


class Unfinished:
    """The rows that one router was asked for and has not told the outcome of."""

    def __init__(self, is_silent: Callable[[int], bool]) -> None:
        """`is_silent`: whether a group has left calls unanswered for some time."""
        self._is_silent = is_silent
        self._left: dict[bytes, Left] = {}
        self._going = 0
        """Rows of what has not ended: more than are left, where a transfer is sent as new though it goes on."""

    @property
    def rows(self) -> int:
        """How many there are."""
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
        """Wait for parts of a batch, shape (n, 16), but not long for what holds up others; return what is known.

        earlier: by row, what was left to itself before (`again`). tell: called with rows that are done with well before
        the others, if there are any. until_s: on the loop's clock, of a batch of one caller, who waits for all.
        """

        def first(done: "Set[asyncio.Task[None]]") -> None:
            rows = [part.rows for part in parts if part.task in done]
            if tell is not None and rows:
                tell(np.concatenate(rows))

        tasks = {part.task: part.groups for part in (*parts, *(left.part for left in earlier.values()))}
        try:
            is_patient = until_s is not None or self.rows >= ROWS_MAX
            waiting = await (_all(tasks.keys(), until_s) if is_patient else self._held_up(tasks, first))
        except asyncio.CancelledError:
            for part in parts:
                part.task.cancel()
            raise
        for part in parts:
            if part.task not in waiting:
                part.task.result()
        late = [part for part in parts if part.task in waiting]
        result = answers.copy() if late else answers
        for part in late:
            self.leave(words, answers, part)
            result.fail(part.rows, self._not_yet(part))
        still = defaultdict[int, list[int]](list)
        parts_of = {id(left.part): left.part for left in earlier.values()}
        for row, left in earlier.items():
            if left.part.task in waiting:
                still[id(left.part)].append(row)
            else:
                _take_over(result, row, left)
                self._forget([left])
        for part_id, rows in still.items():
            result.fail(np.array(rows), self._not_yet(parts_of[part_id]))
        return result

    def again(self, words: Words, attempt: int) -> "dict[int, Left]":
        """Return, by row, what of this was left to itself; whole chains only. Nothing for a first attempt: that is
        another call, which is told from the record."""
        if not self._left:
            return {}
        if attempt == 1:
            ids = words[:, :2].tobytes()
            for id in {ids[at : at + 16] for at in range(0, len(ids), 16)} & self._left.keys():
                self._left[id] = self._left[id]._replace(is_told=True)
            return {}
        found = {row: left for row in range(len(words)) if (left := self._left.get(words[row, :2].tobytes()))}
        known = {row for row, left in found.items() if left.record == words[row].tobytes()}
        others = np.array([row for row in range(len(words)) if row not in known], np.int64)
        cut = set(whole_chains(words, others).tolist()) if len(others) else set[int]()
        return {row: left for row, left in found.items() if row not in cut}

    async def _held_up(
        self, tasks: "Mapping[asyncio.Task[None], Set[int]]", first: "Callable[[Set[asyncio.Task[None]]], None]"
    ) -> "set[asyncio.Task[None]]":
        """Wait for tasks, each with the groups that it touches; return those that take much longer than the first, or
        all if none ends while a group is silent. Where all groups are busy, asking again would only add to that.

        first: told which ones have ended, if others take longer."""
        if not tasks:
            return set()
        loop, groups = asyncio.get_running_loop(), frozenset[int]().union(*tasks.values())
        begun_s, waiting = loop.time(), set(tasks)
        while True:
            done, waiting = await asyncio.wait(waiting, timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
            if done or any(map(self._is_silent, groups)):
                break
        took_s = loop.time() - begun_s
        # Those that touch no more groups than the first end with it, or nearly so: one message tells of all.
        alike = {task for task in waiting if len(tasks[task]) <= max(len(tasks[one]) for one in done)} if done else None
        if alike:
            more, _ = await asyncio.wait(alike, timeout=took_s)
            done, waiting = done | more, waiting - more
        if done and waiting:
            first(done)
            _, waiting = await asyncio.wait(waiting, timeout=max(GRACE_S, GRACE_TIMES * took_s))
        return waiting

    def leave(self, words: Words, answers: BatchAnswers, part: Part) -> None:
        """Let a part of a batch go on by itself."""
        left = [Left(words[row].tobytes(), row, answers, part) for row in part.rows.tolist()]
        self._left.update((one.record[:16], one) for one in left)
        self._going += len(left)
        part.task.add_done_callback(lambda _: self._ended(left))

    def _ended(self, left: Sequence[Left]) -> None:
        self._going -= len(left)
        asyncio.get_running_loop().call_later(KEPT_S, self._forget, left)

    def _forget(self, left: Iterable[Left]) -> None:
        for one in left:
            if (known := self._left.get(one.record[:16])) and known.part is one.part:
                del self._left[one.record[:16]]

    def _not_yet(self, part: Part) -> Fault:
        if part.why is not None:
            return part.why()
        silent = sorted(group for group in part.groups if self._is_silent(group))
        if not silent:
            return HELD_UP
        names = f"group {silent[0]} does" if len(silent) == 1 else f"groups {', '.join(map(str, silent))} do"
        fault = fate_unknown(f"{names} not answer; ask again with the same ids")
        return fault._replace(retry_after_ms=SILENT_RETRY_MS, group=silent[0])


def begin(works: Iterable[Work]) -> list[Part]:
    """Begin to do things, side by side."""
    return [Part(work.rows, work.groups, asyncio.create_task(work.run)) for work in works]


async def outlasting(work: Coroutine[Any, Any, None], deadline_s: float) -> "asyncio.Task[None] | None":
    """Do something; return it if it is not done by the deadline, on the loop's clock: it goes on."""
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
    """Wait for all; return those that are not done by a moment on the loop's clock."""
    if not tasks:
        return set()
    left_s = None if until_s is None else max(0.0, until_s - asyncio.get_running_loop().time())
    return (await asyncio.wait(tasks, timeout=left_s))[1]


def _take_over(result: BatchAnswers, row: int, left: Left) -> None:
    """Take over how a row ended that was left to itself."""
    answers, rows = left.answers, np.array([row])
    if left.row in answers.recorded:
        result.recorded.add(row)
    if left.part.task.cancelled() or left.part.task.exception() is not None:
        result.fail(rows, fate_unknown("the router failed to post this; ask again with the same ids"))
    elif left.row in answers.faults:
        result.recorded.add(row)  # what was denied then may be posted by now, through another router
        result.fail(rows, answers.faults[left.row])
    elif left.row in answers.stale:
        result.fail(rows, stale_placement("placed by an old placement"))
    else:
        result.results[row] = answers.results[left.row]
        result.results["flags"][row] |= ResultFlag.REPLAYED if left.is_told else 0
        result.note_log_indexes(answers.log_indexes)
