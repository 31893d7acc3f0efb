"""The `accounts` and `balance` commands, and the account lookups and formatting that other commands share."""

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

# Tables show amounts in major units of the account's ledger, and flags by name.

RESERVED: Final = ("reserved out", "reserved in")
"""Column titles for reserved debits and credits.

They are separate because only the outgoing side reduces the available amount.
"""
COLUMNS: Final = ("account", "ledger", "balance", "available", "debits", "credits", *RESERVED, "limits", "version")
BUCKET_COLUMNS: Final = ("bucket of", "group", "balance", "available", *RESERVED, "moved in", "moving out")
UNDER_WAY: Final = "is on its way between groups, and may yet be posted or given back: `posting-engine open` lists it"
NUMBERS: Final = ("balance", "available", "debits", "credits", *RESERVED, "version")


def read_accounts(
    server: Server, ids: Iterable[bytes], *, consistency: Consistency | None = None, buckets: bool = False
) -> list[AccountAnswer]:
    """Read accounts. The read is linearizable unless `consistency` allows a stale result.

    Raises `EngineStopped` for the first account that does not exist. An account whose group is unavailable is returned
    with a fault, so that the caller can print the others before it calls `require_all_available`.
    """
    request = GetAccountsRequest(ids=ids, consistency=consistency, with_buckets=buckets)
    answers = list(server.ask(server.posting.GetAccounts, request).accounts)
    for account_id, answer in zip(request.ids, answers, strict=True):
        if answer.HasField("fault") and not names_missing_group(answer.fault):
            raise server.not_told(f"account {as_typed(account_id)}", answer.fault)
    return answers


def require_all(server: Server, answers: Iterable[AccountAnswer]) -> None:
    """Raise `EngineStopped` if any account could not be read because its group is unavailable."""
    faults = [answer.fault for answer in answers if answer.HasField("fault")]
    if faults:
        subject = "an account is" if len(faults) == 1 else f"{len(faults)} accounts are"
        reasons = "; ".join(dict.fromkeys(fault.message for fault in faults))
        raise EngineStopped(server.without_group, f"{subject} missing in this answer: {reasons}")


def require_there(server: Server, ids: Collection[bytes]) -> None:
    """Raise `EngineStopped` for the first account that does not exist.

    Accounts in unavailable groups are not checked.
    """
    if not ids:
        return
    answers = server.ask(server.posting.GetAccounts, GetAccountsRequest(ids=ids, consistency=STALE)).accounts
    unknown = [id for id, answer in zip(ids, answers, strict=True) if _is_unknown(answer)]
    if unknown:  # The accounts may be new and the replica may lag, so confirm with a linearizable read.
        current_answers = server.ask(server.posting.GetAccounts, GetAccountsRequest(ids=unknown)).accounts
        for id, answer in zip(unknown, current_answers, strict=True):
            if _is_unknown(answer):
                raise server.not_told(f"account {as_typed(id)}", answer.fault)


def _is_unknown(answer: AccountAnswer) -> bool:
    fault = fault_of(answer.fault) if answer.HasField("fault") else None
    return fault is not None and fault.reason == Reason.ACCOUNT_NOT_FOUND


def ledger_of(server: Server, account: bytes) -> int:
    """Return the number of an account's ledger.

    A stale read is enough because the ledger never changes, and it avoids waiting for transfers in flight.
    """
    request = GetAccountsRequest(ids=[account], consistency=STALE)
    (answer,) = server.ask(server.posting.GetAccounts, request).accounts
    if answer.HasField("fault") and not names_missing_group(answer.fault):
        (answer,) = read_accounts(server, [account])  # The account may be new and the replica may lag.
    require_all(server, [answer])
    return answer.state.account.ledger


def print_accounts(server: Server, answers: Iterable[AccountAnswer], *, as_json: bool) -> None:
    """Print accounts as a table, or as JSON in minor units. Then raise `EngineStopped` if any were unavailable."""
    all_answers = list(answers)
    available = [answer for answer in all_answers if not answer.HasField("fault")]
    if as_json:
        print_json([account_json(server, answer) for answer in available])
    elif available:
        _print_table(server, available)
        say_age(answer.read_at for answer in available)
    require_all(server, all_answers)


