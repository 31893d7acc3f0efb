"""`posting-engine accounts`: create, show and update accounts."""

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from apps.common.account_display import SPANS, WAYS, _limits, flag_names, limit_name, limits_over_time, reserved_in
from apps.common.account_names import shown
from apps.common.cluster_reader import reader_of
from apps.common.connection import (
    STALE,
    Listing,
    Server,
    age_ms_of,
    fault_sentence,
    keep_read_at,
    name_of,
    names_missing_group,
    pages,
    require_complete,
    say_age,
    say_more,
)
from apps.common.output import json_option, print_json, print_json_list, print_table, say
from apps.common.references import Reference, reference_of
from apps.common.values import amount_text, id_text, parse_amount, time_text
from cli.options import (
    BASES,
    ID,
    TIME,
    as_typed,
    basis_option,
    name_typed,
    refused_command,
    stale_option,
    with_server,
    with_server_to_read,
)
from cli.texts import (
    NAME,
    description_option,
    is_same_text,
    reference_option,
    sought_option,
    texts_json,
    with_descriptions,
)
from engine.core.limit_zones import BUSINESS_DAYS
from engine.core.velocity_limits import NO_LIMIT
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from engine.rpc.faults import Reason, fault_of
from postingengine.accounts import LIMITED_SIDES, left_after
from postingengine.amounts import signed, uint128, unsigned
from postingengine.ids import NAME_PREFIX
from postingengine.messages import LIMITS_IGNORED, account_state, ignored_limits
from postingengine.v1.account_pb2 import (
    Account,
    AccountAnswer,
    AccountFlag,
    AccountResult,
    AccountState,
    AccountUpdate,
    Allowance,
    Balances,
    BucketState,
    Limits,
)
from postingengine.v1.admin_service_pb2 import UnreachableGroup
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    GetAccountsRequest,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    UpdateAccountsRequest,
)
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.types_pb2 import Consistency, ReadPoint

# Accounts as commands show them: amounts in units of their ledger, flags by name.

RESERVED: Final = ("reserved out", "reserved in")
"""Apart: a limit check takes one of them off, and the other one is not there yet."""
COLUMNS: Final = ("account", "ledger", "balance", "available", "debits", "credits", *RESERVED, "limits", "version")
BUCKET_COLUMNS: Final = ("bucket of", "group", "balance", "available", *RESERVED, "moved in", "moving out")
UNDER_WAY: Final = "is on its way between groups, and may yet be posted or given back: `posting-engine open` lists it"
NUMBERS: Final = ("balance", "available", "debits", "credits", *RESERVED, "version")


def read_accounts(
    server: Server, ids: Iterable[bytes], *, consistency: Consistency | None = None, buckets: bool = False
) -> list[AccountAnswer]:
    """Read accounts, linearizable unless a stale answer will do; `EngineStopped` for the first that there is not.

    Those whose group is away have a fault: `require_all` says so once the others are shown.
    """
    request = GetAccountsRequest(ids=ids, consistency=consistency, with_buckets=buckets)
    answers = list(server.ask(server.posting.GetAccounts, request).accounts)
    for wanted, answer in zip(request.ids, answers, strict=True):
        if answer.HasField("fault") and not names_missing_group(answer.fault):
            raise server.not_told(f"account {as_typed(wanted)}", answer.fault)
    return answers


def require_all(server: Server, answers: Iterable[AccountAnswer]) -> None:
    """Raise `EngineStopped` if the group of any account is away."""
    faults = [answer.fault for answer in answers if answer.HasField("fault")]
    if faults:
        whose = "an account is" if len(faults) == 1 else f"{len(faults)} accounts are"
        why = "; ".join(dict.fromkeys(one.message for one in faults))
        raise EngineStopped(server.without_group, f"{whose} missing in this answer: {why}")


