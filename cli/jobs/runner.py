"""What the commands of all jobs share: they post a list at a pace, show how far it is, and tell who was not served."""

import asyncio
import csv
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import click

from apps.common.account_names import UNKNOWN, renamed
from apps.common.connection import Server
from apps.common.output import json_option, print_json, print_table, progress_told, say
from apps.common.values import amount_text, id_text
from apps.jobs.bulk_poster import Pace, Paid, State, Texts, pay
from apps.jobs.input_fingerprint import digest_of, fix, is_alone, is_begun, wrong_day
from apps.jobs.transfers import Ids, Job
from apps.matching.lines import Refused
from apps.statements.spreadsheet import as_cell
from cli.options import Command
from engine.core.records import AMOUNT, CREDIT, ID, Words
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AsyncClient, Fault, InvalidRequest, NotAllowed
from postingengine.texts import fault_in
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

T = TypeVar("T")

SHOWN_MAX: Final = 20
"""Of those who were not served, for people."""
NAME_BYTES_MAX: Final = 64
TOLD: Final = (State.PAID, State.PAID_BEFORE, State.PAID_OTHERWISE, State.UNSERVED)
UNSERVED: Final = ("account", "amount", "reference", "description", "transfer", "reason")


class Chosen(NamedTuple):
    """The options of every job."""

    rate: float
    unserved: Path | None
    as_json: bool


class List(NamedTuple):
    """What a job posts."""

    rows: Words
    """As `apps.jobs.transfers.transfers` makes them."""
    accounts: Ids
    """Whom each is about."""
    told: Callable[[int], Mapping[str, str]] = lambda _: {}
    """What else to tell of a place in the list, or in other words: see `UNSERVED`."""
    texts: Texts | None = None
    spelled: Callable[[str], str] = str
    """How the file of those who were not served has an amount."""


class Fixed(NamedTuple):
    """What is kept of a list at its first start: another one is refused from then on."""

    told: str
    """A few words about it, for people."""
    parts: Sequence[bytes]
    """All that makes it what it is."""
    jobs: Sequence[Job] = ()
    """Under whose names it is kept; if left out, that of the job itself."""


def paying(command: Command) -> Command:
    """Give the command of a job the options that all have, as its `chosen`."""

    @functools.wraps(command)
    def asked(*args: Any, **arguments: Any) -> Any:
        chosen = Chosen(*(arguments.pop(name) for name in Chosen._fields))
        return command(*args, chosen=chosen, **arguments)

    unserved = click.Path(dir_okay=False, writable=True, path_type=Path)
    for option in (
        json_option,
        click.option("--unserved", type=unserved, help="Write those whom it could not serve to this CSV file."),
        click.option(
            "--rate", type=click.FloatRange(0), default=0.0, help="Transfers a second at most.  [default: any]"
        ),
    ):
        asked = option(asked)
    return asked  # type: ignore[return-value]


def checked_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Refuse a name that no text can have."""
    if fault := fault_in(value, "it", NAME_BYTES_MAX):
        raise click.BadParameter(fault, ctx=ctx, param=param)
    return value


name_option = click.option(
    "--name", default="", callback=checked_name, help="Tells it from another one of the same day."
)


class Moved(NamedTuple):
    """What a run booked: amounts in words, such as 12.50 EUR."""

    transfers: int
    credited: str
    """To those whom it was about; empty: nothing."""
    debited: str
    """Likewise."""
    before: int
    """Transfers that were on record already."""

    def __str__(self) -> str:
        """Say it for people."""
        return joined(
            f"{self.transfers} paid",
            self.credited and f"{self.credited} credited",
            self.debited and f"{self.debited} debited",
            self.before and f"{self.before} paid before",
        )


def joined(*parts: str | int) -> str:
    """Join what there is to say."""
    return ", ".join(str(one) for one in parts if one)


def day_fault(server: Server, job: Job) -> str:
    """Say why nobody begins to pay on a job's day unless that is meant; nothing if it is as good as any."""
    days = server.ask(server.admin.ReadDays, ReadDaysRequest()).days
    closed = max((date.fromisoformat(one.date) for one in days.closed), default=date.min)
    return wrong_day(job.day, closed, datetime.now(UTC).date())


def require_day(server: Server, job: Job) -> None:
    """Refuse to begin a job whose payments would be dated in a closed day, or far away; raises `EngineStopped`. Say so
    where the day is past, and nobody closed it.

    What was begun before may go on.
    """
    wrong, today = day_fault(server, job), datetime.now(UTC).date()
    if (not wrong and job.day >= today) or with_client(server, lambda client: is_begun(client, job)):
        return
    if wrong:
        words = f"{wrong}, and nothing was posted: correct --day"
        raise EngineStopped(ExitCode.REFUSED, f"{words}, or add --late if the payments are to have that date")
    click.echo(f"{job.day} is past, and not closed: the payments will have that date", err=True)


