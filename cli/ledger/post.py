"""The `post` command, which submits a single transfer."""

import re
from typing import Final

import click

from cli.ledger.conditions import conditions_option, require_conditions_met
from cli.ledger.new_ids import generate_transfer_id
from cli.ledger.submit import (
    accounts_ledger_option,
    balances_option,
    code_option,
    effective_option,
    force_option,
    format_details,
    format_outcome,
    id_option,
    late_option,
    parse_amount_argument,
    post_legs,
    print_chain_results,
    require_posted,
    reserve_option,
    resolve_ledger,
    result_to_json,
    timeout_option,
)
from cli.security.proposing import Proposing, proposal_options
from operations.common.connection import LedgerInfo, Server
from operations.common.output import json_option, print_json
from operations.common.references import Reference
from operations.common.values import id_text
from operations.options.common import ID, with_server
from operations.options.texts import description_option, metadata_option, reference_option
from postingengine import AMOUNT_ALL, Condition, Flag, Kind, Outcome, Transfer, with_conditions
from postingengine.common.ids import NO_ID

DEPENDENT_KINDS: Final = {
    "commit": Kind.COMMIT,
    "release": Kind.RELEASE,
    "reverse": Kind.REVERSE,
    "adjust": Kind.ADJUST,
}
ALL_REMAINING_ARGUMENT: Final = "all"
ZERO_AMOUNT: Final = re.compile(r"0+(\.0+)?")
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
@id_option
@reserve_option
@timeout_option
@click.option("--commit", type=ID, help="Commit AMOUNT of this reservation. AMOUNT may be `all`.")
@click.option(
    "--adjust", type=ID, help="Raise or lower this reservation to a total of AMOUNT. --timeout gives it a new expiry."
)
@click.option("--release", type=ID, help="Release this reservation. AMOUNT must be 0.")
@click.option(
    "--reverse",
    type=ID,
    help="Reverse AMOUNT of this transfer, or `all`. Give DEBIT and CREDIT as in the original transfer.",
)
@click.option("--keep-rest", is_flag=True, help="With --commit, keep the remaining amount reserved.")
@click.option(
    "--up-to",
    is_flag=True,
    help="Move only what DEBIT has available, up to AMOUNT, and show the amount that moved. "
    "With --reverse, take back only what CREDIT has available.",
)
@click.option(
    "--or-prevent", is_flag=True, help="With --release, if the reservation is missing, refuse it when it arrives."
)
@click.option(
    "--expect-total",
    metavar="AMOUNT",
    help="With --adjust, the total that the reservation must have now. With --reverse, the amount that must have been "
    "reversed so far.",
)
@force_option
@click.option(
    "--limit-exempt",
    is_flag=True,
    help="Skip the payment, day and month limits, and do not count this transfer toward them. The customer "
    "can then exceed them, so use it only for the bank's own postings, such as fees.",
)
@effective_option
@late_option
@conditions_option
@code_option
@accounts_ledger_option
@reference_option("Your business reference")
@description_option
@metadata_option
@balances_option
@proposal_options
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
    up_to: bool,
    or_prevent: bool,
    expect_total: str | None,
    force: bool,
    limit_exempt: bool,
    effective_at_ns: int,
    late: bool,
    conditions: tuple[Condition, ...],
    code: int,
    code_or_number: str | None,
    reference: Reference,
    description: str,
    metadata: dict[str, str],
    balances: bool,
    proposing: Proposing | None,
    as_json: bool,
    **followed: bytes | None,
) -> None:
    """Post a transfer between two accounts.

    Moves AMOUNT, in major units of the accounts' ledger, from the account DEBIT to the account CREDIT. After a failure,
    run the command again with the --id that it printed. The money moves only once, whatever happened to the first
    attempt.

    Example: `posting-engine post name:alice name:bob 12.50 --id name:order-17`
    """
    ledger = resolve_ledger(server, debit, code_or_number)
    kind, original_id = _select_kind(reserve, followed)
    if or_prevent and kind != Kind.RELEASE:
        raise click.UsageError("--or-prevent requires --release")
    expected_total = _parse_expected_total(expect_total, kind, ledger)
    id = transfer_id or generate_transfer_id(server, debit)
    flags = {
        Flag.KEEP_REST: keep_rest,
        Flag.UP_TO_AVAILABLE if kind == Kind.REVERSE else Flag.BALANCING_DEBIT: up_to,
        Flag.OR_PREVENT: or_prevent,
        Flag.FORCE: force,
        Flag.LATE: late,
        Flag.LIMIT_EXEMPT: limit_exempt,
    }
    transfer = Transfer(
        id=id,
        debit=debit,
        credit=credit,
        amount=_parse_transfer_amount(amount, kind, ledger),
        ledger=ledger.number,
        kind=kind,
        flags=Flag(sum(flag for flag, is_set in flags.items() if is_set)),
        expected_total=expected_total,
        followed=original_id,
        reference=reference.reference_text or reference.reference or NO_ID,
        description=description,
        metadata=metadata,
        code=code,
        expires_after_s=timeout,
        effective_at=effective_at_ns,
    )
    if transfer_id is None and not as_json:
        click.echo(f"id {id_text(id)}", err=True)
    legs = with_conditions(conditions, [transfer])
    if proposing is not None:
        proposing.submit_posting(server, legs, as_json=as_json)
        return
    results = post_legs(server, legs, id, with_balances=balances)
    result = results[-1]
    if conditions and result.refused:  # The reason may be in the result of a condition.
        print_chain_results(server, legs, results, as_json=as_json)
        require_conditions_met(conditions, results, id)
        require_posted(server, legs, results)
    if as_json:
        print_json(result_to_json(result))
    else:
        click.echo(f"{id_text(id)}: {format_outcome(result)}")
        is_requested = balances or up_to
        is_news = is_requested or result.moved != transfer.amount
        if result.posted and is_news and (details := format_details(ledger, transfer, result)):
            click.echo(details, err=not is_requested)  # Without these options, scripts expect a single line.
    if result.outcome != Outcome.RESERVATION_PREVENTED:  # That refusal is what --or-prevent asks for.
        require_posted(server, [transfer], [result])


