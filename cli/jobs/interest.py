"""`posting-engine job run interest`: books what accounts earned in a day, as one sum."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NamedTuple

import click
import numpy as np

from apps.common.connection import Server, fault_behind
from apps.common.output import say
from apps.common.transfer_display import reversed_not_told
from apps.jobs.day_counts import BASES, TOLD
from apps.jobs.input_fingerprint import AGREED
from apps.jobs.interest import DIVISOR, PERCENT_DECIMALS, PERCENT_MAX, due, weights
from apps.jobs.products import BASIS_DEFAULT, Agreed, Asked, Note, Product, newly_agreed, note_id, note_text, read_note
from apps.jobs.transfers import READ_AT_ONCE, Job, another_try, as_amounts, as_ids, transfers
from apps.matching.lines import Refused
from apps.statements.monthly_statement import credit_text
from cli.jobs.exemption import exempted
from cli.jobs.payroll import PayDayType
from cli.jobs.runner import Chosen, List, Moved, joined, one_sentence, paying, run_list
from cli.ledger.accounts import CODE_MAX, ledger_of
from cli.options import ID, DateType, with_router
from engine.core.business_days import DAY_NS
from engine.core.records import EFFECTIVE_AT, FLAGS_SHIFT, LAST, RECORD_WORDS, Flag, Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import NOT_FOUND, Reason
from postingengine.amounts import signed, unsigned
from postingengine.results import CONFLICT_MAX, CONFLICT_MIN, TOOK_EFFECT_MAX
from postingengine.texts import with_texts
from postingengine.v1.account_pb2 import Account, AccountFlag
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, ReadDaysRequest
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.outcomes import Outcome
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetAccountsRequest, GetTransfersRequest
from postingengine.v1.transfer_pb2 import ChainState

# What the jobs of interest share: they ask what accounts held, and accrue what that has earned.

PATIENCE_S: Final = 600.0
"""A journal of years is read for an answer."""
NOTES_AT_ONCE: Final = 256
UNDECIDED_PAUSE_S: Final = 0.05
"""Routers wait themselves; a node does not."""
INTEREST: Final = "interest"
CAPITALISE: Final = "capitalise"
_NONE: Final = np.empty((0, RECORD_WORDS), np.uint64)


class Day(NamedTuple):
    """What was posted until the end of a closed day, by its date."""

    day: date
    sums: Mapping[date, int]
    """Credits less debits, minor units."""


class Accrued(NamedTuple):
    """What is in the books of some days."""

    amounts: Mapping[date, int]
    """Minor units; days without are left out."""
    refused: Sequence[date] = ()
    """Days whose booking was refused, and not made again."""


def closed_days(server: Server, day: date) -> list[date]:
    """Return all closed business days, ascending; raises `Refused` if `day` is none of them."""
    answer = server.ask(server.admin.ReadDays, ReadDaysRequest())
    closed = [date.fromisoformat(one.date) for one in answer.days.closed]
    if day not in closed:
        raise Refused(f"{day} is not closed: see `posting-engine day list`")
    return closed


def job_of(product: Product, kind: str, day: date) -> Job:
    """Return the job of a day: ids follow from it."""
    return Job(kind, day, product.ledger, str(product.code))


def accrued(server: Server, product: Product, days: Sequence[date]) -> Accrued:
    """Return what was accrued on each of these days.

    What is on its way between groups is waited for: left out, it would be booked once more with a later day. Raises
    `EngineStopped` where it stays undecided.
    """
    found, refused, (account,) = dict[date, int](), set[date](), as_ids([product.accrued])
    earning = [one for one in days if one >= product.terms[0].since]
    asked = [(day, job_of(product, INTEREST, day).ids(account[None]).tobytes()) for day in earning]
    deadline_s = time.monotonic() + server.deadline_s
    while asked:
        some, asked = asked[:READ_AT_ONCE], asked[READ_AT_ONCE:]
        answer = server.ask(server.posting.GetTransfers, GetTransfersRequest(ids=[id for _, id in some]))
        for (day, id), one in zip(some, answer.transfers, strict=True):
            if one.HasField("fault"):
                if one.fault.code != NOT_FOUND:
                    raise server.not_told(f"the interest of {day}", one.fault)
            elif one.stored.chain_state == ChainState.CHAIN_STATE_OPEN:
                if time.monotonic() > deadline_s:
                    words = f"the interest of {day} is still on its way between groups, and nothing was booked"
                    raise EngineStopped(ExitCode.UNREACHABLE, f"{words}: see `posting-engine open`, and run it again")
                time.sleep(UNDECIDED_PAUSE_S)
                asked.append((day, id))
            elif not_told := reversed_not_told(one.stored):
                words = f"how much of the interest of {day} was reversed is {not_told}"
                raise EngineStopped(server.without_group, f"{words}; run the same again once it does")
            elif unsigned(one.stored.moved):
                moved = unsigned(one.stored.moved) - unsigned(one.stored.reversed)
                found[day] = moved if one.stored.transfer.credit_account == product.accrued else -moved
            else:
                refused.add(day)
                asked.append((day, another_try(id)))
    return Accrued(found, sorted(refused - found.keys()))


def product_of(server: Server, ledger: int, code: int) -> Product:
    """Read all notes about the accounts of a code."""
    product = Product(ledger, code)
    while True:
        first = len(product.notes)
        ids = [note_id(product, place) for place in range(first, first + NOTES_AT_ONCE)]
        answers = server.ask(server.posting.GetAccounts, GetAccountsRequest(ids=ids)).accounts
        for one in answers:
            if one.HasField("fault"):
                if one.fault.code != NOT_FOUND:
                    raise server.not_told("what was agreed about these accounts", one.fault)
                return product
            product = product._replace(notes=(*product.notes, read_note(one.state.account.description)))


def noted(server: Server, product: Product, note: Note) -> Product:
    """Add a note behind those that are known; raises `Refused` if somebody else has added another one."""
    account = Account(
        id=note_id(product, len(product.notes)),
        ledger=product.ledger,
        flags=[AccountFlag.ACCOUNT_FLAG_FROZEN],
        reference_text=f"{AGREED}{product.code}",
        description=note_text(note),
        kept_by="job",
    )
    (result,) = server.ask(server.posting.CreateAccounts, CreateAccountsRequest(accounts=[account])).results
    if result.HasField("fault"):
        raise server.not_told("what was agreed about these accounts", result.fault)
    if CONFLICT_MIN <= result.outcome <= CONFLICT_MAX:
        raise Refused("somebody else works on the interest of these accounts: run the same again")
    if result.outcome > TOOK_EFFECT_MAX:
        raise Refused(f"the engine refused to keep what was agreed, with {Outcome(result.outcome).name}")
    return product._replace(notes=(*product.notes, note))


def accruals(server: Server, product: Product, days: Sequence[date], before: Accrued) -> List:
    """Return a transfer for each of these closed days, of what was earned until its end and is not in the books.

    before: the last of those days, and the ones before it, are left out, but for what was refused: one of these days
    gets all that the books lack of them.
    """
    since = max((*before.amounts, product.terms[0].since - timedelta(days=1)))
    lacking = {one: one for one in days if one > since}
    if again := [one for one in before.refused if one in days and one < since]:
        lacking = {since: again[-1], **lacking}
    so_far, rows, texts = sum(before.amounts.values()), [_NONE], dict[bytes, bytes]()
    for until, sums in _days(server, product, list(lacking)) if lacking else ():
        weight_of, first, day = weights(product.terms, until), product.terms[0].since, lacking[until]
        total = sum(amount * weight_of[(one - first).days] for one, amount in sums.items() if one <= until)
        amount = total // DIVISOR - so_far
        so_far += amount
        if amount:
            name, text = with_texts("", f"interest of {day}, accounts of code {product.code}")
            texts[name] = text
            rows.append(_accrual(product, day, amount, name))
    return List(np.concatenate(rows), as_ids([product.accrued] * (len(rows) - 1)), texts=texts)


def credits_of(server: Server, product: Product, until: date) -> List:
    """Return a transfer for each account that earned something until the end of a day and did not get it before."""
    try:
        found = due(_account_sums(server, product, until))
    except OverflowError:
        raise Refused("the interest of an account is more than a transfer can move") from None
    (accrued_,) = as_ids([product.accrued])
    owes = found.owes[:, None]
    debits, credits_ = np.where(owes, found.accounts, accrued_), np.where(owes, accrued_, found.accounts)
    name, text = with_texts("", credit_text(until))
    job = job_of(product, CAPITALISE, until)
    rows = transfers(job, found.accounts, debits, credits_, found.amounts, reference=as_ids([name])[0])
    rows[:, EFFECTIVE_AT] += np.uint64(DAY_NS)
    rows[found.owes, LAST] |= np.uint64(Flag.FORCE) << FLAGS_SHIFT
    return List(rows, found.accounts, texts={name: text})


def _account_sums(server: Server, product: Product, day: date) -> bytes:
    """Return what each account has earned until a day and was credited before, as `apps.jobs.interest.due` reads it."""
    request = SumEntriesRequest(
        date=str(day),
        ledger=product.ledger,
        code=product.code,
        first_date=str(product.terms[0].since),
        weights=weights(product.terms, day),
        paid_by=product.accrued,
    )
    return b"".join(one.accounts for one in _answers(server, request))


def _accrual(product: Product, day: date, amount: int, name: bytes) -> Words:
    expense, accrued_ = as_ids([product.expense]), as_ids([product.accrued])
    sides = (expense, accrued_) if amount > 0 else (accrued_, expense)
    amounts = as_amounts([abs(amount)])
    return transfers(job_of(product, INTEREST, day), accrued_, *sides, amounts, reference=as_ids([name]))


def _days(server: Server, product: Product, days: Sequence[date]) -> Iterator[Day]:
    """Yield what was posted until the end of each of these closed days, which follow each other."""
    request = SumEntriesRequest(
        date=str(days[-1]),
        ledger=product.ledger,
        code=product.code,
        first_date=str(product.terms[0].since),
        paid_by=product.accrued,
        apart_from=str(days[0]) if len(days) > 1 else "",
    )
    booked = defaultdict[date, list[tuple[date, int]]](list)
    for answer in _answers(server, request):
        for one in answer.dated:
            day = date.fromisoformat(one.booked) if one.booked else days[0]
            booked[day].append((date.fromisoformat(one.date), signed(one.sum)))
    sums = defaultdict[date, int](int)
    for day in days:
        for dated, amount in booked[day]:
            sums[dated] += amount
        yield Day(day, sums)


def _answers(server: Server, request: SumEntriesRequest) -> list[SumEntriesResponse]:
    """Ask all groups at once, page by page; all of them anew where a group was added meanwhile, which may have booked
    some of it, or where what was paid has changed between two pages."""
    patience_s = max(server.deadline_s, PATIENCE_S)
    until_s = time.monotonic() + patience_s
    with Server(server.address, patience_s, server.shown) as asking:
        while True:
            before = asking.ask(asking.admin.DescribeCluster, DescribeClusterRequest())
            groups = [one.group for one in before.groups if one.slots]
            try:
                with ThreadPoolExecutor(len(groups) or 1) as pool:
                    pages = list(pool.map(lambda group: _of_group(asking, request, group), groups))
            except EngineStopped as stopped:
                fault = fault_behind(stopped)
                if fault is None or fault.reason != Reason.PAGE_TOKEN_INVALID:
                    raise
            else:
                after = asking.ask(asking.admin.DescribeCluster, DescribeClusterRequest())
                if groups and after.placement_epoch == before.placement_epoch:
                    return [one for found in pages for one in found]
            if time.monotonic() > until_s:
                words = "what accounts earned kept changing while it was added up, and nothing was booked"
                raise EngineStopped(ExitCode.UNREACHABLE, f"{words}: run the same again")
            time.sleep(UNDECIDED_PAUSE_S)


def _of_group(server: Server, request: SumEntriesRequest, group: int) -> list[SumEntriesResponse]:
    part, found = SumEntriesRequest(), list[SumEntriesResponse]()
    part.CopyFrom(request)
    part.groups.append(group)
    while not found or part.page_token:
        found.append(server.ask(server.admin.SumEntries, part))
        part.page_token = found[-1].next_page_token
    return found


class PercentType(click.ParamType[Decimal]):
    """A rate of interest on the command line."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Decimal:
        """Read the text, or fail with its sentence."""
        try:
            percent = Decimal(value)
            fits = 0 <= percent <= PERCENT_MAX and percent == round(percent, PERCENT_DECIMALS)
        except InvalidOperation:
            fits = False
        if not fits:
            words = f"write 0 to {PERCENT_MAX}, with at most {PERCENT_DECIMALS} decimals, as in 2.5"
            self.fail(f"{value!r} is no rate of interest: {words}", param, ctx)
        return percent