def _print_table(server: Server, shown: Sequence[AccountAnswer], above: dict[str, int] | None = None) -> None:
    accounts, columns = [answer.state.account for answer in shown], list(COLUMNS)
    rows = [list(_row(server, answer.state)) for answer in shown]
    codes, references = (
        [str(account.code or "") for account in accounts],
        [reference_of(account) for account in accounts],
    )
    remaining_limits = {
        name: [_left_today(server, answer.state, side) for answer in shown]
        for name, side in (("left today", "debit"), ("room today", "credit"))
    }
    for name, values in (*remaining_limits.items(), ("code", codes), ("reference", references)):
        if any(values):
            columns, rows = [*columns, name], [[*row, value] for row, value in zip(rows, values, strict=True)]
    print_table(*with_descriptions(columns, rows, accounts), numbers=(*NUMBERS, *remaining_limits), above=above)
    buckets = [_bucket_row(server, answer, bucket) for answer in shown for bucket in answer.buckets]
    if buckets:
        print_table(BUCKET_COLUMNS, buckets, numbers=BUCKET_COLUMNS[1:])
    for answer in shown:
        for sentence in _used_up(answer.state):
            say(sentence)
        if reserved := _under_way(answer.state.balances):
            amount = amount_text(reserved, server.scale(answer.state.account.ledger))
            say(f"{id_text(answer.state.account.id)}: of what is reserved, {amount} {UNDER_WAY}")


def _left_today(server: Server, state: AccountState, side: str) -> str:
    allowance: Allowance = getattr(state.balances, f"{side}_allowance")
    if not allowance.HasField("left_today"):
        return ""
    return amount_text(unsigned(allowance.left_today), server.scale(state.account.ledger))


def _used_up(state: AccountState) -> Iterator[str]:
    """Yield a message for each side whose velocity limit is exhausted, with the time at which it resets.

    A limit of zero yields no message, because waiting would not help.
    """
    for side, direction in WAYS.items():
        allowance: Allowance = getattr(state.balances, f"{side}_allowance")
        if (
            allowance.HasField("left_today")
            and not unsigned(allowance.left_today)
            and all(_limits(state.account, side).values())
        ):
            is_month = allowance.HasField("left_this_month") and not unsigned(allowance.left_this_month)
            until = time_text(allowance.next_month_at if is_month else allowance.next_day_at)
            yield f"Nothing more may {direction} {shown(state.account.id, state.account.name)} until {until}."


def _limits_json(state: AccountState, side: str) -> dict[str, object] | None:
    limits, allowance = _limits(state.account, side), getattr(state.balances, f"{side}_allowance")
    if not limits:
        return None
    amounts = ("left_today", "left_this_month", "spent_today", "spent_this_month")
    return {
        **{name: limits.get(name) for name in SPANS},
        **{name: unsigned(getattr(allowance, name)) if allowance.HasField(name) else None for name in amounts},
        "next_day_at": time_text(allowance.next_day_at),
        "next_month_at": time_text(allowance.next_month_at),
        "counts_from": time_text(allowance.counts_from) if allowance.counts_from else None,
    }


def what_is_left(server: Server, outcome: int, debit: bytes, credit: bytes) -> str:
    """Describe how much remains of the velocity limit that refused a transfer, and when the limit resets.

    Returns an empty string for other outcomes, or if the account cannot be read.
    """
    if outcome not in LIMITED_SIDES:
        return ""
    account = debit if LIMITED_SIDES[outcome] == "debit" else credit
    try:
        (answer,) = read_accounts(server, [account])
        state = account_state(answer.state, answer.read_at, server.scale(answer.state.account.ledger))
    except EngineStopped:  # The caller may be allowed to post but not to read.
        return ""
    remaining = left_after(outcome, state)
    return "" if remaining is None else remaining.said(as_typed(account), time_text)


def account_json(server: Server, answer: AccountAnswer) -> dict[str, object]:
    """Convert an account and its balances to JSON output, with amounts in minor units."""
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
        "buckets": [_bucket_json(bucket) for bucket in answer.buckets],
        "read_at": {
            "group": answer.read_at.group,
            "log_index": answer.read_at.log_index,
            "as_of": time_text(answer.read_at.as_of),
            "stale_ms": answer.read_at.stale_ms if answer.read_at.HasField("stale_ms") else None,
        },
    }


