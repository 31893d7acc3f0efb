"""Tests that joining small journal blocks leaves the indexes for statements and searches unchanged."""

from collections.abc import Iterable
from pathlib import Path
from unittest.mock import patch

import pytest

from engine.core.cross_group.states import Step
from engine.core.ledger_state import LedgerState
from engine.host.threads import TimeSlicer
from engine.storage.journal.block import decode_block
from engine.storage.journal.block_span import join_blocks
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.views.index.block_rows import BlockRows, describe_block, describe_spans
from engine.storage.views.index.tail import ViewsTail
from engine.storage.views.indexer import SMALL_BLOCK_ROWS
from engine.storage.views.views import Views
from tests.support.core.single_step_histories import SingleStepHistory, record_general_path
from tests.support.core.step_histories import OURS
from tests.support.storage.histories import TINY, History, apply_all, opened, texts_record
from tests.support.storage.step_histories import opened_group
from tests.support.storage.views import covering, views_of


class PastDecisionHistory(SingleStepHistory):
    """Dates every COMMIT step in the past, as a healthy cluster does. Most HOLD steps stay ahead of the clock."""

    def steps(self):
        record = super().steps()
        record.steps["time"][record.steps["step"] == Step.COMMIT] = self.time // 2
        return record


def index(blocks: Iterable[BlockRows], ledger_state: LedgerState) -> list[bytes]:
    tail = ViewsTail(0, 1 << 12)
    for block in blocks:
        assert block.header.first_position == tail.end_position
        assert tail.append(block, ledger_state)
    return [column.tobytes() for column in (*tail.snapshot_movements(), *tail.snapshot_search_entries())]


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, pytest.param(2, marks=pytest.mark.extra_seed)])
def test_merging_small_cross_group_journal_blocks_does_not_change_the_statement_index(
    tmp_path: Path, seed: int
) -> None:
    log = record_general_path(tmp_path / "history", seed, PastDecisionHistory)
    with opened_group(tmp_path / "store", OURS, TINY) as machine:
        for log_index, (record, _, _) in enumerate(log, 1):
            machine.apply(log_index, 1, record)
        blocks: list[PackedBlock] = machine.store.journal.recent.unsaved_blocks()
        joined = list(describe_spans(join_blocks([block.data for block in blocks], 4000), machine.ledger_state))
        separate = [describe_block(decode_block(block.data), machine.ledger_state) for block in blocks]
        assert len(joined) < len(separate)
        assert any(Step.COMMIT in read_row_steps(block.rows) for block in joined)
        assert index(joined, machine.ledger_state) == index(separate, machine.ledger_state)
        machine.close()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("record_count", "rows_per_record", "should_pause"), [(200, 1, True), (1, 200, False)])
def test_read_model_indexer_yields_after_merged_small_blocks_but_not_after_a_bulk_block(
    tmp_path, record_count, rows_per_record, should_pause
):
    history = History(1)
    with opened(tmp_path / "data") as machine, views_of(machine, tmp_path / "views") as views:
        apply_all(machine, history.first_records())
        covering(views, machine)
        views.stop()
        for _ in range(record_count):
            machine.apply(machine.applied_index + 1, 1, history.record(rows_per_record))
        spans = join_blocks(block.data for block in machine.store.journal.recent.unsaved_blocks())
        (block,) = describe_spans(spans, machine.ledger_state)
        assert block.header.row_count >= SMALL_BLOCK_ROWS
        with patch.object(TimeSlicer, "pause_if_due") as pause, patch.object(views.indexer, "_stopping", False):
            list(views.indexer._pace_blocks([block]))
        assert pause.called == should_pause


def test_tail_with_few_rows_becomes_a_run_after_many_records(tmp_path, monkeypatch):
    monkeypatch.setattr("engine.storage.views.indexer.TAIL_RECORDS_MAX", 20)
    with opened(tmp_path / "data") as machine:
        apply_all(machine, [*History(1).first_records(), *[texts_record([])] * 20])
        machine.save()
        views = Views(tmp_path / "views", machine.store, machine.ledger_state, map_bytes_max=1 << 26)
        try:
            views.indexer._index_next_blocks()
            assert views.run_count == 1
        finally:
            views.stop()
