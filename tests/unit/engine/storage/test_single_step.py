"""Tests that applying a record of one step on the short path has the same effects as applying it as a batch."""

from collections import Counter
from pathlib import Path

import pytest

from engine.core.apply.single_step import SingleStepBatch
from engine.storage.verify.verify import verify
from tests.support.core.single_step_histories import record_general_path
from tests.support.core.step_histories import OURS
from tests.support.seeds import seeds
from tests.support.storage.histories import TINY
from tests.support.storage.step_histories import opened_group, plain_answer


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 8))
def test_fast_and_batch_apply_of_a_cross_group_message_give_the_same_responses_and_journal(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish, took_effect = SingleStepBatch.finish, Counter[bool]()

    def count_and_finish(batch: SingleStepBatch, response: bytearray) -> bytes | None:
        finished = finish(batch, response)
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
