"""Tests that the model, the kernel and a restarting store agree on random histories in which chains are withdrawn."""

from collections import Counter
from copy import copy
from random import Random

import numpy as np
import pytest

from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.log_record import ADJUSTMENT_RULES, WITHDRAWAL_RULES
from engine.core.outcomes import Outcome
from engine.storage.verify.verify import verify
from tests.support.core.step_histories import OURS, run_step_history
from tests.support.core.withdrawal_histories import WithdrawalHistory
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 24
SITUATIONS = (
    *("RELEASE chain WITHDRAWN", "ABORT chain WITHDRAWN", "fenced", "passed a fence", "later prepare kept"),
    *("prepared again", "id reused", "id bound", "plan doubted"),
)


class WithdrawalTwins(StoredTwins):
    """Also checks that storage gives every id the model's owner, and reports the model's fences and no others."""

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        owners_before = {transfer_id: stored.position for transfer_id, stored in self.model.history.items()}
        bound_positions = {leg.position for leg in self.model.bound_ids.values()}
        result = super().apply_steps(
            record, timestamp_ns, rules or self._random.choice((ADJUSTMENT_RULES, *[WITHDRAWAL_RULES] * 9))
        )
        for step, response, entry in zip(record.steps, result.responses, self.responses.entries, strict=True):
            transaction_id, is_chain = step["chain_id"].tobytes(), step["legs"] > 1
            fence, logged = self.model.fences.get((transaction_id, True)), self.model.states.get(transaction_id)
            if entry["reason"] == Outcome.WITHDRAWN:
                assert is_chain and fence is not None and entry["timestamp"] <= fence.timestamp_ns
                self.events["fenced"] += step["step"] == Step.DECIDE
            is_new = response.logged is not None and transaction_id not in owners_before
            was_stored = any(row.words[:2].tobytes() == transaction_id for row in self.known.rows[: -len(result.rows)])
            self.events["passed a fence"] += is_new and fence is not None and step["step"] == Step.DECIDE
            self.events["prepared again"] += is_new and was_stored and is_chain and step["step"] == Step.RESERVE
            self.events["id reused"] += is_new and was_stored and not is_chain
            self.events["plan doubted"] += response.logged is None and response.reason == Outcome.CHAIN_ABORTED
            is_kept = logged is not None and logged.state is State.RESERVED and step["attempt"] > 0
            self.events["later prepare kept"] += is_kept and step["step"] == Step.RELEASE and is_chain
        for position, entry in zip(result.positions, self.responses.entries, strict=True):
            if position in bound_positions:
                assert entry["state"] == State.RELEASED
                self.events["id bound"] += 1
        self.compare_owners()
        return result

    def compare_owners(self) -> None:
        """Check the position of every id that a step has stored, and the response to a query for every fence."""
        ids = sorted({row.words[:2].tobytes() for row in self.known.rows if row.chain is not None})
        if ids:
            positions = self.machine.loader.find_positions(
                np.frombuffer(b"".join(ids), np.uint64).reshape(-1, 2).copy()
            )
            owners = (self.model.history.get(transfer_id) for transfer_id in ids)
            assert positions.tolist() == [-1 if owner is None else owner.position for owner in owners]
        for fence in self.model.fences.values():
            if fence.transaction.transaction_id not in self.model.history | self.model.bound_ids:
                query = build_steps([StepCommand(Step.ASK, OURS, fence.transaction)])
                (reported,) = read_states(self.machine.read_stored_responses(query), [fence.transaction], OURS)
                assert reported and (reported.state, reported.timestamp_ns) == (State.WITHDRAWN, fence.timestamp_ns)


def play_history(seed: int) -> Counter[str]:
    """Play a history on a store that crashes and restarts, and then verify the store from its first block."""
    random = Random(seed)
    with scratch_folder() as scratch:
        twins = WithdrawalTwins(scratch / "data", random.choice((TINY, TINY, ROOMY)), copy(random))
        try:
            run_step_history(random, RECORDS, WithdrawalHistory, ADJUSTMENT_RULES, twins)
            twins.restore()
            twins.compare_owners()
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.events


@pytest.mark.long
@pytest.mark.parametrize(
    "seeds", [range(63, 68, 4), pytest.param(range(60, 85), marks=pytest.mark.full_run)], ids=["few", "many"]
)
def test_model_kernel_and_store_agree_on_random_histories_with_rolled_back_prepares(seeds: range) -> None:
    events = sum(map(play_history, seeds), Counter[str]())
    assert [situation for situation in SITUATIONS if not events[situation]] == []
