"""The filters of ListAccounts by status and balance, which replicas and routers apply to the accounts of a page."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from engine.rpc.faults import CallFailed, Reason, invalid
from postingengine.common.amounts import signed
from postingengine.v1 import account_pb2
from postingengine.v1.account_pb2 import AccountAnswer, AccountState
from postingengine.v1.finding_pb2 import AccountStatus, ListAccountsRequest

BALANCE_MIN: Final = -(1 << 127)
BALANCE_MAX: Final = (1 << 127) - 1
_STATUSES: Final = frozenset(AccountStatus.values()) - {AccountStatus.ACCOUNT_STATUS_UNSPECIFIED}


class StateFilter(NamedTuple):
    """The conditions on an account's status and balance. Amounts are credits minus debits, in minor units."""

    statuses: frozenset[int]
    """The account must have one of these statuses, unless the set is empty."""
    is_overdrawn: bool
    balance_min: int
    balance_max: int

    def matches(self, state: AccountState) -> bool:
        """Return whether an account passes the filter, given its complete balance."""
        account, balance = state.account, signed(state.balances.balance)
        if self.statuses and self.statuses.isdisjoint(_list_statuses(account)):
            return False
        limits_debits = account_pb2.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in account.flags
        limits_credits = account_pb2.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS in account.flags
        if self.is_overdrawn and not ((limits_debits and balance < 0) or (limits_credits and balance > 0)):
            return False
        return self.balance_min <= balance <= self.balance_max

    def select(self, accounts: Iterable[AccountAnswer], *, keeps_buckets: bool = False) -> list[AccountAnswer]:
        """Return the accounts that pass the filter or could not be read, and with `keeps_buckets` all split ones."""
        return [
            account
            for account in accounts
            if account.HasField("fault") or (keeps_buckets and is_split(account)) or self.matches(account.state)
        ]


def parse_state_filter(request: ListAccountsRequest) -> StateFilter | None:
    """Return a request's filter by status and balance, or None if it has none. Raises `CallFailed`."""
    has_min, has_max = request.HasField("balance_min"), request.HasField("balance_max")
    if not (request.statuses or request.overdrawn or has_min or has_max):
        return None
    if unknown := set(request.statuses) - _STATUSES:
        message = f"statuses contains {min(unknown)}, which is not an account status: remove it"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="statuses"))
    lowest = signed(request.balance_min) if has_min else BALANCE_MIN
    highest = signed(request.balance_max) if has_max else BALANCE_MAX
    if lowest > highest:
        message = f"balance_min {lowest} is above balance_max {highest} in minor units, so nothing can match: swap them"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="balance_min"))
    return StateFilter(frozenset(request.statuses), request.overdrawn, lowest, highest)


def is_split(account: AccountAnswer) -> bool:
    """Return whether a response marks its account as split."""
    return account_pb2.ACCOUNT_FLAG_BUCKET in account.state.account.flags


def _list_statuses(account: account_pb2.Account) -> list[int]:
    conditions = (
        (AccountStatus.ACCOUNT_STATUS_FROZEN, account_pb2.ACCOUNT_FLAG_FROZEN in account.flags),
        (AccountStatus.ACCOUNT_STATUS_CLOSED, account_pb2.ACCOUNT_FLAG_CLOSED in account.flags),
        (AccountStatus.ACCOUNT_STATUS_DEBITS_BLOCKED, bool(account.debit_block)),
        (AccountStatus.ACCOUNT_STATUS_CREDITS_BLOCKED, bool(account.credit_block)),
    )
    return [status for status, applies in conditions if applies] or [AccountStatus.ACCOUNT_STATUS_ACTIVE]
