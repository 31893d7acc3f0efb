"""Rejects a destination that would receive more than its debt.

A debt is paid by a leg with BALANCING_CREDIT, which fills an account up to its maximum balance, or up to the overdraft
limit of an account with a limit on credits. For such an account, the payment would shortchange the later destinations.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from postingengine.accounts import AccountFlag, AccountState
from postingengine.common.destinations import Destination, build_overpaid_debt_fault
from postingengine.common.ids import Id
from postingengine.faults import NotAllowed
from postingengine.statements import StoredTransfer


async def check_debts(
    destinations: Sequence[Destination],
    payment: Id,
    read_accounts: Callable[..., Awaitable[Sequence[AccountState | None]]],
    read_transfers: Callable[..., Awaitable[Sequence[StoredTransfer | None]]],
) -> None:
    """Raise `InvalidItem` if a new payment would overpay a debt, as far as the caller may read the accounts.

    Both readers take ids and `hidden_as_missing`, as `Client.accounts` does.
    """
    if not (debts := [account for account, cap in destinations[:-1] if cap is None]):
        return
    with suppress(NotAllowed):
        for account in filter(None, await read_accounts(debts, hidden_as_missing=True)):
            has_overdraft = account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS and account.overdraft_limit
            if has_overdraft or account.balance_max is not None:
                # A retry must be replayed, even if the account has got its maximum since the first attempt.
                if any(await read_transfers([payment], hidden_as_missing=True)):
                    return
                raise build_overpaid_debt_fault(str(account.id))
