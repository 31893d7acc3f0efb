"""The `payment` command, which shows a payment as a whole, and the output of a dry run."""

from collections.abc import Sequence
from contextlib import closing
from typing import Final

import click

from cli.ledger.submit import build_read_error
from engine.exit_codes import EngineStopped
from operations.common.connection import Server
from operations.common.output import json_option, print_json, print_table
from operations.common.values import format_timestamp, id_text
from operations.options.common import ID, with_server
from postingengine import Fault, PaymentLeg, PaymentResult

_AMOUNTS: Final = ("amount", "reserved", "posted", "released", "refunded", "refundable")


@click.command()
@click.argument("payment_id", metavar="ID", type=ID)
@json_option
@with_server
def payment(server: Server, payment_id: bytes, as_json: bool) -> None:
    """Show a payment's state, commits and refunds.

    ID can be any leg of the payment. In JSON, the amounts are decimal strings in major units.
    """
    with closing(server.build_client()) as client:
        try:
            stored = client.payment(payment_id)
        except Fault as fault:
            raise EngineStopped(build_read_error(fault).code, fault.message) from fault
    outcome = None if stored.outcome is None else stored.outcome.name
    amounts = {name: f"{getattr(stored, name):f}" for name in _AMOUNTS}
    requested = None if stored.requested_amount is None else f"{stored.requested_amount:f}"
    changes = [
        {
            "kind": change.kind.name,
            "amount": f"{change.amount:f}",
            "time": format_timestamp(change.timestamp),
            "id": id_text(change.id),
        }
        for change in stored.changes
    ]
    if as_json:
        state = {"id": id_text(stored.id), "status": stored.status.name, "outcome": outcome, "ledger": stored.ledger}
        lists = {"legs": _describe_legs(stored.legs), "changes": changes, "has_more_changes": stored.has_more_changes}
        print_json(state | amounts | {"requested_amount": requested} | lists)
        return
    reason = f" ({outcome})" if outcome not in (None, "POSTED") else ""
    amounts |= {} if requested is None else {"requested": requested}
    click.echo(f"{stored.status.name}{reason} in {stored.ledger}: " + ", ".join(map(" ".join, amounts.items())))
    _print_rows(_describe_legs(stored.legs))
    _print_rows(changes)
    if stored.has_more_changes:
        click.echo(f"Only the first {len(changes)} later requests are listed. The amounts cover all of them.", err=True)


def print_prediction(result: PaymentResult, *, as_json: bool) -> None:
    """Print the outcome and the legs of a dry run."""
    amount, legs = f"{result.amount:f}", _describe_legs(result.legs)
    if as_json:
        summary = {"dry_run": True, "outcome": result.outcome.name, "replayed": result.replayed, "amount": amount}
        print_json(summary | {"ledger": result.ledger, "failed_condition": result.failed_condition, "legs": legs})
    else:
        replayed = " (replayed)" if result.replayed else ""
        click.echo(f"Dry run, nothing was stored: {result.outcome.name}{replayed}, {amount} {result.ledger}")
        _print_rows(legs)


def _describe_legs(legs: Sequence[PaymentLeg]) -> list[dict[str, str]]:
    return [
        {
            "kind": leg.kind.name,
            "debit": id_text(leg.debit),
            "credit": id_text(leg.credit),
            "amount": f"{leg.amount:f}",
            "id": id_text(leg.id),
        }
        for leg in legs
    ]


def _print_rows(rows: Sequence[dict[str, str]]) -> None:
    if rows:
        print_table(tuple(rows[0]), [list(row.values()) for row in rows], numbers=("amount",))