def _under_way(balances: Balances) -> int:
    """Return the amount reserved by open cross-group transactions, which a stale read does not wait for."""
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
    limits += [f"{name} {amount_text(maximum, scale)}" for name, maximum in limits_over_time(state.account).items()]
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
"""How many earlier account versions a retried update tries. A retry after more changes than this is not recognized."""


def _limit_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the velocity limit options to a command. `_parse_velocity_limits` reads their values."""
    zone_help = (
        "Count calendar days and months in this zone, such as Europe/Berlin, or business days with `business`. "
        "Default for a first limit: the zone of `day calendar`."
    )
    command = click.option("--limits-time-zone", metavar="ZONE", default="", help=zone_help)(command)
    for side, direction in reversed(WAYS.items()):
        for name, span in reversed(SPANS.items()):
            help_text = f"Largest amount that may {direction} the account in {span}, or `none`."
            command = click.option(f"--{limit_name(side, name)}", f"{side}_{name}", metavar="AMOUNT", help=help_text)(
                command
            )
    return command


def _limits_typed(typed: Mapping[str, str | None], side: str, scale: int) -> Limits | None:
    amounts = {
        name: uint128(NO_LIMIT if text == "none" else _amount(text, scale, limit_name(side, name)))
        for name in SPANS
        if (text := typed[f"{side}_{name}"]) is not None
    }
    return Limits(**amounts) if amounts else None


@click.group()
def accounts() -> None:
    """Create, find and update accounts."""


@accounts.command()
@click.argument("account", type=ID)
@click.option("--ledger", required=True, help="Code or number of the account's ledger.")
@click.option(
    "--limit",
    type=click.Choice(list(LIMITS)),
    help="Side that must not exceed the other. `debits` keeps the balance from going below zero.",
)
@click.option("--overdraft", help="How far below zero a limited account may go, in major units.")
@_limit_options
@click.option(
    "--code", type=click.IntRange(0, CODE_MAX), default=0, help="Account code from your own chart of accounts."
)
@reference_option("Your business reference")
@description_option
@click.option("--name", type=NAME, help="Display name. Defaults to TEXT if ACCOUNT is name:TEXT.")
@click.option("--frozen", is_flag=True, help="Create the account frozen.")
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

    ACCOUNT is the account's id: a UUID, 32 hexadecimal digits, a decimal number, or name:TEXT. Creating the same
    account again changes nothing and returns the same result.

    Example: `posting-engine accounts create name:alice --ledger EUR --limit debits`
    """
    ledger_info = server.ledger(ledger)
    flags = [LIMITS[limit]] if limit else []
    new_account = Account(
        id=account,
        ledger=ledger_info.number,
        code=code,
        flags=[*flags, AccountFlag.ACCOUNT_FLAG_FROZEN] if frozen else flags,
        overdraft_limit=uint128(_amount(overdraft, ledger_info.scale)),
        **reference._asdict(),
        description=description,
        name=name_typed(account) if name is None else name,
        debit_limits=_limits_typed(limits, "debit", ledger_info.scale),
        credit_limits=_limits_typed(limits, "credit", ledger_info.scale),
        limits_time_zone=limits_time_zone,
    )
    answer = server.ask(server.posting.CreateAccounts, CreateAccountsRequest(accounts=[new_account]))
    _tell(answer.results[0], new_account, Outcome.OUTCOME_ACCOUNT_CREATED, as_json=as_json)
    if not as_json:
        _say_counting(server, account, new_account)
    if name and answer.results[0].replayed:
        with suppress(EngineStopped):  # The caller may be allowed to create accounts but not to read them.
            (existing,) = read_accounts(server, [account])
            if (stored_name := existing.state.account.name) and not is_same_text(stored_name, name):
                message = f"The account was there already, and its name is {stored_name}, not {name}"
                click.echo(as_text(f"{message}: `posting-engine accounts update --name` renames it."), err=True)


