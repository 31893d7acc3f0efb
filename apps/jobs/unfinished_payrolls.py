"""Payrolls that are not finished, or of the same day, found by their payer and their lines: under another day or name
the same lines have other ids, and would be paid again."""

import re
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from datetime import date
from itertools import chain, count
from typing import Final, NamedTuple

from apps.jobs.input_fingerprint import AWAY_DAYS_MAX, ENDED, LIST, REFERENCE, end, is_begun
from apps.jobs.transfers import READ_AT_ONCE, Job, another_try, as_ids, read_all
from engine.core.records import ID, Words
from postingengine import AsyncClient, Side, StoredTransfer, as_id
from postingengine.accounts import AccountState
from postingengine.ids import ID_BYTES, IdBytes
from postingengine.results import TOOK_EFFECT_MAX
from postingengine.statements import ChainState
from postingengine.v1.outcomes import Outcome

AGAIN_DAYS_MIN: Final = 7
"""A payroll that only some receivers refused has ended. So much later its lines are those of the next one."""
CLOCKS_APART_NS: Final = 3600 * 10**9
"""The group that keeps a note may be so far ahead of the payer's."""
_NOTED: Final = re.compile(
    r"payroll (?:(?P<name>.+) )?of (?P<day>[0-9]{4}-[0-9]{2}-[0-9]{2}): (?P<count>[0-9]+) payments of (?P<sum>[0-9.]+)"
    r" \S+(?: from (?P<payer>\S+))?, list \w+"
)
"""Earlier versions name no payer, and note no end."""

Payment = tuple[bytes, int]
"""An account, and minor units."""


class Begun(NamedTuple):
    """A payroll as it was noted at its first start."""

    job: Job
    payments: int
    total: int
    """Minor units."""
    payer: str
    """Empty where an earlier version began it."""
    began_ns: int

    def is_by(self, payer: bytes) -> bool:
        """Whether an account may be its payer."""
        return self.payer in ("", str(IdBytes(payer)))


class Record(NamedTuple):
    """What became of the lines of a payroll, by the ids under which they were first tried."""

    paid: dict[bytes, Payment]
    """Or on their way."""
    refused: dict[bytes, Outcome]
    """At their last try."""
    was_refused: bool
    """Whether any was at its first."""
    owed: dict[bytes, Payment]
    """Of those that were refused."""
    kept: dict[bytes, tuple[bytes, int]]
    """Of those that were paid: the transfer, and what of it is not reversed."""


def told_of(payments: int, total: str, payer: bytes) -> str:
    """Return what is noted of a list; total: with its currency."""
    return f"{payments} payments of {total} from {IdBytes(payer)}"


async def unfinished(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]
) -> AsyncGenerator[tuple[Begun, Record], None]:
    """Yield the other payrolls of a payer that are not finished, and have paid some of these lines."""
    others = (one for one, has_ended in await _begun(client, job) if not has_ended)
    async for other, record in _records(client, others, payer, lines):
        if _is_finished(other, record, job.day):
            if not record.refused:
                await end(client, other.job)
        elif _has_paid(other, record, lines):
            yield other, record


