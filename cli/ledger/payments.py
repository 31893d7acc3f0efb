"""The `pay`, `commit`, `release` and `refund` commands, which each post or predict one whole payment."""

from collections.abc import Callable, Sequence
from decimal import Decimal, InvalidOperation
from functools import wraps
from typing import Any, Final

import click

from cli.ledger.conditions import conditions_option
from cli.ledger.payment_submission import Submission
from cli.ledger.submit import (
    accounts_ledger_option,
    balances_option,
    code_option,
    effective_option,
    force_option,
    id_option,
    late_option,
    parse_amount_argument,
    reserve_option,
    resolve_ledger,
    timeout_option,
)
from cli.security.proposing import Proposing, proposal_options
from operations.common.connection import Server
from operations.common.output import json_option
from operations.common.references import Reference
from operations.options.common import ID, ParsedParamType, with_server
from operations.options.texts import description_option, metadata_option, reference_option
from postingengine import (
    Commit,
    Condition,
    Destination,
    Flag,
    InvalidItem,
    Part,
    Pay,
    Refund,
    Release,
)
from postingengine.common.spelling import ALL

_PERCENT: Final = "%"


def _parse_recipient(text: str) -> bytes | Part:
    """Parse ACCOUNT, ACCOUNT=WEIGHT or ACCOUNT=PERCENTAGE%, which is split at its last equals sign."""
    account, separator, share = text.rpartition("=")
    if not separator:
        return ID(text)
    try:
        number = Decimal(share.removesuffix(_PERCENT))
    except InvalidOperation:
        raise ValueError(f"{share!r} is not a share: write a weight such as 3, or a percentage such as 2.5%") from None
    return Part(ID(account), **{"percent" if share.endswith(_PERCENT) else "share": number})


def _parse_fill(text: str) -> tuple[bytes, str | None]:
    """Parse ACCOUNT or ACCOUNT=CAP. The cap stays a text until the ledger is known."""
    account, separator, cap = text.rpartition("=")
    return (ID(account), cap) if separator else (ID(text), None)


