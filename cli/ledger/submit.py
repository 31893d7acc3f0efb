"""Posts the transfer or chain of a command, retries it, and prints its results."""

import time
from collections.abc import Sequence
from typing import Final

import click
import grpc
from google.rpc.status_pb2 import Status

from apps.common.account_reads import fetch_account_ledger
from apps.common.connection import (
    RETRY_PAUSE_S,
    TRANSIENT_CODES,
    LedgerInfo,
    Server,
    enum_value_name,
    format_fault,
    is_known_not_logged,
    is_permission_denied,
    most_informative_status,
    size_limit_failure,
    status_of,
)
from apps.common.output import print_json, print_table
from apps.common.values import format_amount, format_timestamp, id_text, parse_amount
from cli.ledger.accounts import describe_remaining_limit
from cli.options import ID, build_transfer_refusal
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED
from postingengine.amounts import signed, unsigned
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer, TransferKind, TransferResult

CODE_MAX: Final = (1 << 16) - 1
TIMEOUT_S_MAX: Final = (1 << 32) - 1
BALANCE_COLUMNS: Final = ("debit balance", "credit balance")
_VERBS: Final = {
    TransferKind.TRANSFER_KIND_RESERVE: "reserved",
    TransferKind.TRANSFER_KIND_ADJUST: "adjusted to",
    TransferKind.TRANSFER_KIND_RELEASE: "released",
}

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

    If the caller may not read accounts, return the cluster's only ledger, or raise `EngineStopped` if there are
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
                "the accounts' ledger cannot be looked up, because you may not read accounts: name their ledger, "
                f"such as --ledger {first_ledger.code}"
            )
            raise EngineStopped(ExitCode.REFUSED, message) from error
        return first_ledger


def parse_amount_argument(text: str, scale: int, name: str = "AMOUNT") -> int:
    """Parse a positive amount into minor units, or fail with a usage error."""
    try:
        return parse_amount(text, scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=name) from error


def post_with_retries(
    server: Server, legs: Sequence[Transfer], retry_id: bytes, *, with_balances: bool
) -> list[TransferResult]:
    """Post one transfer or one chain, retrying transient faults until the deadline.

    `retry_id` is the `--id` that repeats the command. Raises `EngineStopped` with a message that says whether the money
    may have moved.
    """
    request = PostTransfersRequest(transfers=legs, with_balances=with_balances)
    may_be_logged, reported_fault, deadline_s = False, Status(), time.monotonic() + server.deadline_s
    while True:
        remaining_s = max(deadline_s - time.monotonic(), RETRY_PAUSE_S)
        try:
            results = list(server.posting.PostTransfers(request, timeout=remaining_s, wait_for_ready=True).results)
        except grpc.RpcError as error:
            if (too_large := size_limit_failure(error)) is not None:
                may_be_logged |= too_large.may_be_logged
                reported_fault = Status(code=too_large.code.value[0], message=too_large.message)
                break
            fault = status_of(error)
        else:
            faults = [result.fault for result in results if result.HasField("fault")]
            if not faults:
                _warn_about_missing_details(request, results)
                return results
            fault = faults[0]
        reported_fault = most_informative_status(fault, reported_fault)
        may_be_logged |= fault.code in TRANSIENT_CODES and not is_known_not_logged(fault)
        if fault.code not in TRANSIENT_CODES or time.monotonic() + RETRY_PAUSE_S > deadline_s:
            break
        time.sleep(RETRY_PAUSE_S)
    if not may_be_logged:
        code = ExitCode.UNREACHABLE if reported_fault.code in TRANSIENT_CODES else ExitCode.REFUSED
        raise EngineStopped(code, f"nothing was posted: {format_fault(reported_fault)}")
    cause = format_fault(reported_fault).replace(f"; {MONEY_MAY_HAVE_MOVED}", "")  # Give that advice only once.
    advice = f"the money may have moved: post it again with --id {id_text(retry_id)}, and it moves once"
    raise EngineStopped(ExitCode.UNREACHABLE, f"{server.address} gave no outcome, {cause}; {advice}")


def _warn_about_missing_details(request: PostTransfersRequest, results: Sequence[TransferResult]) -> None:
    """Explain on standard error why balances or amounts are missing. The exit code depends only on the outcome."""
    warnings = [
        f"the balances could not be read: {format_fault(result.balances.fault)}"
        for result in results
        if result.balances.HasField("fault")
    ]
    if request.with_balances and not results[0].HasField("balances"):
        warnings.append("the server runs an older version that reports no balances: upgrade the server")
    if request.transfers[0].metadata and not any(result.HasField("moved") for result in results):
        warnings.append(
            "the server may run an older version that ignores metadata: check the stored transfer with "
            "`posting-engine transfer ID`"
        )
    for warning in dict.fromkeys(warnings):
        click.echo(escape_for_terminal(warning), err=True)