def require_there(server: Server, ids: Collection[bytes]) -> None:
    """Raise `EngineStopped` for the first account that there is not; one whose group is away may be there."""
    if not ids:
        return
    answers = server.ask(server.posting.GetAccounts, GetAccountsRequest(ids=ids, consistency=STALE)).accounts
    unknown = [id for id, answer in zip(ids, answers, strict=True) if _is_unknown(answer)]
    if unknown:  # they may be new, and the replica behind
        found = server.ask(server.posting.GetAccounts, GetAccountsRequest(ids=unknown)).accounts
        for id, answer in zip(unknown, found, strict=True):
            if _is_unknown(answer):
                raise server.not_told(f"account {as_typed(id)}", answer.fault)


def _is_unknown(answer: AccountAnswer) -> bool:
    fault = fault_of(answer.fault) if answer.HasField("fault") else None
    return fault is not None and fault.reason == Reason.ACCOUNT_NOT_FOUND


def ledger_of(server: Server, account: bytes) -> int:
    """Return the number of an account's ledger: it never changes, so that no transfer under way need be waited for."""
    request = GetAccountsRequest(ids=[account], consistency=STALE)
    (answer,) = server.ask(server.posting.GetAccounts, request).accounts
    if answer.HasField("fault") and not names_missing_group(answer.fault):
        (answer,) = read_accounts(server, [account])  # it may be new, and the replica behind
    require_all(server, [answer])
    return answer.state.account.ledger


def print_accounts(server: Server, answers: Iterable[AccountAnswer], *, as_json: bool) -> None:
    """Print accounts as a table, or as JSON with whole minor units; then raise `EngineStopped` if some are missing."""
    found = list(answers)
    shown = [answer for answer in found if not answer.HasField("fault")]
    if as_json:
        print_json([account_json(server, answer) for answer in shown])
    elif shown:
        _print_table(server, shown)
        say_age(answer.read_at for answer in shown)
    require_all(server, found)


def _print_table(server: Server, shown: Sequence[AccountAnswer], above: dict[str, int] | None = None) -> None:
    accounts, columns = [one.state.account for one in shown], list(COLUMNS)
    rows = [list(_row(server, answer.state)) for answer in shown]
    codes, references = [str(one.code or "") for one in accounts], [reference_of(one) for one in accounts]
    left = {
        name: [_left_today(server, one.state, side) for one in shown]
        for name, side in (("left today", "debit"), ("room today", "credit"))
    }
    for name, told in (*left.items(), ("code", codes), ("reference", references)):
        if any(told):
            columns, rows = [*columns, name], [[*row, value] for row, value in zip(rows, told, strict=True)]
    print_table(*with_descriptions(columns, rows, accounts), numbers=(*NUMBERS, *left), above=above)
    buckets = [_bucket_row(server, answer, one) for answer in shown for one in answer.buckets]
    if buckets:
        print_table(BUCKET_COLUMNS, buckets, numbers=BUCKET_COLUMNS[1:])
    for answer in shown:
        for sentence in _used_up(answer.state):
            say(sentence)
        if reserved := _under_way(answer.state.balances):
            amount = amount_text(reserved, server.scale(answer.state.account.ledger))
            say(f"{id_text(answer.state.account.id)}: of what is reserved, {amount} {UNDER_WAY}")


def _left_today(server: Server, state: AccountState, side: str) -> str:
    told: Allowance = getattr(state.balances, f"{side}_allowance")
    if not told.HasField("left_today"):
        return ""
    return amount_text(unsigned(told.left_today), server.scale(state.account.ledger))


def _used_up(state: AccountState) -> Iterator[str]:
    """Say until when, where limits over time leave nothing today. Where a limit is zero, waiting frees nothing."""
    for side, way in WAYS.items():
        told: Allowance = getattr(state.balances, f"{side}_allowance")
        if told.HasField("left_today") and not unsigned(told.left_today) and all(_limits(state.account, side).values()):
            is_month = told.HasField("left_this_month") and not unsigned(told.left_this_month)
            until = time_text(told.next_month_at if is_month else told.next_day_at)
            yield f"Nothing more may {way} {shown(state.account.id, state.account.name)} until {until}."


