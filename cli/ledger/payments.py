"""The `pay`, `commit`, `release` and `refund` commands, which each post one chain that the client library builds."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from decimal import Decimal, InvalidOperation
from functools import partial, wraps
from typing import Any, Final, NamedTuple

import click
import grpc

from cli.ledger.conditions import conditions_option, require_conditions_met
from cli.ledger.new_ids import BuildLegs, generate_chain_id
from cli.ledger.submit import (
    accounts_ledger_option,
    balances_option,
    code_option,
    effective_option,
    force_option,
    id_option,
    late_option,
    parse_amount_argument,
    post_legs,
    print_chain_results,
    require_posted,
    reserve_option,
    resolve_ledger,
    timeout_option,
)
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_names import format_typed_id
from operations.common.connection import Server, status_code
from operations.common.output import json_option
from operations.common.references import Reference
from operations.common.values import id_text
from operations.options.common import ID, with_server
from operations.options.texts import description_option, metadata_option, reference_option
from postingengine import (
    AMOUNT_ALL,
    Condition,
    Destination,
    Flag,
    Id,
    InvalidItem,
    Kind,
    Outcome,
    StoredTransfer,
    Transfer,
    as_id,
    commit_legs,
    key_legs,
    leg_id,
    legs_from_sources,
    legs_to_destinations,
    needs_earlier_attempt,
    read_hold,
    refund_backwards,
    refund_in_proportion,
    release_legs,
    split_by_percentages,
    split_by_shares,
    with_conditions,
)
from postingengine.amounts import unsigned
from postingengine.debts import build_debt_fault, is_filled_beyond_zero
from postingengine.ids import has_placement_key, new_id_without_placement
from postingengine.messages import stored_transfer
from postingengine.sync import run_without_loop
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetChainRequest

_PERCENT: Final = "%"


class _Recipient(NamedTuple):
    """One `--to` of `pay`."""

    account: bytes
    share: Decimal | None
    is_percentage: bool


class _RecipientType(click.ParamType[_Recipient]):
    """A click parameter type for ACCOUNT, ACCOUNT=WEIGHT or ACCOUNT=PERCENTAGE%."""

    name = "account[=share]"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> _Recipient:
        """Split the text at its last equals sign, or fail with a usage error."""
        account, separator, share = value.rpartition("=")
        if not separator:
            return _Recipient(ID.convert(value, param, ctx), None, False)
        try:
            number = Decimal(share.removesuffix(_PERCENT))
        except InvalidOperation:
            self.fail(f"{share!r} is not a share: write a weight such as 3, or a percentage such as 2.5%", param, ctx)
        return _Recipient(ID.convert(account, param, ctx), number, share.endswith(_PERCENT))


class _FillType(click.ParamType[tuple[bytes, str | None]]):
    """A click parameter type for ACCOUNT or ACCOUNT=CAP. The cap stays a text until the ledger is known."""

    name = "account[=cap]"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[bytes, str | None]:
        """Split the text at its last equals sign, or fail with a usage error."""
        account, separator, cap = value.rpartition("=")
        return (ID.convert(account, param, ctx), cap) if separator else (ID.convert(value, param, ctx), None)


class _Submission(NamedTuple):
    """The options that all commands of this module share."""

    server: Server
    given_id: bytes | None
    """The value of `--id`. Without it, the command is no retry."""
    fields: dict[str, Any]
    """The `Transfer` fields that the options set on every leg."""
    conditions: Sequence[Condition]
    has_keyed_legs: bool
    with_balances: bool
    as_json: bool

    def prepare_ending(self, hold: bytes) -> tuple[Sequence[StoredTransfer], Sequence[StoredTransfer]]:
        """Run the client's `read_hold` on this command's connection. Raises `EngineStopped`."""

        async def read_chain(id: Id, *, hidden_as_missing: bool = False) -> list[StoredTransfer]:
            if not hidden_as_missing:
                return _read_chain(self.server, hold)
            return _fetch_chain(self.server, as_id(id), is_required=False)

        return run_without_loop(read_hold(read_chain, hold, self.given_id))

    def post(self, payer: Id, build_legs: BuildLegs, *, flags: int = 0, effective_at_ns: int = 0) -> None:
        """Post the legs as one chain and print their results. Raises `EngineStopped` unless it took effect.

        A generated id belongs to the group of `payer`. Every leg gets `flags` in addition to its own, and the value
        date `effective_at_ns` unless that is 0.
        """
        chain_id = self.given_id or self._generate_id(as_id(payer), build_legs)
        fields: dict[str, Any] = self.fields | ({"effective_at": effective_at_ns} if effective_at_ns else {})
        legs = [replace(leg, flags=Flag(leg.flags | flags), **fields) for leg in build_legs(chain_id)]
        legs = key_legs(legs) if self.has_keyed_legs else legs
        if self.given_id is None and not (self.as_json and as_id(legs[0].id) == chain_id):
            click.echo(f"id {id_text(chain_id)}", err=True)
        legs = with_conditions(self.conditions, legs)
        results = post_legs(self.server, legs, chain_id, with_balances=self.with_balances)
        print_chain_results(self.server, legs, results, as_json=self.as_json)
        require_conditions_met(self.conditions, results, chain_id)
        require_posted(self.server, legs, results)

    def _generate_id(self, payer: bytes, build_legs: BuildLegs) -> bytes:
        if not self.has_keyed_legs:
            return generate_chain_id(self.server, payer, build_legs)
        if not has_placement_key(payer):
            raise click.UsageError(
                f"--keyed-legs needs a placement key, but the payer {format_typed_id(payer)} has none: omit the "
                "option, or pass an --id such as key:alice~order-17"
            )
        return new_id_without_placement(payer)


def _with_submission(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options to a command, and pass it their values as a `_Submission` in its first argument."""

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
        as_json: bool,
        **arguments: Any,
    ) -> None:
        fields = {
            "code": code,
            "reference": reference.reference_text or reference.reference,
            "description": description,
            "metadata": metadata,
        }
        given_fields = {name: value for name, value in fields.items() if value}
        try:
            command(
                _Submission(server, transfer_id, given_fields, conditions, keyed_legs, balances, as_json), **arguments
            )
        except InvalidItem as fault:  # Only the builders of the legs raise it, before anything is sent.
            raise click.UsageError(fault.message) from fault

    decorated: Callable[..., None] = with_server(submit)
    keyed_legs_option = click.option(
        "--keyed-legs",
        is_flag=True,
        help="Give every leg the placement key of --id, or else of the payer, so that the payer's group can check all "
        "ids. Repeat it in a retry.",
    )
    options = (
        id_option,
        keyed_legs_option,
        conditions_option,
        code_option,
        reference_option("Your business reference"),
        description_option,
    )
    for option in reversed((*options, metadata_option, balances_option, json_option)):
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
    type=_RecipientType(),
    multiple=True,
    required=True,
    help="Account that receives. Repeat it with weights (name:ann=3) or percentages (name:fees=2.5%) to split the "
    "amount. With percentages, one account without a share receives the rest.",
)
@click.option(
    "--fill",
    "fills",
    type=_FillType(),
    multiple=True,
    help="Account that receives at most its debt, or at most a cap (name:fees=5.00), before --to receives the rest. "
    "Repeat it to fill several accounts in order.",
)
@click.option("--via", type=ID, help="Account that the money passes through. Needed for several --from and --to.")
@reserve_option
@timeout_option
@effective_option
@late_option
@accounts_ledger_option
@_with_submission
def pay(
    submission: _Submission,
    amount: str,
    sources: tuple[bytes, ...],
    recipients: tuple[_Recipient, ...],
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
    if fills and (reserve or len(recipients) > 1):
        raise click.UsageError("--fill needs a single --to, which receives the rest, and cannot be used with --reserve")
    if fills and via is None and len(sources) > 1:
        raise click.UsageError("several --from and --fill need --via, an account that the money passes through")
    if via is None and len(sources) > 1 and len(recipients) > 1:
        raise click.UsageError("several --from and several --to need --via, an account that the money passes through")
    if reserve and (via is not None or len(recipients) > 1):
        raise click.UsageError(
            "--reserve needs a single --to and no --via: reserve for one account, and divide the money after you "
            "commit the reservation"
        )
    if timeout and not reserve:
        raise click.UsageError("--timeout requires --reserve")
    ledger = resolve_ledger(submission.server, sources[0], code_or_number)
    total = parse_amount_argument(amount, ledger.scale)
    parts = _split(total, recipients)
    kind = Kind.RESERVE if reserve else Kind.POST
    destinations = [
        Destination(account, None if cap is None else parse_amount_argument(cap, ledger.scale, "--fill"))
        for account, cap in fills
    ]
    _check_debts(submission, [account for account, cap in fills if cap is None])

    def build_legs(id: bytes) -> list[Transfer]:
        payment = Transfer(
            sources[0], via or recipients[0].account, total, ledger.number, kind, id, expires_after_s=timeout
        )
        if fills:
            legs = [] if via is None else legs_from_sources(sources, payment)
            allocation = replace(payment, debit=via or sources[0], id=leg_id(id, "share:0") if legs else id)
            return legs + legs_to_destinations([*destinations, recipients[0].account], allocation)
        legs = legs_from_sources(sources, payment) if via is not None or len(recipients) == 1 else []
        for index, part in parts.items() if via is not None or len(recipients) > 1 else ():
            own_id = leg_id(id, f"share:{index}") if legs else id
            legs.append(Transfer(via or sources[0], recipients[index].account, part, ledger.number, id=own_id))
        return legs

    submission.post(sources[0], build_legs, flags=Flag.LATE if late else 0, effective_at_ns=effective_at_ns)


def _check_debts(submission: _Submission, debts: Sequence[bytes]) -> None:
    """Reject a new payment that would overpay a debt, as far as the caller may read the accounts."""
    server, request = submission.server, GetAccountsRequest(ids=debts, hidden_as_missing=True)
    try:
        answers = server.call(server.posting.GetAccounts, request).accounts if debts else ()
    except EngineStopped as error:
        if (
            isinstance(cause := error.__cause__, grpc.RpcError)
            and status_code(cause) is grpc.StatusCode.PERMISSION_DENIED
        ):
            return
        raise
    for account in (answer.state.account for answer in answers):
        overdraft, has_max = unsigned(account.overdraft_limit), account.HasField("balance_max")
        if is_filled_beyond_zero(sum(account.flags), overdraft, has_balance_max=has_max):
            if submission.given_id is not None and _fetch_chain(server, submission.given_id, is_required=False):
                return
            raise click.BadParameter(build_debt_fault(account.id).message, param_hint="--fill")


def _split(total: int, recipients: Sequence[_Recipient]) -> dict[int, int]:
    """Return each recipient's part of `total` by its index, without parts of zero. Raises `InvalidItem`."""
    shares = {index: recipient.share for index, recipient in enumerate(recipients) if recipient.share is not None}
    without_share = [index for index in range(len(recipients)) if index not in shares]
    if all(recipients[index].is_percentage for index in shares) and len(without_share) <= 1:
        return split_by_percentages(total, shares, remainder_to=without_share[0] if without_share else None)
    if without_share or any(recipient.is_percentage for recipient in recipients):
        message = "give every account a weight, or give all accounts but at most one a percentage"
        raise click.BadParameter(message, param_hint="--to")
    return split_by_shares(total, shares)


@click.command()
@click.argument("hold", type=ID)
@click.argument("amount", required=False)
@_with_submission
def commit(submission: _Submission, hold: bytes, amount: str | None) -> None:
    """Commit a reservation, and release the rest.

    HOLD is the id of a reservation, or of a `pay --reserve` from several accounts, which then pay in their original
    order. AMOUNT is in major units, and defaults to everything that is reserved. To keep the rest reserved, use `post
    --commit --keep-rest`.

    Example: `posting-engine commit name:ride-7 18.50 --id name:ride-7-paid`
    """
    legs, earlier_attempt = submission.prepare_ending(hold)
    units = AMOUNT_ALL if amount is None else parse_amount_argument(amount, _read_scale(submission.server, legs))
    submission.post(legs[0].transfer.debit, lambda id: commit_legs(legs, units, id=id, earlier_attempt=earlier_attempt))


@click.command()
@click.argument("hold", type=ID)
@_with_submission
def release(submission: _Submission, hold: bytes) -> None:
    """Release a reservation.

    HOLD is the id of a reservation, or of a `pay --reserve` from several accounts.
    """
    legs, earlier_attempt = submission.prepare_ending(hold)
    submission.post(legs[0].transfer.debit, lambda id: release_legs(legs, id=id, earlier_attempt=earlier_attempt))


@click.command()
@click.argument("amount")
@click.argument("originals", metavar="ID...", type=ID, nargs=-1, required=True)
@click.option(
    "--refunded-before",
    metavar="AMOUNT",
    help="Sum of the earlier refunds of the same transfers. By default, it is read from the ledger.",
)
@click.option(
    "--backwards",
    is_flag=True,
    help="Reverse the last part first, such as the last instalment, and not all parts in proportion.",
)
@force_option
@_with_submission
def refund(
    submission: _Submission,
    amount: str,
    originals: tuple[bytes, ...],
    refunded_before: str | None,
    backwards: bool,
    force: bool,
) -> None:
    """Refund part of a chain, in proportion or backwards.

    Each ID is a posted transfer or any leg of a chain. Give several if an order was paid and split in separate steps.
    AMOUNT, in major units, is part of the money that entered those transfers. All reversals take effect or none does.
    If earlier reversals have left a leg too little for its share, the refund is in proportion to the remaining amounts.

    Example: `posting-engine refund 20.00 name:order-17 --id name:refund-77`
    """
    legs_by_id = {leg.transfer.id: leg for id in originals for leg in _read_chain(submission.server, id)}
    legs = sorted(legs_by_id.values(), key=lambda leg: leg.timestamp)
    scale = _read_scale(submission.server, legs)
    is_first = refunded_before is None or refunded_before.strip("0.") == ""
    before = 0 if is_first else parse_amount_argument(refunded_before or "", scale, "--refunded-before")
    units = parse_amount_argument(amount, scale)
    build_refund = partial(
        refund_backwards if backwards else refund_in_proportion, amount=units, refunded_before=before, scale=scale
    )
    earlier_attempt = list[StoredTransfer]()
    if submission.given_id is not None and needs_earlier_attempt(
        legs, partial(build_refund, id=submission.given_id), before
    ):
        earlier_attempt = _fetch_chain(submission.server, submission.given_id, is_required=False)
    submission.post(
        legs[0].transfer.debit,
        lambda id: build_refund(legs, id=id, earlier_attempt=earlier_attempt),
        flags=Flag.FORCE if force else 0,
    )


def _fetch_chain(server: Server, transfer_id: bytes, *, is_required: bool = True) -> list[StoredTransfer]:
    """Return the legs of a transfer's chain, or none for an unused id that is not required. Raises `EngineStopped`."""
    try:
        response = server.call(
            server.posting.GetChain, GetChainRequest(id=transfer_id, hidden_as_missing=not is_required)
        )
    except EngineStopped as error:
        cause = error.__cause__
        code = status_code(cause) if isinstance(cause, grpc.RpcError) else None
        is_unknown = code is grpc.StatusCode.NOT_FOUND
        if is_unknown and not is_required:
            return []
        advice = ". This is not final: a retry takes effect if that transfer arrives late" if is_unknown else ""
        raise EngineStopped(error.code, f"nothing was sent: {error}{advice}") from error
    return [stored_transfer(leg) for leg in response.legs]


def _read_chain(server: Server, transfer_id: bytes) -> list[StoredTransfer]:
    """Return the legs of a transfer's chain. Raises `EngineStopped` unless they took effect."""
    legs = _fetch_chain(server, transfer_id)
    if not all(leg.outcome is Outcome.POSTED for leg in legs):
        message = f"{format_typed_id(transfer_id)} has not taken effect; `posting-engine chain ID` shows its outcome"
        raise EngineStopped(ExitCode.REFUSED, f"nothing was sent: {message}")
    return legs


def _read_scale(server: Server, legs: Sequence[StoredTransfer]) -> int:
    return server.scale(int(legs[0].transfer.ledger))
