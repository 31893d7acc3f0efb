"""Tests that the model, the kernel and a restarting store agree if some callers have the flags of payment plans."""

from collections.abc import Sequence
from copy import copy
from random import Random
from typing import Any

import pytest

from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import STORED_PAYMENT_RULES, Caller, decode_log_record, encode_log_record
from engine.core.formats.records import Words
from engine.core.model.model import ModelBatchResult
from engine.core.outcomes import Outcome
from engine.core.replanning import WITHHOLDING_FLAGS, PlanFlag
from engine.storage.verify.verify import verify
from tests.support.core.step_histories import run_step_history
from tests.support.core.withdrawal_histories import WithdrawalHistory
from tests.support.seeds import play, require_all, seeds
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 30
SITUATIONS = ("local transfer", "RESERVE", "DECIDE", "stored refusal")
FLAGS = (0, int(PlanFlag.FROM_ORIGINALS), int(PlanFlag.FROM_FUNDS), WITHHOLDING_FLAGS, WITHHOLDING_FLAGS)


class FlaggedTwins(StoredTwins):
    """Gives all rows of each record the same random plan flags."""

    def _draw_flags(self, row_count: int) -> None:
        flags = self._random.choice(FLAGS)
        self.model.plan_flags = dict.fromkeys(range(row_count), flags) if flags else {}

    def _store(self, record: bytes) -> Any:
        decoded = decode_log_record(record)
        if self.model.plan_flags and len(decoded.rows):
            callers = [Caller(0, len(decoded.rows), "shop", 0, plan_flags=self.model.plan_flags[0])]
            fields: dict[str, Any] = {"callers": callers, "extra": decoded.extra, "version": decoded.version}
            record = encode_log_record(
                decoded.kind, decoded.rows.tobytes(), timestamp_ns=decoded.timestamp_ns, **fields
            )
        return super()._store(record)

    def _apply(self, batch: Words, timestamp_ns: int, runs: Sequence[range] = ()) -> ModelBatchResult:
        self._draw_flags(len(batch))
        result = super()._apply(batch, timestamp_ns, runs)
        outcomes = {item.outcome for item in result.results}
        if Outcome.WITHDRAWN in outcomes:
            self.covered.add("local transfer")
        if self.model.plan_flags and Outcome.FOLLOWED_MISSING in outcomes:
            self.covered.add("stored refusal")
        return result

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        self._draw_flags(len(record.rows))
        result = super().apply_steps(record, timestamp_ns, rules)
        for step, response in zip(record.steps, result.responses, strict=True):
            if response.logged is None and response.reason == Outcome.CHAIN_ABORTED and step["legs"] == 1:
                self.covered.add(Step(step["step"]).name)
        return result


def play_history(random: Random) -> set[str]:
    """Play a history on a store that crashes and restarts, and then verify the store from its first block."""
    with scratch_folder() as scratch:
        storage_random = copy(random)
        twins = FlaggedTwins(scratch / "data", storage_random.choice((TINY, ROOMY)), storage_random)
        try:
            run_step_history(random, RECORDS, WithdrawalHistory, STORED_PAYMENT_RULES, twins)
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.covered


def test_every_kind_of_record_withholds_the_refusals_of_outdated_plans() -> None:
    require_all(SITUATIONS, play((6,), play_history))


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(8, 100, first=7))
def test_further_histories_with_plan_flags_match_the_model(seed: int) -> None:
    play_history(Random(seed))
