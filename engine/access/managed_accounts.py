"""The rules of the role `manage`, with which a tenant controls its accounts within the bounds that the bank has set.

**The problem.** An account has one value per control, for both sides. A tenant must be able to unfreeze a card that
it has frozen itself, but not a card that the bank has frozen.

**The steps.**

1. The router marks each command that only `manage` allows with `by_owner`, which the journal keeps.
2. It compares an update with the account. An update that relaxes no control needs no further check.
3. For each control that the update relaxes, it searches the account's history for the last unmarked command that set
   this control. That value is the *bank's bound*, and the update is denied if it exceeds the bound.

**The invariant.** The check reads the version that the update expects, and the ledger applies the update only to that
version. A command of the bank therefore cannot slip in between.

**Example.** The bank sets a daily limit of 1,000, and the tenant lowers it to 200. The tenant may later raise it to 800
or 1,000, but can neither raise it further nor remove it.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from engine.access.owner_scope import OwnerScope
from engine.core.roles import Role
from engine.messages.stated_overdraft import read_stated_overdraft
from engine.rpc.faults import CallFailed, Logged, Reason, fault_from_status, refused
from postingengine.common.account_settings import CONTROLS, NO_LIMIT, VELOCITY_LIMITS
from postingengine.common.amounts import unsigned
from postingengine.v1.account_pb2 import Account, AccountFlag, AccountUpdate
from postingengine.v1.history_pb2 import ListAccountChangesRequest, ListAccountChangesResponse
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse

FIRST_PAGE_CHANGES: Final = 16
"""The size of the first page of an account's history, which usually holds the bank's last command."""
_OVERDRAFT: Final = "overdraft_limit"
_FROZEN: Final = "frozen"
_BLOCKS: Final = tuple(setting.name for setting in CONTROLS if not setting.is_amount)
_AMOUNTS: Final = tuple(setting.name for setting in (*CONTROLS, *VELOCITY_LIMITS) if setting.is_amount)
_VERSION_AHEAD: Final = refused(
    Reason.REQUEST_INVALID,
    "an account has not reached its update's expected_version: read the account, and send one update of it at a time",
)._replace(field="expected_version")


def check_managed_creations(scope: OwnerScope, accounts: Sequence[Account]) -> None:
    """Mark the new accounts that only `manage` allows. Raises `CallFailed` if such an account could go negative."""
    full_rights = scope.with_role(Role.ACCOUNTS).rights
    managed = [account for account in accounts if not full_rights.covers_owner(account.owner, account.ledger)]
    for account in managed:
        account.by_owner = True
    for account in managed:
        has_rule = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in account.flags
        if not has_rule or unsigned(account.overdraft_limit):
            remedy = (
                "give it the flag DEBITS_MUST_NOT_EXCEED_CREDITS (--limit debits) and no overdraft, or ask the bank"
            )
            raise CallFailed(scope.deny("an account that can go negative", remedy, Role.ACCOUNTS))


async def check_managed_updates(scope: OwnerScope, updates: Sequence[AccountUpdate]) -> None:
    """Mark the updates that only `manage` allows. Raises `CallFailed` if one of them exceeds a bound of the bank."""
    is_full = await scope.with_role(Role.ACCOUNTS).covers_accounts([update.account for update in updates])
    if not (managed := [update for update, covers in zip(updates, is_full, strict=True) if not covers]):
        return
    for update in managed:
        update.by_owner = True
    request = GetAccountsRequest(ids=[update.account for update in managed])
    results = (await scope.read("GetAccounts", request, GetAccountsResponse)).accounts
    for update, result in zip(managed, results, strict=True):
        if result.HasField("fault") and (fault := fault_from_status(result.fault)):
            raise CallFailed(fault._replace(item=None, logged=Logged.NO))
        if update.expected_version > result.state.version:
            raise CallFailed(_VERSION_AHEAD)
        # An update of an older version changes nothing: it is a retry, or the ledger refuses it.
        if update.expected_version == result.state.version:
            await _require_within_bounds(scope, update.account, list_relaxed_controls(result.state.account, update))


def list_relaxed_controls(account: Account, update: AccountUpdate) -> dict[str, int]:
    """Return the new value of each control that an update relaxes, as `read_controls` represents it."""
    current, wanted = read_controls(account), read_controls(update)
    for block in _BLOCKS:  # A new reason would hide the reason of the current block.
        if update.HasField(block) and getattr(update, block) != getattr(account, block):
            wanted[block] = NO_LIMIT
    if update.closed:  # The customer could otherwise leave, and a redaction would hide the customer's name.
        wanted |= dict.fromkeys((_FROZEN, *_BLOCKS), NO_LIMIT)
    if update.limits_time_zone not in ("", account.limits_time_zone):  # In another zone, the day could end at once.
        wanted |= {setting.name: NO_LIMIT for setting in VELOCITY_LIMITS if not setting.name.endswith("payment_max")}
    return {name: value for name, value in wanted.items() if value > current.get(name, NO_LIMIT)}


def read_controls(command: Account | AccountUpdate) -> dict[str, int]:
    """Return the controls that a command sets, each as the amount that it allows. A freeze or a block allows 0."""
    if isinstance(command, Account):
        is_frozen, blocks = AccountFlag.ACCOUNT_FLAG_FROZEN in command.flags, list(_BLOCKS)
        controls = {_OVERDRAFT: unsigned(command.overdraft_limit), _FROZEN: 0 if is_frozen else NO_LIMIT}
    else:
        overdraft, blocks = read_stated_overdraft(command), [block for block in _BLOCKS if command.HasField(block)]
        controls = {} if overdraft is None else {_OVERDRAFT: overdraft}
        if command.HasField("frozen"):
            controls[_FROZEN] = 0 if command.frozen else NO_LIMIT
    controls |= {block: 0 if getattr(command, block) else NO_LIMIT for block in blocks}
    for name in _AMOUNTS:
        side, _, field = name.rpartition(".")
        if (getattr(command, side) if side else command).HasField(field):
            controls[name] = unsigned(attrgetter(name)(command))
    return controls


async def _require_within_bounds(scope: OwnerScope, account: bytes, relaxed: dict[str, int]) -> None:
    request = ListAccountChangesRequest(account=account, newest_first=True, page_size=FIRST_PAGE_CHANGES)
    bounds = dict[str, int]()
    while relaxed.keys() - bounds.keys():
        page = await scope.read("ListAccountChanges", request, ListAccountChangesResponse)
        for change in page.changes:
            if not (command := change.update if change.HasField("update") else change.created).by_owner:
                bounds = read_controls(command) | bounds
        if not page.next_page_token:
            break
        request.page_token, request.page_size = page.next_page_token, 0
    for name, value in relaxed.items():
        if value > bounds.get(name, 0 if name == _OVERDRAFT else NO_LIMIT):
            subject = f"an update that relaxes the bank's setting of {name}"
            raise CallFailed(scope.deny(subject, "keep that setting, or ask the bank to change it", Role.ACCOUNTS))