@click.command(name="interest")
@click.option("--day", type=DateType(), required=True, help="The closed business day until whose end they earned.")
@click.option("--ledger", required=True, help="The accounts' ledger, by code or number.")
@click.option("--code", type=click.IntRange(0, CODE_MAX), required=True, help="The accounts' code.")
@click.option("--percent", type=PercentType(), help="What they earn a year. Needed once.")
@click.option(
    "--basis",
    type=click.Choice(list(BASES)),
    help=f"How days are counted.  [default: {BASIS_DEFAULT}, {TOLD[BASIS_DEFAULT]}]",
)
@click.option("--from", "expense", type=ID, help="The account that pays, such as name:interest-expense. Needed once.")
@click.option("--to", "accrued_", type=ID, help="The one that owes it until it is credited. Needed once.")
@click.option("--since", type=PayDayType(), help="The first day that earns, if that is before the first --day.")
@click.option("--change", is_flag=True, help="The --percent or --basis is a new one, from --day on.")
@paying
@with_router
def command(
    server: Server,
    day: str,
    ledger: str,
    code: int,
    percent: Decimal | None,
    basis: str | None,
    expense: bytes | None,
    accrued_: bytes | None,
    since: date | None,
    change: bool,
    chosen: Chosen,
) -> None:
    """Book the interest that all accounts of a --code earned until the end of --day, and that was not booked before.

    An account earns, for each day, on what it holds at the end of it by value date; below zero it owes as much. A day
    without business belongs to the next business day: money that arrives on a holiday earns from that one on. Nothing
    is rounded but the sum over all accounts. What is dated back corrects the next booking. The rate is kept in the
    ledger: another one is refused without --change.

    `job run capitalise` credits each account with its own.
    """
    if chosen.rate:
        raise click.UsageError(
            "--rate is transfers a second, of which this job needs one a day: interest is --percent."
        )
    with one_sentence(server):
        until = date.fromisoformat(day)
        days = closed_days(server, until)
        asked = Asked(percent, basis, expense, accrued_, since, change)
        product = product_of(server, server.ledger(ledger).number, code)
        before = accrued(server, product, days) if product.agreed else Accrued({})
        booked = [*before.amounts, *([] if product.begun is None else [product.begun])]
        note = newly_agreed(product, asked, until, max(booked, default=None))
        if note is not None:
            if not product.agreed:
                _require_accounts(server, product, note)
            product = noted(server, product, note)
        wanted = accruals(server, product, [one for one in days if one <= until], before)
        if not len(wanted.rows) and not chosen.as_json:
            say(f"interest until {until} is in the books: nothing more was earned")
            return
        run_list(
            server,
            job_of(product, INTEREST, until),
            exempted(server, wanted),
            chosen,
            summary=lambda moved: _booked(moved, product, until),
        )


