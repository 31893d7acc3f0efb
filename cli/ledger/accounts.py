"""The `accounts` and `balance` commands, and the account lookups and formatting that other commands share."""

import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date
from functools import partial
from typing import Any, Final

import click

from cli.ledger.account_controls import add_control_options, choose_block, controls_to_json, list_blocks, list_controls
from cli.ledger.account_history import history
from cli.security.proposing import Proposing, proposal_options
from engine.core.accounts.limit_zones import BUSINESS_DAYS
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_display import (
    LIMIT_PERIODS,
    VERBS_BY_SIDE,
    _limits,
    flag_names,
    limit_option_name,
    reserved_amounts,
    velocity_limits,
)
from operations.common.account_names import format_account, format_typed_id, get_typed_name
from operations.common.account_reads import (
    fetch_account_ledger,
    read_accounts,
    read_available_buckets,
    require_all_available,
)
from operations.common.chart import read_chart_for_display
from operations.common.cluster_reader import build_cluster_reader
from operations.common.connection import (
    LimitedListing,
    Server,
    enum_value_name,
    format_fault,
    is_group_unavailable,
    print_staleness,
    read_pages,
    record_stalest_read,
    require_complete,
    require_state_filters,
    staleness_ms,
    warn_truncated,
)
from operations.common.output import (
    add_optional_columns,
    json_option,
    print_json,
    print_json_list,
    print_line,
    print_note,
    print_table,
)
from operations.common.references import Reference, format_reference
from operations.common.report_calendar import CalendarName, describe_coverage, format_instant
from operations.common.values import PointInTime, format_amount, format_timestamp, id_text, parse_amount, parse_balance
from operations.options.codes import code_option, parse_codes, resolve_codes
from operations.options.common import (
    BASIS_BY_NAME,
    ID,
    basis_option,
    build_account_refusal,
    limit_option,
    reporting_bad_value,
    stale_option,
    with_server,
    with_server_to_read,
)
from operations.options.dates import POINT_IN_TIME, DateOptions, calendar_option, choose_end, through_option
from operations.options.owners import OWNER, owners_option
from operations.options.texts import (
    DESCRIPTION,
    NAME,
    add_description_column,
    build_metadata_option,
    description_option,
    is_same_text,
    metadata_option,
    reference_option,
    search_reference_option,
    text_fields_to_json,
)
from postingengine.accounts import LIMITED_SIDES, left_after
from postingengine.common.account_settings import CONTROL_AMOUNTS
from postingengine.common.amounts import int128, signed, uint128, unsigned
from postingengine.common.ids import NAME_PREFIX
from postingengine.messages import (
    account_state,
)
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
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    UpdateAccountsRequest,
)
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.types_pb2 import Consistency, Int128, ReadPoint

# Tables show amounts in major units of the account's ledger, and flags by name.

RESERVED_COLUMNS: Final = ("reserved out", "reserved in")
"""Column titles for reserved debits and credits.

They are separate because only the outgoing side reduces the available amount.
"""
COLUMNS: Final = (
    "account",
    "ledger",
    "balance",
    "available",
    "debits",
    "credits",
    *RESERVED_COLUMNS,
    "limits",
    "version",
)
BUCKET_COLUMNS: Final = ("bucket of", "group", "balance", "available", *RESERVED_COLUMNS, "moved in", "moving out")
IN_TRANSIT_NOTE: Final = (
    "is on its way between groups, and may yet be posted or given back: `posting-engine open` lists it"
)
NUMERIC_COLUMNS: Final = ("balance", "available", "debits", "credits", *RESERVED_COLUMNS, "version")


def print_accounts(server: Server, ids: Sequence[bytes], answers: Iterable[AccountAnswer], *, as_json: bool) -> None:
    """Print accounts as a table, or as JSON in minor units. Then raise `EngineStopped` if any were unavailable."""
    all_answers = list(answers)
    available = [answer for answer in all_answers if not answer.HasField("fault")]
    if as_json:
        print_json([account_to_json(server, answer) for answer in available])
    elif available:
        _print_table(server, available)
        print_staleness(answer.read_at for answer in available)
    require_all_available(server, all_answers, ids)


