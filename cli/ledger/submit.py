"""Posts the transfer or chain of a command through the client, and prints its results."""

from collections.abc import Sequence
from typing import Final

import click

from cli.ledger.accounts import describe_remaining_limit
from engine.core.bounds import CODE_MAX, TIMEOUT_S_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED
from operations.common.account_names import format_typed_id
from operations.common.account_reads import fetch_account_ledger
from operations.common.connection import LedgerInfo, Server, format_status, is_permission_denied
from operations.common.output import print_json, print_note, print_table
from operations.common.values import format_amount, format_timestamp, id_text, parse_amount
from operations.options.common import ID, TIME, build_transfer_refusal, reporting_bad_value
from postingengine import Fault, Id, Kind, NotFound, Outcome, Result, Transfer, as_id
from postingengine.common.faults import PERMANENT_CODES

BALANCE_COLUMNS: Final = ("debit balance", "credit balance")
_VERBS: Final = {Kind.RESERVE: "reserved", Kind.ADJUST: "adjusted to", Kind.RELEASE: "released"}

id_option = click.option(
    "--id", "transfer_id", type=ID, help="Idempotency key. Defaults to a new id, which is printed."
)
reserve_option = click.option("--reserve", is_flag=True, help="Reserve the amount instead of posting it.")
timeout_option = click.option(
    "--timeout",
    type=click.IntRange(0, TIMEOUT_S_MAX),
    default=0,
    help="With --reserve, seconds until the reservation expires. 0 means never.",
)
code_option = click.option(
    "--code", type=click.IntRange(0, CODE_MAX), default=0, help="Transfer code, with a meaning that you define."
)
force_option = click.option(
    "--force",
    is_flag=True,
    help="Skip blocks, balance limits, maximum balances and the payment, day and month limits. The transfer can "
    "overdraw an account without bound or break a court order, so use it only for a seizure, a mandatory refund or a "
    "payment that has already happened elsewhere.",
)
effective_option = click.option(
    "--effective", "effective_at_ns", type=TIME, default=0, help="Effective (value) date or time, in UTC."
)
late_option = click.option(
    "--late",
    is_flag=True,
    help="Allow --effective to lie in a closed business day. This changes that day's value-dated balances and "
    "interest, but not its report.",
)
accounts_ledger_option = click.option(
    "--ledger", "code_or_number", help="Ledger of the accounts. Needed only if you may post but not read."
)
balances_option = click.option(
    "--balances", is_flag=True, help="Also show the accounts' posted balances right after each transfer."
)


def resolve_ledger(server: Server, account: bytes, code_or_number: str | None) -> LedgerInfo:
    """Return the ledger that `--ledger` names, or else the account's ledger. Raises `EngineStopped`."""
    try:
        return _read_ledger(server, account) if code_or_number is None else server.ledger(code_or_number)
    except EngineStopped as error:
        raise EngineStopped(error.code, f"nothing was sent: {error}") from error


def _read_ledger(server: Server, account: bytes) -> LedgerInfo:
    """Return an account's ledger.

    If the caller may not read the account, return the cluster's only ledger, or raise `EngineStopped` if there are
    several.
    """
    try:
        return server.ledgers[fetch_account_ledger(server, account)]
    except EngineStopped as error:
        if not is_permission_denied(error):
            raise
        first_ledger, *other_ledgers = server.ledgers.values()
        if other_ledgers:
            message = (
                "the accounts' ledger cannot be looked up, because you may not read the account "
                f"{format_typed_id(account)}, or it does not exist: name their ledger, such as "
                f"--ledger {first_ledger.code}"
            )
            raise EngineStopped(ExitCode.REFUSED, message) from error
        return first_ledger


def parse_amount_argument(text: str, scale: int, name: str = "AMOUNT") -> int:
    """Parse a positive amount into minor units, or fail with a usage error."""
    with reporting_bad_value(name):
        return parse_amount(text, scale)


def post_legs(server: Server, legs: Sequence[Transfer], retry_id: bytes, *, with_balances: bool) -> list[Result]:
    """Post one transfer or one chain.

    `retry_id` is the `--id` that repeats the command. Raises `EngineStopped` with a message that says whether the money
    may have moved.
    """
    # A `with` statement would delay Ctrl-C, because closing the client waits for the pending post.
    client = server.build_client()
    try:
        results = client.post_chain(legs, balances=with_balances)
    except Fault as fault:
        client.close()
        raise build_post_error(server, fault, retry_id) from fault
    client.close()
    warn_about_missing_balances(results)
    return results


def build_read_error(fault: Fault) -> EngineStopped:
    """Return the error for a read that has failed before the command sent any transfer."""
    advice = (
        ". This is not final: a retry takes effect if that transfer arrives late" if isinstance(fault, NotFound) else ""
    )
    code = ExitCode.UNREACHABLE if fault.told.is_transient else ExitCode.REFUSED
    return EngineStopped(code, f"nothing was sent: {format_status(fault.told)}{advice}")