@accounts.command()
@click.argument("ids", type=ID, nargs=-1, required=True)
@stale_option
@json_option
@with_server_to_read
def show(server: Server, ids: tuple[bytes, ...], consistency: Consistency | None, as_json: bool) -> None:
    """Show accounts and their balances by id."""
    print_accounts(server, read_accounts(server, ids, consistency=consistency), as_json=as_json)


@accounts.command(name="list")
@click.option("--ledger", help="Show only accounts in this ledger (code or number).")
@click.option(
    "--code",
    "codes",
    type=click.IntRange(0, CODE_MAX),
    multiple=True,
    help="Show only accounts with this code. May be repeated.",
)
@sought_option("Show only accounts with this reference")
@click.option("--name", default="", help="Show only accounts with this name. 'Assets:*' matches a prefix.")
@click.option(
    "--all", "with_kept", is_flag=True, help="Include the internal accounts that commands create for their own use."
)
@click.option(
    "--limit", type=click.IntRange(1), default=1000, show_default=True, help="Maximum number of accounts to show."
)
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
    """Find accounts by ledger, code, reference or name."""
    ledger_number, missing, read_at = server.ledger(ledger).number if ledger else 0, set[int](), dict[int, ReadPoint]()
    unavailable: list[AccountAnswer] = []

    def iter_accounts() -> Iterator[AccountAnswer]:
        for reference in references:
            request = ListAccountsRequest(
                ledger=ledger_number,
                codes=codes,
                **reference._asdict(),
                name=name.removeprefix(NAME_PREFIX),
                with_kept=with_kept,
                consistency=consistency,
                return_partial_success=True,
            )
            for page in pages(server, server.posting.ListAccounts, request, limit):
                missing.update(page.missing)
                unavailable.extend(
                    AccountAnswer(fault=answer.fault) for answer in page.accounts if answer.HasField("fault")
                )
                # A group that runs a version without account names ignores the name filter.
                matches = (answer for answer in page.accounts if answer.state.account.name or not request.name)
                yield from (answer for answer in matches if not answer.HasField("fault"))

    def to_json(one: AccountAnswer) -> dict[str, object]:
        keep_read_at(read_at, one.read_at)
        return account_json(server, one)

    listing = Listing(limit, iter_accounts())
    if as_json:
        print_json_list(listing.told(to_json))
    else:
        widths = dict[str, int]()
        for part in listing.parts():
            for answer in part:
                keep_read_at(read_at, answer.read_at)
            if part:
                _print_table(server, part, widths)
            elif not unavailable:
                say("No account was found in the groups that answered." if missing else "No account was found.")
                if name:
                    say("A name must match exactly, including case. End it with * to match a prefix.")
        say_age(read_at.values())
    if listing.more_follow:
        say_more(limit)
        # The search stopped before it reached every group.
        missing.update(unreachable.group for unreachable in reader_of(server).description.unreachable)
    require_all(server, unavailable)
    require_complete([UnreachableGroup(group=group) for group in sorted(missing)], read_at.values())


