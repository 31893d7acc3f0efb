"""Tests that a restore drops exactly the records that depend on lost records, wherever a random history is cut.

The expected ends come from the complete journals, in which each step is matched with the steps of its transaction.
They therefore do not rely on the times that the steps carry.

A few other seeds stop earlier than expected, which is safe, because the archive cannot prove a dependency there. For
example, the decision of a single transfer with two participants states only the later prepare's time.
"""

from collections.abc import Iterator, Mapping
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import pytest

from engine.core.cross_group.states import Step
from engine.core.formats.records import LAST_WORD, TIMESTAMP, extract_outcomes
from engine.core.outcomes import Outcome
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.reader import read_blocks
from engine.storage.archive.restore_limits import RestoreLimits
from engine.storage.archive.tail import TailRecord, cut_tail, extend_with_tails
from engine.storage.journal.block import decode_block
from engine.storage.journal.step_rows import decode_block_steps
from tests.support.storage.archives import CLUSTER, back_up
from tests.support.storage.step_histories import GROUPS, world

ROUNDS = 60
BACKUP_INTERVAL_ROUNDS = 3
pytestmark = pytest.mark.long


class Block(NamedTuple):
    """A journal block, with the group and log index of each block that it depends on."""

    time_ns: int
    last_row_ns: int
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
                is_prepared = extract_outcomes(record.rows[rows, LAST_WORD])[0] == Outcome.SECURED
                if step["step"] == Step.DECIDE or (step["step"] == Step.RESERVE and is_prepared):
                    log_indexes[group, transaction, coordinator] = header.log_index
                if step["step"] == Step.DECIDE:
                    needs += [(side, transaction, group) for side in set(record.sides[rows].ravel().tolist()) - {group}]
                elif step["step"] in (Step.COMMIT, Step.HOLD):
                    needs.append((coordinator, transaction, coordinator))
            last_row_ns = int(block.rows[-1, TIMESTAMP]) if len(block.rows) else header.timestamp_ns
            has_expiry_step = record is not None and Step.EXPIRE in record.steps["step"]
            blocks[group][header.log_index] = Block(header.timestamp_ns, last_row_ns, needs, has_expiry_step)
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
        manifest, tails = ArchiveManifest(CLUSTER, tuple(entries.values())), {lost.group: tail for lost, tail in losses}
        extended = extend_with_tails(manifest, tails)
        limits = RestoreLimits(self.archive, manifest, tails, extended.last_consistent_time(extended.last_ns))
        ends = {}
        for group in sorted(entries, key=lambda group: not tails.get(group)):
            end_ns, entry, blocks = limits.compute_end_times()[group], entries[group], self.blocks[group]
            ends[group] = max(index for index in blocks if index <= entry.log_index and blocks[index].time_ns <= end_ns)
            if tail := cut_tail(entry, tails.get(group, ()), end_ns):
                assert tail[0].log_index == ends[group] + 1
                ends[group] = tail[-1].log_index
            if tails.get(group):
                limits.record_restored(group, end_ns, blocks[ends[group]].last_row_ns)
        return ends


@pytest.mark.parametrize("seed", range(4))
def test_restore_after_the_loss_of_one_group_drops_exactly_the_dependent_records(tmp_path: Path, seed: int) -> None:
    history, has_rolled_back = History(tmp_path, seed), set()
    complete = {entry.group: entry.log_index for entry in history.backups[-1]}
    for lost_group in range(GROUPS):
        for entry, tail in history.list_losses(lost_group):
            archived = complete | {lost_group: entry.log_index + len(tail)}
            ends, expected = history.restore([(entry, tail)]), history.find_largest_safe_ends(archived)
            assert ends == history.find_largest_safe_ends(ends), "a restored step is missing a step that it needs"
            # An expiry step carries no time, so a restore may stop at one whose coordinator has all that it needs.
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