async def paid_today(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> tuple[Job, int] | None:
    """Return another payroll of the payer's and of this day that has paid most of these lines, or of whose lines most
    are here, and how many; a few may be alike by chance."""
    others = (one for one, _ in await _begun(client, job) if one.job.day == job.day)
    async with aclosing(_records(client, others, payer, lines)) as found:
        async for other, record in found:
            same = (Counter(lines) & Counter(record.paid.values())).total()
            if 2 * same > min(len(lines), other.payments):
                return other.job, same
    return None


async def paid_since(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> tuple[Job, int] | None:
    """Return a later payroll, within a month, whose lines were mostly those of these that this one has not paid, and
    how many: somebody made a list of the rest."""
    (note,) = await client.accounts([job.key(LIST)])
    if not (own := note and begun_as(job, note)):
        return None
    later = (one for one, _ in await _begun(client, job) if one.began_ns > own.began_ns)
    others = (one for one in later if abs((one.job.day - job.day).days) <= AWAY_DAYS_MAX)
    rest = None
    async with aclosing(_records(client, others, payer, lines)) as found:
        async for other, record in found:
            if rest is None:
                paid = (await record_of(client, job, payer, own.payments + len(lines))).paid
                rest = Counter(lines) - Counter(paid.values())
            if not rest:
                break
            same = (rest & Counter(record.paid.values())).total()
            if 2 * same > other.payments:
                return other.job, same
    return None


async def _records(
    client: AsyncClient, others: Iterable[Begun], payer: bytes, lines: Sequence[Payment]
) -> AsyncGenerator[tuple[Begun, Record], None]:
    """Yield those payrolls that are a payer's, and about some of these accounts, with what they have done."""
    accounts = as_ids(account for account, _ in lines)
    for other in others:
        is_far_shorter = len(lines) > max(READ_AT_ONCE, 2 * other.payments)
        if not other.is_by(payer) or (is_far_shorter and not other.payer):
            continue
        found = await read_all(client.transfers, [id.tobytes() for id in other.job.ids(accounts)])
        if known := [one for one in found if one is not None and as_id(one.transfer.debit) == payer]:
            yield other, await record_of(client, other.job, payer, other.payments, known)


async def has_posted(client: AsyncClient, job: Job, lines: Sequence[Payment]) -> bool:
    """Whether a payroll was begun, and one of these lines is on record for it."""
    ids = job.ids(as_ids(account for account, _ in lines)) if await is_begun(client, job) else ()
    for start in range(0, len(ids), READ_AT_ONCE):
        if any(await client.transfers([id.tobytes() for id in ids[start : start + READ_AT_ONCE]])):
            return True
    return False


async def give_up(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Keep that the payrolls have ended in whose place a list is paid: else they would stop each later one. A far
    shorter list replaces none."""
    async for other, _ in unfinished(client, job, payer, lines):
        if 2 * len(lines) > other.payments:
            await end(client, other.job)


async def _begun(client: AsyncClient, job: Job) -> list[tuple[Begun, bool]]:
    """Return all other payrolls of a ledger, and whether each has ended."""
    found, ids = list[Begun](), set[bytes]()
    async for note in client.find_accounts(ledger=job.ledger, reference=REFERENCE + job.kind):
        ids.add(bytes(note.id))
        if one := begun_as(job, note):
            found.append(one)
    return sorted((one, one.job.key(ENDED) in ids) for one in found if one.job != job)


def begun_as(like: Job, note: AccountState) -> Begun | None:
    """Return the payroll whose list a note keeps; None if it keeps something else. like: any of its ledger."""
    told = _NOTED.fullmatch(note.description)
    if told is None:
        return None
    job = like._replace(day=date.fromisoformat(told["day"]), name=told["name"] or "")
    found = Begun(job, int(told["count"]), int(told["sum"].replace(".", "")), told["payer"] or "", note.created_at)
    return found if job.key(LIST) == note.id else None


async def record_of(
    client: AsyncClient, job: Job, payer: bytes, payments: int, known: Iterable[StoredTransfer] | None = None
) -> Record:
    """Return what a payroll that was begun has done, whatever its list was: an id tells its job.

    payments: how many it has at most. known: some that are; then no more are looked for than it has.
    """
    tried = {as_id(one.transfer.id): one for one in known or ()}
    if known is None or len(tried) < payments:
        masks = {int.from_bytes(job.mask(nth)) for nth in range(payments)}
        since_ns = (await client.account(job.key(LIST))).created_at - CLOCKS_APART_NS
        pages = client.transfer_pages(account=payer, side=Side.DEBIT, from_time=since_ns, refusals=True)
        async with aclosing(pages):
            async for page in pages:
                for one in page:
                    id = as_id(one.transfer.id)
                    if int.from_bytes(id) ^ int.from_bytes(as_id(one.transfer.credit)) in masks:
                        tried[id] = one
                if known is not None and len(tried) >= payments:
                    break
    last, again = dict(tried), [id for id, one in tried.items() if _is_refused(one)]
    was_refused = bool(again)
    while again:
        found = await read_all(client.transfers, [another_try(as_id(last[id].transfer.id)) for id in again])
        later = {id: one for id, one in zip(again, found, strict=True) if one is not None}
        last |= later
        again = [id for id, one in later.items() if _is_refused(one)]
    refused = {id: one.outcome for id, one in last.items() if _is_refused(one)}
    payment = {id: (as_id(one.transfer.credit), int(one.transfer.amount)) for id, one in last.items()}
    paid, owed = ({id: one for id, one in payment.items() if (id in refused) == is_owed} for is_owed in (False, True))
    kept = {id: (as_id(last[id].transfer.id), amount - (last[id].reversed or 0)) for id, (_, amount) in paid.items()}
    return Record(paid, refused, was_refused, owed, kept)


def _is_refused(one: StoredTransfer) -> bool:
    return one.outcome > TOOK_EFFECT_MAX and one.chain_state is not ChainState.OPEN


def _is_finished(other: Begun, record: Record, day: date) -> bool:
    """Whether the same lines are those of another payroll on a day."""
    if len(record.paid) + len(record.refused) < other.payments:
        return False
    if not record.refused:  # one that went well and noted no end was stopped before it could say so
        return record.was_refused or not other.payer
    by_receivers = all(one.name.startswith("CREDIT_") for one in record.refused.values())
    return by_receivers and abs((day - other.job.day).days) >= AGAIN_DAYS_MIN


def _has_paid(other: Begun, record: Record, lines: Sequence[Payment]) -> bool:
    """Whether a payroll has paid one of these lines or will, or its rest is theirs: all that it paid was corrected."""
    if not set(lines).isdisjoint([*record.paid.values(), *record.owed.values()]):
        return True
    served = {account for account, _ in record.paid.values()}
    rest = [amount for account, amount in lines if account not in served]
    left = other.total - sum(amount for _, amount in record.paid.values())
    return 0 < len(rest) < len(lines) and sum(rest) == left


def continued(job: Job, rows: Words, lines: Sequence[Payment], record: Record) -> list[tuple[bytes, Payment]]:
    """Give the rows of a corrected list the ids of what was paid for them, and the others ids that paid nothing; return
    what was paid, is not reversed and is no line now, with its transfers."""
    same: dict[Payment, list[bytes]] = defaultdict(list)
    for id, payment in sorted(record.paid.items(), key=lambda one: record.kept[one[0]][1]):
        same[payment].append(id)
    ids = [same[one].pop() if same.get(one) else b"" for one in lines]
    others: dict[bytes, list[bytes]] = defaultdict(list)
    for (account, _), left in same.items():
        others[account] += (id for id in left if record.kept[id][1])
    kept = [(record.kept[id], account) for account, left in others.items() for id in left]
    nth: dict[bytes, count[int]] = defaultdict(count)
    for place, (account, _) in enumerate(lines):
        if not ids[place] and others.get(account):
            ids[place] = others[account].pop()
        while not ids[place]:
            id = (int.from_bytes(account) ^ int.from_bytes(job.mask(next(nth[account])))).to_bytes(ID_BYTES)
            ids[place] = b"" if id in record.paid else id
    rows[:, ID : ID + 2] = as_ids(_with_refused(ids, lines, record))
    unpaid = {one for one, id in zip(lines, ids, strict=True) if record.paid.get(id) != one}
    return [(id, (account, amount)) for (id, amount), account in kept if (account, amount) not in unpaid]


def _with_refused(ids: list[bytes], lines: Sequence[Payment], record: Record) -> list[bytes]:
    """Give new lines the ids of refused ones that are gone, of their amounts first: a line whose account is mended here
    and in the file of the unserved is then one transfer."""
    gone: dict[int, list[bytes]] = defaultdict(list)
    for id in sorted(record.owed.keys() - set(ids)):
        gone[record.owed[id][1]].append(id)
    new = list[int]()
    for place, id in enumerate(ids):
        if id not in record.paid and id not in record.owed:
            if same := gone.get(lines[place][1]):
                ids[place] = same.pop()
            else:
                new.append(place)
    for place, id in zip(new, sorted(chain(*gone.values())), strict=False):
        ids[place] = id
    return ids