def _limits_json(state: AccountState, side: str) -> dict[str, object] | None:
    limits, told = _limits(state.account, side), getattr(state.balances, f"{side}_allowance")
    if not limits:
        return None
    amounts = ("left_today", "left_this_month", "spent_today", "spent_this_month")
    return {
        **{name: limits.get(name) for name in SPANS},
        **{name: unsigned(getattr(told, name)) if told.HasField(name) else None for name in amounts},
        "next_day_at": time_text(told.next_day_at),
        "next_month_at": time_text(told.next_month_at),
        "counts_from": time_text(told.counts_from) if told.counts_from else None,
    }


def what_is_left(server: Server, outcome: int, debit: bytes, credit: bytes) -> str:
    """Say what the limit over time leaves now that refused a transfer, and when more is free; nothing of other
    outcomes, or where the account cannot be read."""
    if outcome not in LIMITED_SIDES:
        return ""
    account = debit if LIMITED_SIDES[outcome] == "debit" else credit
    try:
        (found,) = read_accounts(server, [account])
        state = account_state(found.state, found.read_at, server.scale(found.state.account.ledger))
    except EngineStopped:  # who may post need not be allowed to read
        return ""
    left = left_after(outcome, state)
    return "" if left is None else left.said(as_typed(account), time_text)


def account_json(server: Server, answer: AccountAnswer) -> dict[str, object]:
    """Return everything about an account; amounts are minor units."""
    state, balances = answer.state, answer.state.balances
    return {
        "id": id_text(state.account.id),
        "ledger": state.account.ledger,
        "ledger_code": server.code(state.account.ledger),
        "scale": server.scale(state.account.ledger),
        "code": state.account.code,
        "flags": flag_names(state.account.flags),
        "overdraft_limit": unsigned(state.account.overdraft_limit),
        **{f"{side}_limits": _limits_json(state, side) for side in WAYS},
        "limits_time_zone": state.account.limits_time_zone or None,
        **texts_json(state.account),
        "name": state.account.name,
        "kept_by": state.account.kept_by,
        "version": state.version,
        "created_at": time_text(state.created_at),
        "debits_posted": unsigned(balances.debits_posted),
        "credits_posted": unsigned(balances.credits_posted),
        "debits_reserved": unsigned(balances.debits_reserved),
        "credits_reserved": unsigned(balances.credits_reserved),
        "debits_under_way": unsigned(balances.debits_under_way) if balances.HasField("debits_under_way") else None,
        "credits_under_way": unsigned(balances.credits_under_way) if balances.HasField("credits_under_way") else None,
        "balance": signed(balances.balance),
        "available": signed(balances.available),
        "buckets": [_bucket_json(one) for one in answer.buckets],
        "read_at": {
            "group": answer.read_at.group,
            "log_index": answer.read_at.log_index,
            "as_of": time_text(answer.read_at.as_of),
            "stale_ms": answer.read_at.stale_ms if answer.read_at.HasField("stale_ms") else None,
        },
    }


def _under_way(balances: Balances) -> int:
    """Return what transfers on their way between groups have reserved, which a stale read does not wait for."""
    return unsigned(balances.debits_under_way) + unsigned(balances.credits_under_way)


def _bucket_row(server: Server, answer: AccountAnswer, one: BucketState) -> list[str]:
    scale = server.scale(answer.state.account.ledger)
    amounts = (
        signed(one.balances.balance),
        signed(one.balances.available),
        *reserved_in(one.balances),
        signed(one.moved_in),
        unsigned(one.moving_out),
    )
    return [id_text(answer.state.account.id), str(one.group), *(amount_text(amount, scale) for amount in amounts)]


def _bucket_json(one: BucketState) -> dict[str, object]:
    return {
        "group": one.group,
        "balance": signed(one.balances.balance),
        "available": signed(one.balances.available),
        "debits_posted": unsigned(one.balances.debits_posted),
        "credits_posted": unsigned(one.balances.credits_posted),
        "debits_reserved": unsigned(one.balances.debits_reserved),
        "credits_reserved": unsigned(one.balances.credits_reserved),
        "moved_in": signed(one.moved_in),
        "moving_out": unsigned(one.moving_out),
        "log_index": one.log_index,
    }


