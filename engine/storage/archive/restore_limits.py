"""Decides how far each group is restored if some groups have lost their last records.

**The problem.** A coordinator's decision depends on the participants' prepares, and a participant's commit depends on
the decision. Restoring a step without the step that it depends on would create or lose money. Stopping all groups at
the last time that all have archived would be safe, but it would drop the payments that the other groups acknowledged
while one group was unavailable.

**The steps.**

1. Each step carries the time of the other group's row that it depends on. `RestoreLimits` collects these times from
   the records after the common time.
2. A group stops before its first record that needs a row which is not restored. No later record can be kept, because
   each record is validated against all earlier records. This repeats until no group's end changes.
3. A log record in a tail (`engine.storage.archive.tail`) has no rows yet, so their times are estimates. The caller
   therefore restores the groups with tails first, and reports the real time of each last row. The later groups' ends
   follow from those times.

**The invariant.** Every restored step has the steps that it depends on. If the estimate for one tail was too late for
a group that is already restored, the restore fails.

**Example.** Group 0's last record has the time 100 and four rows, of which the last prepares a payment at 103. Group 1
decides that payment at 110, and decides a payment that group 0 prepared at 104 in its next record, at 120. Group 1 is
restored until 119.
"""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.combined_record import count_local_rows
from engine.core.formats.log_record import read_encoded_marks, read_record_kind
from engine.core.formats.records import (
    LAST_WORD,
    TIMESTAMP,
    Flag,
    Kind,
    Words,
    as_records,
    extract_flags,
    extract_kinds,
    extract_outcomes,
)
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.exit_codes import ExitCode, require
from engine.formatting import format_timestamp
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.reader import read_spans, require_consistent_at
from engine.storage.archive.tail import TailRecord, Tails, decode_cutover, decode_tail_record, list_earliest_times
from engine.storage.journal.step_rows import LATER_STEPS, carries_remote_time, decode_block_steps, read_remote_times

UNSATISFIABLE_SOURCE: Final = -1
"""A placeholder group number for a dependency that can never be met, so that a restore stops before the record.

Restoring stops before a resharding cutover, because the new group had no accounts at the last time that all groups have
archived. It also stops before a new bucket of a split account, because the account's home group may not know of the
split.

Finally, it stops before an account update that was validated with a mark, such as the closing of a split account. A
mark describes the buckets of all groups, so it may rest on a lost payment that emptied one of them.
"""

_DEPENDENCY: Final = np.dtype(
    [
        ("logged_ns", "i8"),
        ("source", "i2"),
        ("needed_ns", "i8"),
        ("earliest_ns", "i8"),
        ("participants", "i2"),
        ("digest", "V16"),
    ]
)
"""The dtype of one dependency: the record at `logged_ns` needs the rows of the group `source` up to `needed_ns`.

The other fields are zero, unless the record decides a chain that several groups prepared at different times. It then
states only the earliest and the latest of those times, and `needed_ns` is the latest.
"""
_PREPARE: Final = np.dtype([("group", "i2"), ("time_ns", "i8"), ("digest", "V16")])
"""The dtype of a chain's prepare in one group's journal."""
_Table = npt.NDArray[np.void]


