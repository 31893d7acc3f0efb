"""Formats the flags, limits and reserved amounts of an account for display."""

from collections.abc import Iterable
from typing import Final

from apps.common.connection import (
    name_of,
)
from postingengine.amounts import unsigned
from postingengine.v1.account_pb2 import Account, AccountFlag, AccountUpdate, Balances

SPANS: Final = {"payment_max": "one payment", "day_max": "a day", "month_max": "a month"}
WAYS: Final = {"debit": "leave", "credit": "reach"}
"""By side: what a payment does to the account."""


def _limits(account: Account | AccountUpdate, side: str) -> dict[str, int]:
    """Return the limits over time that one side has."""
    limits = getattr(account, f"{side}_limits")
    return {name: unsigned(getattr(limits, name)) for name in SPANS if limits.HasField(name)}


def limit_name(side: str, name: str) -> str:
    """Return what its option is called."""
    return (name if side == "debit" else f"{side}_{name}").replace("_", "-")


def limits_over_time(account: Account) -> dict[str, int]:
    """Return all that an account has, by the names of their options."""
    return {limit_name(side, name): most for side in WAYS for name, most in _limits(account, side).items()}


def flag_names(flags: Iterable[AccountFlag]) -> list[str]:
    """Return flags as words: `debits-must-not-exceed-credits`."""
    return [name_of(AccountFlag, flag).lower().replace("_", "-") for flag in flags]


def reserved_in(balances: Balances) -> tuple[int, int]:
    """Return what is reserved to go out, and what may come in, with what is on its way between groups."""
    return (
        unsigned(balances.debits_reserved) + unsigned(balances.debits_under_way),
        unsigned(balances.credits_reserved) + unsigned(balances.credits_under_way),
    )