def _row(server: Server, state: AccountState) -> list[str]:
    scale, balances = server.scale(state.account.ledger), state.balances
    limit = unsigned(state.account.overdraft_limit)
    limits = [*flag_names(state.account.flags), *([f"overdraft {amount_text(limit, scale)}"] if limit else [])]
    limits += [f"{name} {amount_text(most, scale)}" for name, most in limits_over_time(state.account).items()]
    if state.account.limits_time_zone not in ("", BUSINESS_DAYS):
        limits.append(f"days in {state.account.limits_time_zone}")
    return [
        shown(state.account.id, state.account.name),
        server.code(state.account.ledger),
        amount_text(signed(balances.balance), scale),
        amount_text(signed(balances.available), scale),
        amount_text(unsigned(balances.debits_posted), scale),
        amount_text(unsigned(balances.credits_posted), scale),
        *(amount_text(amount, scale) for amount in reserved_in(balances)),
        ", ".join(limits),
        str(state.version),
    ]


LIMITS: Final = {
    "debits": AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credits": AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS,
}
CODE_MAX: Final = (1 << 16) - 1
VERSIONS_BACK_MAX: Final = 100
"""An update that is sent again behind more changes than these is not recognised."""


def _limit_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of limits over time; `_limits_typed` reads them."""
    zone_help = (
        "Count calendar days and months in this zone, such as Europe/Berlin, or business days with `business`. "
        "Default for a first limit: the zone of `day calendar`."
    )
    command = click.option("--limits-time-zone", metavar="ZONE", default="", help=zone_help)(command)
    for side, way in reversed(WAYS.items()):
        for name, span in reversed(SPANS.items()):
            said = f"The most that may {way} it in {span}, or `none`."
            command = click.option(f"--{limit_name(side, name)}", f"{side}_{name}", metavar="AMOUNT", help=said)(
                command
            )
    return command


def _limits_typed(typed: Mapping[str, str | None], side: str, scale: int) -> Limits | None:
    named = {
        name: uint128(NO_LIMIT if text == "none" else _amount(text, scale, limit_name(side, name)))
        for name in SPANS
        if (text := typed[f"{side}_{name}"]) is not None
    }
    return Limits(**named) if named else None


@click.group()
def accounts() -> None:
    """Create, show and update accounts."""


@accounts.command()
@click.argument("account", type=ID)
@click.option("--ledger", required=True, help="The ledger's code or number.")
@click.option("--limit", type=click.Choice(list(LIMITS)), help="The side that must not exceed the other.")
@click.option("--overdraft", help="How far below zero a limited account may go, in units of the ledger.")
@_limit_options
@click.option("--code", type=click.IntRange(0, CODE_MAX), default=0, help="Chart of accounts, as you define it.")
@reference_option("Your business key")
@description_option
@click.option("--name", type=NAME, help="What people call it. Without it, the TEXT of name:TEXT.")
@click.option("--frozen", is_flag=True, help="Create it frozen.")
@json_option
@with_server
def create(
    server: Server,
    account: bytes,
    ledger: str,
    limit: str | None,
    overdraft: str | None,
    code: int,
    reference: Reference,
    description: str,
    name: str | None,
    frozen: bool,
    limits_time_zone: str,
    as_json: bool,
    **limits: str | None,
) -> None:
    """Create an account.

    ACCOUNT is its id: a UUID, 32 hexadecimal digits, a decimal number, or name:TEXT. Creating the same account again
    changes nothing and gives the same answer.
    """
    known = server.ledger(ledger)
    flags = [LIMITS[limit]] if limit else []
    asked = Account(
        id=account,
        ledger=known.number,
        code=code,
        flags=[*flags, AccountFlag.ACCOUNT_FLAG_FROZEN] if frozen else flags,
        overdraft_limit=uint128(_amount(overdraft, known.scale)),
        **reference._asdict(),
        description=description,
        name=name_typed(account) if name is None else name,
        debit_limits=_limits_typed(limits, "debit", known.scale),
        credit_limits=_limits_typed(limits, "credit", known.scale),
        limits_time_zone=limits_time_zone,
    )
    answer = server.ask(server.posting.CreateAccounts, CreateAccountsRequest(accounts=[asked]))
    _tell(answer.results[0], asked, Outcome.OUTCOME_ACCOUNT_CREATED, as_json=as_json)
    if not as_json:
        _say_counting(server, account, asked)
    if name and answer.results[0].replayed:
        with suppress(EngineStopped):  # who may create need not be allowed to read
            (found,) = read_accounts(server, [account])
            if (own := found.state.account.name) and not is_same_text(own, name):
                words = f"The account was there already, and its name is {own}, not {name}"
                click.echo(as_text(f"{words}: `posting-engine accounts update --name` renames it."), err=True)


@accounts.command()
@click.argument("ids", type=ID, nargs=-1, required=True)
@stale_option
@json_option
@with_server_to_read
def show(server: Server, ids: tuple[bytes, ...], consistency: Consistency | None, as_json: bool) -> None:
    """Show accounts by id, with what they hold."""
    print_accounts(server, read_accounts(server, ids, consistency=consistency), as_json=as_json)


@accounts.command(name="list")
@click.option("--ledger", help="Only of this ledger, by code or number.")
@click.option("--code", "codes", type=click.IntRange(0, CODE_MAX), multiple=True, help="Only of this code.")
@sought_option("Only with this business key")
@click.option("--name", default="", help="Only of this name; 'Assets:*' finds all that begin so.")
@click.option("--all", "with_kept", is_flag=True, help="Also accounts that commands made for themselves.")
@click.option("--limit", type=click.IntRange(1), default=1000, show_default=True, help="Accounts at most.")
@stale_option
@json_option
@with_server_to_read
def list_accounts(
    server: Server,
    ledger: str | None,
    codes: tuple[int, ...],
    references: tuple[Reference, ...],
    name: str,
    with_kept: bool,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Find accounts by ledger, code, reference or name, with what they hold."""
    number, missing, read_at = server.ledger(ledger).number if ledger else 0, set[int](), dict[int, ReadPoint]()
    absent: list[AccountAnswer] = []

    def listed() -> Iterator[AccountAnswer]:
        for reference in references:
            request = ListAccountsRequest(
                ledger=number,
                codes=codes,
                **reference._asdict(),
                name=name.removeprefix(NAME_PREFIX),
                with_kept=with_kept,
                consistency=consistency,
                return_partial_success=True,
            )
            for page in pages(server, server.posting.ListAccounts, request, limit):
                missing.update(page.missing)
                absent.extend(AccountAnswer(fault=one.fault) for one in page.accounts if one.HasField("fault"))
                # A group of a version without names passes over the one that is sought.
                sought = (one for one in page.accounts if one.state.account.name or not request.name)
                yield from (one for one in sought if not one.HasField("fault"))

    def told(one: AccountAnswer) -> dict[str, object]:
        keep_read_at(read_at, one.read_at)
        return account_json(server, one)

    found = Listing(limit, listed())
    if as_json:
        print_json_list(found.told(told))
    else:
        widths = dict[str, int]()
        for part in found.parts():
            for one in part:
                keep_read_at(read_at, one.read_at)
            if part:
                _print_table(server, part, widths)
            elif not absent:
                say("No account was found in the groups that answered." if missing else "No account was found.")
                if name:
                    say("A name is found whole, or by its beginning and a *, with its capitals as they are.")
        say_age(read_at.values())
    if found.more_follow:
        say_more(limit)
        missing.update(one.group for one in reader_of(server).description.unreachable)  # some were not asked
    require_all(server, absent)
    require_complete([UnreachableGroup(group=group) for group in sorted(missing)], read_at.values())


