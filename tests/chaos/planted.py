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
from engine.service.pipeline.kinds import RUNS, TRANSFERS
from engine.service.pipeline.leader import Pipeline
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


def _admit_later(admit: Any, pipeline: Pipeline, write: Any) -> None:
    """End a write without logging it, and log a copy after a delay."""
    late_write, loop = copy.copy(write), asyncio.get_running_loop()
    loop.call_later(LOGGING_DELAY_S, lambda: (admit(pipeline, late_write), pipeline.wake(at_once=False)))
    loop.call_soon(write.end, None)


def decide_run_logged_late() -> AbstractContextManager[Any]:
    """Make the coordinator acknowledge DECIDE runs before it logs them, which loses credits only if it crashes."""
    admit = Pipeline.admit

    def acknowledge(pipeline: Any, write: Any) -> None:
        if write.kind is not RUNS or not write.items.kinds >> Step.DECIDE & 1:
            return admit(pipeline, write)
        _admit_later(admit, pipeline, write)
        write.results = RunResults(pipeline._machine.ledger_state.next_position, pipeline._clock_ns())
        return None

    return mock.patch.object(Pipeline, "admit", acknowledge)


def single_post_logged_late() -> AbstractContextManager[Any]:
    """Make the short path acknowledge a transfer before it logs it, which loses the transfer only in a crash."""
    admit, result = Pipeline.admit, np.zeros(1, RESULT_DTYPE)
    result["outcome"] = Outcome.POSTED

    def acknowledge(pipeline: Pipeline, write: Any) -> None:
        if write.kind is not TRANSFERS or write.count > 1 or not isinstance(write.items, bytes):
            return admit(pipeline, write)
        _admit_later(admit, pipeline, write)
        write.results, write.log_index = bytearray(result.tobytes()), 1
        return None

    return mock.patch.object(Pipeline, "admit", acknowledge)


PATCHES: Final[dict[str, Callable[[], AbstractContextManager[Any]]]] = {
    "decide-run-logged-late": decide_run_logged_late,
    "ignores-old-peers": lambda: mock.patch.object(UpgradeGate, "find_fault", lambda *_, **__: None),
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
