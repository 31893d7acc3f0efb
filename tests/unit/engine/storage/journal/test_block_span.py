"""Tests that spans present the same journal as single blocks do, wherever the blocks are stored."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pytest

from engine.storage.journal.block import GENESIS_HASH, BlockDamaged, decode_block, peek_header
from engine.storage.journal.block_span import BlockSpan, join_blocks, scan_blocks, verify_span
from tests.support.storage.cold_history import MemoryObjects, move_history
from tests.support.storage.histories import ROOMY, TINY, History, apply_all, make_records, opened
from tests.support.storage.step_histories import world


def list_blocks(spans: Iterable[BlockSpan]) -> list[bytes]:
    return [bytes(block.data) for span in spans for block in span.packed_blocks()]


@pytest.mark.long
def test_spans_cover_cold_saved_cached_and_unsaved_blocks_from_every_start(tmp_path: Path) -> None:
    history = History(1)
    with opened(tmp_path, TINY._replace(cold_storage=MemoryObjects().connect())) as machine:
        apply_all(machine, history.first_records() + [history.record(2) for _ in range(40)])
        move_history(machine, chunk_bytes=2000)
        apply_all(machine, [history.record(3000 if number in (9, 10) else 2) for number in range(80)])
        machine.save()
        journal = machine.store.journal
        saved = [bytes(data) for _, data in journal.raw_blocks_after(0, 0)]
        apply_all(machine, [history.record(2) for _ in range(5)])
        applied = saved + [bytes(block.data) for block in journal.recent.unsaved_blocks()]
        assert 0 < journal.hot_start.position < journal.recent.start and max(map(len, saved)) > 1 << 16
        assert list_blocks(journal.spans_after(0, -1, previous_hash=GENESIS_HASH)) == saved
        headers = list(map(peek_header, applied))
        for index, header in enumerate(headers):
            spans = journal.spans_after(header.end_position, header.log_index, applied=True, previous_hash=header.hash)
            assert list_blocks(spans) == applied[index + 1 :]
            for start in (header.first_position, header.first_position + 1):
                assert list_blocks(journal.spans_from(start, start + 9, applied=True, bytes_max=1500)) == [
                    block
                    for block, other in zip(applied, headers, strict=True)
                    if (other.end_position > start or other.first_position == start)
                    and other.first_position < start + 9
                    and (start < journal.hot_start.position or other.log_index > journal.hot_start.log_index)
                ]


def test_span_has_the_rows_payloads_and_step_details_of_its_blocks(tmp_path: Path) -> None:
    with world(tmp_path, 1, 60, sends_runs=True) as lived:
        lived.machines[0].save()
        journal = lived.machines[0].store.journal
        encoded = [bytes(data) for _, data in journal.raw_blocks_after(0, 0)]
        span, blocks = scan_blocks(b"".join(encoded)), list(map(decode_block, encoded))
        expected = journal.read(np.arange(span.end_position), with_details=True)
    assert all(map(np.array_equal, span.read_details(), expected, strict=True)) and np.array_equal(
        span.rows, expected.rows
    )
    assert span.extras(np.arange(len(span))) == [block.extra for block in blocks]
    assert span.timestamps_ns.tolist() == [block.header.timestamp_ns for block in blocks]


def test_verification_stops_exactly_at_a_block_with_any_changed_byte(tmp_path: Path) -> None:
    with opened(tmp_path, ROOMY) as machine:
        apply_all(machine, make_records(2, 12, rows_max=2))
        blocks = list_blocks(machine.store.journal.spans_from(0, applied=True))
    for offset in range(len(blocks[3])):
        damaged, intact = bytearray(blocks[3]), list[BlockSpan]()
        damaged[offset] ^= 1 << offset % 8
        with pytest.raises(BlockDamaged):
            for span in join_blocks([*blocks[:3], bytes(damaged), *blocks[4:]]):
                intact.extend(verify_span(span, GENESIS_HASH))
        assert list_blocks(intact) == blocks[:3]
