"""What a job's list was when it was first started, kept in the ledger: another list under its name is refused.

It is the text of an account that holds no money, and that nobody can post to: made once, it never changes, and whoever
starts the job from another machine finds it.
"""

import asyncio
import hashlib
from collections.abc import Iterable
from datetime import date
from typing import Final

from apps.jobs.transfers import READ_AT_ONCE, Ids, Job
from apps.matching.lines import Refused
from postingengine import Account, AccountFlag, AsyncClient, as_id
from postingengine.accounts import AccountState
from postingengine.ids import IdBytes
from postingengine.results import Result

DIGITS: Final = 16
"""Of a list's digest, as people see it."""
REFERENCE: Final = "job "
"""And the kind of job: by it the notes are found."""
AGREED: Final = "interest of "
"""And the accounts' code: likewise, where `apps.jobs.products` keeps its own."""

LIST: Final = "list"
AGAIN: Final = "again"
ENDED: Final = "ended"
REPLACED: Final = "replaced"
"""What the notes of a job are about: its first start, a second one, that a payroll has ended, or has another list."""

REPEATED_S: Final = 1.0
"""A new note that takes so long was sent again: "replayed" tells of this very start then, not of one beside it."""
AWAY_DAYS_MAX: Final = 31
"""So long before its day, or after it, a job begins without a question."""


def digest_of(parts: Iterable[bytes]) -> str:
    """Return what stands for a list, in hexadecimal digits."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(len(part).to_bytes(8, "big") + part)
    return digest.hexdigest()[:DIGITS]


def is_note(account: AccountState) -> bool:
    """Whether an account is there to keep a list, or what was agreed about interest."""
    return bool(account.flags & AccountFlag.FROZEN) and account.reference.text.startswith((REFERENCE, AGREED))


def wrong_day(day: date, closed: date, today: date) -> str:
    """Say why nobody begins to pay on a day unless that is meant; nothing if it is as good as any. closed: the last day
    that is."""
    if day <= closed:
        return f"the business day {day} is closed"
    days = (day - today).days
    return f"{day} is {abs(days)} days {'ahead' if days > 0 else 'ago'}" if abs(days) > AWAY_DAYS_MAX else ""


async def is_begun(client: AsyncClient, job: Job) -> bool:
    """Whether a job was started before."""
    return (await client.accounts([job.key(LIST)]))[0] is not None


async def end(client: AsyncClient, job: Job) -> None:
    """Keep that a job has served everybody, or was given up."""
    await _note(client, job, ENDED, f"{job} has ended")


async def replace_list(client: AsyncClient, job: Job) -> None:
    """Keep that the list of a payroll's first start holds no more."""
    await _note(client, job, REPLACED, f"{job} has a corrected list")


async def require_refused(client: AsyncClient, job: Job, transfers: Ids, accounts: Ids) -> None:
    """Raise `Refused` unless a list that names its transfers is of a payroll's payments that were refused.

    Numbers that a spreadsheet has under that title would be the same next month, and count as paid. Fees would be paid
    to those who owe them.
    """
    stored = await client.transfers([id.tobytes() for id in transfers[:READ_AT_ONCE]])
    if any(one and as_id(one.transfer.debit) == id.tobytes() for one, id in zip(stored, accounts, strict=False)):
        words = "these accounts were to be debited, and a payroll would credit them"
        raise Refused(f"{words}; nothing was posted: mend them, and run the job again that wrote this file")
    if not any(stored) and not await is_begun(client, job):
        words = f"its column 'transfer' names none that was refused, and the {job} was not begun; nothing was posted"
        raise Refused(f"{words}: take the options of the run that wrote it, or give the column another title")


async def fix(client: AsyncClient, job: Job, told: str, digest: str) -> bool:
    """Keep what the job is to do, and return whether this is its first start; raises `Refused` if it was another list.

    told: the list in a few words, such as its length and sum.
    """
    described = f"{job}: {told}, list {digest}"
    is_new, now_s = not await is_begun(client, job), asyncio.get_running_loop().time
    asked_s = now_s()
    result = await _note(client, job, LIST, described)
    if result.posted and (not result.replayed or (is_new and now_s() - asked_s >= REPEATED_S)):
        return True
    if result.conflict:
        known = (await client.account(job.key(LIST))).description
        if not known.endswith(digest):  # else it is the same, told by a ledger's other name
            words = f"it was started as {known!r}, and this is {described!r}"
            how = "go on with the list of then; under a --name of its own all of this one is posted on top of that"
            corrected = (
                ", and with --corrected only what that has not paid, if this is the whole list"
                if job.kind == "payroll"
                else ""
            )
            raise Refused(f"{words}; nothing was posted: {how}{corrected}")
    await _note(client, job, AGAIN, f"{job} was started again")
    return False


async def is_alone(client: AsyncClient, jobs: Iterable[Job]) -> bool:
    """Whether nobody started jobs again until now, with their lists or others: then all that is on record was posted
    by their first start."""
    return not any(await client.accounts([one.key(what) for one in jobs for what in (AGAIN, REPLACED)]))


async def _note(client: AsyncClient, job: Job, what: str, text: str) -> Result:
    """Keep a text; raises `Refused` where the engine does not."""
    id = job.key(what)
    note = Account(
        id, job.ledger, flags=AccountFlag.FROZEN, reference=REFERENCE + job.kind, description=text, kept_by="job"
    )
    result = await client.create_account(note)
    if result.posted or result.conflict:
        return result
    raise Refused(f"the engine refused {IdBytes(id)}, which is to keep the list, with {result.outcome.name}")