def build_post_error(server: Server, fault: Fault, retry_id: bytes) -> EngineStopped:
    """Return the error for a post that has no outcome, which says whether the money may have moved."""
    # A proxy that denies the only attempt does not state, as the engine does, that nothing was logged.
    is_denied = fault.code in PERMANENT_CODES and not fault.reason and fault.attempts == 1
    if is_denied or not fault.outcome_unknown:
        code = ExitCode.UNREACHABLE if fault.told.is_transient else ExitCode.REFUSED
        return EngineStopped(code, f"nothing was posted: {format_status(fault.told)}")
    cause = format_status(fault.told).replace(f"; {MONEY_MAY_HAVE_MOVED}", "")  # Give that advice only once.
    advice = f"the money may have moved: post it again with --id {id_text(retry_id)}, and it moves once"
    return EngineStopped(ExitCode.UNREACHABLE, f"{server.address} gave no outcome, {cause}; {advice}")


def warn_about_missing_balances(results: Sequence[Result]) -> None:
    """Explain on standard error why balances are missing. The exit code depends only on the outcome."""
    faults = (result.balances_fault for result in results)
    for cause in dict.fromkeys(format_status(fault.told) for fault in faults if fault is not None):
        print_note(f"the balances could not be read: {cause}")


def require_posted(server: Server, legs: Sequence[Transfer], results: Sequence[Result]) -> None:
    """Raise `EngineStopped` for the leg that was refused, if there is one."""
    refusals = [pair for pair in zip(legs, results, strict=True) if pair[1].refused]
    if refusals:
        leg, result = min(refusals, key=lambda pair: pair[1].outcome == Outcome.CHAIN_FAILED)
        detail = describe_remaining_limit(server, result.outcome, as_id(leg.debit), as_id(leg.credit))
        raise build_transfer_refusal(as_id(leg.id), result.outcome, detail)


def result_to_json(result: Result) -> dict[str, object]:
    """Convert a transfer's result to JSON output, with amounts in minor units."""
    return {
        "id": id_text(result.id),
        "outcome": result.outcome.name,
        "reserved": result.reserved,
        "replayed": result.replayed,
        "in_flight": result.in_flight,
        "timestamp": format_timestamp(result.timestamp),
        "group": result.group,
        "position": result.position,
        "moved": result.moved,
        "debit_balance": result.debit_balance,
        "credit_balance": result.credit_balance,
    }


def format_outcome(result: Result) -> str:
    """Format a result's outcome, and whether it was replayed."""
    name = "RESERVED" if result.reserved else result.outcome.name
    return f"{name} (replayed)" if result.replayed else name


def format_details(ledger: LedgerInfo, leg: Transfer, result: Result) -> str:
    """Describe the amount that a transfer moved and the balances after it, as far as the result has them."""
    details = []
    if result.moved is not None:
        amount = format_amount(result.moved, ledger.scale)
        details.append(f"{_VERBS.get(leg.kind, 'moved')} {amount} {ledger.code}")
    for column, balance in zip(BALANCE_COLUMNS, _read_balances(result), strict=False):
        details.append(f"{column} {format_amount(balance, ledger.scale)}")
    return ", ".join(details)


def print_chain_results(server: Server, legs: Sequence[Transfer], results: Sequence[Result], *, as_json: bool) -> None:
    """Print a table or a JSON list with one entry per leg."""
    if as_json:
        entries = [
            result_to_json(result)
            | {"kind": leg.kind.name, "debit_account": _format_id(leg.debit), "credit_account": _format_id(leg.credit)}
            for leg, result in zip(legs, results, strict=True)
        ]
        print_json(entries)
        return
    balance_columns = BALANCE_COLUMNS if any(map(_read_balances, results)) else ()
    rows = []
    for leg, result in zip(legs, results, strict=True):
        scale = server.scale(int(leg.ledger))
        balances = [format_amount(balance, scale) for balance in _read_balances(result)] or [""] * len(balance_columns)
        moved = format_amount(result.moved, scale) if result.moved is not None else ""
        accounts = _format_id(leg.debit), _format_id(leg.credit)
        kind = leg.kind.name
        rows.append([kind, *accounts, moved, *balances, format_outcome(result), id_text(result.id)])
    columns = ("kind", "debit", "credit", "amount", *balance_columns, "outcome", "transfer")
    print_table(columns, rows, numbers=("amount", *balance_columns))


def _format_id(id: Id) -> str:
    return id_text(as_id(id))


def _read_balances(result: Result) -> list[int]:
    """Return the debit and credit accounts' balances, or an empty list if the result has none."""
    return [balance for balance in (result.debit_balance, result.credit_balance) if balance is not None]
