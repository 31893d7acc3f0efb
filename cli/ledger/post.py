"""`posting-engine post`: one transfer."""

import re
import time
from typing import Final

import click
import grpc
from google.rpc.status_pb2 import Status

from apps.common.connection import (
    PASSING,
    RETRY_PAUSE_S,
    LedgerInfo,
    Server,
    fault_sentence,
    is_denied,
    logged_nothing,
    name_of,
    status_of,
    worth_telling,
)
from apps.common.output import json_option, print_json
from apps.common.references import Reference
from apps.common.values import id_text, parse_amount, time_text
from cli.ledger.accounts import ledger_of, what_is_left
from cli.options import ID, TIME, refused_transfer, with_server
from cli.texts import description_option, reference_option
from engine.core.records import AMOUNT_ALL
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import uint128
from postingengine.ids import new_id_bytes
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag, TransferKind, TransferResult

FOLLOWER_KINDS: Final = {
    "commit": TransferKind.TRANSFER_KIND_COMMIT,
    "release": TransferKind.TRANSFER_KIND_RELEASE,
    "reverse": TransferKind.TRANSFER_KIND_REVERSE,
}
CODE_MAX: Final = (1 << 16) - 1
TIMEOUT_S_MAX: Final = (1 << 32) - 1
ALL: Final = "all"
NEGATIVE: Final = re.compile(r"-[0-9.]+")


class _WithAmount(click.Command):
    """Takes a negative amount for what it is, not for an option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuse a negative number with a sentence of its own."""
        for text in args:
            if NEGATIVE.fullmatch(text):
                words = f"{text} is negative: to move money back, swap DEBIT and CREDIT, or use --reverse"
                raise click.BadParameter(words, ctx=ctx, param_hint="AMOUNT")
        return super().parse_args(ctx, args)


@click.command(cls=_WithAmount)
@click.argument("debit", type=ID)
@click.argument("credit", type=ID)
@click.argument("amount")
@click.option("--id", "transfer_id", type=ID, help="The idempotency key. Default: a new one, printed.")
@click.option("--reserve", is_flag=True, help="Hold the amount instead of posting it.")
@click.option(
    "--timeout",
    type=click.IntRange(0, TIMEOUT_S_MAX),
    default=0,
    help="With --reserve: expires after these seconds; 0: never.",
)
@click.option("--commit", type=ID, help="Commit this reservation, AMOUNT of it or `all`.")
@click.option("--release", type=ID, help="Release this reservation; AMOUNT is 0.")
@click.option("--reverse", type=ID, help="Reverse AMOUNT of this transfer; DEBIT and CREDIT are those of the transfer.")
@click.option("--keep-rest", is_flag=True, help="With --commit: what is left stays reserved.")
@click.option("--force", is_flag=True, help="Post even where a limit forbids it, for what has happened already.")
@click.option(
    "--limit-exempt",
    is_flag=True,
    help="Skip payment, day and month limits, and do not count it in them. For the bank's own fees and interest.",
)
@click.option("--effective", "effective_at_ns", type=TIME, default=0, help="The business date or time, UTC.")
@click.option("--late", is_flag=True, help="Post even where --effective lies in a business day that is closed.")
@click.option("--code", type=click.IntRange(0, CODE_MAX), default=0, help="The reason, as you define it.")
@click.option("--ledger", "code_or_number", help="The accounts' ledger, for who may post there and not read.")
@reference_option("Your business key")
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
    """Move AMOUNT, in units of their ledger, from the account DEBIT to the account CREDIT.

    After a failure, post again with the --id that was printed: the money moves once, whatever happened before.
    """
    try:
        ledger = _ledger(server, debit) if code_or_number is None else server.ledger(code_or_number)
    except EngineStopped as stopped:
        raise EngineStopped(stopped.code, f"nothing was sent: {stopped}") from stopped
    kind, follows = _kind(reserve, followed)
    asked = Transfer(
        id=transfer_id or new_id_bytes(),
        debit_account=debit,
        credit_account=credit,
        amount=uint128(_amount(amount, kind, ledger)),
        ledger=ledger.number,
        kind=kind,
        flags=_flags(keep_rest, force, late, limit_exempt),
        followed=follows,
        **reference._asdict(),
        description=description,
        code=code,
        timeout_s=timeout,
        effective_at=effective_at_ns,
    )
    if transfer_id is None and not as_json:
        click.echo(f"id {id_text(asked.id)}", err=True)
    result = _posted(server, asked)
    _tell(result, asked.id, asked.kind, as_json=as_json)
    if result.outcome != Outcome.OUTCOME_POSTED:
        raise refused_transfer(asked.id, result.outcome, what_is_left(server, result.outcome, debit, credit))


