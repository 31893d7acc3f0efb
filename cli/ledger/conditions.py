"""The option `--if`, which makes a command's transfers depend on the balance of an account."""

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Final

import click

from operations.common.account_names import format_typed_id
from operations.options.common import ID, ParsedParamType, build_transfer_refusal
from postingengine import Condition, Outcome, Result, as_id

_CONDITION: Final = re.compile(r"(.+):(balance|available)(>=|<=)(-?[0-9]{1,40}(?:\.[0-9]{1,40})?)")


def _parse_condition(text: str) -> Condition:
    """Parse a text such as name:loan:balance<=-0.01."""
    if (parts := _CONDITION.fullmatch(text)) is None:
        advice = "write ACCOUNT:balance or ACCOUNT:available, then >= or <= and an amount, all in quotes"
        raise ValueError(f"{text!r} is not a condition: {advice}")
    account, bound = ID(parts[1]), Decimal(parts[4])
    at_least, at_most = (bound, None) if parts[3] == ">=" else (None, bound)
    return Condition(account, at_least, at_most, available=parts[2] == "available")


conditions_option: Final = click.option(
    "--if",
    "conditions",
    type=ParsedParamType("condition", _parse_condition),
    multiple=True,
    help="Post only if an account meets a condition, such as 'name:loan:balance<=-0.01' or 'name:alice:available>=50'. "
    "Repeat it for several conditions, and in a retry.",
)


def require_conditions_met(conditions: Sequence[Condition], results: Sequence[Result], request_id: bytes) -> None:
    """Raise `EngineStopped` for a condition that has refused the chain. `results` starts with those of `conditions`.

    The error names `request_id`, because the user has never seen the derived id of the condition's leg.
    """
    for number, (condition, result) in enumerate(zip(conditions, results, strict=False), 1):
        if result.outcome in (Outcome.CONDITION_FAILED, Outcome.CONDITION_ON_SPLIT_ACCOUNT):
            balance = "available balance" if condition.available else "balance"
            bound = f"at least {condition.at_least}" if condition.at_most is None else f"at most {condition.at_most}"
            account = format_typed_id(as_id(condition.account))
            detail = f"condition {number} requires that the {balance} of {account} is {bound}"
            raise build_transfer_refusal(request_id, result.outcome, detail)
