"""Tests, in virtual time, which final steps of single transfers share a request."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import STEP
from engine.core.formats.records import RECORD_BYTES
from router.posting.final_steps import FinalStepCollector
from router.posting.network import COMMIT_INTERVAL_S, RESERVATION_INTERVAL_S, BackgroundCommits
from router.posting.single_transfer import SUCCESS_STATES, SenderPair
from tests.simulation.virtual_loop import virtually


class RecordingSender:
    def __init__(self, step):
        self.request_sizes, self._state = [], SUCCESS_STATES[step][0]

    async def send_with_retries(self, record, options, deadline_s):
        self.request_sizes.append(len(record.rows))
        return SimpleNamespace(answers=SimpleNamespace(entries={"state": np.full(len(record.rows), self._state)}))


@pytest.mark.parametrize(
    ("step", "transfers_per_interval", "request_sizes"),
    [
        (Step.COMMIT, [1, 2, 1], [1, 2, 1]),
        (Step.COMMIT, [5] * 6, [20, 10]),
        (Step.COMMIT, [5, 1, 1], [6, 1]),
        (Step.COMMIT, [60, 60], [96, 24]),
        (Step.HOLD, [5, 5], [5, 5]),
    ],
)
def test_only_a_stream_of_commits_is_collected_for_several_intervals(step, transfers_per_interval, request_sizes):
    sender, background = RecordingSender(step), BackgroundCommits()
    driver = SimpleNamespace(
        senders=SenderPair(sender, None),
        next_options=None,
        next_step=step,
        opens_reservation=step is Step.HOLD,
        rows_left=1,
        row=bytes(RECORD_BYTES),
        sides=np.array([[0, 1]], np.uint16),
        pack_step=lambda _: bytes(STEP.itemsize),
    )

    async def post():
        collector = FinalStepCollector(background)
        interval_s = RESERVATION_INTERVAL_S if step is Step.HOLD else COMMIT_INTERVAL_S
        await asyncio.sleep(1.5 * interval_s - asyncio.get_running_loop().time() % interval_s)
        for count in transfers_per_interval:
            for _ in range(count):
                collector.add(driver)
            await asyncio.sleep(interval_s)
        await background.drain()

    virtually(post())
    assert sender.request_sizes == request_sizes
    assert background.rows == background.left_to_recovery == 0