def _ledger(server: Server, account: bytes) -> LedgerInfo:
    """Return the ledger of an account; who may not read is asked for it, where there are several."""
    try:
        return server.ledgers[ledger_of(server, account)]
    except EngineStopped as stopped:
        if not is_denied(stopped):
            raise
        first, *others = server.ledgers.values()
        if others:
            words = f"who may post and not read says in which ledger, such as --ledger {first.code}"
            raise EngineStopped(ExitCode.REFUSED, words) from stopped
        return first


def _posted(server: Server, asked: Transfer) -> TransferResult:
    """Post it, again if need be until the deadline; raises `EngineStopped`, which says whether money may have moved."""
    request, until_s = PostTransfersRequest(transfers=[asked]), time.monotonic() + server.deadline_s
    may_be_logged, said = False, Status()
    while True:
        left_s = max(until_s - time.monotonic(), RETRY_PAUSE_S)
        try:
            result = server.posting.PostTransfers(request, timeout=left_s, wait_for_ready=True).results[0]
        except grpc.RpcError as error:
            fault = status_of(error)
        else:
            if not result.HasField("fault"):
                return result
            fault = result.fault
        said = worth_telling(fault, said)
        may_be_logged |= fault.code in PASSING and not logged_nothing(fault)
        if fault.code not in PASSING or time.monotonic() + RETRY_PAUSE_S > until_s:
            break
        time.sleep(RETRY_PAUSE_S)
    if not may_be_logged:
        code = ExitCode.UNREACHABLE if said.code in PASSING else ExitCode.REFUSED
        raise EngineStopped(code, f"nothing was posted: {fault_sentence(said)}")
    words = f"the money may have moved: post it again with --id {id_text(asked.id)}, and it moves once"
    raise EngineStopped(ExitCode.UNREACHABLE, f"{server.address} gave no outcome, {fault_sentence(said)}; {words}")


def _kind(reserve: bool, followed: dict[str, bytes | None]) -> tuple[TransferKind, bytes]:
    """Return the kind and the followed id of at most one of the options that say so."""
    named = [(FOLLOWER_KINDS[name], value) for name, value in followed.items() if value is not None]
    if len(named) + reserve > 1:
        raise click.UsageError("Name one of --reserve, --commit, --release and --reverse.")
    if named:
        return named[0]
    return (TransferKind.TRANSFER_KIND_RESERVE if reserve else TransferKind.TRANSFER_KIND_POST), b""


def _amount(text: str, kind: TransferKind, ledger: LedgerInfo) -> int:
    if kind == TransferKind.TRANSFER_KIND_RELEASE:
        if text.strip("0.") != "":
            raise click.BadParameter("a release gives back all that is left: write 0", param_hint="AMOUNT")
        return 0
    if kind == TransferKind.TRANSFER_KIND_COMMIT and text == ALL:
        return AMOUNT_ALL
    try:
        return parse_amount(text, ledger.scale)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="AMOUNT") from error


def _flags(keep_rest: bool, force: bool, late: bool, limit_exempt: bool) -> list[TransferFlag]:
    flags = {
        TransferFlag.TRANSFER_FLAG_KEEP_REST: keep_rest,
        TransferFlag.TRANSFER_FLAG_FORCE: force,
        TransferFlag.TRANSFER_FLAG_LATE: late,
        TransferFlag.TRANSFER_FLAG_LIMIT_EXEMPT: limit_exempt,
    }
    return [flag for flag, wanted in flags.items() if wanted]


def _tell(result: TransferResult, transfer_id: bytes, kind: TransferKind, *, as_json: bool) -> None:
    """Print the outcome."""
    name = name_of(Outcome, result.outcome)
    is_hold = kind == TransferKind.TRANSFER_KIND_RESERVE and result.outcome == Outcome.OUTCOME_POSTED
    if as_json:
        print_json(
            {
                "id": id_text(transfer_id),
                "outcome": name,
                "reserved": is_hold,
                "replayed": result.replayed,
                "in_flight": result.in_flight,
                "timestamp": time_text(result.timestamp),
                "group": result.group,
                "position": result.position if result.HasField("position") else None,
            }
        )
    else:
        click.echo(
            f"{id_text(transfer_id)}: {'RESERVED' if is_hold else name}{' (replayed)' if result.replayed else ''}"
        )
