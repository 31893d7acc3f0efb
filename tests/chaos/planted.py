"""Runs a real node or router with a planted bug or limit: `python -m tests.chaos.planted PATCH ARGUMENT...`."""

import asyncio
import copy
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final
from unittest import mock

import numpy as np

from cli.main import main
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import Step
from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED
from engine.core.outcomes import Outcome
from engine.messages.texts import Texts
from engine.service.pipeline.batcher import Batcher
from engine.service.pipeline.run_queue import RunSubmission
from engine.service.reading.audit import are_transit
from engine.storage.apply.state_machine import StateMachine
from engine.upgrade_gate.log_gate import UpgradeGate
from tests.simulation.faults import short_write_unsynced
from tests.simulation.groups.faults import skipped_transfer_decided

LOGGING_DELAY_S: Final = 0.2
"""How long an acknowledged request stays unlogged, which leaves time for the response to reach the caller."""

TRIGGER_FILE: Final = "plant-error"
"""A file of this name in a replica's data folder makes `wrong_balance` plant its error, and is then deleted."""
PLANTED_AMOUNT: Final = 100_000


def wrong_balance(*, is_booked_to_transit: bool = False) -> AbstractContextManager[Any]:
    """Credit 1,000.00 to the first account in memory. Debiting a transit account too leaves the group balanced."""
    initialize = StateMachine.__init__

    def plant(machine: StateMachine) -> None:
        trigger = machine.store.folder.with_name(TRIGGER_FILE)
        while not trigger.exists():
            time.sleep(0.01)
        accounts = machine.ledger_state.account_rows()
        changes = np.zeros_like(accounts)
        changes[0, CREDITS_POSTED] = PLANTED_AMOUNT
        changes[are_transit(accounts).argmax(), DEBITS_POSTED] = PLANTED_AMOUNT * is_booked_to_transit
        accounts += changes
        trigger.unlink()

    def initialize_and_wait(machine: StateMachine, state: Any) -> None:
        initialize(machine, state)
        threading.Thread(target=plant, args=(machine,), daemon=True).start()

    return mock.patch.object(StateMachine, "__init__", initialize_and_wait)


def decide_run_logged_late() -> AbstractContextManager[Any]:
    """Make the coordinator acknowledge DECIDE runs before it logs them, which loses credits only if it crashes."""
    admit = Batcher.admit

    def admit_later(batcher: Batcher, submission: RunSubmission) -> None:
        release = admit(batcher, submission)
        submission.done.add_done_callback(lambda done: (done.exception(), release()))
        batcher.wake(at_once=False)

    def acknowledge(batcher: Any, submission: Any, *arguments: Any) -> Callable[[], None]:
        if not isinstance(submission, RunSubmission) or Step.DECIDE not in submission.step_kinds:
            return admit(batcher, submission, *arguments)
        loop = asyncio.get_running_loop()
        late = RunSubmission(submission.record, submission.settled_count, submission.caller, submission.deadline_s)
        loop.call_later(LOGGING_DELAY_S, admit_later, batcher, late)
        submission.results = RunResults(batcher._machine.ledger_state.next_position, batcher.context.clock_ns())
        loop.call_soon(submission.complete)
        return lambda: None

    return mock.patch.object(Batcher, "admit", acknowledge)


def single_post_logged_late() -> AbstractContextManager[Any]:
    """Make the short path acknowledge a transfer before it logs it, which loses the transfer only in a crash."""
    post_single, result = Batcher.post_single, np.zeros(1, RESULT_DTYPE)
    result["outcome"] = Outcome.POSTED

    def post(batcher: Batcher, submission: Any, texts: Texts) -> None:
        if submission.count > 1:
            post_single(batcher, submission, texts)
            return
        late_submission = copy.copy(submission)
        late_submission._respond = lambda _: None
        asyncio.get_running_loop().call_later(LOGGING_DELAY_S, post_single, batcher, late_submission, texts)
        submission.packed_results, submission.missing, submission.log_index = bytearray(result.tobytes()), [], 1
        submission.on_end(None)

    return mock.patch.object(Batcher, "post_single", post)


PATCHES: Final[dict[str, Callable[[], AbstractContextManager[Any]]]] = {
    "decide-run-logged-late": decide_run_logged_late,
    "ignores-old-peers": lambda: mock.patch.object(UpgradeGate, "find_fault", lambda *_: None),
    "pads-small-stores": lambda: mock.patch("engine.storage.padding.FREE_PAGES_MAX", 0),
    "short-write-unsynced": short_write_unsynced,
    "single-post-logged-late": single_post_logged_late,
    "skipped-transfer-decided": skipped_transfer_decided,
    "wrong-balance": wrong_balance,
    "wrong-transit-balance": lambda: wrong_balance(is_booked_to_transit=True),
}

if __name__ == "__main__":
    with PATCHES[sys.argv.pop(1)]():
        main()