def _print_table(
    server: Server, answers: Sequence[AccountAnswer], previous_widths: dict[str, int] | None = None
) -> None:
    accounts = [answer.state.account for answer in answers]
    rows = [_format_account_row(server, answer.state) for answer in answers]
    codes = [read_chart_for_display(server).format_code(account.code) if account.code else "" for account in accounts]
    references = [format_reference(account) for account in accounts]
    remaining_limits = {
        name: [_format_left_today(server, answer.state, side) for answer in answers]
        for name, side in (("left today", "debit"), ("room today", "credit"))
    }
    columns, rows = add_optional_columns(COLUMNS, rows, remaining_limits | {"code": codes, "reference": references})
    print_table(
        *add_description_column(columns, rows, accounts),
        numbers=(*NUMERIC_COLUMNS, *remaining_limits),
        previous_widths=previous_widths,
    )
    buckets = [_format_bucket_row(server, answer, bucket) for answer in answers for bucket in answer.buckets]
    if buckets:
        print_table(BUCKET_COLUMNS, buckets, numbers=BUCKET_COLUMNS[1:])
    for answer in answers:
        for side, reason in list_blocks(answer.state):
            label = format_account(answer.state.account.id, answer.state.account.name)
            print_line(f"The {side} of {label} are blocked: {reason}")
        for sentence in _describe_exhausted_limits(answer.state):
            print_line(sentence)
        if in_transit_units := _sum_in_transit(answer.state.balances):
            amount = format_amount(in_transit_units, server.scale(answer.state.account.ledger))
            print_line(f"{id_text(answer.state.account.id)}: of what is reserved, {amount} {IN_TRANSIT_NOTE}")


def _format_left_today(server: Server, state: AccountState, side: str) -> str:
    allowance: Allowance = getattr(state.balances, f"{side}_allowance")
    if not allowance.HasField("left_today"):
        return ""
    return format_amount(unsigned(allowance.left_today), server.scale(state.account.ledger))


def _describe_exhausted_limits(state: AccountState) -> Iterator[str]:
    """Yield a message for each of an account's debit and credit velocity limits that is exhausted, with the time at
    which it resets.

    A limit of zero yields no message, because waiting would not help.
    """
    for side, direction in VERBS_BY_SIDE.items():
        allowance: Allowance = getattr(state.balances, f"{side}_allowance")
        if (
            allowance.HasField("left_today")
            and not unsigned(allowance.left_today)
            and all(_limits(state.account, side).values())
        ):
            is_month = allowance.HasField("left_this_month") and not unsigned(allowance.left_this_month)
            reset_time = format_timestamp(allowance.next_month_at if is_month else allowance.next_day_at)
            account_label = format_account(state.account.id, state.account.name)
            yield f"Nothing more may {direction} {account_label} until {reset_time}."


def _limits_to_json(state: AccountState, side: str) -> dict[str, object] | None:
    limits, allowance = _limits(state.account, side), getattr(state.balances, f"{side}_allowance")
    if not limits:
        return None
    amounts = ("left_today", "left_this_month", "spent_today", "spent_this_month")
    return {
        **{name: limits.get(name) for name in LIMIT_PERIODS},
        **{name: unsigned(getattr(allowance, name)) if allowance.HasField(name) else None for name in amounts},
        "next_day_at": format_timestamp(allowance.next_day_at),
        "next_month_at": format_timestamp(allowance.next_month_at),
        "counts_from": format_timestamp(allowance.counts_from) if allowance.counts_from else None,
    }


def describe_remaining_limit(server: Server, outcome: int, debit: bytes, credit: bytes) -> str:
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
    remaining_limit = left_after(outcome, state)
    return "" if remaining_limit is None else remaining_limit.said(format_typed_id(account), format_timestamp)


def account_to_json(server: Server, answer: AccountAnswer) -> dict[str, object]:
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
        **{f"{side}_limits": _limits_to_json(state, side) for side in VERBS_BY_SIDE},
        "limits_time_zone": state.account.limits_time_zone or None,
        **controls_to_json(state),
        **text_fields_to_json(state.account),
        "name": state.account.name,
        "kept_by": state.account.kept_by,
        "owner": state.account.owner or None,
        "version": state.version,
        "created_at": format_timestamp(state.created_at),
        **_sums_to_json(balances),
        "debits_under_way": unsigned(balances.debits_under_way) if balances.HasField("debits_under_way") else None,
        "credits_under_way": unsigned(balances.credits_under_way) if balances.HasField("credits_under_way") else None,
        "balance": signed(balances.balance),
        "available": signed(balances.available),
        "buckets": [_bucket_to_json(bucket) for bucket in answer.buckets],
        "read_at": {
            "group": answer.read_at.group,
            "log_index": answer.read_at.log_index,
            "as_of": format_timestamp(answer.read_at.as_of),
            "stale_ms": answer.read_at.stale_ms if answer.read_at.HasField("stale_ms") else None,
        },
    }


