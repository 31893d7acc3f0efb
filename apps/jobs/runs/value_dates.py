"""Moves the value dates of interest and fees out of locked days, so that a lock cannot stop a job."""

from datetime import date

import numpy as np

from apps.jobs.runs.client import with_client
from apps.jobs.runs.runner import JobPostings
from engine.core.business_days import ClosedDay
from engine.core.formats.records import EFFECTIVE_AT
from operations.common.connection import Server
from operations.common.output import print_note


def move_to_open_period(server: Server, postings: JobPostings) -> JobPostings:
    """Return a job's transfers with the first open day in place of each value date that is locked.

    The amounts and ids stay the same. Call `apply_limit_exemption` afterwards, which gives the transfers that an
    earlier run has posted their stored dates back.
    """
    if not len(postings.rows):
        return postings
    if (locked_through := with_client(server, lambda client: client.book_settings()).locked_through) is None:
        return postings
    first_open_day = date.fromisoformat(locked_through) + date.resolution
    first_open_ns, rows = np.uint64(ClosedDay(first_open_day.toordinal(), 0).date_ns), postings.rows.copy()
    if (is_locked := rows[:, EFFECTIVE_AT] < first_open_ns).any():
        print_note(
            f"the days through {locked_through} are locked, so new transfers for them are dated {first_open_day}"
        )
        rows[is_locked, EFFECTIVE_AT] = first_open_ns
    return postings._replace(rows=rows)