@accounts.command()
@click.argument("account", type=ID)
@click.option("--overdraft", help="The overdraft limit from now on, in units of the ledger.")
@_limit_options
@click.option("--freeze/--thaw", "frozen", default=None, help="Freeze or thaw it.")
@click.option("--close", "closed", is_flag=True, help="Close it, for ever; only at zero and with nothing reserved.")
@click.option("--name", type=NAME, help="What people call it from now on; its id stays. '' for none.")
@click.option("--id", "update_id", type=ID, help="The update's own id, for a retry. Default: a new one, printed.")
@json_option
@with_server
def update(
    server: Server,
    account: bytes,
    overdraft: str | None,
    frozen: bool | None,
    closed: bool,
    name: str | None,
    update_id: bytes | None,
    limits_time_zone: str,
    as_json: bool,
    **limits: str | None,
) -> None:
    """Change an account's limits or name, freeze, thaw or close it; what is not named stays as it is.

    The account is read first, and the change is refused if another change comes in between.
    """
    (found,) = read_accounts(server, [account])
    require_all(server, [found])
    state = found.state
    was_frozen = AccountFlag.ACCOUNT_FLAG_FROZEN in state.account.flags
    limit, scale = state.account.overdraft_limit, server.scale(state.account.ledger)
    asked = AccountUpdate(
        id=update_id or secrets.token_bytes(16),
        account=account,
        ledger=state.account.ledger,
        expected_version=state.version,
        overdraft_limit=uint128(_amount(overdraft, scale)) if overdraft else limit,
        frozen=was_frozen if frozen is None else frozen,
        closed=closed,
        name=name,
        debit_limits=_limits_typed(limits, "debit", scale),
        credit_limits=_limits_typed(limits, "credit", scale),
        limits_time_zone=limits_time_zone,
    )
    # A retry has read a later version than the first try did. Its id is on record then, and nothing can take effect.
    for version in range(state.version, 0, -1)[:VERSIONS_BACK_MAX]:
        asked.expected_version = version
        (result,) = server.ask(server.posting.UpdateAccounts, UpdateAccountsRequest(updates=[asked])).results
        if result.outcome != Outcome.OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION:
            break
    _tell(result, asked, Outcome.OUTCOME_ACCOUNT_UPDATED, as_json=as_json)
    if not as_json:
        _say_counting(server, account, asked)


