"""Finds other payrolls of the same payer that have already made some of the payments in a payroll file.

Transfer ids depend on a payroll's day and name. Without these checks, running the same payments under another day or
name would pay them again.
"""

import re
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from datetime import date
from itertools import chain, count
from typing import Final, NamedTuple

from apps.jobs.input_fingerprint import (
    DATE_DISTANCE_DAYS_MAX,
    ENDED_NOTE,
    INPUT_NOTE,
    JOB_NOTE_PREFIX,
    has_started,
    mark_ended,
)
from apps.jobs.transfers import IDS_PER_READ_MAX, Job, as_ids, derive_retry_id, is_refused, read_all
from engine.core.formats.records import ID, Words
from postingengine import AsyncClient, Side, StoredTransfer, as_id
from postingengine.accounts import AccountState
from postingengine.common.id_bytes import ID_BYTES, IdBytes
from postingengine.v1.outcomes import Outcome

FINISHED_AFTER_DAYS: Final = 7
"""Days after which a payroll counts as finished if its only failed payments were refused because of the payees'
accounts.

The same payments may then be run as a new payroll.
"""
CLOCK_SKEW_NS_MAX: Final = 3600 * 10**9
"""The largest clock difference between two groups that the search for a payroll's transfers tolerates.

The search begins at the payroll's recorded start time, which may come from another group than the payer's.
"""
_INPUT_NOTE_PATTERN: Final = re.compile(
    r"payroll (?:(?P<name>.+) )?of (?P<day>[0-9]{4}-[0-9]{2}-[0-9]{2}): (?P<count>[0-9]+) payments of (?P<sum>[0-9.]+)"
    r" \S+(?: from (?P<payer>\S+))?, list \w+"
)
"""Parses the description that is stored when a payroll first starts.

The description may name no payer. The end of such a payroll is not recorded either.
"""

Payment = tuple[bytes, int]
"""A payee's account id and an amount in minor units."""


class StartedPayroll(NamedTuple):
    """A payroll's identity, size and payer, as recorded when it was first started."""

    job: Job
    payments: int
    total: int
    """The sum of all payments, in minor units."""
    payer: str
    """The payer's id as text, or empty if the stored description names no payer."""
    started_ns: int

    def may_have_payer(self, payer: bytes) -> bool:
        """Return whether the account could be this payroll's payer. Any account could if the payer was not recorded."""
        return self.payer in ("", str(IdBytes(payer)))


class PayrollResults(NamedTuple):
    """The results of a payroll's payments. Each dictionary is keyed by the transfer id of a payment's first attempt."""

    paid: dict[bytes, Payment]
    """The payments that are posted or in progress."""
    refused: dict[bytes, Outcome]
    """The outcome of each payment whose last attempt was refused."""
    was_refused: bool
    """Whether any payment was refused at its first attempt."""
    owed: dict[bytes, Payment]
    """The payments whose last attempt was refused."""
    unreversed: dict[bytes, tuple[bytes, int]]
    """For each payment that was made, the id of its transfer and the amount that has not been reversed."""

    @property
    def standing(self) -> dict[bytes, Payment]:
        """The payments in `paid` that have not been reversed completely. Only these count as paid."""
        return {id: payment for id, payment in self.paid.items() if self.unreversed[id][1]}


def format_input_summary(payments: int, total: str, payer: bytes) -> str:
    """Return the summary of a payroll's payments that is stored when it first starts.

    `total` includes the currency. The text is parsed back later, so it must not change.
    """
    return f"{payments} payments of {total} from {IdBytes(payer)}"


async def find_unfinished_payrolls(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]
) -> AsyncGenerator[tuple[StartedPayroll, PayrollResults]]:
    """Yield the payer's other unfinished payrolls that have made or still owe some of the payments in `lines`."""
    open_payrolls = (payroll for payroll, has_ended in await _list_other_payrolls(client, job) if not has_ended)
    async for other_payroll, record in _load_related_results(client, open_payrolls, payer, lines):
        if _is_finished(other_payroll, record, job.day):
            if not record.refused:
                await mark_ended(client, other_payroll.job)
        elif _has_paid(other_payroll, record, lines):
            yield other_payroll, record