def _sums_to_json(balances: Balances) -> dict[str, int]:
    names = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")
    return {name: unsigned(getattr(balances, name)) for name in names}


def _sum_in_transit(balances: Balances) -> int:
    """Return the amount reserved by open cross-group transactions, which a stale read does not wait for."""
    return unsigned(balances.debits_under_way) + unsigned(balances.credits_under_way)


def _format_bucket_row(server: Server, answer: AccountAnswer, bucket: BucketState) -> list[str]:
    scale = server.scale(answer.state.account.ledger)
    amounts = (
        signed(bucket.balances.balance),
        signed(bucket.balances.available),
        *reserved_amounts(bucket.balances),
        signed(bucket.moved_in),
        unsigned(bucket.moving_out),
    )
    return [id_text(answer.state.account.id), str(bucket.group), *(format_amount(amount, scale) for amount in amounts)]


def _bucket_to_json(bucket: BucketState) -> dict[str, object]:
    return {
        "group": bucket.group,
        "balance": signed(bucket.balances.balance),
        "available": signed(bucket.balances.available),
        **_sums_to_json(bucket.balances),
        "moved_in": signed(bucket.moved_in),
        "moving_out": unsigned(bucket.moving_out),
        "log_index": bucket.log_index,
    }


def _format_account_row(server: Server, state: AccountState) -> list[str]:
    scale, balances = server.scale(state.account.ledger), state.balances
    limit = unsigned(state.account.overdraft_limit)
    limits = [*flag_names(state.account.flags), *([f"overdraft {format_amount(limit, scale)}"] if limit else [])]
    limits += [f"{name} {format_amount(maximum, scale)}" for name, maximum in velocity_limits(state.account).items()]
    limits += list_controls(state, scale)
    if state.account.owner:
        limits.append(f"owner {state.account.owner}")
    if state.account.limits_time_zone not in ("", BUSINESS_DAYS):
        limits.append(f"days in {state.account.limits_time_zone}")
    return [
        format_account(state.account.id, state.account.name),
        server.code(state.account.ledger),
        format_amount(signed(balances.balance), scale),
        format_amount(signed(balances.available), scale),
        format_amount(unsigned(balances.debits_posted), scale),
        format_amount(unsigned(balances.credits_posted), scale),
        *(format_amount(amount, scale) for amount in reserved_amounts(balances)),
        ", ".join(limits),
        str(state.version),
    ]


BALANCE_LIMIT_FLAGS: Final = {
    "debits": AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credits": AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS,
}
STATUS_NAMES: Final = ("active", "frozen", "closed", "debits-blocked", "credits-blocked")
RETRY_VERSIONS_MAX: Final = 100
"""Maximum number of earlier account versions that `accounts update` tries as the expected version, in order to
recognize a retry.

A retry after more changes than this is not recognized.
"""


