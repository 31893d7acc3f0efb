"""Tests that one timer enforces the deadlines of many submissions."""

import asyncio
from typing import Any, NamedTuple

from engine.pacing.waits import DeadlineWatch
from tests.simulation.virtual_loop import VirtualLoop


class Waiting(NamedTuple):
    deadline_s: float


def test_deadline_watcher_expires_each_request_at_its_own_deadline_unless_it_was_removed() -> None:
    loop, expired = VirtualLoop(), list[tuple[float, float]]()
    start_s = loop.time()
    watch = DeadlineWatch(loop, lambda one: expired.append((one.deadline_s - start_s, round(loop.time() - start_s, 3))))
    submissions: list[Any] = [Waiting(start_s + seconds) for seconds in (5, 1, 3, 2)]
    for submission in submissions:
        watch.add(submission)
    watch.discard(submissions[1])

    loop.run_until_complete(asyncio.sleep(10))
    loop.close()

    assert expired == [(2, 2), (3, 3), (5, 5)]
