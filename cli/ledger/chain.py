"""The `chain` command, which shows all legs of the chain that a transfer belongs to."""

import click

from cli.ledger.transfers import print_transfers, transfer_to_json
from operations.common.connection import Server, print_staleness
from operations.common.output import json_option, print_json
from operations.common.transfer_display import describe_chain, is_empty_leg
from operations.common.values import format_amount
from operations.options.common import ID, stale_option, with_server_to_read
from postingengine.v1.posting_service_pb2 import GetChainRequest
from postingengine.v1.types_pb2 import Consistency


@click.command()
@click.argument("transfer_id", metavar="ID", type=ID)
@click.option("--omit-zero", is_flag=True, help="Leave out the legs that moved nothing.")
@stale_option
@json_option
@with_server_to_read
def chain(server: Server, transfer_id: bytes, omit_zero: bool, consistency: Consistency | None, as_json: bool) -> None:
    """Show all legs of the chain that has this transfer.

    ID can be any leg. The legs are listed in the order in which they were sent, also if the chain was refused. An
    unlinked transfer is listed alone. A line on standard error first says what the whole chain moved.
    """
    response = server.call(server.posting.GetChain, GetChainRequest(id=transfer_id, consistency=consistency))
    legs = [leg for leg in response.legs if not (omit_zero and is_empty_leg(leg))]
    if as_json:
        print_json([transfer_to_json(leg) for leg in legs])
    else:

        def format_money(amount: int, ledger: int) -> str:
            return f"{format_amount(amount, server.scale(ledger))} {server.ledgers[ledger].code}"

        click.echo(f"the chain {describe_chain(response.legs, format_money)}", err=True)
        print_transfers(server, legs)
        print_staleness(response.read_at)