def _with_submission(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options to a command, and pass it their values as a `Submission` in its first argument."""

    @wraps(command)
    def submit(
        server: Server,
        *,
        transfer_id: bytes | None,
        code: int,
        reference: Reference,
        description: str,
        metadata: dict[str, str],
        conditions: Sequence[Condition],
        keyed_legs: bool,
        balances: bool,
        dry_run: bool,
        proposing: Proposing | None,
        as_json: bool,
        **arguments: Any,
    ) -> None:
        if dry_run and proposing:
            raise click.UsageError("Use only one of --dry-run and --propose.")
        fields = {
            "conditions": conditions,
            "code": code,
            "reference": reference.reference_text or reference.reference or None,
            "description": description,
            "metadata": metadata,
            "keyed_legs": keyed_legs,
        }
        try:
            command(Submission(server, transfer_id, fields, balances, dry_run, as_json, proposing), **arguments)
        except InvalidItem as fault:  # `Submission` raises it only for an argument that can never be valid.
            raise click.UsageError(fault.message) from fault

    decorated: Callable[..., None] = with_server(submit)
    keyed_legs_option = click.option(
        "--keyed-legs",
        is_flag=True,
        help="Give every leg the placement key of --id, or else of the payer, so that the payer's group can check all "
        "ids. Repeat it in a retry.",
    )
    dry_run_option = click.option(
        "--dry-run",
        is_flag=True,
        help="Show the outcome and the amounts that the request would have now, and store nothing.",
    )
    options = (
        id_option,
        dry_run_option,
        keyed_legs_option,
        conditions_option,
        code_option,
        reference_option("Your business reference"),
        description_option,
    )
    for option in reversed((*options, metadata_option, balances_option, proposal_options, json_option)):
        decorated = option(decorated)
    return decorated


@click.command()
@click.argument("amount")
@click.option(
    "--from",
    "sources",
    type=ID,
    multiple=True,
    required=True,
    help="Account that pays. If it is repeated, each account pays what it has available, and the last pays the rest.",
)
@click.option(
    "--to",
    "recipients",
    type=ParsedParamType("account[=share]", _parse_recipient),
    multiple=True,
    required=True,
    help="Account that receives. Repeat it with weights (name:ann=3) or percentages (name:fees=2.5%) to split the "
    "amount. With percentages, one account without a share receives the rest.",
)
@click.option(
    "--fill",
    "fills",
    type=ParsedParamType("account[=cap]", _parse_fill),
    multiple=True,
    help="Account that receives at most its debt, or at most a cap (name:fees=5.00), before --to receives the rest. "
    "Repeat it to fill several accounts in order.",
)
@click.option("--via", type=ID, help="Account that the money passes through. Without it, each --from pays each --to.")
@reserve_option
@timeout_option
@effective_option
@late_option
@accounts_ledger_option
@_with_submission
def pay(
    submission: Submission,
    amount: str,
    sources: tuple[bytes, ...],
    recipients: tuple[bytes | Part, ...],
    fills: tuple[tuple[bytes, str | None], ...],
    via: bytes | None,
    reserve: bool,
    timeout: int,
    effective_at_ns: int,
    late: bool,
    code_or_number: str | None,
) -> None:
    """Pay from several accounts, or split among several.

    Moves AMOUNT, in major units, in one chain: all legs take effect or none does. The parts add up exactly, and a
    recipient's part of zero is left out. `chain` and `refund` find the legs by the payment's id. After a failure, run
    the command again with the --id that it printed. The money moves only once.

    Example: `posting-engine pay 30.00 --from name:promo --from name:cash --to name:shop`
    """
    if fills and (len(recipients) > 1 or isinstance(recipients[0], Part)):
        raise click.UsageError("--fill needs a single --to without a share, which receives the rest")
    if sum(not isinstance(recipient, Part) for recipient in recipients) > 1:
        message = "give every account a weight, or give all accounts but at most one a percentage"
        raise click.BadParameter(message, param_hint="--to")
    if timeout and not reserve:
        raise click.UsageError("--timeout requires --reserve")
    ledger = resolve_ledger(submission.server, sources[0], code_or_number)
    destinations = [
        Destination(account, None if cap is None else parse_amount_argument(cap, ledger.scale, "--fill"))
        for account, cap in fills
    ]
    action = Pay(sources, [*destinations, *recipients], via, reserve, timeout)
    total, flags = parse_amount_argument(amount, ledger.scale), Flag.LATE if late else Flag.NONE
    submission.pay(action, total, ledger.number, flags=flags, effective_at=effective_at_ns)


@click.command()
@click.argument("hold", type=ID)
@click.argument("amount", required=False)
@click.option("--keep-rest", is_flag=True, help="Keep the remaining amount reserved for further commits.")
@force_option
@_with_submission
def commit(submission: Submission, hold: bytes, amount: str | None, keep_rest: bool, force: bool) -> None:
    """Commit a reservation, and release the rest.

    HOLD is the id of a reservation, or of a `pay --reserve` from several accounts, which then pay in their original
    order. AMOUNT is in major units, and defaults to everything that is reserved.

    Example: `posting-engine commit name:ride-7 18.50 --id name:ride-7-paid`
    """
    submission.follow(
        Commit(hold, keep_rest), ALL if amount is None else amount, flags=Flag.FORCE if force else Flag.NONE
    )


@click.command()
@click.argument("hold", type=ID)
@_with_submission
def release(submission: Submission, hold: bytes) -> None:
    """Release a reservation.

    HOLD is the id of a reservation, or of a `pay --reserve` from several accounts.
    """
    submission.follow(Release(hold), None)


@click.command()
@click.argument("amount")
@click.argument("originals", metavar="ID...", type=ID, nargs=-1, required=True)
@click.option(
    "--refunded-before",
    metavar="AMOUNT",
    expose_value=False,
    help="Ignored, because the server reads the sum of the earlier refunds from the ledger.",
)
@click.option(
    "--backwards",
    is_flag=True,
    help="Reverse the last part first, such as the last instalment, and not all parts in proportion.",
)
@force_option
@_with_submission
def refund(
    submission: Submission,
    amount: str,
    originals: tuple[bytes, ...],
    backwards: bool,
    force: bool,
) -> None:
    """Refund part of a chain, in proportion or backwards.

    Each ID is a payment, a chain's first leg, or a reservation whose commits are to be refunded. Give several if
    an order was paid and split in separate steps. AMOUNT, in major units, is part of the money that entered those
    transfers, or `all` for everything that is left. All reversals take effect or none does. If earlier reversals have
    left a leg too little for its share, the refund is in proportion to the remaining amounts.

    Example: `posting-engine refund 20.00 name:order-17 --id name:refund-77`
    """
    first, *others = originals
    submission.follow(Refund(first, backwards, others), amount, flags=Flag.FORCE if force else Flag.NONE)
