"""Tests that applying a record of one step on the short path has the same effects as applying it as a batch."""

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from engine import short_path
from engine.core.apply_single_step import SingleStepBatch
from engine.core.cross_group.step_record import StepRecord
from engine.storage.verify.verify import verify
from tests.support.core_step_histories import OURS, StepHistory, settings
from tests.support.seeds import seeds
from tests.support.step_histories import opened_group, plain_answer
from tests.support.storage_histories import TINY
from tests.support.stored_twins import StoredTwins

RECORDS = 400


class SingleStepHistory(StepHistory):
    """Generates records with one step each."""

    def steps(self) -> StepRecord:
        return self.step()._replace(compact=True)


def record_general_path(folder: Path, seed: int) -> list[tuple[bytes, object, bytes]]:
    """Apply a random history on the general path, and return each record with its results and state hash."""
    random = Random(seed)
    with short_path.using(short_path.NEVER):
        twins = StoredTwins(folder, TINY, random)
        history = SingleStepHistory(random, twins.model)
        twins.settings(settings(), history.next_time())
        twins.apply(history.opening(), history.next_time())
        for _ in range(RECORDS):
            if history.chance(8):
                twins.apply(history.batch(), history.next_time())
            else:
                twins.apply_steps(history.steps(), history.next_time())
        twins.release()
    return twins._log


@pytest.mark.parametrize("seed", seeds(1, 8))
def test_both_paths_give_the_same_responses_and_journal(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish, took_effect = SingleStepBatch.finish, Counter[bool]()

    def count_and_finish(batch: SingleStepBatch) -> tuple[bytes, bytearray] | None:
        finished = finish(batch)
        took_effect[finished is not None] += 1
        return finished

    monkeypatch.setattr(SingleStepBatch, "finish", count_and_finish)
    log = record_general_path(tmp_path / "general", seed)
    with opened_group(tmp_path / "short", OURS, TINY) as machine:
        for log_index, (record, results, state_hash) in enumerate(log, 1):
            if log_index % 3:
                machine.prepare(record)
            assert plain_answer(machine.apply(log_index, 1, record)) == results
            assert machine.state_hash == state_hash
        machine.close()
    verify(tmp_path / "short")
    assert took_effect[True] > 0