async def find_same_day_payroll(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]
) -> tuple[Job, int] | None:
    """Return another payroll of this payer and day that already made many of the payments in `lines`, and the number of
    shared payments. Return None if there is none.

    More than half of the shorter payroll must be shared, because a few payments can be equal by chance.
    """
    same_day_payrolls = (
        payroll for payroll, _ in await _list_other_payrolls(client, job) if payroll.job.day == job.day
    )
    async with aclosing(_load_related_results(client, same_day_payrolls, payer, lines)) as records:
        async for other_payroll, record in records:
            shared_count = (Counter(lines) & Counter(record.standing.values())).total()
            if 2 * shared_count > min(len(lines), other_payroll.payments):
                return other_payroll.job, shared_count
    return None


async def find_follow_up_payroll(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]
) -> tuple[Job, int] | None:
    """Return a payroll that was started later and mostly consists of this payroll's unpaid payments, and the number of
    those payments.

    Such a payroll exists if a user made a separate list of the remaining payments. Only payrolls dated within a month
    are considered.
    """
    (note,) = await client.accounts([job.derive_note_id(INPUT_NOTE)])
    if not (own_payroll := note and parse_input_note(job, note)):
        return None
    later_payrolls = (
        payroll for payroll, _ in await _list_other_payrolls(client, job) if payroll.started_ns > own_payroll.started_ns
    )
    nearby_payrolls = (
        payroll for payroll in later_payrolls if abs((payroll.job.day - job.day).days) <= DATE_DISTANCE_DAYS_MAX
    )
    unpaid_payments = None
    async with aclosing(_load_related_results(client, nearby_payrolls, payer, lines)) as records:
        async for other_payroll, record in records:
            if unpaid_payments is None:
                own_results = await load_payroll_results(client, job, payer, own_payroll.payments + len(lines))
                unpaid_payments = Counter(lines) - Counter(own_results.standing.values())
            if not unpaid_payments:
                break
            shared_count = (unpaid_payments & Counter(record.standing.values())).total()
            if 2 * shared_count > other_payroll.payments:
                return other_payroll.job, shared_count
    return None


async def _load_related_results(
    client: AsyncClient, others: Iterable[StartedPayroll], payer: bytes, lines: Sequence[Payment]
) -> AsyncGenerator[tuple[StartedPayroll, PayrollResults]]:
    """Yield each of the payer's other payrolls that has a transfer to any payee in `lines`, with its results."""
    accounts = as_ids(account for account, _ in lines)
    for payroll in others:
        is_far_shorter = len(lines) > max(IDS_PER_READ_MAX, 2 * payroll.payments)
        if not payroll.may_have_payer(payer) or (is_far_shorter and not payroll.payer):
            continue
        transfers = await read_all(client.transfers, [id.tobytes() for id in payroll.job.derive_transfer_ids(accounts)])
        if known_transfers := [stored for stored in transfers if stored and as_id(stored.transfer.debit) == payer]:
            yield payroll, await load_payroll_results(client, payroll.job, payer, payroll.payments, known_transfers)


async def has_posted(client: AsyncClient, job: Job, lines: Sequence[Payment]) -> bool:
    """Return whether the payroll was started and the engine has stored a transfer for any of these payments."""
    ids = job.derive_transfer_ids(as_ids(account for account, _ in lines)) if await has_started(client, job) else ()
    for start in range(0, len(ids), IDS_PER_READ_MAX):
        if any(await client.transfers([id.tobytes() for id in ids[start : start + IDS_PER_READ_MAX]])):
            return True
    return False


