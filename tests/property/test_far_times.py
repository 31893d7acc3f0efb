"""Tests that the model, the kernel and a restarting store agree on steps that carry times far ahead of their record."""

from collections import Counter
from copy import copy
from random import Random

import pytest

from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.log_record import FAR_TIME_RULES, ROUTE_RULES
from engine.storage.verify.verify import verify
from tests.support.core.step_histories import OURS, run_step_history
from tests.support.core.withdrawal_histories import FarTimeHistory
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 60
SITUATIONS = ("chain is later than its row", "transfer is later than its row", "late withdrawal", "early timeout")


class FarTimeTwins(StoredTwins):
    """Mixes in records of the previous version, and checks the attempt time that storage reports for each prepare."""

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        rules = rules or self._random.choice((ROUTE_RULES, *[FAR_TIME_RULES] * 4))
        result = super().apply_steps(record, timestamp_ns, rules)
        for step, response in zip(record.steps, result.responses, strict=True):
            logged = self.model.states.get(step["chain_id"].tobytes())
            is_open = logged is not None and logged.state is State.RESERVED
            self.events["late withdrawal"] += (
                is_open and step["step"] == Step.RELEASE and step["attempt"] >= logged.timestamp_ns
            )
            if step["step"] == Step.HOLD and response.logged and rules == FAR_TIME_RULES:
                self.events["early timeout"] += step["time"] > response.logged.timestamp_ns
        for prepared in (state for state in self.model.states.values() if state.state is State.RESERVED):
            query = build_steps([StepCommand(Step.ASK, OURS, prepared.transaction)])
            (reported,) = read_states(self.machine.read_stored_responses(query), [prepared.transaction], OURS)
            assert reported and reported.timestamp_ns == self.model.find_attempt_time(prepared)
            shape = "chain" if prepared.transaction.leg_count > 1 else "transfer"
            self.events[f"{shape} is later than its row"] += reported.timestamp_ns > prepared.timestamp_ns
        return result


def play_history(seed: int) -> Counter[str]:
    """Play a history on a store that crashes and restarts, and then verify the store from its first block."""
    random = Random(seed)
    with scratch_folder() as scratch:
        twins = FarTimeTwins(scratch / "data", random.choice((TINY, TINY, ROOMY)), copy(random))
        try:
            run_step_history(random, RECORDS, FarTimeHistory, ROUTE_RULES, twins)
            twins.restore()
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.events


@pytest.mark.long
@pytest.mark.money
@pytest.mark.parametrize(
    "seeds", [range(11, 13), pytest.param(range(13, 40), marks=pytest.mark.full_run)], ids=["few", "many"]
)
def test_model_kernel_and_store_agree_on_named_fences_and_far_decision_times(seeds: range) -> None:
    events = sum(map(play_history, seeds), Counter[str]())
    assert [situation for situation in SITUATIONS if not events[situation]] == []