def _add_velocity_limit_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the velocity limit options to a command. `_parse_velocity_limits` reads their values."""
    zone_help = (
        "Count calendar days and months in this zone, such as Europe/Berlin, or business days with `business`. "
        "Default for a first limit: the zone of `day calendar`."
    )
    command = click.option("--limits-time-zone", metavar="ZONE", default="", help=zone_help)(command)
    for side, direction in reversed(VERBS_BY_SIDE.items()):
        for name, span in reversed(LIMIT_PERIODS.items()):
            help_text = f"Largest amount that may {direction} the account in {span}, or `none`."
            command = click.option(
                f"--{limit_option_name(side, name)}", f"{side}_{name}", metavar="AMOUNT", help=help_text
            )(command)
    return command


def _parse_velocity_limits(options: Mapping[str, str | None], side: str, scale: int) -> Limits | None:
    amounts = {
        name: uint128(NO_LIMIT if text == "none" else _parse_limit_amount(text, scale, limit_option_name(side, name)))
        for name in LIMIT_PERIODS
        if (text := options[f"{side}_{name}"]) is not None
    }
    return Limits(**amounts) if amounts else None


def _parse_control_amounts(options: Mapping[str, str | None], scale: int, *, is_creation: bool) -> dict[str, Any]:
    """Return the fields for options such as --balance-max. A new account has no amount to remove."""
    return {
        setting.name: uint128(NO_LIMIT if text == "none" else _parse_limit_amount(text, scale, setting.option))
        for setting in CONTROL_AMOUNTS
        if (text := options[setting.name]) is not None and not (is_creation and text == "none")
    }


def _parse_balance_bound(server: Server, ledger: int, text: str | None, option: str) -> Int128 | None:
    if text is None:
        return None
    if not ledger:
        raise click.UsageError(f"{option} requires --ledger, to determine the currency")
    with reporting_bad_value(option):
        return int128(parse_balance(text, server.scale(ledger)))


@click.group(commands=[history])
def accounts() -> None:
    """Create, find and update accounts."""


@accounts.command()
@click.argument("account", type=ID)
@click.option("--ledger", required=True, help="Code or number of the account's ledger.")
@click.option(
    "--limit",
    type=click.Choice(list(BALANCE_LIMIT_FLAGS)),
    help="Side that must not exceed the other. `debits` keeps the balance from going below zero.",
)
@click.option(
    "--overdraft",
    help="How far past zero the account may go, in major units. Without --limit, it implies --limit debits.",
)
@_add_velocity_limit_options
@code_option("The account's code")
@reference_option("Your business reference")
@description_option
@metadata_option
@click.option("--name", type=NAME, help="Display name. Defaults to TEXT if ACCOUNT is name:TEXT.")
@click.option(
    "--owner", type=OWNER, help="Permanent owner, such as a tenant or a service, to which roles can be limited."
)
@click.option("--frozen", is_flag=True, help="Create the account frozen.")
@add_control_options
@proposal_options
@json_option
@with_server
def create(
    server: Server,
    account: bytes,
    ledger: str,
    limit: str | None,
    overdraft: str | None,
    code: str | None,
    reference: Reference,
    description: str,
    metadata: dict[str, str],
    name: str | None,
    owner: str | None,
    frozen: bool,
    block_debits: str | None,
    block_credits: str | None,
    limits_time_zone: str,
    proposing: Proposing | None,
    as_json: bool,
    **limits: str | None,
) -> None:
    """Create an account.

    ACCOUNT is the account's id: a UUID, 32 hexadecimal digits, a decimal number, name:TEXT or key:KEY~TEXT.
    Accounts with the same placement KEY are in the same group. Creating the same
    account again changes nothing and returns the same result.

    Example: `posting-engine accounts create name:alice --ledger EUR --limit debits`
    """
    ledger_info = server.ledger(ledger)
    (account_code,) = (0,) if code is None else resolve_codes(server, code)
    flags = [BALANCE_LIMIT_FLAGS[limit]] if limit else []
    new_account = Account(
        id=account,
        ledger=ledger_info.number,
        code=account_code,
        flags=[*flags, AccountFlag.ACCOUNT_FLAG_FROZEN] if frozen else flags,
        overdraft_limit=uint128(_parse_limit_amount(overdraft, ledger_info.scale)),
        **reference._asdict(),
        description=description,
        metadata=metadata,
        name=get_typed_name(account) if name is None else name,
        owner=owner,
        debit_limits=_parse_velocity_limits(limits, "debit", ledger_info.scale),
        credit_limits=_parse_velocity_limits(limits, "credit", ledger_info.scale),
        limits_time_zone=limits_time_zone,
        debit_block=block_debits,
        credit_block=block_credits,
        **_parse_control_amounts(limits, ledger_info.scale, is_creation=True),
    )
    if proposing is not None:
        proposing.submit(server, new_accounts={"accounts": [new_account]}, as_json=as_json)
        return
    answer = server.call(server.posting.CreateAccounts, CreateAccountsRequest(accounts=[new_account]))
    _report_outcome(answer.results[0], new_account, Outcome.OUTCOME_ACCOUNT_CREATED, as_json=as_json)
    if not as_json:
        _print_limit_start(server, account, new_account)
    if name and answer.results[0].replayed:
        with suppress(EngineStopped):  # The caller may be allowed to create accounts but not to read them.
            (existing_account,) = read_accounts(server, [account])
            if (stored_name := existing_account.state.account.name) and not is_same_text(stored_name, name):
                message = f"The account already exists, and its name is {stored_name}, not {name}"
                print_note(f"{message}: `posting-engine accounts update --name` renames it.")


@accounts.command()
@click.argument("ids", type=ID, nargs=-1, required=True)
@stale_option
@json_option
@with_server_to_read
def show(server: Server, ids: tuple[bytes, ...], consistency: Consistency | None, as_json: bool) -> None:
    """Show accounts and their balances by id."""
    print_accounts(server, ids, read_accounts(server, ids, consistency=consistency), as_json=as_json)


@accounts.command(name="list")
@click.option("--ledger", help="Show only accounts in this ledger (code or number).")
@code_option("Show only accounts with this code", multiple=True)
@search_reference_option("Show only accounts with this reference")
@build_metadata_option("Show only accounts with this pair in their metadata. If it is repeated, all must match.")
@click.option(
    "--name",
    default="",
    help="Filter by name, ignoring case and accents. 'Assets:*' matches a prefix, and '*cash' any word.",
)
@click.option(
    "--status",
    "statuses",
    type=click.Choice(STATUS_NAMES),
    multiple=True,
    help="Show only accounts with this status. If it is repeated, any may match.",
)
@owners_option
@click.option("--overdrawn", is_flag=True, help="Show only accounts that are past zero on the side that they limit.")
@click.option("--balance-min", metavar="AMOUNT", help="Lowest balance to show, in major units. Requires --ledger.")
@click.option("--balance-max", metavar="AMOUNT", help="Highest balance to show, in major units. Requires --ledger.")
@click.option(
    "--all", "with_kept", is_flag=True, help="Include the internal accounts that commands create for their own use."
)
@limit_option("accounts")
@stale_option
@json_option
@with_server_to_read
def list_accounts(
    server: Server,
    ledger: str | None,
    codes: tuple[str, ...],
    references: tuple[Reference, ...],
    metadata: dict[str, str],
    name: str,
    statuses: tuple[str, ...],
    owners: tuple[str, ...],
    overdrawn: bool,
    balance_min: str | None,
    balance_max: str | None,
    with_kept: bool,
    limit: int,
    consistency: Consistency | None,
    as_json: bool,
) -> None:
    """Find accounts by name, metadata, status or balance.

    Example: `posting-engine accounts list --ledger EUR --balance-min 10000`
    """
    ledger_number = server.ledger(ledger).number if ledger else 0
    missing_groups = set[int]()
    read_at = dict[int, ReadPoint]()
    unavailable: list[AccountAnswer] = []
    account_codes = parse_codes(codes, read_chart_for_display(server)) if codes else ()
    lowest_balance = _parse_balance_bound(server, ledger_number, balance_min, "--balance-min")
    highest_balance = _parse_balance_bound(server, ledger_number, balance_max, "--balance-max")

    def iter_accounts() -> Iterator[AccountAnswer]:
        for reference in references:
            request = ListAccountsRequest(
                ledger=ledger_number,
                codes=account_codes,
                **reference._asdict(),
                name=name.removeprefix(NAME_PREFIX),
                metadata=metadata,
                statuses=[f"ACCOUNT_STATUS_{status.upper().replace('-', '_')}" for status in statuses],
                owners=owners,
                overdrawn=overdrawn,
                balance_min=lowest_balance,
                balance_max=highest_balance,
                with_kept=with_kept,
                consistency=consistency,
                return_partial_success=True,
            )
            for page in read_pages(server, server.posting.ListAccounts, request, limit):
                require_state_filters(request, page)
                missing_groups.update(page.missing)
                unavailable.extend(
                    AccountAnswer(fault=answer.fault) for answer in page.accounts if answer.HasField("fault")
                )
                yield from (answer for answer in page.accounts if not answer.HasField("fault"))

    def to_json(answer: AccountAnswer) -> dict[str, object]:
        record_stalest_read(read_at, answer.read_at)
        return account_to_json(server, answer)

    listing = LimitedListing(limit, iter_accounts())
    if as_json:
        print_json_list(listing.json_entries(to_json))
    else:
        widths = dict[str, int]()
        for account_chunk in listing.chunks():
            for answer in account_chunk:
                record_stalest_read(read_at, answer.read_at)
            if account_chunk:
                _print_table(server, account_chunk, widths)
            elif not unavailable:
                print_line(
                    "No account was found in the groups that answered." if missing_groups else "No account was found."
                )
                if name and "*" not in name:
                    print_line(
                        "The whole name must match. End it with * to match a prefix, or start it with * for a word."
                    )
        print_staleness(read_at.values())
    if listing.more_follow:
        warn_truncated(limit)
        # The search stopped before it reached every group.
        missing_groups.update(unreachable.group for unreachable in build_cluster_reader(server).description.unreachable)
    require_all_available(server, unavailable)
    require_complete([UnreachableGroup(group=group) for group in sorted(missing_groups)], read_at.values())


@accounts.command()
@click.argument("account", type=ID)
@click.option(
    "--limit",
    "added_limit",
    type=click.Choice(list(BALANCE_LIMIT_FLAGS)),
    help="Add a balance limit permanently. The update is refused if the account already exceeds it.",
)
@click.option("--overdraft", help="New overdraft limit, in major units.")
@_add_velocity_limit_options
@click.option("--freeze/--thaw", "frozen", default=None, help="Freeze or unfreeze the account.")
@add_control_options
@click.option("--unblock-debits", is_flag=True, help="Lift the block on debits.")
@click.option("--unblock-credits", is_flag=True, help="Lift the block on credits.")
@click.option(
    "--close",
    "closed",
    is_flag=True,
    help="Close the account permanently. Its balance must be zero, with nothing reserved.",
)
@click.option("--name", type=NAME, help="New display name, or '' to remove it. The account's id does not change.")
@click.option("--owner", type=OWNER, help="Owner for an account that has none. It can never be changed or removed.")
@click.option("--description", type=DESCRIPTION, help="New description, or '' to remove it.")
@build_metadata_option("Pair of the new metadata, which replaces all earlier pairs. May be repeated.")
@click.option("--clear-metadata", is_flag=True, help="Remove all metadata.")
@click.option(
    "--redact",
    is_flag=True,
    help="Remove a closed account's name, description and metadata from all reads, and erase them.",
)
@click.option(
    "--id",
    "update_id",
    type=ID,
    help="Idempotency key of this update, for retries. Defaults to a new id, which is printed.",
)
@proposal_options
@json_option
@with_server
def update(
    server: Server,
    account: bytes,
    added_limit: str | None,
    overdraft: str | None,
    frozen: bool | None,
    block_debits: str | None,
    block_credits: str | None,
    unblock_debits: bool,
    unblock_credits: bool,
    closed: bool,
    name: str | None,
    owner: str | None,
    description: str | None,
    metadata: dict[str, str],
    clear_metadata: bool,
    redact: bool,
    update_id: bytes | None,
    limits_time_zone: str,
    proposing: Proposing | None,
    as_json: bool,
    **limits: str | None,
) -> None:
    """Change an account's limits, blocks, texts or status.

    Settings that you do not name stay unchanged. The command reads the account first, and the update is refused if
    another change happens in between.

    Example: `posting-engine accounts update name:alice --overdraft 100`
    """
    if metadata and clear_metadata:
        raise click.UsageError("Use only one of --metadata and --clear-metadata.")
    (answer,) = read_accounts(server, [account])
    if answer.HasField("fault") and (frozen or block_debits is not None or block_credits is not None):
        # The settings of a split account are in its home group. With them, the update reaches that group, whose fault
        # says how to stop the account during the outage.
        answer = read_available_buckets(server, account) or answer
    require_all_available(server, [answer], [account])
    state = answer.state
    if redact and not closed and AccountFlag.ACCOUNT_FLAG_CLOSED not in state.account.flags:
        raise click.UsageError("--redact requires a closed account: add --close to close it permanently.")
    limit, scale = state.account.overdraft_limit, server.scale(state.account.ledger)
    account_update = AccountUpdate(
        id=update_id or secrets.token_bytes(16),
        account=account,
        ledger=state.account.ledger,
        expected_version=state.version,
        overdraft_limit=uint128(_parse_limit_amount(overdraft, scale)) if overdraft else None,
        frozen=frozen,
        closed=closed or redact,
        name=name,
        description=description,
        metadata=metadata,
        clear_metadata=clear_metadata,
        debit_limits=_parse_velocity_limits(limits, "debit", scale),
        credit_limits=_parse_velocity_limits(limits, "credit", scale),
        limits_time_zone=limits_time_zone,
        debit_block=choose_block("debits", block_debits, is_lifted=unblock_debits),
        credit_block=choose_block("credits", block_credits, is_lifted=unblock_credits),
        **_parse_control_amounts(limits, scale, is_creation=False),
        add_balance_limit=BALANCE_LIMIT_FLAGS[added_limit] if added_limit else None,
        redact=redact,
        owner=owner,
    )
    has_balance_limit = added_limit or any(flag in state.account.flags for flag in BALANCE_LIMIT_FLAGS.values())
    if not has_balance_limit and unsigned(account_update.overdraft_limit) not in (0, unsigned(limit)):
        message = f"{overdraft} would have no effect, because the account has no balance limit: add one with --limit"
        raise click.BadParameter(message, param_hint="--overdraft")
    if proposing is not None:
        proposing.submit(server, account_updates={"updates": [account_update]}, as_json=as_json)
        return
    # A retry reads a later version than the first attempt did, so try earlier versions until one matches the stored
    # request. This is safe because the id is already recorded, so no attempt can take effect.
    for version in range(state.version, 0, -1)[:RETRY_VERSIONS_MAX]:
        account_update.expected_version = version
        (result,) = server.call(server.posting.UpdateAccounts, UpdateAccountsRequest(updates=[account_update])).results
        if result.outcome != Outcome.OUTCOME_ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION:
            break
    _report_outcome(result, account_update, Outcome.OUTCOME_ACCOUNT_UPDATED, as_json=as_json)
    if not as_json:
        _print_limit_start(server, account, account_update)


def _print_limit_start(server: Server, account: bytes, command: Account | AccountUpdate) -> None:
    """Print when the new daily and monthly limits start counting payments, and which calendar they use."""
    sides = [
        side for side in VERBS_BY_SIDE if command.limits_time_zone or _limits(command, side).keys() - {"payment_max"}
    ]
    if not sides:
        return
    with suppress(EngineStopped):  # The caller may be allowed to change accounts but not to read them.
        (answer,) = read_accounts(server, [account])
        zone = answer.state.account.limits_time_zone
        days = "business days" if zone == BUSINESS_DAYS else f"calendar days in {zone}"
        for side in sides:
            allowance: Allowance = getattr(answer.state.balances, f"{side}_allowance")
            if allowance.counts_from and allowance.HasField("left_today"):
                start_time = format_timestamp(allowance.counts_from)
                print_line(
                    f"The {side} limits count payments from {start_time} on, by {days}. "
                    "Earlier payments are not counted."
                )


def _parse_limit_amount(text: str | None, scale: int, option: str = "overdraft") -> int:
    """Parse the amount of a limit into minor units. Unlike a transfer amount, it may be zero."""
    if text is None or (text.strip("0.") == "" and ("0" in text or option == "overdraft")):
        return 0
    with reporting_bad_value(f"--{option}"):
        return parse_amount(text, scale)


def _report_outcome(
    result: AccountResult, request: Account | AccountUpdate, expected: Outcome, *, as_json: bool
) -> None:
    """Print the outcome of an account request. Raises `EngineStopped` unless it is the expected outcome."""
    if result.HasField("fault"):
        code = ExitCode.UNREACHABLE if is_group_unavailable(result.fault) else ExitCode.REFUSED
        raise EngineStopped(code, format_fault(result.fault))
    name = enum_value_name(Outcome, result.outcome)
    if as_json:
        print_json(
            {
                "id": id_text(request.id),
                "outcome": name,
                "replayed": result.replayed,
                "timestamp": format_timestamp(result.timestamp),
                "group": result.group,
            }
        )
    else:
        click.echo(f"{id_text(request.id)}: {name}{' (replayed)' if result.replayed else ''}")
    if result.outcome != expected:
        raise build_account_refusal(request.id, result.outcome)


@click.command()
@click.argument("accounts", type=ID, nargs=-1, required=True)
@click.option(
    "--at",
    type=POINT_IN_TIME,
    help="Show balances as of this time in UTC, or the start of this date. Defaults to now.",
)
@through_option
@calendar_option
@basis_option
@stale_option
@click.option("--buckets", is_flag=True, help="Also show the buckets of split accounts.")
@json_option
@with_server_to_read
def balance(
    server: Server,
    accounts: tuple[bytes, ...],
    at: date | PointInTime | None,
    day_after: date | None,
    calendar: CalendarName | None,
    basis: str,
    consistency: Consistency | None,
    buckets: bool,
    as_json: bool,
) -> None:
    """Show account balances, now or at a past time.

    The balance is credits minus debits. "Available" is the amount that the account can spend, after reservations and
    including its overdraft. "Left today" and "room today" are the amounts that velocity limits still allow to leave and
    to reach the account.

    If a group is unavailable, the command falls back to stale reads even without --stale. It then prints the age of the
    data and exits with INCOMPLETE.

    Example: `posting-engine balance name:alice --through 2026-11-30`
    """
    if (at := choose_end(at, day_after)) is None:
        print_accounts(
            server, accounts, read_accounts(server, accounts, consistency=consistency, buckets=buckets), as_json=as_json
        )
        return
    dates = DateOptions.from_server(calendar, server, basis)
    time_ns, last_ns = dates.resolve_point(at)
    fetch_balance = partial(_fetch_balance_at, server, time_ns=last_ns, basis=basis, consistency=consistency)
    rows = [(account, fetch_account_ledger(server, account), fetch_balance(account)) for account in accounts]
    if as_json:
        print_json(
            [
                _past_balance_to_json(account, ledger, response, time_ns, basis)
                | {"through": format_instant(last_ns), "calendar": dates.used}
                for account, ledger, response in rows
            ]
        )
        return
    amount_columns = ["balance", "debits", "credits", *RESERVED_COLUMNS]
    cells = [
        _format_past_balance_row(server, account, ledger, last_ns, response.balance)
        for account, ledger, response in rows
    ]
    print_table(["account", "ledger", "at", *amount_columns], cells, numbers=amount_columns)
    print_staleness(response.read_at for _, _, response in rows)
    print_line(describe_coverage(basis, 0, last_ns))
    dates.print_calendar()
    if time_ns > time.time_ns():
        click.echo("so far: that time is yet to come")


def _format_past_balance_row(server: Server, account: bytes, ledger: int, at_ns: int, past: PostedBalance) -> list[str]:
    posted = signed(past.balance), unsigned(past.debits_posted), unsigned(past.credits_posted)
    amounts = (*posted, *_get_reserved_amounts(past))
    cells = ("" if amount is None else format_amount(amount, server.scale(ledger)) for amount in amounts)
    return [id_text(account), server.code(ledger), format_instant(at_ns), *cells]


def _fetch_balance_at(
    server: Server, account: bytes, time_ns: int, basis: str, consistency: Consistency | None
) -> GetBalanceAtResponse:
    request = GetBalanceAtRequest(
        account=account, basis=BASIS_BY_NAME[basis], time=time_ns, consistency=consistency, with_reserved=True
    )
    return server.call(server.posting.GetBalanceAt, request)


def _get_reserved_amounts(balance: PostedBalance) -> tuple[int | None, int | None]:
    """Return the reserved debits and credits of a historical balance, or None for both if they are unknown."""
    if not balance.HasField("debits_reserved"):
        return None, None
    return unsigned(balance.debits_reserved), unsigned(balance.credits_reserved)


def _past_balance_to_json(
    account: bytes, ledger: int, response: GetBalanceAtResponse, time_ns: int, basis: str
) -> dict[str, object]:
    past_balance, age_ms = response.balance, staleness_ms([response.read_at])
    return {
        "id": id_text(account),
        "ledger": ledger,
        "at": format_timestamp(time_ns),
        "basis": basis,
        "debits_posted": unsigned(past_balance.debits_posted),
        "credits_posted": unsigned(past_balance.credits_posted),
        "balance": signed(past_balance.balance),
        "debits_reserved": _get_reserved_amounts(past_balance)[0],
        "credits_reserved": _get_reserved_amounts(past_balance)[1],
        "stale_ms": age_ms,
    }
