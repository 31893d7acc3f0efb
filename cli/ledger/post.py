"""The `post` command, which submits a single transfer."""

import re
import time
from typing import Final

import click
import grpc
from google.rpc.status_pb2 import Status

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
from apps.common.output import json_option, print_json
from apps.common.references import Reference
from apps.common.values import format_timestamp, id_text, parse_amount
from cli.ledger.accounts import describe_remaining_limit, fetch_account_ledger
from cli.options import ID, TIME, build_transfer_refusal, with_server
from cli.texts import description_option, reference_option
from engine.core.records import AMOUNT_ALL
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import uint128
from postingengine.ids import new_id_bytes
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag, TransferKind, TransferResult

DEPENDENT_KINDS: Final = {
    "commit": TransferKind.TRANSFER_KIND_COMMIT,
    "release": TransferKind.TRANSFER_KIND_RELEASE,
    "reverse": TransferKind.TRANSFER_KIND_REVERSE,
}
CODE_MAX: Final = (1 << 16) - 1
TIMEOUT_S_MAX: Final = (1 << 32) - 1
ALL_REMAINING_ARGUMENT: Final = "all"
NEGATIVE_NUMBER: Final = re.compile(r"-[0-9.]+")


class _AmountCommand(click.Command):
    """A command that reports a negative amount as such, where click would report an unknown option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject negative numbers with an explanation, then parse the arguments as usual."""
        for text in args:
            if NEGATIVE_NUMBER.fullmatch(text):
                message = f"{text} is negative: to move money back, swap DEBIT and CREDIT, or use --reverse"
                raise click.BadParameter(message, ctx=ctx, param_hint="AMOUNT")
        return super().parse_args(ctx, args)


@click.command(cls=_AmountCommand)
@click.argument("debit", type=ID)
@click.argument("credit", type=ID)
@click.argument("amount")
@click.option("--id", "transfer_id", type=ID, help="Idempotency key. Defaults to a new id, which is printed.")
@click.option("--reserve", is_flag=True, help="Reserve the amount instead of posting it.")
@click.option(
    "--timeout",
    type=click.IntRange(0, TIMEOUT_S_MAX),
    default=0,
    help="With --reserve, seconds until the reservation expires. 0 means never.",
)
@click.option("--commit", type=ID, help="Commit AMOUNT of this reservation. AMOUNT may be `all`.")
@click.option("--release", type=ID, help="Release this reservation. AMOUNT must be 0.")
@click.option(
    "--reverse", type=ID, help="Reverse AMOUNT of this transfer. Give DEBIT and CREDIT as in the original transfer."
)
@click.option("--keep-rest", is_flag=True, help="With --commit, keep the remaining amount reserved.")
@click.option(
    "--force",
    is_flag=True,
    help="Skip the balance limit and the payment, day and month limits. The account can be overdrawn without "
    "bound, so use it only for a payment that has already happened elsewhere.",
)
@click.option(
    "--limit-exempt",
    is_flag=True,
    help="Skip the payment, day and month limits, and do not count this transfer toward them. The customer "
    "can then exceed them, so use it only for the bank's own postings, such as fees.",
)
@click.option("--effective", "effective_at_ns", type=TIME, default=0, help="Effective (value) date or time, in UTC.")
@click.option(
    "--late",
    is_flag=True,
    help="Allow --effective to lie in a closed business day. This changes that day's value-dated balances and "
    "interest, but not its report.",
)
@click.option(
    "--code", type=click.IntRange(0, CODE_MAX), default=0, help="Transfer code, with a meaning that you define."
)
@click.option("--ledger", "code_or_number", help="Ledger of the accounts. Needed only if you may post but not read.")
@reference_option("Your business reference")
@description_option
@json_option
@with_server
def post(
    server: Server,
    debit: bytes,
    credit: bytes,
    amount: str,
    transfer_id: bytes | None,
    reserve: bool,
    timeout: int,
    keep_rest: bool,
    force: bool,
    limit_exempt: bool,
    effective_at_ns: int,
    late: bool,
    code: int,
    code_or_number: str | None,
    reference: Reference,
    description: str,
    as_json: bool,
    **followed: bytes | None,
) -> None:
    """Post a transfer between two accounts.

    Moves AMOUNT, in major units of the accounts' ledger, from the account DEBIT to the account CREDIT. After a failure,
    run the command again with the --id that it printed. The money moves only once, whatever happened to the first
    attempt.

    Example: `posting-engine post name:alice name:bob 12.50 --id name:order-17`
    """
    try:
        ledger = _resolve_ledger(server, debit) if code_or_number is None else server.ledger(code_or_number)
    except EngineStopped as error:
        raise EngineStopped(error.code, f"nothing was sent: {error}") from error
    kind, original_id = _select_kind(reserve, followed)
    transfer = Transfer(
        id=transfer_id or new_id_bytes(),
        debit_account=debit,
        credit_account=credit,
        amount=uint128(_parse_transfer_amount(amount, kind, ledger)),
        ledger=ledger.number,
        kind=kind,
        flags=_build_flags(keep_rest, force, late, limit_exempt),
        followed=original_id,
        **reference._asdict(),
        description=description,
        code=code,
        timeout_s=timeout,
        effective_at=effective_at_ns,
    )
    if transfer_id is None and not as_json:
        click.echo(f"id {id_text(transfer.id)}", err=True)
    result = _post_with_retries(server, transfer)
    _print_outcome(result, transfer.id, transfer.kind, as_json=as_json)
    if result.outcome != Outcome.OUTCOME_POSTED:
        raise build_transfer_refusal(
            transfer.id, result.outcome, describe_remaining_limit(server, result.outcome, debit, credit)
        )


