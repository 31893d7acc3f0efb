"""Reads an interest product and its accounts' sums, and builds the transfers that accrue and credit its interest."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from typing import Final, NamedTuple

import numpy as np

from apps.jobs.input_fingerprint import PRODUCT_NOTE_PREFIX
from apps.jobs.interest import (
    WEIGHTED_UNITS_PER_MINOR_UNIT,
    compute_due,
    compute_weights,
)
from apps.jobs.products import (
    InterestProduct,
    ProductNote,
    TermsNote,
    TermsRequest,
    decode_note,
    derive_note_id,
    encode_note,
    resolve_new_terms,
)
from apps.jobs.runs.client import with_client
from apps.jobs.runs.exemption import apply_limit_exemption
from apps.jobs.runs.runner import JobPostings
from apps.jobs.runs.value_dates import move_to_open_period
from apps.jobs.statements.monthly_statement import PAGE_ENTRIES, format_interest_description
from apps.jobs.transfers import (
    IDS_PER_READ_MAX,
    Job,
    as_amounts,
    as_ids,
    build_transfer_rows,
    derive_retry_id,
    read_all,
)
from engine.core.business_days import DAY_NS, ClosedDay
from engine.core.formats.records import EFFECTIVE_AT, FLAGS_SHIFT, LAST_WORD, RECORD_WORDS, Flag, Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import NOT_FOUND, Reason
from operations.common.account_reads import fetch_account_ledger
from operations.common.chart import read_chart_for_display
from operations.common.connection import Server, underlying_fault
from operations.common.transfer_display import explain_unknown_reversed_amount
from operations.common.values import format_timestamp, id_text
from operations.files.errors import MatchingError
from postingengine import AsyncClient
from postingengine.common.amounts import signed, unsigned
from postingengine.common.texts import with_texts
from postingengine.results import CONFLICT_MAX, CONFLICT_MIN, TOOK_EFFECT_MAX
from postingengine.v1.account_pb2 import Account, AccountFlag
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, ReadDaysRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.outcomes import Outcome
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetAccountsRequest, GetTransfersRequest
from postingengine.v1.transfer_pb2 import ChainState

SUM_TIMEOUT_S: Final = 600.0
"""Timeout for the request that sums accounts' entries to compute interest, which may read years of journal."""
NOTES_PER_READ: Final = 256
UNDECIDED_PAUSE_S: Final = 0.05
"""Pause before rereading an interest transfer that is still undecided.

A router waits for the decision itself, but a node does not.
"""
INTEREST: Final = "interest"
CAPITALISE: Final = "capitalise"
_VALUE_DATE_LEAD_NS: Final = 31 * DAY_NS
"""The longest time by which an earlier system is assumed to book interest before its value date."""
_NO_ROWS: Final = np.empty((0, RECORD_WORDS), np.uint64)


class Accruals(NamedTuple):
    """The interest accruals that have been posted for some days."""

    amounts: Mapping[date, int]
    """The accrued amount by day, in minor units. Days without an accrual are omitted."""
    refused: Sequence[date] = ()
    """The days whose interest accrual was refused and has not been posted since."""


def load_closed_days(server: Server, day: date) -> list[date]:
    """Return all closed business days in ascending order. Raise `MatchingError` if `day` is not one of them."""
    response = server.call(server.admin.ReadDays, ReadDaysRequest())
    closed_days = [date.fromisoformat(closed_day.date) for closed_day in response.days.closed]
    if day not in closed_days:
        raise MatchingError(
            f"the business day {day} is not closed, so its interest cannot be calculated: see `posting-engine day list`"
        )
    return closed_days


def build_product_job(product: InterestProduct, kind: str, day: date) -> Job:
    """Return the identity of an interest product's accrual or capitalisation job (`kind`) for one day.

    The job's transfer ids are derived from it.
    """
    return Job(kind, day, product.ledger, str(product.code))