@accounts.command()
@click.argument("account", type=ID)
@click.option("--overdraft", help="New overdraft limit, in major units.")
@_limit_options
@click.option("--freeze/--thaw", "frozen", default=None, help="Freeze or unfreeze the account.")
@click.option(
    "--close",
    "closed",
    is_flag=True,
    help="Close the account permanently. Its balance must be zero, with nothing reserved.",
)
@click.option("--name", type=NAME, help="New display name, or '' to remove it. The account's id does not change.")
@click.option(
    "--id",
    "update_id",
    type=ID,
    help="Idempotency key of this update, for retries. Defaults to a new id, which is printed.",
)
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
    """Change an account's limits, name or status.

    Settings that you do not name stay unchanged. The command reads the account first, and the update is refused if
    another change happens in between.

    Example: `posting-engine accounts update name:alice --overdraft 100`
    """
    (answer,) = read_accounts(server, [account])
    require_all(server, [answer])
    state = answer.state
    was_frozen = AccountFlag.ACCOUNT_FLAG_FROZEN in state.account.flags
    limit, scale = state.account.overdraft_limit, server.scale(state.account.ledger)
    account_update = AccountUpdate(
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
    # A retry reads a later version than the first attempt did, so try earlier versions until one matches the stored
    # request. This is safe because the id is already recorded, so no attempt can take effect.
    for version in range(state.version, 0, -1)[:VERSIONS_BACK_MAX]:
        account_update.expected_version = version
        (result,) = server.ask(server.posting.UpdateAccounts, UpdateAccountsRequest(updates=[account_update])).results
        if result.outcome != Outcome.OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION:
            break
    _tell(result, account_update, Outcome.OUTCOME_ACCOUNT_UPDATED, as_json=as_json)
    if not as_json:
        _say_counting(server, account, account_update)


def _say_counting(server: Server, account: bytes, command: Account | AccountUpdate) -> None:
    """Print when the new daily and monthly limits start counting payments, and which calendar they use."""
    sides = [side for side in WAYS if command.limits_time_zone or _limits(command, side).keys() - {"payment_max"}]
    if not sides:
        return
    with suppress(EngineStopped):  # The caller may be allowed to change accounts but not to read them.
        (answer,) = read_accounts(server, [account])
        zone = answer.state.account.limits_time_zone
        days = "business days" if zone == BUSINESS_DAYS else f"calendar days in {zone}"
        for side in sides:
            allowance: Allowance = getattr(answer.state.balances, f"{side}_allowance")
            if allowance.counts_from and allowance.HasField("left_today"):
                since = time_text(allowance.counts_from)
                say(f"The {side} limits count payments from {since} on, by {days}. Earlier payments are not counted.")


def _amount(text: str | None, scale: int, option: str = "overdraft") -> int:
    """Parse the amount of a limit into minor units. Unlike a transfer amount, it may be zero."""
    if text is None or (text.strip("0.") == "" and ("0" in text or option == "overdraft")):
        return 0
    try:
        return parse_amount(text, scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=f"--{option}") from error


def _tell(result: AccountResult, asked: Account | AccountUpdate, wanted: Outcome, *, as_json: bool) -> None:
    """Print the outcome of an account request. Raises `EngineStopped` unless it is the expected outcome."""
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


@click.command()
@click.argument("accounts", type=ID, nargs=-1, required=True)
@click.option(
    "--at",
    "time_ns",
    type=TIME,
    help="Show balances as of this time, or the start of this date (UTC). Defaults to now.",
)
@basis_option
@stale_option
@click.option("--buckets", is_flag=True, help="Also show the buckets of split accounts.")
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
    """Show account balances, now or at a past time.

    The balance is credits minus debits. "Available" is the amount that the account can spend, after reservations and
    including its overdraft. "Left today" and "room today" are the amounts that velocity limits still allow to leave and
    to reach the account.

    Example: `posting-engine balance name:alice --at 2026-12-01`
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
        print_json([_json(account, ledger, response, time_ns, basis) for account, ledger, response in rows])
        return
    print_table(
        ["account", "ledger", "at", "balance", "debits", "credits", *RESERVED],
        [
            (
                id_text(account),
                server.code(ledger),
                time_text(time_ns),
                amount_text(signed(response.balance.balance), server.scale(ledger)),
                amount_text(unsigned(response.balance.debits_posted), server.scale(ledger)),
                amount_text(unsigned(response.balance.credits_posted), server.scale(ledger)),
                *(
                    "" if reserved is None else amount_text(reserved, server.scale(ledger))
                    for reserved in _held(response.balance)
                ),
            )
            for account, ledger, response in rows
        ],
        numbers=["balance", "debits", "credits", *RESERVED],
    )
    say_age(response.read_at for _, _, response in rows)
    if time_ns > time.time_ns():
        click.echo("so far: that time is yet to come")


def _at(
    server: Server, account: bytes, time_ns: int, basis: str, consistency: Consistency | None
) -> GetBalanceAtResponse:
    # The API includes the given instant. Subtract 1 ns so that a date means the balance at the start of that day.
    request = GetBalanceAtRequest(
        account=account,
        basis=BASES[basis],
        time=time_ns - 1,
        consistency=consistency,
        with_reserved=True,
    )
    return server.ask(server.posting.GetBalanceAt, request)


def _held(balance: PostedBalance) -> tuple[int | None, int | None]:
    """Return the reserved debits and credits of a historical balance, or None for both if they are unknown."""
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
