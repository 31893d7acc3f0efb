"""Tests that the model, the kernel, replay and a restarting store agree if unclaimed transfers meet claims."""

from collections.abc import Sequence
from copy import copy
from random import Random
from typing import Any

import numpy as np
import pytest

from engine.core.apply.batch import advance_time
from engine.core.apply.batch_io import PreloadedRows
from engine.core.cross_group.id_claims import build_claims
from engine.core.cross_group.model.runs import ModelRunResult, SkipReason
from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import CLAIMS_VERSION, Caller, RecordKind, decode_log_record, encode_log_record
from engine.core.formats.records import LAST_WORD, LINKED_BIT, Kind, Words, extract_kinds
from engine.core.model.model import ModelBatchResult
from engine.core.outcomes import Outcome, ResultFlag
from engine.storage.apply.claimed_ids import mark_claimed_rows
from engine.storage.verify.verify import verify
from tests.support.core.run_histories import play_run_history
from tests.support.seeds import play, require_all, seeds
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 30
SITUATIONS = ("local transfer", "run", "RESERVE", "DECIDE", "ABORT", "claimed transfer stored")


class ClaimTwins(StoredTwins):
    """Claims some ids of each record just before it, and marks most records as unclaimed."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        load = self.known.known

        def load_and_mark(batch: Words, record: StepRecord | None = None) -> PreloadedRows:
            rows = [row for row in self.model.unclaimed_rows if batch[row, :2].tobytes() in self.model.claims]
            return mark_claimed_rows(load(batch, record), np.array(rows, np.int64))

        self.known.known = load_and_mark  # type: ignore[method-assign]

    def _claim_some(self, rows: Words) -> None:
        is_transfer = extract_kinds(rows[:, LAST_WORD]) < Kind.CREATE_ACCOUNT
        claimed = rows[[row for row in np.flatnonzero(is_transfer) if self._random.random() < 0.15]]
        claimed[:, LAST_WORD] &= ~LINKED_BIT
        self.model.unclaimed_rows = ()
        if len(self._log) > 2 and len(claimed):  # The opening records must succeed.
            payload = build_claims(claimed).tobytes()
            self.model.apply_claims(payload)
            self.model.advance_time(0)
            for ledger_state in (self.ledger_state, self.replayed):
                advance_time(ledger_state, 0)
            fields: dict[str, Any] = {"timestamp_ns": 0, "callers": [], "extra": payload, "version": CLAIMS_VERSION}
            self._store(encode_log_record(RecordKind.CLAIMS, b"", **fields))
        self.model.unclaimed_rows = range(len(rows) if self._random.random() < 0.7 else 0)

    def _store(self, record: bytes) -> Any:
        decoded = decode_log_record(record)
        if self.model.unclaimed_rows and len(decoded.rows) and not decoded.callers:
            callers = [Caller(0, len(decoded.rows), "cards", 0, has_unclaimed_ids=True)]
            fields: dict[str, Any] = {"callers": callers, "extra": decoded.extra, "version": decoded.version}
            record = encode_log_record(
                decoded.kind, decoded.rows.tobytes(), timestamp_ns=decoded.timestamp_ns, **fields
            )
        return super()._store(record)

    def _draw_callers(self, row_count: int, timestamp_ns: int) -> list[Caller]:
        callers = super()._draw_callers(row_count, timestamp_ns)
        return [caller._replace(has_unclaimed_ids=bool(self.model.unclaimed_rows)) for caller in callers]

    def _apply(self, batch: Words, timestamp_ns: int, runs: Sequence[range] = ()) -> ModelBatchResult:
        self._claim_some(batch)
        result = super()._apply(batch, timestamp_ns, runs)
        if any(item.flags & ResultFlag.OFF_ROUTE for item in result.results):
            self.covered.add("local transfer")
        if any(row[:16] in self.model.claims for row in result.rows):
            self.covered.add("claimed transfer stored")
        return result

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        self._claim_some(record.rows)
        result = super().apply_steps(record, timestamp_ns, rules)
        for step, response in zip(record.steps["step"].tolist(), result.responses, strict=True):
            if response.logged is None and response.reason == Outcome.ACCOUNT_IS_SPLIT:
                self.covered.add(Step(step).name)
        return result

    def apply_runs(self, request: RunRequest, timestamp_ns: int) -> ModelRunResult:
        self._claim_some(request.rows)
        result = super().apply_runs(request, timestamp_ns)
        if SkipReason.ID_CLAIMED in result.skip_reasons:
            self.covered.add("run")
        return result


def play_history(random: Random) -> set[str]:
    """Play a history on a store that crashes and restarts, and then verify the store from its first block."""
    with scratch_folder() as scratch:
        storage_random = copy(random)
        twins = ClaimTwins(scratch / "data", storage_random.choice((TINY, ROOMY)), storage_random)
        try:
            play_run_history(random, RECORDS, twins)
            twins.machine.close()
        finally:
            twins.release()
        assert verify(scratch / "data").head.hash == twins.machine.state_hash
    return twins.covered


def test_every_kind_of_unclaimed_transfer_stores_nothing_under_a_claimed_id() -> None:
    require_all(SITUATIONS, play((1, 2, 3), play_history))


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(8, 100, first=4))
def test_further_histories_with_claims_match_the_model(seed: int) -> None:
    play_history(Random(seed))
