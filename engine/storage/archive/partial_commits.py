"""Finds the expiries that a restore may keep only together with their coordinator's latest records.

A participant learns of a reservation's expiry in an EXPIRE step, which carries no time. The step usually needs nothing
from the coordinator, because a coordinator that has lost the expiry repeats it with the same amount.

The exception is an expiry that overtakes a partial commit. For example, the coordinator commits 30 of 100 and then
expires 70, and the participant logs the expiry first. If the coordinator loses both records, it refuses the commit
after the restore. The participant has already ended the reservation, so its last 30 would stay reserved permanently.
"""

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import LAST_WORD, Flag, Kind, Words, as_records, extract_flags, extract_kinds
from engine.core.outcomes import Outcome
from engine.storage.journal.step_rows import LATER_STEPS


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