def load_accruals(server: Server, product: InterestProduct, days: Sequence[date]) -> Accruals:
    """Return the interest that was accrued on each of these days.

    An accrual that is still in progress between groups is awaited, because omitting it would accrue it again on a later
    day. Raise `EngineStopped` if it stays undecided.
    """
    amount_by_day, refused_days, (account,) = dict[date, int](), set[date](), as_ids([product.accrued])
    earning_days = [closed_day for closed_day in days if closed_day >= product.terms[0].since]
    pending_lookups = [
        (day, build_product_job(product, INTEREST, day).derive_transfer_ids(account[None]).tobytes())
        for day in earning_days
    ]
    deadline_s = time.monotonic() + server.deadline_s
    while pending_lookups:
        batch, pending_lookups = pending_lookups[:IDS_PER_READ_MAX], pending_lookups[IDS_PER_READ_MAX:]
        response = server.call(server.posting.GetTransfers, GetTransfersRequest(ids=[id for _, id in batch]))
        for (day, id), result in zip(batch, response.transfers, strict=True):
            if result.HasField("fault"):
                if result.fault.code != NOT_FOUND:
                    raise server.build_item_error(f"the interest of {day}", result.fault)
            elif result.stored.chain_state == ChainState.CHAIN_STATE_OPEN:
                if time.monotonic() > deadline_s:
                    message = f"the interest of {day} is still in flight between groups, and nothing was booked"
                    raise EngineStopped(
                        ExitCode.UNREACHABLE, f"{message}: see `posting-engine open`, and run this job again"
                    )
                time.sleep(UNDECIDED_PAUSE_S)
                pending_lookups.append((day, id))
            elif unavailable_reason := explain_unknown_reversed_amount(result.stored):
                message = f"the reversed amount of the interest of {day} is {unavailable_reason}"
                raise EngineStopped(
                    server.without_group, f"{message}; repeat the command after that group has recovered"
                )
            elif unsigned(result.stored.moved):
                net_amount = unsigned(result.stored.moved) - unsigned(result.stored.reversed)
                amount_by_day[day] = (
                    net_amount if result.stored.transfer.credit_account == product.accrued else -net_amount
                )
            else:
                refused_days.add(day)
                pending_lookups.append((day, derive_retry_id(id)))
    return Accruals(amount_by_day, sorted(refused_days - amount_by_day.keys()))


def load_product(server: Server, ledger: int, code: int) -> InterestProduct:
    """Load the interest product, meaning the interest terms and capitalisations, for the accounts with one account
    code.

    Both are stored in the ledger as notes, which are the descriptions of special accounts.
    """
    product = InterestProduct(ledger, code)
    while True:
        start_index = len(product.notes)
        ids = [derive_note_id(product, index) for index in range(start_index, start_index + NOTES_PER_READ)]
        results = server.call(server.posting.GetAccounts, GetAccountsRequest(ids=ids)).accounts
        for result in results:
            if result.HasField("fault"):
                if result.fault.code != NOT_FOUND:
                    raise server.build_item_error("the interest terms of these accounts", result.fault)
                return product
            product = product._replace(notes=(*product.notes, decode_note(result.state.account.description)))


def append_note(server: Server, product: InterestProduct, note: ProductNote) -> InterestProduct:
    """Store a note, such as a change of terms or a capitalisation, in an interest product's history, and return the
    updated product.

    Raise `MatchingError` if another process appended a different note first.
    """
    account = Account(
        id=derive_note_id(product, len(product.notes)),
        ledger=product.ledger,
        flags=[AccountFlag.ACCOUNT_FLAG_FROZEN],
        reference_text=f"{PRODUCT_NOTE_PREFIX}{product.code}",
        description=encode_note(note),
        kept_by="job",
    )
    (result,) = server.call(server.posting.CreateAccounts, CreateAccountsRequest(accounts=[account])).results
    if result.HasField("fault"):
        raise server.build_item_error("the interest terms of these accounts", result.fault)
    if CONFLICT_MIN <= result.outcome <= CONFLICT_MAX:
        raise MatchingError("another process is working on the interest of these accounts: run the same command again")
    if result.outcome > TOOK_EFFECT_MAX:
        raise MatchingError(
            f"the engine refused to store the interest job's state, with {Outcome(result.outcome).name}: "
            "`posting-engine errors` explains that outcome"
        )
    return product._replace(notes=(*product.notes, note))


def build_accruals(server: Server, product: InterestProduct, days: Sequence[date], before: Accruals) -> JobPostings:
    """Build one transfer per closed day for the interest that was earned through that day and is not accrued yet.

    `before` holds the earlier accruals. Days up to the last posted accrual are skipped. If the accruals of some skipped
    days were refused, one transfer for the latest refused day makes up the entire missing amount.
    """
    last_accrued_day = max((*before.amounts, product.terms[0].since - timedelta(days=1)))
    days_to_accrue = {closed_day: closed_day for closed_day in days if closed_day > last_accrued_day}
    if refused_days := [
        closed_day for closed_day in before.refused if closed_day in days and closed_day < last_accrued_day
    ]:
        days_to_accrue = {last_accrued_day: refused_days[-1], **days_to_accrue}
    accrued_total, rows, texts = sum(before.amounts.values()), [_NO_ROWS], dict[bytes, bytes]()
    for last_day, sums in _load_day_sums(server, product, list(days_to_accrue)) if days_to_accrue else ():
        date_weights = compute_weights(product.terms, last_day)
        first_day = product.terms[0].since
        day = days_to_accrue[last_day]
        total = sum(
            amount * date_weights[(value_date - first_day).days]
            for value_date, amount in sums.items()
            if value_date <= last_day
        )
        amount = total // WEIGHTED_UNITS_PER_MINOR_UNIT - accrued_total
        accrued_total += amount
        if amount:
            reference, text = with_texts("", f"interest of {day}, accounts of code {product.code}")
            texts[reference] = text
            rows.append(_build_accrual_row(product, day, amount, reference))
    return JobPostings(np.concatenate(rows), as_ids([product.accrued] * (len(rows) - 1)), texts=texts)