class RestoreLimits:
    """The time up to which each group of an archive can be restored without depending on a lost log record."""

    def __init__(self, archive: Path, manifest: ArchiveManifest, tails: Tails, moment_ns: int) -> None:
        """Read the archive's dependencies. Raises `EngineStopped(DATA_DAMAGED)`.

        `moment_ns` is the latest consistent time up to which all groups are archived.
        """
        self._moment_ns = moment_ns
        self._groups = {
            group.group: _scan_group(archive, group, tails.get(group.group, ()), moment_ns) for group in manifest.groups
        }
        prepares = np.concatenate([np.empty(0, _PREPARE), *(group.prepares for group in self._groups.values())])
        self._prepares = prepares[prepares["time_ns"].argsort(kind="stable")]
        self._prepare_times_ns = np.ascontiguousarray(self._prepares["time_ns"])
        self._restored_groups: set[int] = set()

    def compute_end_times(self) -> dict[int, int]:
        """Return, for each group, the latest time of a record that is restored. Raises `EngineStopped`."""
        end_times_ns = {number: group.last_record_ns for number, group in self._groups.items()}
        last_rows_ns = self._tabulate({number: group.last_row_ns for number, group in self._groups.items()})
        is_settled = False
        while not is_settled:
            is_settled = True
            for number, group in self._groups.items():
                kept = group.dependencies[group.dependencies["logged_ns"] <= end_times_ns[number]]
                if (unmet_ns := self._find_unmet(kept, last_rows_ns)) is not None:
                    require_dependencies(number not in self._restored_groups, self._moment_ns)
                    end_times_ns[number] = last_rows_ns[number] = unmet_ns - 1
                    is_settled = False
        return end_times_ns

    def record_restored(self, group: int, end_ns: int, last_row_ns: int) -> None:
        """Note that a group has been restored up to `end_ns`, which gave its last row the time `last_row_ns`.

        Raises `EngineStopped` if a group that was restored earlier needs a later row.
        """
        last_row_ns = max(last_row_ns, end_ns)  # A group that was rolled back is complete up to its end.
        self._groups[group] = self._groups[group]._replace(last_record_ns=end_ns, last_row_ns=last_row_ns)
        self._restored_groups.add(group)
        self.compute_end_times()

    def plan_end_times(self) -> dict[int, int]:
        """Return the times of `compute_end_times` for groups that are restored independently of each other.

        If another group needs a row after a group's end, the result is that row's time. The caller must check that the
        group's tail really produces a row as late as that.
        """
        end_times_ns = self.compute_end_times()
        planned_ns = self._tabulate(end_times_ns)
        for number, group in self._groups.items():
            kept = group.dependencies[group.dependencies["logged_ns"] <= end_times_ns[number]]
            for dependency in kept[kept["needed_ns"] > planned_ns[kept["source"]]]:
                source = dependency["source"]
                planned_ns[source] = max(planned_ns[source], self._find_needed_time(dependency))
        return {number: planned_ns.item(number) for number in self._groups}

    def _tabulate(self, times_ns: dict[int, int]) -> npt.NDArray[np.int64]:
        """Return the groups' times as an array that any source indexes, including groups that are not archived."""
        table = np.full(GROUPS_MAX + 1, self._moment_ns)
        table[list(times_ns)], table[UNSATISFIABLE_SOURCE] = list(times_ns.values()), -1
        return table

    def _find_unmet(self, dependencies: _Table, last_rows_ns: npt.NDArray[np.int64]) -> int | None:
        """Return the time of the first record that needs a row after `last_rows_ns` of its source group, or None."""
        for dependency in dependencies[dependencies["needed_ns"] > last_rows_ns[dependencies["source"]]]:
            if self._find_needed_time(dependency) > last_rows_ns[dependency["source"]]:
                return int(dependency["logged_ns"])
        return None

    def _find_needed_time(self, dependency: np.void) -> int:
        """Return the time of the row that a dependency needs, or a later time if the archive does not show it.

        A decision relies on exactly the prepares from its earliest to its latest time, because only earlier prepares
        can have been withdrawn. If all other participants prepared after the earliest time, that time is the source's.
        """
        earliest_ns, latest_ns = int(dependency["earliest_ns"]), int(dependency["needed_ns"])
        if not earliest_ns:
            return latest_ns
        prepares = self._prepares[slice(*self._prepare_times_ns.searchsorted([earliest_ns, latest_ns + 1]))]
        times_ns = dict(prepares[prepares["digest"] == dependency["digest"]][["group", "time_ns"]].tolist())
        is_earliest = sum(time_ns > earliest_ns for time_ns in times_ns.values()) == dependency["participants"] - 1
        return int(times_ns.get(int(dependency["source"]), earliest_ns if is_earliest else latest_ns))


def require_dependencies(are_restored: bool, moment_ns: int) -> None:
    """Stop a restore that has kept a record, although a row that it depends on has turned out to be lost."""
    message = (
        "a restored group depends on a record that another group has lost, so this copy must not be started: "
        f"use `restore --at {format_timestamp(moment_ns)}`, which stops all groups at that time"
    )
    require(are_restored, ExitCode.DATA_MISSING, message)


class _ScannedGroup(NamedTuple):
    """The end of one group's archive, and the dependencies and prepares of its records after the common time."""

    last_record_ns: int
    last_row_ns: int
    """The time of the last row. For a tail, it assumes that each logged row is stored and that nothing expires."""
    dependencies: _Table
    """The dependencies in ascending order of `logged_ns`, with dtype `_DEPENDENCY`."""
    prepares: _Table
    """The prepares of chains in the journal, with dtype `_PREPARE`. A tail has none, as its outcomes are unknown."""


