"""Rejects a destination that would receive more than its debt.

A debt is paid by a leg with BALANCING_CREDIT, which fills an account up to its maximum balance, or up to the overdraft
limit of an account with a limit on credits. For such an account, the payment would shortchange the later destinations.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from postingengine.accounts import AccountFlag
from postingengine.destinations import Destination
from postingengine.faults import InvalidItem, NotAllowed, invalid
from postingengine.ids import Id, IdBytes

if TYPE_CHECKING:
    from postingengine.queries import Queries


def list_debts(destinations: Sequence[Destination]) -> list[Id]:
    """Return the accounts that are to receive at most their debt."""
    return [account for account, cap in destinations[:-1] if cap is None]


def is_filled_beyond_zero(flags: int, overdraft_limit: int, *, has_balance_max: bool) -> bool:
    """Return whether BALANCING_CREDIT can give an account with these settings a positive balance."""
    return has_balance_max or bool(flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS and overdraft_limit)


def build_debt_fault(account: bytes) -> InvalidItem:
    """Return the fault for a destination that `is_filled_beyond_zero`."""
    message = (
        f"the destination {IdBytes(account)} would receive more than its debt, because it has a maximum balance or an "
        "overdraft limit on credits: give it a cap"
    )
    return invalid(message, "destinations")


async def check_debts(
    client: "Queries", destinations: Sequence[Destination], payment: Id, timeout_s: float | None = None
) -> None:
    """Raise `InvalidItem` if a new payment would overpay a debt, as far as the caller may read the accounts."""
    if not (debts := list_debts(destinations)):
        return
    with suppress(NotAllowed):
        for state in filter(None, await client.accounts(debts, hidden_as_missing=True, timeout_s=timeout_s)):
            if is_filled_beyond_zero(state.flags, state.overdraft_limit, has_balance_max=state.balance_max is not None):
                # A retry must be replayed, even if the account has got its maximum since the first attempt.
                if any(await client.transfers([payment], hidden_as_missing=True, timeout_s=timeout_s)):
                    return
                raise build_debt_fault(state.id)
