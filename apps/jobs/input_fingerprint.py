"""Stores a fingerprint of a job's input at its first start, so that a different input under the same job name is
refused.

The fingerprint is kept in a note: the description of a frozen account that holds no money. A note never changes after
it is created, and a run on any machine can find it.
"""

import asyncio
import hashlib
from collections.abc import Iterable
from datetime import date
from typing import Final

from apps.jobs.transfers import IDS_PER_READ_MAX, IdArray, Job
from operations.files.errors import MatchingError
from postingengine import Account, AccountFlag, AsyncClient, as_id
from postingengine.accounts import AccountState
from postingengine.common.id_bytes import IdBytes
from postingengine.results import Result

FINGERPRINT_DIGITS: Final = 16
"""The number of hexadecimal digits in an input fingerprint."""
JOB_NOTE_PREFIX: Final = "job "
"""Prefix of the reference on the frozen accounts that store a job's metadata. The kind of job follows it."""
PRODUCT_NOTE_PREFIX: Final = "interest of "
"""Prefix of the reference on the frozen accounts that store an interest product's terms and progress.

The product's account code follows it.
"""

INPUT_NOTE: Final = "list"
RESTART_NOTE: Final = "again"
ENDED_NOTE: Final = "ended"
REPLACED_NOTE: Final = "replaced"
"""The names of the four events that are recorded for a job, each in a frozen account: its first start, a restart, the
end of a payroll, and the replacement of a payroll's payment list.
"""

RETRY_THRESHOLD_S: Final = 1.0
"""The duration from which the request that records a job's first start is assumed to have been retried.

If such a slow request returns "already created", this run is assumed to have created the record, not a concurrent run.
"""
DATE_DISTANCE_DAYS_MAX: Final = 31
"""Most days between today and a job's date before starting the job needs confirmation."""


def compute_fingerprint(parts: Iterable[bytes]) -> str:
    """Return the hexadecimal fingerprint of the byte strings that make up a job's input."""
    digest = hashlib.sha256()
    for input_part in parts:
        digest.update(len(input_part).to_bytes(8, "big") + input_part)
    return digest.hexdigest()[:FINGERPRINT_DIGITS]


def is_note(account: AccountState) -> bool:
    """Return whether the account exists only to store metadata of a batch job or an interest product."""
    return bool(account.flags & AccountFlag.FROZEN) and account.reference.text.startswith(
        (JOB_NOTE_PREFIX, PRODUCT_NOTE_PREFIX)
    )


def explain_unusual_day(day: date, closed: date, today: date) -> str:
    """Return why starting a job on this day needs confirmation, or an empty string.

    `closed` is the last closed business day.
    """
    if day <= closed:
        return f"the business day {day} is closed"
    days = (day - today).days
    return f"{day} is {abs(days)} days {'ahead' if days > 0 else 'ago'}" if abs(days) > DATE_DISTANCE_DAYS_MAX else ""


async def has_started(client: AsyncClient, job: Job) -> bool:
    """Return whether the job was started before."""
    return (await client.accounts([job.derive_note_id(INPUT_NOTE)]))[0] is not None


async def mark_ended(client: AsyncClient, job: Job) -> None:
    """Record that the job has finished or was abandoned."""
    await _create_note(client, job, ENDED_NOTE, f"{job} has ended")


async def mark_list_replaced(client: AsyncClient, job: Job) -> None:
    """Record that the payment list with which a payroll was first started has been replaced by a corrected list."""
    await _create_note(client, job, REPLACED_NOTE, f"{job} has a corrected list")


async def require_refused_payments(client: AsyncClient, job: Job, transfers: IdArray, accounts: IdArray) -> None:
    """Raise `MatchingError` unless a payroll file's `transfer` column really holds the ids of refused payroll payments.

    This check prevents two mistakes. A spreadsheet's own numbers in that column would repeat next month, and those
    lines would count as already paid. A list of refused fees, run as a payroll, would credit the accounts that owe the
    fees.
    """
    stored_transfers = await client.transfers([id.tobytes() for id in transfers[:IDS_PER_READ_MAX]])
    if any(
        record and as_id(record.transfer.debit) == id.tobytes()
        for record, id in zip(stored_transfers, accounts, strict=False)
    ):
        message = "this file lists refused debits of another job, but a payroll would credit the accounts"
        raise MatchingError(f"{message}; nothing was posted: fix the accounts, and rerun the job that wrote this file")
    if not any(stored_transfers) and not await has_started(client, job):
        message = (
            "the file's column 'transfer' marks it as a list of refused payments to retry, but it names no refused "
            f"transfer, and the {job} was never started; nothing was posted"
        )
        raise MatchingError(f"{message}: use the options of the run that wrote the file, or rename the column")


async def record_input(client: AsyncClient, job: Job, summary: str, digest: str) -> bool:
    """Record the job's input fingerprint, and return whether this is the job's first start.

    `summary` describes the input in a few words, such as its length and total. Raise `MatchingError` if the job was
    started with a different input.
    """
    input_description = f"{job}: {summary}, list {digest}"
    is_new, now_s = not await has_started(client, job), asyncio.get_running_loop().time
    sent_s = now_s()
    result = await _create_note(client, job, INPUT_NOTE, input_description)
    if result.posted and (not result.replayed or (is_new and now_s() - sent_s >= RETRY_THRESHOLD_S)):
        return True
    if result.conflict:
        stored_description = (await client.account(job.derive_note_id(INPUT_NOTE))).description
        if not stored_description.endswith(digest):  # Otherwise only the ledger was renamed.
            message = f"the job was started as {stored_description!r}, but its input is now {input_description!r}"
            advice = (
                "continue with the original list. Alternatively, a new --name posts all of this list as a separate job"
            )
            corrected_advice = (
                ", and --corrected posts only its unpaid lines, provided that it is the complete list"
                if job.kind == "payroll"
                else ""
            )
            raise MatchingError(f"{message}; nothing was posted: {advice}{corrected_advice}")
    await _create_note(client, job, RESTART_NOTE, f"{job} was started again")
    return False


async def is_only_run(client: AsyncClient, jobs: Iterable[Job]) -> bool:
    """Return whether none of the jobs was ever restarted or had its payment list replaced.

    If so, their first start posted all of their transfers.
    """
    return not any(
        await client.accounts(
            [job.derive_note_id(purpose) for job in jobs for purpose in (RESTART_NOTE, REPLACED_NOTE)]
        )
    )


async def _create_note(client: AsyncClient, job: Job, purpose: str, text: str) -> Result:
    """Record an event of the job by creating a frozen account with `text` as its description.

    Raise `MatchingError` if the engine refuses it for any reason other than a conflict.
    """
    id = job.derive_note_id(purpose)
    # The role `manage` opens only accounts that cannot go negative.
    flags = AccountFlag.FROZEN | AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS if job.owner else AccountFlag.FROZEN
    note = Account(
        id,
        job.ledger,
        flags=flags,
        reference=JOB_NOTE_PREFIX + job.kind,
        description=text,
        kept_by="job",
        owner=job.owner,
    )
    result = await client.create_account(note)
    if result.posted or result.conflict:
        return result
    raise MatchingError(
        f"the engine refused to create the account {IdBytes(id)} that stores the job's state: {result.outcome.name}; "
        "`posting-engine errors` explains that outcome"
    )