def run_list(
    server: Server,
    job: Job,
    wanted: List,
    chosen: Chosen,
    fixed: Fixed | None = None,
    summary: Callable[[Moved], str] = str,
) -> None:
    """Post a list, and tell what became of it; raises `EngineStopped` if some were not served.

    fixed: None where the list follows from closed days by itself. summary: says what was booked, for people.
    """

    async def run(client: AsyncClient) -> Paid:
        jobs = (fixed.jobs or (job,)) if fixed else ()
        first = [await fix(client, one, fixed.told, digest_of(fixed.parts)) for one in jobs if fixed]
        with progress_told(job.kind, len(wanted.rows)) as advance:
            paid = await pay(client, wanted.rows, Pace(transfers_per_s=chosen.rate), advance, wanted.texts)
        is_own = first and all(first) and paid.count(State.PAID_BEFORE) and await is_alone(client, jobs)
        return paid.by_nobody_else() if is_own else paid

    paid = with_client(server, run)
    scale, currency = server.scale(job.ledger), server.code(job.ledger)
    unserved = [_unserved(wanted, paid, place, reason, scale) for place, reason in paid.unserved()]
    if chosen.unserved is not None:
        write_unserved(chosen.unserved, [one | {"amount": wanted.spelled(one["amount"])} for one in unserved])
    counts = {state.name.lower(): paid.count(state) for state in TOLD}
    credited, debited = (amount_text(one, scale) for one in _moved(wanted, paid))
    if chosen.as_json:
        about = {"job": job.kind, "day": str(job.day), "name": job.name, "ledger": currency}
        print_json(about | counts | {"credited": credited, "debited": debited, "items": unserved})
    else:
        in_, out = (f"{one} {currency}" if one.strip("0.") else "" for one in (credited, debited))
        moved = Moved(counts["paid"], in_, out, counts["paid_before"])
        for one in unserved[:SHOWN_MAX]:
            one["reason"] += renamed(one["account"], server.named) if UNKNOWN.search(one["reason"]) else ""
        _print(job, summary(moved), counts, unserved)
    if unserved:
        words = f"{len(unserved)} of {len(wanted.rows)} could not be served"
        how = "mend the reasons, and run the same again, which pays the rest"
        lines = "; wrong lines are mended in the file that --unserved writes" if job.kind == "payroll" else ""
        raise EngineStopped(ExitCode.REFUSED, f"{words}: {how}{lines}")


_LOOP: Final = f"{__name__}.loop"


def with_client(
    server: Server, ask: "Callable[[AsyncClient], Any]", client_type: type[AsyncClient] = AsyncClient
) -> Any:
    """Run what asks the server's cluster as any client does; what goes wrong is an `EngineStopped`."""

    async def run() -> Any:
        async with client_type(server.address, credentials=server.shown, timeout_s=server.deadline_s) as client:
            return await ask(client)

    # One loop for a command: gRPC tells a later one of what was left of an earlier one, with a traceback.
    context = click.get_current_context().find_root()
    if _LOOP not in context.meta:
        context.meta[_LOOP] = context.with_resource(asyncio.Runner())
    with one_sentence(server):
        return context.meta[_LOOP].run(run())


@contextmanager
def one_sentence(server: Server) -> Iterator[None]:
    """Turn what goes wrong into an `EngineStopped`."""
    try:
        yield
    except Refused as refused:
        raise EngineStopped(ExitCode.REFUSED, str(refused)) from refused
    except (InvalidRequest, NotAllowed) as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        words = f"{server.address} did not answer all: {fault.told.message}"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{words}; run the same again, and it goes on") from fault


def write_unserved(path: Path, unserved: list[dict[str, str]]) -> None:
    """Write a CSV file, with titles alone if all were served: none may take an older file for this run's."""
    try:
        with path.open("w", encoding="utf-8-sig", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(UNSERVED)
            rows.writerows([as_cell(one[title]) for title in UNSERVED] for one in unserved)
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{path} cannot be written: {error.strerror}") from error


def _unserved(wanted: List, paid: Paid, place: int, reason: str, scale: int) -> dict[str, str]:
    low, high = paid.rows[place, AMOUNT : AMOUNT + 2].tolist()
    return {
        "account": id_text(wanted.accounts[place].tobytes()),
        "amount": amount_text(low | high << 64, scale),
        "reference": "",
        "description": "",
        **wanted.told(place),
        "transfer": id_text(paid.rows[place, ID : ID + 2].tobytes()),
        "reason": reason,
    }


def _moved(wanted: List, paid: Paid) -> tuple[int, int]:
    """Return what this run credited to those whom it was about, and what it debited, minor units."""
    now = paid.states == State.PAID
    rows, accounts = paid.rows[now], wanted.accounts[now]
    is_credit = (rows[:, CREDIT : CREDIT + 2] == accounts).all(axis=1)
    credited, debited = (
        sum(low | high << 64 for low, high in rows[which, AMOUNT : AMOUNT + 2].tolist())
        for which in (is_credit, ~is_credit)
    )
    return credited, debited


def _print(job: Job, booked: str, counts: Mapping[str, int], unserved: list[dict[str, str]]) -> None:
    otherwise = counts["paid_otherwise"] and f"{counts['paid_otherwise']} paid otherwise"
    say(f"{job}: {joined(booked, otherwise, f'{len(unserved)} unserved' if unserved else '')}")
    if unserved:
        columns = ("account", "amount", "reason")
        print_table(columns, ([one[name] for name in columns] for one in unserved[:SHOWN_MAX]), numbers=("amount",))
    if len(unserved) > SHOWN_MAX:
        say(f"and {len(unserved) - SHOWN_MAX} more: --unserved FILE has all")
