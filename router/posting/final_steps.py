"""Sends the COMMIT or HOLD steps of many single transfers as one request, after their callers have their responses.

`BackgroundCommits` would start a task and a timer for each transfer, and all of those tasks would wake at once and
delay the next payment. Here one task per interval sends the steps that have collected for a pair of groups.

Their log record costs a group as much as several single transfers. During a steady stream of payments, the task
therefore collects COMMIT steps for several intervals. A request that depends on one of those transfers does not wait
for this task, because the participant then asks the coordinator itself.
"""

import asyncio
from functools import partial
from typing import Final, TypeAlias

import numpy as np

from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, StepRecord
from engine.core.formats.records import as_words
from engine.rpc.faults import CallFailed
from engine.rpc.steps import StepRequestOptions
from router.posting.network import COMMIT_INTERVAL_S, RESERVATION_INTERVAL_S, BackgroundCommits, sleep_unless
from router.posting.single_transfer import SUCCESS_STATES, SenderPair, SingleTransferDriver

STEPS_PER_REQUEST_MAX: Final = 96
"""The most steps in one request. Their log record is small enough for a follower to apply it without delay."""
COMMIT_INTERVALS_MAX: Final = 4
"""The most intervals for which COMMIT steps are collected."""
STREAM_TRANSFERS_MIN: Final = 3
"""COMMIT steps are collected for another interval if at least this many transfers arrived during the last one."""
_NO_AMOUNTS: Final = np.empty(0, STEP_AMOUNT)

_Key: TypeAlias = tuple[SenderPair, StepRequestOptions, int]
"""The groups, the request fields and the step that the transfers of one request share."""


class FinalStepCollector:
    """Collects decided single transfers whose participant has yet to learn the decision."""

    def __init__(self, background: BackgroundCommits) -> None:
        """Start empty. `background` runs the requests, limits them and counts their transfers."""
        self._background = background
        self._collecting: dict[_Key, list[SingleTransferDriver]] = {}

    def add(self, driver: SingleTransferDriver) -> None:
        """Send the last step of a transfer whose outcome may be reported, together with those of others."""
        key = driver.senders, driver.next_options, driver.next_step
        drivers = self._collecting.get(key)
        if drivers is not None and len(drivers) < STEPS_PER_REQUEST_MAX:
            drivers.append(driver)
            self._background.rows += 1
            return
        drivers, interval_s = [driver], RESERVATION_INTERVAL_S if driver.opens_reservation else COMMIT_INTERVAL_S
        if self._background.schedule(
            driver.rows_left, partial(self._send, key, drivers, self._background.next_hurry), interval_s
        ):
            self._collecting[key] = drivers

    async def _send(
        self, key: _Key, drivers: list[SingleTransferDriver], hurried: asyncio.Event, deadline_s: float
    ) -> None:
        """Send the collected steps. `BackgroundCommits` itself counts only the first transfer. Raises `CallFailed`."""
        if not drivers[0].opens_reservation:
            await _wait_while_streaming(drivers, hurried)
        if self._collecting.get(key) is drivers:
            del self._collecting[key]
        senders, options, step = key
        steps = np.frombuffer(bytearray().join([driver.pack_step(step) for driver in drivers]), STEP)
        steps["first_row"] = np.arange(len(drivers))
        rows = as_words(bytearray().join([driver.row for driver in drivers]))
        record = StepRecord(rows, steps, drivers[0].sides.repeat(len(drivers), axis=0), _NO_AMOUNTS)
        try:
            replies = await senders.participant.send_with_retries(record, options, deadline_s)
        except CallFailed:
            self._background.left_to_recovery += len(drivers) - 1
            raise
        finally:
            self._background.rows -= len(drivers) - 1
        for driver, state in zip(drivers, replies.answers.entries["state"].tolist(), strict=True):
            if state not in SUCCESS_STATES[step]:  # The driver repeats the step, and handles any response.
                self._background.schedule(1, driver.finish, 0.0)


async def _wait_while_streaming(drivers: list[SingleTransferDriver], hurried: asyncio.Event) -> None:
    """Wait for further intervals while transfers keep joining `drivers` and the request has room for them."""
    earlier_count = 0
    for _ in range(COMMIT_INTERVALS_MAX - 1):
        if not earlier_count + STREAM_TRANSFERS_MIN <= len(drivers) < STEPS_PER_REQUEST_MAX:
            return
        earlier_count = len(drivers)
        await sleep_unless(hurried, COMMIT_INTERVAL_S)
