"""Formats the flags, limits and reserved amounts of an account for display."""

from collections.abc import Iterable
from typing import Final

from operations.common.connection import enum_value_name
from postingengine.common.amounts import unsigned
from postingengine.v1.account_pb2 import Account, AccountFlag, AccountUpdate, Balances

LIMIT_PERIODS: Final = {"payment_max": "one payment", "day_max": "a day", "month_max": "a month"}
VERBS_BY_SIDE: Final = {"debit": "leave", "credit": "reach"}
"""The verb that describes a payment on each side: money leaves or reaches the account."""


def _limits(account: Account | AccountUpdate, side: str) -> dict[str, int]:
    """Return an account's velocity limits (maximum per payment, day and month) for debits or for credits, in minor
    units by field name.
    """
    limits = getattr(account, f"{side}_limits")
    return {name: unsigned(getattr(limits, name)) for name in LIMIT_PERIODS if limits.HasField(name)}


def limit_option_name(side: str, name: str) -> str:
    """Return the name of the command-line option that sets a velocity limit."""
    return (name if side == "debit" else f"{side}_{name}").replace("_", "-")


def velocity_limits(account: Account) -> dict[str, int]:
    """Return all velocity limits of an account, keyed by the names of their command-line options."""
    return {
        limit_option_name(side, name): amount
        for side in VERBS_BY_SIDE
        for name, amount in _limits(account, side).items()
    }


def flag_names(flags: Iterable[AccountFlag]) -> list[str]:
    """Return account flags in their command-line spelling, such as `debits-must-not-exceed-credits`."""
    return [enum_value_name(AccountFlag, flag).lower().replace("_", "-") for flag in flags]


def reserved_amounts(balances: Balances) -> tuple[int, int]:
    """Return the reserved debits and the reserved credits, including cross-group transfers in flight."""
    return (
        unsigned(balances.debits_reserved) + unsigned(balances.debits_under_way),
        unsigned(balances.credits_reserved) + unsigned(balances.credits_under_way),
    )
