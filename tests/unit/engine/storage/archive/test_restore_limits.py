"""Tests that a restore drops exactly the records that depend on lost records, wherever a random history is cut.

The expected ends come from the complete journals, in which each step is matched with the steps of its transaction.
"""

from collections.abc import Iterator, Mapping
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from engine.core.cross_group.states import Step
from engine.core.formats.records import LAST_WORD, extract_outcomes
from engine.core.outcomes import Outcome
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.reader import read_spans, stop_at_index
from engine.storage.archive.restore_limits import compute_restore_limits
from engine.storage.archive.tail import TailRecord
from engine.storage.journal.block import decode_block
from engine.storage.journal.step_rows import decode_block_steps
from tests.support.storage.archives import CLUSTER, back_up, read_blocks
from tests.support.storage.step_histories import GROUPS, world

ROUNDS = 60
BACKUP_INTERVAL_ROUNDS = 3
pytestmark = pytest.mark.long


class Block(NamedTuple):
    """A journal block, with the group and log index of each block that it depends on."""

    needs: list[tuple[int, int]]
    has_expiry_step: bool


class History:
    """A random history with all of its journal blocks, and each group's state in several backups."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.archive, self.backups = folder / "archive", []
        with world(folder, seed, 0, sends_runs=seed % 2 == 1) as made:
            for _ in range(ROUNDS // BACKUP_INTERVAL_ROUNDS):
                made.run(BACKUP_INTERVAL_ROUNDS)
                self.backups.append(back_up(self.archive, dict(enumerate(made.machines))).groups)
        self.logs = [[TailRecord(index, 1, entry.record) for index, entry in enumerate(log, 1)] for log in made.logs]
        self.blocks = self._read_blocks()

    def _read_blocks(self) -> list[dict[int, Block]]:
        journals = [
            (header, group.group, decode_block(data))
            for group in self.backups[-1]
            for header, data in read_blocks(self.archive, group)
        ]
        blocks, log_indexes = [{} for _ in range(GROUPS)], {}
        for header, group, block in sorted(journals, key=lambda entry: entry[0].timestamp_ns):
            record, needs = decode_block_steps(block), []
            for step in () if record is None else record.steps:
                transaction, coordinator = step["chain_id"].tobytes(), int(step["decider"])
                rows = slice(step["first_row"], step["first_row"] + step["rows"])
                outcome = extract_outcomes(record.rows[rows, LAST_WORD])[0]
                if step["step"] == Step.DECIDE or (step["step"] == Step.RESERVE and outcome == Outcome.SECURED):
                    log_indexes[group, transaction, coordinator] = header.log_index
                if step["step"] == Step.DECIDE and outcome == Outcome.POSTED:
                    needs += [(side, transaction, group) for side in set(record.sides[rows].ravel().tolist()) - {group}]
                elif step["step"] in (Step.COMMIT, Step.HOLD):
                    needs.append((coordinator, transaction, coordinator))
            has_expiry_step = record is not None and Step.EXPIRE in record.steps["step"]
            blocks[group][header.log_index] = Block(needs, has_expiry_step)
        return [
            {
                index: block._replace(needs=[(need[0], log_indexes[need]) for need in block.needs])
                for index, block in group_blocks.items()
            }
            for group_blocks in blocks
        ]

    def list_losses(self, group: int) -> Iterator[tuple[ArchivedGroup, tuple[TailRecord, ...]]]:
        """Yield a group's state in each backup with each tail of up to three records."""
        for entry in (backup[group] for backup in self.backups):
            for length in range(4):
                yield entry, tuple(self.logs[group][entry.log_index :][:length])

    def find_largest_safe_ends(self, last_indexes: Mapping[int, int]) -> dict[int, int]:
        """Return the last log index of each group that needs no record after `last_indexes`, even indirectly."""
        ends = dict(last_indexes)
        while unmet := [
            (group, index)
            for group, blocks in enumerate(self.blocks)
            for index, block in blocks.items()
            if index <= ends[group] and any(needed > ends[source] for source, needed in block.needs)
        ]:
            group, index = unmet[0]
            ends[group] = index - 1
        return ends

    def restore(self, losses: list[tuple[ArchivedGroup, tuple[TailRecord, ...]]]) -> dict[int, int]:
        """Return the last log index that a restore keeps in each group, if the other groups have lost nothing."""
        entries = {entry.group: entry for entry in (*self.backups[-1], *(entry for entry, _ in losses))}
        manifest, tails = ArchiveManifest(CLUSTER, tuple(entries.values())), {}
        for lost, tail in losses:
            spans = stop_at_index(read_spans(self.archive, self.backups[-1][lost.group]), lost.log_index + len(tail))
            tails[lost.group] = [span.after(lost.log_index) for span in spans]
        with TemporaryDirectory(dir=self.archive.parent) as scratch:
            limits = compute_restore_limits(self.archive, manifest, tails, None, Path(scratch))
        return {group: limit.end_index for group, limit in limits.groups.items()}


@pytest.mark.parametrize("seed", range(4))
def test_restore_after_the_loss_of_one_group_drops_exactly_the_dependent_records(tmp_path: Path, seed: int) -> None:
    history, has_rolled_back = History(tmp_path, seed), set()
    complete = {entry.group: entry.log_index for entry in history.backups[-1]}
    for lost_group in range(GROUPS):
        for entry, tail in history.list_losses(lost_group):
            archived = complete | {lost_group: entry.log_index + len(tail)}
            ends, expected = history.restore([(entry, tail)]), history.find_largest_safe_ends(archived)
            assert ends == history.find_largest_safe_ends(ends), "a restored step is missing a step that it needs"
            # An expiry that overtook a capture needs the coordinator too, which `test_dependencies.py` checks.
            early = [history.blocks[group][end + 1] for group, end in ends.items() if end < expected[group]]
            assert ends == expected or any(block.has_expiry_step for block in early), (lost_group, archived)
            has_rolled_back.add(ends != archived)
    assert has_rolled_back == {False, True}


@pytest.mark.parametrize("seed", range(2))
def test_restore_after_the_loss_of_two_groups_keeps_no_step_without_the_steps_it_needs(
    tmp_path: Path, seed: int
) -> None:
    history, restored_count = History(tmp_path, seed), 0
    for first, second in combinations(range(GROUPS), 2):
        first_losses, second_losses = list(history.list_losses(first)), list(history.list_losses(second))
        for losses in zip(first_losses[1:], second_losses, strict=False):
            ends = history.restore(list(losses))
            assert ends == history.find_largest_safe_ends(ends)
            restored_count += 1
    assert restored_count > 200