def _scan_group(archive: Path, group: ArchivedGroup, tail: Sequence[TailRecord], moment_ns: int) -> _ScannedGroup:
    dependencies, prepares, open_commits = [np.empty(0, _DEPENDENCY)], [np.empty(0, _PREPARE)], OpenPartialCommits()
    last_record_ns = last_row_ns = 0

    def add_dependencies(time_ns: int, preamble: bytes, extra: bytes, rows: Words, steps: StepRecord | None) -> None:
        needs = list(_list_record_needs(preamble, extra, rows, steps, group.group))
        if steps is not None:
            needs += [_Need(coordinator, time_ns) for coordinator in open_commits.add_record(steps)]
        if needs:
            dependencies.append(np.array([(time_ns, *need) for need in needs], _DEPENDENCY))

    for span in read_spans(archive, group):
        earlier, last_header = span.until(moment_ns), span.last_header
        if group.cold is not None and span.log_indexes[0] <= group.cold.log_index:
            require_consistent_at(earlier, moment_ns)
        partial_rows = np.flatnonzero(mask_partial_commits(earlier.rows))
        for index in np.unique(earlier.row_starts.searchsorted(partial_rows, "right") - 1).tolist():
            if (steps := decode_block_steps(earlier.block(index))) is not None:
                open_commits.add_record(steps)
        for block in map(span.block, range(len(earlier), len(span))):
            steps = decode_block_steps(block)
            add_dependencies(block.header.timestamp_ns, block.preamble, block.extra, block.rows, steps)
            if steps is not None and len(steps.rows) > len(steps.steps):
                prepares.append(_list_chain_prepares(steps, group.group))
        last_record_ns = last_header.timestamp_ns
        last_row_ns = _compute_last_row_time(last_record_ns, last_header.row_count)
    for tail_record, last_record_ns in zip(tail, list_earliest_times(group, tail), strict=True):
        record, steps = decode_tail_record(tail_record)
        rows = record.rows if steps is None else np.concatenate((record.rows[: count_local_rows(record)], steps.rows))
        if last_record_ns > moment_ns:
            add_dependencies(last_record_ns, record.preamble, record.extra, rows, steps)
        elif steps is not None:
            open_commits.add_record(steps)
        last_row_ns = _compute_last_row_time(max(last_record_ns, last_row_ns + 1), len(rows))
    ends_ns = max(last_record_ns, moment_ns), max(last_row_ns, moment_ns)
    return _ScannedGroup(*ends_ns, np.concatenate(dependencies), np.concatenate(prepares))


def _compute_last_row_time(record_ns: int, row_count: int) -> int:
    """Return the time of a record's last row. Each row is booked one nanosecond after the previous row."""
    return record_ns + max(0, row_count - 1)


def _list_chain_prepares(record: StepRecord, group: int) -> _Table:
    """Return the chains that a journal block has prepared, with dtype `_PREPARE`."""
    steps = record.steps[(record.steps["step"] == Step.RESERVE) & (record.steps["legs"] > 1)]
    steps = steps[extract_outcomes(record.rows[steps["first_row"], LAST_WORD]) == Outcome.SECURED]
    prepares = np.empty(len(steps), _PREPARE)
    prepares["group"], prepares["digest"] = group, steps["digest"]
    prepares["time_ns"] = record.rows[steps["first_row"], TIMESTAMP]
    return prepares


class _Need(NamedTuple):
    """The fields of a `_DEPENDENCY` that follow its record's time."""

    source: int
    needed_ns: int
    earliest_ns: int = 0
    participants: int = 0
    digest: bytes = bytes(16)


def _list_record_needs(
    preamble: bytes, extra: bytes, rows: Words, steps: StepRecord | None, group: int
) -> Iterable[_Need]:
    """Return the rows of other groups that a log record depends on."""
    kinds = extract_kinds(rows[:, LAST_WORD])
    needs_all_groups = kinds == Kind.BUCKET
    if read_encoded_marks(preamble):  # The rows of a tail have the outcome 0, and therefore count as accepted.
        is_accepted = extract_outcomes(rows[:, LAST_WORD]) <= EFFECTIVE_OUTCOME_MAX
        needs_all_groups |= (kinds == Kind.UPDATE_ACCOUNT) & is_accepted
    if decode_cutover(read_record_kind(preamble), extra) is not None or needs_all_groups.any():
        return [_Need(UNSATISFIABLE_SOURCE, 0)]
    return () if steps is None else _list_step_needs(steps, group)


