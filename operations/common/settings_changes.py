"""The option, requests and errors for changes that every group must store, such as a new ledger."""

import getpass
import socket
from collections.abc import Sequence

import click

from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason, fault_from_status
from engine.settings.ledgers import CHANGED_BY_BYTES_MAX
from operations.common.connection import Server, format_unreachable_group
from postingengine.v1.admin_service_pb2 import (
    AddLedgerRequest,
    AddLedgerResponse,
    UnreachableGroup,
)


def get_operator_name() -> str:
    """Return `user@host` for the current process, to record in the settings history."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # A container's user id may have no name.
        user = "somebody"
    return f"{user}@{socket.gethostname()}".encode()[:CHANGED_BY_BYTES_MAX].decode(errors="ignore")


by_option = click.option(
    "--by",
    default=get_operator_name,
    show_default="your user and host",
    help="Name to record as the author of this change, as shown by `posting-engine settings`.",
)


def build_add_ledger_request(ledger: Ledger, requested_by: str | None = None) -> AddLedgerRequest:
    """Build the request that adds a ledger. Ledger number 0 selects the next free number."""
    changed_by = get_operator_name() if requested_by is None else requested_by
    return AddLedgerRequest(code=ledger.code, scale=ledger.scale, ledger=ledger.ledger, changed_by=changed_by)


def add_ledger(server: Server, code: str, scale: int) -> int:
    """Add a ledger with the next free number to every group, and return that number. Raises `EngineStopped`."""
    response = server.call(server.admin.AddLedger, build_add_ledger_request(Ledger(0, code, scale)))
    require_in_use(response)
    return int(response.ledger.ledger)


def require_in_use(response: AddLedgerResponse) -> None:
    """Raise `EngineStopped` if any group has not yet stored the new ledger."""
    if not response.in_use:
        raise build_incomplete_error(f"the new ledger {response.ledger.code} is not in use yet", response.unreachable)


def build_incomplete_error(
    problem: str, missing: Sequence[UnreachableGroup], next_step: str = "repeat this command"
) -> EngineStopped:
    """Build the error for a change that did not reach every group. It names those groups and the next step.

    A standby refuses all changes, so its own message is returned instead.
    """
    faults = [fault_from_status(group.fault) for group in missing]
    if standby_faults := [fault for fault in faults if fault is not None and fault.reason == Reason.STANDBY]:
        return EngineStopped(ExitCode.REFUSED, standby_faults[0].message)
    details = "; ".join(map(format_unreachable_group, missing))
    return EngineStopped(ExitCode.INCOMPLETE, f"{problem}: {details}; then {next_step} to finish the change")