def _say_counting(server: Server, account: bytes, command: Account | AccountUpdate) -> None:
    """Say from when, and by which days, the day and month limits that a command has set count payments."""
    sides = [side for side in WAYS if command.limits_time_zone or _limits(command, side).keys() - {"payment_max"}]
    if not sides:
        return
    with suppress(EngineStopped):  # the caller may be allowed to change accounts but not to read them
        (found,) = read_accounts(server, [account])
        zone = found.state.account.limits_time_zone
        days = "business days" if zone == BUSINESS_DAYS else f"calendar days in {zone}"
        for side in sides:
            allowance: Allowance = getattr(found.state.balances, f"{side}_allowance")
            if allowance.counts_from and allowance.HasField("left_today"):
                since = time_text(allowance.counts_from)
                say(f"The {side} limits count payments from {since} on, by {days}. Earlier payments are not counted.")


def _amount(text: str | None, scale: int, option: str = "overdraft") -> int:
    """Read a limit, which may be zero."""
    if text is None or (text.strip("0.") == "" and ("0" in text or option == "overdraft")):
        return 0
    try:
        return parse_amount(text, scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=f"--{option}") from error


def _tell(result: AccountResult, asked: Account | AccountUpdate, wanted: Outcome, *, as_json: bool) -> None:
    """Print the outcome; raise `EngineStopped` for anything but the one wanted."""
    if result.HasField("fault"):
        code = ExitCode.UNREACHABLE if names_missing_group(result.fault) else ExitCode.REFUSED
        raise EngineStopped(code, fault_sentence(result.fault))
    if ignored_limits(asked, result):
        raise EngineStopped(ExitCode.REFUSED, LIMITS_IGNORED)
    name = name_of(Outcome, result.outcome)
    if as_json:
        print_json(
            {
                "id": id_text(asked.id),
                "outcome": name,
                "replayed": result.replayed,
                "timestamp": time_text(result.timestamp),
                "group": result.group,
            }
        )
    else:
        click.echo(f"{id_text(asked.id)}: {name}{' (replayed)' if result.replayed else ''}")
    if result.outcome != wanted:
        raise refused_command(asked.id, result.outcome)