def _select_kind(reserve: bool, original_ids: dict[str, bytes | None]) -> tuple[Kind, bytes]:
    """Return the transfer kind that the options select, and the original transfer's id (`NO_ID` if there is none)."""
    selected_kinds = [(DEPENDENT_KINDS[name], value) for name, value in original_ids.items() if value is not None]
    if len(selected_kinds) + reserve > 1:
        raise click.UsageError("Use only one of --reserve, --commit, --adjust, --release and --reverse.")
    if selected_kinds:
        return selected_kinds[0]
    return (Kind.RESERVE if reserve else Kind.POST), NO_ID


def _parse_transfer_amount(text: str, kind: Kind, ledger: LedgerInfo) -> int:
    if kind == Kind.RELEASE:
        if text.strip("0.") != "":
            raise click.BadParameter(
                "a release always returns the whole remaining amount: pass 0 as the amount", param_hint="AMOUNT"
            )
        return 0
    if kind in (DEPENDENT_KINDS["commit"], DEPENDENT_KINDS["reverse"]) and text == ALL_REMAINING_ARGUMENT:
        return AMOUNT_ALL
    return parse_amount_argument(text, ledger.scale)


def _parse_expected_total(text: str | None, kind: Kind, ledger: LedgerInfo) -> int | None:
    if text is None:
        return None
    if kind not in (Kind.ADJUST, Kind.REVERSE):
        raise click.UsageError("--expect-total requires --adjust or --reverse")
    return 0 if ZERO_AMOUNT.fullmatch(text) else parse_amount_argument(text, ledger.scale, "--expect-total")
