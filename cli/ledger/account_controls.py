"""The command-line options for an account's blocks, and the display of its controls."""

from collections.abc import Callable
from typing import Any, Final

import click

from operations.common.values import format_amount
from operations.options.common import ParsedParamType
from postingengine.common.account_settings import BLOCK_REASON_BYTES_MAX, CONTROL_AMOUNTS, CONTROLS
from postingengine.common.text_rules import fault_in
from postingengine.messages import decode_controls
from postingengine.v1.account_pb2 import AccountState


def _parse_reason(text: str) -> str:
    if not text.strip():  # The engine reads an empty reason as a request to lift the block.
        raise ValueError("the reason is empty: say why the account is blocked")
    if fault := fault_in(text, "the reason", BLOCK_REASON_BYTES_MAX):
        raise ValueError(fault)
    return text


REASON: Final = ParsedParamType("reason", _parse_reason)


def add_control_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that block an account or give it a maximum balance."""
    for setting in reversed(CONTROL_AMOUNTS):
        amount_help = f"{setting.summary}, in major units, or `none`."
        command = click.option(f"--{setting.option}", metavar="AMOUNT", help=amount_help)(command)
    for side in ("credits", "debits"):
        block_help = f"Block new {side}, for this reason. Commits of earlier reservations and --force pass the block."
        command = click.option(f"--block-{side}", type=REASON, help=block_help)(command)
    return command


def choose_block(side: str, reason: str | None, *, is_lifted: bool) -> str | None:
    """Return the value of an update's block field: a reason, "" to lift the block, or None to keep it."""
    if reason is not None and is_lifted:
        raise click.UsageError(f"Use only one of --block-{side} and --unblock-{side}.")
    return "" if is_lifted else reason


def list_controls(state: AccountState, scale: int) -> list[str]:
    """Return the labels of an account's controls for a table. The reasons of blocks are too long for a cell."""
    controls = decode_controls(state.account)
    labels = [f"{side} blocked" for side, _ in list_blocks(state)]
    for setting in CONTROL_AMOUNTS:
        if setting.name in controls:
            labels.append(f"{setting.option} {format_amount(controls[setting.name], scale)}")
    return [*labels, "redacted"] if state.redacted else labels


def list_blocks(state: AccountState) -> list[tuple[str, str]]:
    """Return each blocked side, "debits" or "credits", with the reason."""
    reasons = {"debits": state.account.debit_block, "credits": state.account.credit_block}
    return [(side, reason) for side, reason in reasons.items() if reason]


def controls_to_json(state: AccountState) -> dict[str, object]:
    """Convert an account's controls to JSON output, in minor units."""
    controls = decode_controls(state.account)
    return {**{setting.name: controls.get(setting.name) for setting in CONTROLS}, "redacted": state.redacted}