def build_interest_credits(server: Server, product: InterestProduct, until: date) -> JobPostings:
    """Build one transfer per account for the interest that it earned through `until` and has not received yet."""
    try:
        interest_due = compute_due(_load_account_sums(server, product, until))
    except OverflowError:
        raise MatchingError("the interest of an account is more than a transfer can move: check --percent") from None
    (accrued_,) = as_ids([product.accrued])
    owes = interest_due.owes[:, None]
    debits, credits_ = np.where(owes, interest_due.accounts, accrued_), np.where(owes, accrued_, interest_due.accounts)
    reference, text = with_texts("", format_interest_description(until))
    job = build_product_job(product, CAPITALISE, until)
    rows = build_transfer_rows(
        job, interest_due.accounts, debits, credits_, interest_due.amounts, reference=as_ids([reference])[0]
    )
    rows[:, EFFECTIVE_AT] += np.uint64(DAY_NS)
    rows[interest_due.owes, LAST_WORD] |= np.uint64(Flag.FORCE) << FLAGS_SHIFT
    return JobPostings(rows, interest_due.accounts, texts={reference: text})


def _load_account_sums(server: Server, product: InterestProduct, day: date) -> bytes:
    """Return two totals per account, packed as bytes for `compute_due`: the sum of its entries through `day`, weighted
    by the interest that they earn, and the interest already credited to it.
    """
    request = SumEntriesRequest(
        date=str(day),
        ledger=product.ledger,
        code=product.code,
        first_date=str(product.terms[0].since),
        weights=compute_weights(product.terms, day),
        paid_by=product.accrued,
    )
    return b"".join(response.accounts for response in _sum_all_groups(server, request))


def _build_accrual_row(product: InterestProduct, day: date, amount: int, reference: bytes) -> Words:
    expense, accrued_ = as_ids([product.expense]), as_ids([product.accrued])
    sides = (expense, accrued_) if amount > 0 else (accrued_, expense)
    amounts = as_amounts([abs(amount)])
    return build_transfer_rows(
        build_product_job(product, INTEREST, day), accrued_, *sides, amounts, reference=as_ids([reference])
    )


def _load_day_sums(
    server: Server, product: InterestProduct, days: Sequence[date]
) -> Iterator[tuple[date, Mapping[date, int]]]:
    """For each of these consecutive closed days, yield the net amounts posted to the interest product's accounts by the
    end of that day, by value date. The amounts are credits minus debits, in minor units.
    """
    request = SumEntriesRequest(
        date=str(days[-1]),
        ledger=product.ledger,
        code=product.code,
        first_date=str(product.terms[0].since),
        paid_by=product.accrued,
        apart_from=str(days[0]) if len(days) > 1 else "",
    )
    sums_by_booking_day = defaultdict[date, list[tuple[date, int]]](list)
    for response in _sum_all_groups(server, request):
        for dated_sum in response.dated:
            day = date.fromisoformat(dated_sum.booked) if dated_sum.booked else days[0]
            sums_by_booking_day[day].append((date.fromisoformat(dated_sum.date), signed(dated_sum.sum)))
    sums = defaultdict[date, int](int)
    for day in days:
        for value_date, amount in sums_by_booking_day[day]:
            sums[value_date] += amount
        yield day, sums