# `posting-engine balance`: what accounts hold, now or at a time.


@click.command()
@click.argument("accounts", type=ID, nargs=-1, required=True)
@click.option("--at", "time_ns", type=TIME, help="As of this date (when it begins) or time, UTC; default: now.")
@basis_option
@stale_option
@click.option("--buckets", is_flag=True, help="Show the buckets of split accounts, too.")
@json_option
@with_server_to_read
def balance(
    server: Server,
    accounts: tuple[bytes, ...],
    time_ns: int | None,
    basis: str,
    consistency: Consistency | None,
    buckets: bool,
    as_json: bool,
) -> None:
    """Show what accounts hold.

    A balance is credits less debits. Available is what a limit check may spend; it counts reservations and overdraft.
    Left today, and room today, are what limits over time still let leave an account, and reach it.
    """
    if time_ns is None:
        print_accounts(
            server, read_accounts(server, accounts, consistency=consistency, buckets=buckets), as_json=as_json
        )
        return
    rows = [
        (account, ledger_of(server, account), _at(server, account, time_ns, basis, consistency)) for account in accounts
    ]
    if as_json:
        print_json([_json(account, ledger, found, time_ns, basis) for account, ledger, found in rows])
        return
    print_table(
        ["account", "ledger", "at", "balance", "debits", "credits", *RESERVED],
        [
            (
                id_text(account),
                server.code(ledger),
                time_text(time_ns),
                amount_text(signed(found.balance.balance), server.scale(ledger)),
                amount_text(unsigned(found.balance.debits_posted), server.scale(ledger)),
                amount_text(unsigned(found.balance.credits_posted), server.scale(ledger)),
                *("" if held is None else amount_text(held, server.scale(ledger)) for held in _held(found.balance)),
            )
            for account, ledger, found in rows
        ],
        numbers=["balance", "debits", "credits", *RESERVED],
    )
    say_age(found.read_at for _, _, found in rows)
    if time_ns > time.time_ns():
        click.echo("so far: that time is yet to come")


def _at(
    server: Server, account: bytes, time_ns: int, basis: str, consistency: Consistency | None
) -> GetBalanceAtResponse:
    # The contract includes the time itself; as of a time means before it, so that a date is the state when it begins.
    request = GetBalanceAtRequest(
        account=account,
        basis=BASES[basis],
        time=time_ns - 1,
        consistency=consistency,
        with_reserved=True,
    )
    return server.ask(server.posting.GetBalanceAt, request)


def _held(balance: PostedBalance) -> tuple[int | None, int | None]:
    """Return what reservations held then of debits and credits; None where that is not known."""
    if not balance.HasField("debits_reserved"):
        return None, None
    return unsigned(balance.debits_reserved), unsigned(balance.credits_reserved)


def _json(account: bytes, ledger: int, found: GetBalanceAtResponse, time_ns: int, basis: str) -> dict[str, object]:
    posted, age_ms = found.balance, age_ms_of([found.read_at])
    return {
        "id": id_text(account),
        "ledger": ledger,
        "at": time_text(time_ns),
        "basis": basis,
        "debits_posted": unsigned(posted.debits_posted),
        "credits_posted": unsigned(posted.credits_posted),
        "balance": signed(posted.balance),
        "debits_reserved": _held(posted)[0],
        "credits_reserved": _held(posted)[1],
        "stale_ms": age_ms,
    }
