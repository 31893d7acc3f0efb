"""Tests that the compiled search finds the same inconsistent periods as decoding every block does."""

from pathlib import Path

from engine.storage.archive.clock_skew import list_inconsistent_periods
from engine.storage.journal.block_span import scan_blocks
from engine.storage.journal.step_rows import decode_block_steps, read_remote_times
from tests.support.storage.step_histories import world


def test_block_is_listed_exactly_if_it_is_earlier_than_a_record_that_it_depends_on(tmp_path: Path) -> None:
    payload_versions = set()
    with world(tmp_path, 2, 120, sends_runs=True) as lived:
        spans = [span for machine in lived.machines for span in machine.store.journal.spans_from(0, applied=True)]
    for span, index in [(blocks, number) for blocks in spans for number in range(len(blocks))]:
        steps = decode_block_steps(block := span.block(index))
        if steps is None or not (remote_ns := int(read_remote_times(steps).max(initial=0))):
            continue
        payload_versions.add(block.extra[0])
        for time_ns, expected in ((remote_ns, []), (remote_ns - 1, [(remote_ns - 1, remote_ns)])):
            data = bytearray(span.encoded(index))
            data[32:40] = time_ns.to_bytes(8, "little")
            assert list_inconsistent_periods(scan_blocks(data)) == expected
    assert len(payload_versions) > 1