def _sum_all_groups(server: Server, request: SumEntriesRequest) -> list[SumEntriesResponse]:
    """Send a `SumEntriesRequest` to all groups concurrently, and return all response pages.

    Start over if a group was added meanwhile, because it may hold some of the entries. Also start over if the amounts
    of interest already paid changed between two pages.
    """
    timeout_s = max(server.deadline_s, SUM_TIMEOUT_S)
    deadline_s = time.monotonic() + timeout_s
    with Server(server.address, timeout_s, server.identity) as patient_server:
        while True:
            description_before = patient_server.call(patient_server.admin.DescribeCluster, DescribeClusterRequest())
            groups = [group_info.group for group_info in description_before.groups if group_info.slots]
            try:
                with ThreadPoolExecutor(len(groups) or 1) as pool:
                    pages = list(pool.map(lambda group: _sum_group(patient_server, request, group), groups))
            except EngineStopped as error:
                fault = underlying_fault(error)
                if fault is None or fault.reason != Reason.PAGE_TOKEN_INVALID:
                    raise
            else:
                description_after = patient_server.call(patient_server.admin.DescribeCluster, DescribeClusterRequest())
                if groups and description_after.placement_epoch == description_before.placement_epoch:
                    return [page for group_pages in pages for page in group_pages]
            if time.monotonic() > deadline_s:
                message = "the accounts' interest kept changing while it was calculated, so nothing was booked"
                raise EngineStopped(ExitCode.UNREACHABLE, f"{message}: run the same command again")
            time.sleep(UNDECIDED_PAUSE_S)


def _sum_group(server: Server, request: SumEntriesRequest, group: int) -> list[SumEntriesResponse]:
    group_request, pages = SumEntriesRequest(), list[SumEntriesResponse]()
    group_request.CopyFrom(request)
    group_request.groups.append(group)
    while not pages or group_request.page_token:
        pages.append(server.call(server.admin.SumEntries, group_request))
        group_request.page_token = pages[-1].next_page_token
    return pages


def prepare_accruals(
    server: Server, ledger: int, code: int, last_day: date, request: TermsRequest
) -> tuple[InterestProduct, JobPostings]:
    """Store any new terms, and return the product with the transfers that accrue its interest through `last_day`.

    Raises `MatchingError` if that day is not closed or the terms are not allowed.
    """
    days = load_closed_days(server, last_day)
    product = load_product(server, ledger, code)
    previous_accruals = load_accruals(server, product, days) if product.terms_notes else Accruals({})
    booked_days = filter(None, (*previous_accruals.amounts, product.last_capitalisation_day))
    note = resolve_new_terms(product, request, last_day, max(booked_days, default=None))
    if note is not None:
        if not product.terms_notes:
            _require_accounts(server, product, note)
            with_client(server, lambda client: _require_no_later_credits(client, product, note))
        product = append_note(server, product, note)
    postings = build_accruals(server, product, [day for day in days if day <= last_day], previous_accruals)
    return product, apply_limit_exemption(server, move_to_open_period(server, postings))


async def _require_no_later_credits(client: AsyncClient, product: InterestProduct, note: TermsNote) -> None:
    """Raise `MatchingError` if the accrual account has already paid the product's accounts after the terms' first day.

    `capitalise` would count such a payment as its own, although an earlier system may have made it for earlier days.
    """
    second_day_ns = ClosedDay(note.since.toordinal(), 0).date_ns + DAY_NS
    entries = client.statement(
        bytes.fromhex(note.accrued), from_time=second_day_ns - _VALUE_DATE_LEAD_NS, page_entries=PAGE_ENTRIES
    )
    dates_ns = {
        bytes(entry.counter_account): entry.effective_at
        async for entry in entries
        if entry.amount and entry.effective_at >= second_day_ns
    }
    for state in await read_all(client.accounts, sorted(dates_ns, key=dates_ns.__getitem__, reverse=True)):
        if state and state.code == product.code:
            raise MatchingError(
                f"the --to account has a transfer with {id_text(state.id)} dated "
                f"{format_timestamp(dates_ns[bytes(state.id)])[:10]}, which `capitalise` would count as interest for "
                f"the days since {note.since}: pass a new account as --to, or start with --since on that date or later"
            )


def _require_accounts(server: Server, product: InterestProduct, note: TermsNote) -> None:
    """Raise `MatchingError` if no account has the interest product's account code, or if its expense or accrued
    interest account is unusable.

    The cause is probably a typing error, and the terms cannot be changed after they are stored.
    """
    request, ledger = ListAccountsRequest(ledger=product.ledger, codes=[product.code], page_size=1), product.ledger
    if not server.call(server.posting.ListAccounts, request).accounts:
        number = read_chart_for_display(server).format_code(product.code)
        raise MatchingError(f"no account of {server.code(ledger)} has the code {number}: see `accounts list`")
    if note.expense == note.accrued:
        raise MatchingError(
            "--from and --to are the same account: pass the expense account as --from, and the accrued-interest "
            "account as --to"
        )
    for option, account in (("--from", note.expense), ("--to", note.accrued)):
        if (account_ledger := fetch_account_ledger(server, bytes.fromhex(account))) != ledger:
            raise MatchingError(
                f"the {option} account is in {server.code(account_ledger)}, but the interest is in "
                f"{server.code(ledger)}: choose an account in that ledger"
            )