def _list_step_needs(record: StepRecord, group: int) -> Iterator[_Need]:
    """Yield the rows of other groups that a record's two-phase commit steps depend on."""
    steps, remote_times = record.steps, read_remote_times(record)
    if not remote_times.any():
        return
    times = np.zeros(len(steps), np.uint64)
    times[carries_remote_time(steps)] = remote_times
    is_decision = steps["step"] == Step.DECIDE
    has_two_times = is_decision & (steps["legs"] > 1) & (steps["attempt"] != 0) & (steps["attempt"] < times)
    # The groups that prepare each row: its two sides, and the coordinator of a resolved leg's original.
    row_groups = np.column_stack((record.sides, record.sides[:, 0]))
    resolved = record.amounts[record.amounts["original_coordinator"] != 0]
    row_groups[resolved["row"], 2] = resolved["original_coordinator"] - 1
    needed_times = np.zeros(GROUPS_MAX, np.uint64)
    np.maximum.at(needed_times, steps["decider"][~is_decision], times[~is_decision])
    decision_times = np.repeat(np.where(is_decision & ~has_two_times, times, 0), steps["rows"])
    for groups in row_groups.T:
        np.maximum.at(needed_times, groups, decision_times)
    needed_times[group] = 0
    yield from (_Need(source, needed_times.item(source)) for source in np.flatnonzero(needed_times).tolist())
    for index in np.flatnonzero(has_two_times).tolist():
        step = steps[index]
        participants = set(row_groups[step["first_row"] :][: step["rows"]].ravel().tolist()) - {group}
        for source in sorted(participants):
            yield _Need(source, int(step["time"]), int(step["attempt"]), len(participants), step["digest"].tobytes())


# Finds the expiries that a restore may keep only together with their coordinator's latest records.
#
# A participant learns of a reservation's expiry in an EXPIRE step, which carries no time. The step usually needs
# nothing from the coordinator, because a coordinator that has lost the expiry repeats it with the same amount.
#
# The exception is an expiry that overtakes a partial commit. For example, the coordinator commits 30 of 100 and then
# expires 70, and the participant logs the expiry first. If the coordinator loses both records, it refuses the commit
# after the restore. The participant has already ended the reservation, so its last 30 would stay reserved permanently.


def mask_partial_commits(rows: Words) -> npt.NDArray[np.bool_]:
    """Return which rows, shape (n, 16), commit a part of a reservation and keep the remaining amount."""
    last_words = rows[:, LAST_WORD]
    is_partial: npt.NDArray[np.bool_] = (extract_kinds(last_words) == Kind.COMMIT) & (
        extract_flags(last_words) & np.uint64(Flag.KEEP_REST) != 0
    )
    return is_partial


class OpenPartialCommits:
    """The partial commits that one group has prepared, and whose decisions it has not logged yet."""

    def __init__(self) -> None:
        self._reservation_by_commit: dict[bytes, bytes] = {}

    def add_record(self, record: StepRecord) -> list[int]:
        """Take the group's next record, and return the coordinators of its expiries that overtook a partial commit."""
        indexes = np.flatnonzero(mask_partial_commits(record.rows))
        steps = record.steps["step"].repeat(record.steps["rows"])[indexes]
        for step, commit in zip(steps.tolist(), as_records(record.rows[indexes]), strict=True):
            # The rows of a tail have no outcome yet.
            if step == Step.RESERVE and commit["outcome"] in (Outcome.SECURED, Outcome.UNSPECIFIED):
                self._reservation_by_commit[commit["id"].tobytes()] = commit["followed"].tobytes()
            elif step in LATER_STEPS:
                self._reservation_by_commit.pop(commit["id"].tobytes(), None)
        expiries = record.steps[record.steps["step"] == Step.EXPIRE]
        if not len(expiries):
            return []
        reservations, ids = (
            set(self._reservation_by_commit.values()),
            as_records(record.rows[expiries["first_row"]])["id"],
        )
        return [
            group for group, id in zip(expiries["decider"].tolist(), ids.tolist(), strict=True) if id in reservations
        ]