async def abandon_replaced_payrolls(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Mark as ended the payer's unfinished payrolls that the payments in `lines` replace, so that they do not block
    later payrolls.

    A payroll with at least twice as many payments as `lines` is not replaced.
    """
    async for other_payroll, _ in find_unfinished_payrolls(client, job, payer, lines):
        if 2 * len(lines) > other_payroll.payments:
            await mark_ended(client, other_payroll.job)


async def _list_other_payrolls(client: AsyncClient, job: Job) -> list[tuple[StartedPayroll, bool]]:
    """Return all other payrolls in the job's ledger, each with whether it has ended."""
    payrolls, ids = list[StartedPayroll](), set[bytes]()
    async for note in client.find_accounts(ledger=job.ledger, reference=JOB_NOTE_PREFIX + job.kind):
        ids.add(bytes(note.id))
        if payroll := parse_input_note(job, note):
            payrolls.append(payroll)
    others = (payroll for payroll in payrolls if payroll.job._replace(owner=job.owner) != job)
    return sorted((payroll, payroll.job.derive_note_id(ENDED_NOTE) in ids) for payroll in others)


def parse_input_note(template: Job, note: AccountState) -> StartedPayroll | None:
    """Parse the payroll described by the metadata account that was created at its first start. Return None for any
    other account.

    `template` is any payroll of the same ledger.
    """
    match = _INPUT_NOTE_PATTERN.fullmatch(note.description)
    if match is None:
        return None
    job = template._replace(day=date.fromisoformat(match["day"]), name=match["name"] or "", owner=note.owner)
    payroll = StartedPayroll(
        job, int(match["count"]), int(match["sum"].replace(".", "")), match["payer"] or "", note.created_at
    )
    return payroll if job.derive_note_id(INPUT_NOTE) == note.id else None


async def load_payroll_results(
    client: AsyncClient, job: Job, payer: bytes, payments: int, known: Iterable[StoredTransfer] | None = None
) -> PayrollResults:
    """Load the results of a started payroll without its input file, by recognizing its transfers from their ids.

    `payments` is an upper bound on the number of lines in the payroll. `known` holds transfers of the payroll that the
    caller has already read. If it is given, the search stops after that many payments are found in total.
    """
    first_attempts = {as_id(attempt.transfer.id): attempt for attempt in known or ()}
    if known is None or len(first_attempts) < payments:
        masks = {int.from_bytes(job.derive_mask(nth)) for nth in range(payments)}
        since_ns = (await client.account(job.derive_note_id(INPUT_NOTE))).created_at - CLOCK_SKEW_NS_MAX
        pages = client.transfer_pages(account=payer, side=Side.DEBIT, from_time=since_ns, refusals=True)
        async with aclosing(pages):
            async for page in pages:
                for attempt in page:
                    id = as_id(attempt.transfer.id)
                    if int.from_bytes(id) ^ int.from_bytes(as_id(attempt.transfer.credit)) in masks:
                        first_attempts[id] = attempt
                if known is not None and len(first_attempts) >= payments:
                    break
    last_attempts = dict(first_attempts)
    to_follow = [id for id, attempt in first_attempts.items() if is_refused(attempt)]
    was_refused = bool(to_follow)
    while to_follow:
        retries = await read_all(
            client.transfers, [derive_retry_id(as_id(last_attempts[id].transfer.id)) for id in to_follow]
        )
        later_attempts = {id: attempt for id, attempt in zip(to_follow, retries, strict=True) if attempt is not None}
        last_attempts |= later_attempts
        to_follow = [id for id, attempt in later_attempts.items() if is_refused(attempt)]
    refusals = {id: attempt.outcome for id, attempt in last_attempts.items() if is_refused(attempt)}
    payment = {
        id: (as_id(attempt.transfer.credit), int(attempt.transfer.amount)) for id, attempt in last_attempts.items()
    }
    paid_payments = {id: line for id, line in payment.items() if id not in refusals}
    owed_payments = {id: line for id, line in payment.items() if id in refusals}
    unreversed_payments = {
        id: (as_id(last_attempts[id].transfer.id), amount - (last_attempts[id].reversed or 0))
        for id, (_, amount) in paid_payments.items()
    }
    return PayrollResults(paid_payments, refusals, was_refused, owed_payments, unreversed_payments)


def _is_finished(other: StartedPayroll, record: PayrollResults, day: date) -> bool:
    """Return whether an earlier payroll counts as finished on `day`, so that repeating its payments would be a new
    payroll rather than a duplicate.
    """
    if len(record.paid) + len(record.refused) < other.payments:
        return False
    if not record.refused:  # A clean run without an end note was stopped before it could write one.
        return record.was_refused or not other.payer
    by_receivers = all(outcome.name.startswith("CREDIT_") for outcome in record.refused.values())
    return by_receivers and abs((day - other.job.day).days) >= FINISHED_AFTER_DAYS


def _has_paid(other: StartedPayroll, record: PayrollResults, lines: Sequence[Payment]) -> bool:
    """Return whether another payroll has made or still owes any of the payments in `lines`.

    Also return True if `lines` looks like that payroll with different amounts for the payees that were already paid.
    This is assumed if the amounts in `lines` for the remaining payees add up to the other payroll's unpaid total.
    """
    paid_payments = record.standing.values()
    if not set(lines).isdisjoint([*paid_payments, *record.owed.values()]):
        return True
    paid_accounts = {account for account, _ in paid_payments}
    unserved_amounts = [amount for account, amount in lines if account not in paid_accounts]
    unpaid_total = other.total - sum(amount for _, amount in paid_payments)
    return 0 < len(unserved_amounts) < len(lines) and sum(unserved_amounts) == unpaid_total


def assign_corrected_ids(
    job: Job, rows: Words, lines: Sequence[Payment], record: PayrollResults
) -> list[tuple[bytes, Payment]]:
    """Write transfer ids into the `rows` of a corrected payroll file, so that no payment is made twice.

    A payment that was already made keeps its id and is replayed. A payee may also have received a payment that the file
    no longer lists, and the payee's new line then takes its id. Completely reversed payments count as never made. All
    other payments get ids that have moved no money.

    Return the transfer id, payee and amount of each payment that was made and not reversed, but is no longer in the
    file.
    """
    ids_by_payment: dict[Payment, list[bytes]] = defaultdict(list)
    for id, payment in sorted(record.standing.items(), key=lambda item: record.unreversed[item[0]][1]):
        ids_by_payment[payment].append(id)
    ids = [ids_by_payment[line].pop() if ids_by_payment.get(line) else b"" for line in lines]
    unlisted_by_account: dict[bytes, list[bytes]] = defaultdict(list)
    for (account, _), remaining_ids in ids_by_payment.items():
        unlisted_by_account[account] += remaining_ids
    unlisted_payments = [
        (record.unreversed[id], account)
        for account, remaining_ids in unlisted_by_account.items()
        for id in remaining_ids
    ]
    nth: dict[bytes, count[int]] = defaultdict(count)
    for index, (account, _) in enumerate(lines):
        if not ids[index] and unlisted_by_account.get(account):
            ids[index] = unlisted_by_account[account].pop()
        while not ids[index]:
            id = (int.from_bytes(account) ^ int.from_bytes(job.derive_mask(next(nth[account])))).to_bytes(ID_BYTES)
            ids[index] = b"" if id in record.paid else id
    rows[:, ID : ID + 2] = as_ids(_reuse_refused_ids(ids, lines, record))
    unpaid_payments = {line for line, id in zip(lines, ids, strict=True) if record.paid.get(id) != line}
    return [
        (id, (account, amount))
        for (id, amount), account in unlisted_payments
        if (account, amount) not in unpaid_payments
    ]


def _reuse_refused_ids(ids: list[bytes], lines: Sequence[Payment], record: PayrollResults) -> list[bytes]:
    """Return `ids` with the new payments of a corrected payroll reusing the ids of refused payments.

    Only refused payments that the payroll no longer lists are used, and those with an equal amount are preferred. A
    user may correct a payee's account both in the payroll and in the file that `--unserved` wrote. The shared id makes
    the two corrections a single transfer.
    """
    dropped_by_amount: dict[int, list[bytes]] = defaultdict(list)
    for id in sorted(record.owed.keys() - set(ids)):
        dropped_by_amount[record.owed[id][1]].append(id)
    new_indexes = list[int]()
    for index, id in enumerate(ids):
        if id not in record.paid and id not in record.owed:
            if candidates := dropped_by_amount.get(lines[index][1]):
                ids[index] = candidates.pop()
            else:
                new_indexes.append(index)
    for index, id in zip(new_indexes, sorted(chain(*dropped_by_amount.values())), strict=False):
        ids[index] = id
    return ids