def require_posted(server: Server, legs: Sequence[Transfer], results: Sequence[TransferResult]) -> None:
    """Raise `EngineStopped` for the leg that was refused, if there is one."""
    refusals = [pair for pair in zip(legs, results, strict=True) if pair[1].outcome != Outcome.OUTCOME_POSTED]
    if refusals:
        leg, result = min(refusals, key=lambda pair: pair[1].outcome == Outcome.OUTCOME_CHAIN_FAILED)
        detail = describe_remaining_limit(server, result.outcome, leg.debit_account, leg.credit_account)
        raise build_transfer_refusal(leg.id, result.outcome, detail)


def result_to_json(leg: Transfer, result: TransferResult) -> dict[str, object]:
    """Convert a transfer's result to JSON output, with amounts in minor units."""
    debit_balance, credit_balance = _read_balances(result) or (None, None)
    return {
        "id": id_text(leg.id),
        "outcome": enum_value_name(Outcome, result.outcome),
        "reserved": _is_reserved(leg, result),
        "replayed": result.replayed,
        "in_flight": result.in_flight,
        "timestamp": format_timestamp(result.timestamp),
        "group": result.group,
        "position": result.position if result.HasField("position") else None,
        "moved": unsigned(result.moved) if result.HasField("moved") else None,
        "debit_balance": debit_balance,
        "credit_balance": credit_balance,
    }


def format_outcome(leg: Transfer, result: TransferResult) -> str:
    """Format a result's outcome, and whether it was replayed."""
    name = "RESERVED" if _is_reserved(leg, result) else enum_value_name(Outcome, result.outcome)
    return f"{name} (replayed)" if result.replayed else name


def format_details(ledger: LedgerInfo, leg: Transfer, result: TransferResult) -> str:
    """Describe the amount that a transfer moved and the balances after it, as far as the result has them."""
    details = []
    if result.HasField("moved"):
        amount = format_amount(unsigned(result.moved), ledger.scale)
        details.append(f"{_VERBS.get(leg.kind, 'moved')} {amount} {ledger.code}")
    for column, balance in zip(BALANCE_COLUMNS, _read_balances(result), strict=False):
        details.append(f"{column} {format_amount(balance, ledger.scale)}")
    return ", ".join(details)


def print_chain_results(
    server: Server, legs: Sequence[Transfer], results: Sequence[TransferResult], *, as_json: bool
) -> None:
    """Print a table or a JSON list with one entry per leg."""
    if as_json:
        print_json(
            [
                result_to_json(leg, result)
                | {
                    "kind": enum_value_name(TransferKind, leg.kind),
                    "debit_account": id_text(leg.debit_account),
                    "credit_account": id_text(leg.credit_account),
                }
                for leg, result in zip(legs, results, strict=True)
            ]
        )
        return
    balance_columns = BALANCE_COLUMNS if any(map(_read_balances, results)) else ()
    rows = []
    for leg, result in zip(legs, results, strict=True):
        scale = server.scale(leg.ledger)
        balances = [format_amount(balance, scale) for balance in _read_balances(result)] or [""] * len(balance_columns)
        moved = format_amount(unsigned(result.moved), scale) if result.HasField("moved") else ""
        accounts = id_text(leg.debit_account), id_text(leg.credit_account)
        kind = enum_value_name(TransferKind, leg.kind)
        rows.append([kind, *accounts, moved, *balances, format_outcome(leg, result), id_text(leg.id)])
    columns = ("kind", "debit", "credit", "amount", *balance_columns, "outcome", "transfer")
    print_table(columns, rows, numbers=("amount", *balance_columns))


def _is_reserved(leg: Transfer, result: TransferResult) -> bool:
    return leg.kind == TransferKind.TRANSFER_KIND_RESERVE and result.outcome == Outcome.OUTCOME_POSTED


def _read_balances(result: TransferResult) -> tuple[int, ...]:
    """Return the debit and credit accounts' balances, or an empty tuple if the result has none."""
    balances = result.balances
    if not balances.HasField("debit_balance"):
        return ()
    return signed(balances.debit_balance), signed(balances.credit_balance)