def _require_accounts(server: Server, product: Product, note: Agreed) -> None:
    """Raise `Refused` where nobody could earn what is agreed, or be paid: most likely something is mistyped, and
    what is agreed stays so."""
    request, ledger = ListAccountsRequest(ledger=product.ledger, codes=[product.code], page_size=1), product.ledger
    if not server.ask(server.posting.ListAccounts, request).accounts:
        raise Refused(f"no account of {server.code(ledger)} has the code {product.code}: see `accounts list`")
    if note.expense == note.accrued:
        raise Refused("--from and --to are the same account: name one that pays, and one that owes")
    for option, account in (("--from", note.expense), ("--to", note.accrued)):
        if (other := ledger_of(server, bytes.fromhex(account))) != ledger:
            raise Refused(f"the account {option} is in {server.code(other)}, and interest in {server.code(ledger)}")


def _booked(moved: Moved, product: Product, until: date) -> str:
    """Say what was booked, and how it is counted: a transfer is that of a day, for all accounts."""
    terms = next(one for one in reversed(product.agreed) if one.since <= until)
    return joined(
        f"{terms.percent} % {TOLD[terms.basis]}",
        moved.credited and f"{moved.credited} earned by all accounts together",
        moved.debited and f"{moved.debited} owed by them, or corrected",
        f"{moved.transfers} {'day' if moved.transfers == 1 else 'days'} booked",
        moved.before and f"{moved.before} in the books already",
    )