def _resolve_ledger(server: Server, account: bytes) -> LedgerInfo:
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
            message = f"you may not read accounts, so name their ledger, such as --ledger {first_ledger.code}"
            raise EngineStopped(ExitCode.REFUSED, message) from error
        return first_ledger


def _post_with_retries(server: Server, transfer: Transfer) -> TransferResult:
    """Post a transfer, retrying transient faults until the deadline.

    Raises `EngineStopped` with a message that says whether the money may have moved.
    """
    request, deadline_s = PostTransfersRequest(transfers=[transfer]), time.monotonic() + server.deadline_s
    may_be_logged, reported_fault = False, Status()
    while True:
        remaining_s = max(deadline_s - time.monotonic(), RETRY_PAUSE_S)
        try:
            result = server.posting.PostTransfers(request, timeout=remaining_s, wait_for_ready=True).results[0]
        except grpc.RpcError as error:
            if (too_large := size_limit_failure(error)) is not None:
                may_be_logged |= too_large.may_be_logged
                reported_fault = Status(code=too_large.code.value[0], message=too_large.message)
                break
            fault = status_of(error)
        else:
            if not result.HasField("fault"):
                return result
            fault = result.fault
        reported_fault = most_informative_status(fault, reported_fault)
        may_be_logged |= fault.code in TRANSIENT_CODES and not is_known_not_logged(fault)
        if fault.code not in TRANSIENT_CODES or time.monotonic() + RETRY_PAUSE_S > deadline_s:
            break
        time.sleep(RETRY_PAUSE_S)
    if not may_be_logged:
        code = ExitCode.UNREACHABLE if reported_fault.code in TRANSIENT_CODES else ExitCode.REFUSED
        raise EngineStopped(code, f"nothing was posted: {format_fault(reported_fault)}")
    advice = f"the money may have moved: post it again with --id {id_text(transfer.id)}, and it moves once"
    raise EngineStopped(
        ExitCode.UNREACHABLE, f"{server.address} gave no outcome, {format_fault(reported_fault)}; {advice}"
    )


def _select_kind(reserve: bool, original_ids: dict[str, bytes | None]) -> tuple[TransferKind, bytes]:
    """Return the transfer kind that the options select, and the original transfer's id (empty if there is none)."""
    selected_kinds = [(DEPENDENT_KINDS[name], value) for name, value in original_ids.items() if value is not None]
    if len(selected_kinds) + reserve > 1:
        raise click.UsageError("Use only one of --reserve, --commit, --release and --reverse.")
    if selected_kinds:
        return selected_kinds[0]
    return (TransferKind.TRANSFER_KIND_RESERVE if reserve else TransferKind.TRANSFER_KIND_POST), b""


def _parse_transfer_amount(text: str, kind: TransferKind, ledger: LedgerInfo) -> int:
    if kind == TransferKind.TRANSFER_KIND_RELEASE:
        if text.strip("0.") != "":
            raise click.BadParameter("a release gives back all that is left: write 0", param_hint="AMOUNT")
        return 0
    if kind == TransferKind.TRANSFER_KIND_COMMIT and text == ALL_REMAINING_ARGUMENT:
        return AMOUNT_ALL
    try:
        return parse_amount(text, ledger.scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="AMOUNT") from error


def _build_flags(keep_rest: bool, force: bool, late: bool, limit_exempt: bool) -> list[TransferFlag]:
    flags = {
        TransferFlag.TRANSFER_FLAG_KEEP_REST: keep_rest,
        TransferFlag.TRANSFER_FLAG_FORCE: force,
        TransferFlag.TRANSFER_FLAG_LATE: late,
        TransferFlag.TRANSFER_FLAG_LIMIT_EXEMPT: limit_exempt,
    }
    return [flag for flag, is_set in flags.items() if is_set]


def _print_outcome(result: TransferResult, transfer_id: bytes, kind: TransferKind, *, as_json: bool) -> None:
    """Print a transfer's outcome as text or JSON."""
    name = enum_value_name(Outcome, result.outcome)
    is_reserved = kind == TransferKind.TRANSFER_KIND_RESERVE and result.outcome == Outcome.OUTCOME_POSTED
    if as_json:
        print_json(
            {
                "id": id_text(transfer_id),
                "outcome": name,
                "reserved": is_reserved,
                "replayed": result.replayed,
                "in_flight": result.in_flight,
                "timestamp": format_timestamp(result.timestamp),
                "group": result.group,
                "position": result.position if result.HasField("position") else None,
            }
        )
    else:
        click.echo(
            f"{id_text(transfer_id)}: {'RESERVED' if is_reserved else name}{' (replayed)' if result.replayed else ''}"
        )
