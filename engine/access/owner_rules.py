"""The rule of each RPC that a grant for an owner allows. Routers and the console share this table.

A grant for an owner allows no RPC that `OWNER_RULES` omits. `engine.access.owner_scope` explains the design.
"""

from collections.abc import Awaitable, Callable, Iterable, MutableSequence, Sequence
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import Message

from engine.access.authorization import (
    ADMIN_PREFIX,
    PAYMENT_PREFIX,
    PAYMENT_SERVICE_ROLES,
    POSTING_PREFIX,
    AccessControl,
)
from engine.access.ledger_filters import retain
from engine.access.managed_accounts import check_managed_creations, check_managed_updates
from engine.access.owner_scope import HIDDEN_CONFLICT, OwnerScope, is_condition_message
from engine.access.private_subscriptions import Serve
from engine.core.annotations import BOTH_SIDES, CREDIT_SIDE, DEBIT_SIDE
from engine.core.outcomes import is_conflict, took_effect
from engine.core.roles import ALL_LEDGERS, Role
from engine.messages.annotations import require_valid_changes
from engine.rpc.faults import (
    NOT_FOUND,
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Reason,
    fault_from_status,
    fault_to_status,
    parse_request,
    with_item_index,
)
from postingengine.common.read_frames import STREAM_READS
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import AccountResult
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest
from postingengine.v1.event_pb2 import SubscribeRequest
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    ListAccountChangesRequest,
)
from postingengine.v1.totals_pb2 import GetTotalsRequest
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Consistency

_ID_TAKEN: Final = Fault(
    PERMISSION_DENIED,
    Reason.ROLE_MISSING,
    "this id is taken by an account that is not yours: choose another id, such as one with your own placement key",
    field="id",
)
_NO_ACCOUNT: Final = Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, "you have no account with this id")
_NO_TRANSFER: Final = Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, "you have no transfer with this id")
_ASK_THE_BANK: Final = "ask a caller that has this role for all accounts"


class OwnerRule(NamedTuple):
    """The checks of one RPC. Each may change its message in place, and raises `CallFailed` to deny the call."""

    request_type: type[Message] | None = None
    """None if the RPC needs no check, because it shows no account or because its items are checked later."""
    check_request: Callable[[OwnerScope, Any], Awaitable[None]] | None = None
    response_type: type[Message] | None = None
    check_response: Callable[[OwnerScope, Any, Any], Awaitable[None]] | None = None
    """Receives the request and the response."""
    is_for_ledgers: Callable[[OwnerScope, Any], bool] = lambda _scope, _request: False
    """Selects the requests that only the caller's grants for whole ledgers decide, if it has any."""


class OwnerCheck:
    """Applies a rule to one call, whose messages are serialized. Each method raises `CallFailed` to deny the call.

    Under the policy `trial`, a denial is only counted, and a failed lookup is ignored.
    """

    def __init__(self, scope: OwnerScope, rule: OwnerRule, request: Any) -> None:
        """Parse the request. Raises `CallFailed` if it is malformed."""
        self._scope, self._rule, self._data = scope, rule, request
        self._request = None if rule.request_type is None else parse_request(rule.request_type, request)

    @property
    def is_for_ledgers(self) -> bool:
        """Whether the call must be checked as if the caller had no grants for owners."""
        return bool(self._scope.rights.ledgers) and self._rule.is_for_ledgers(self._scope, self._request)

    async def check_request(self) -> Any:
        """Return the request to serve."""
        scope, rule = self._scope, self._rule
        if rule.check_request is None or self._request is None:
            return self._data
        await self._run(rule.check_request(scope, self._request))
        return self._request.SerializeToString() if scope.is_enforced else self._data

    async def check_response(self, data: Any) -> Any:
        """Return the response without the data of other owners."""
        scope, rule = self._scope, self._rule
        if rule.check_response is None or rule.response_type is None or scope.has_denied:
            return data
        response = rule.response_type.FromString(data)
        await self._run(rule.check_response(scope, self._request, response))
        return response.SerializeToString() if scope.is_enforced else data

    async def _run(self, check: Awaitable[None]) -> None:
        try:
            await check
        except CallFailed:
            if self._scope.is_enforced:
                raise


def _require(scope: OwnerScope, conditions: Iterable[object], problem: str = "", remedy: str = "") -> None:
    if not all(conditions):
        raise CallFailed(scope.deny(problem, remedy))


# Accounts.


async def _check_creations(scope: OwnerScope, request: posting.CreateAccountsRequest) -> None:
    is_granted = (scope.rights.covers_owner(account.owner, account.ledger) for account in request.accounts)
    _require(scope, is_granted, "the owner of each new account", "give it an owner that the role covers (--owner)")
    if scope.role is Role.MANAGE:
        check_managed_creations(scope, request.accounts)


async def _hide_existing_accounts(
    scope: OwnerScope, request: posting.CreateAccountsRequest, response: posting.CreateAccountsResponse
) -> None:
    """Report only that the id is taken if another owner uses it, because the conflict would describe that account."""
    items = [item for item, result in enumerate(response.results) if _reports_other_fields(result)]
    items = [item for item in items if not scope.rights.covers_ledger(request.accounts[item].ledger)]
    for item, is_covered in zip(
        items, await _find_covered(scope, [request.accounts[item].id for item in items]), strict=True
    ):
        if not is_covered:
            response.results[item].CopyFrom(AccountResult(fault=fault_to_status(with_item_index(_ID_TAKEN, item))))


def _reports_other_fields(result: AccountResult) -> bool:
    fault = fault_from_status(result.fault) if result.HasField("fault") else None
    return is_conflict(result.outcome) if fault is None else fault.reason == Reason.OWNER_DIFFERS


async def _find_covered(scope: OwnerScope, accounts: Sequence[bytes]) -> list[bool]:
    """Do the work of `covers_accounts` after a write, whose outcomes the caller must get even if a lookup fails."""
    try:
        return await scope.covers_accounts(accounts)
    except CallFailed:
        return [False] * len(accounts)


async def _check_updates(scope: OwnerScope, request: posting.UpdateAccountsRequest) -> None:
    accounts = [update.account for update in request.updates if not scope.rights.covers_ledger(update.ledger)]
    _require(scope, await scope.covers_accounts(accounts))
    if scope.role is Role.MANAGE:
        await check_managed_updates(scope, request.updates)


async def _hide_update_conflicts(_: OwnerScope, __: Message, response: posting.UpdateAccountsResponse) -> None:
    """Make the conflicts look alike that the id of a transfer, or of another account's update, can cause."""
    for result in response.results:
        if is_conflict(result.outcome) and result.outcome <= HIDDEN_CONFLICT:
            result.outcome, result.timestamp = cast(Any, HIDDEN_CONFLICT), 0


async def _check_account(scope: OwnerScope, request: Any) -> None:
    _require(scope, await scope.covers_accounts([request.account]))


async def _filter_accounts(
    scope: OwnerScope, request: posting.GetAccountsRequest, response: posting.GetAccountsResponse
) -> None:
    found = [
        account for account, result in zip(request.ids, response.accounts, strict=True) if result.HasField("state")
    ]
    covered = {account for account, covers in zip(found, await scope.covers_accounts(found), strict=True) if covers}
    is_visible = [account in covered for account in request.ids]
    _hide_items(scope, response.accounts, is_visible, _NO_ACCOUNT if request.hidden_as_missing else None)


def _hide_items(scope: OwnerScope, results: Sequence[Any], is_visible: Sequence[bool], fault: Fault | None) -> None:
    """Replace hidden and missing results with `fault`. Without one, deny them, or the call if no others remain."""
    items = [
        item for item, result in enumerate(results) if not is_visible[item] and result.fault.code in (0, NOT_FOUND)
    ]
    _require(scope, [fault or len(items) < len(results)])
    for item in items:
        results[item].Clear()
        results[item].fault.CopyFrom(fault_to_status(with_item_index(fault or scope.deny(), item)))


async def _narrow_to_owners(
    scope: OwnerScope, search: ListAccountsRequest | ListTransfersRequest | GetTotalsRequest
) -> None:
    """Confine a search to the granted owners before it runs, so that no other account can change its pages."""
    search.visible_ledgers[:] = _select_owners(scope, search.owners, [search.ledger] if search.ledger else [])


def _select_owners(scope: OwnerScope, owners: MutableSequence[str], ledgers: Sequence[int]) -> list[int]:
    """Fill an empty filter with the granted owners, and return the ledgers to read, or none for all ledgers."""
    rights = scope.rights
    if not owners:
        owners.extend(owner for owner in rights.owners if all(rights.covers_owner(owner, ledger) for ledger in ledgers))
    granted_ledgers = {rights.list_ledgers(owner) for owner in owners}
    _require(scope, [owners, *granted_ledgers], "these owners")
    if ledgers:
        is_covered = (ALL_LEDGERS in granted or granted.issuperset(ledgers) for granted in granted_ledgers)
        _require(scope, is_covered, "these owners")
        return list(ledgers)
    _require(scope, [len(granted_ledgers) == 1], "these owners in the same ledgers", "name one owner or one ledger")
    return sorted(granted_ledgers.pop() - {ALL_LEDGERS})


# Transfers.


async def _filter_transfers(
    scope: OwnerScope, request: posting.GetTransfersRequest, response: posting.GetTransfersResponse
) -> None:
    records = [
        [result.stored, *result.duplicates] if result.HasField("stored") else [] for result in response.transfers
    ]
    covers = iter(await scope.covers_transfers([stored.transfer for same_id in records for stored in same_id]))
    visible = [[stored for stored in same_id if next(covers)] for same_id in records]
    for result, same_id in zip(response.transfers, visible, strict=True):
        if result.duplicates and same_id:
            result.CopyFrom(posting.TransferAnswer(stored=same_id[0], duplicates=same_id[1:]))
    _hide_items(
        scope, response.transfers, list(map(bool, visible)), _NO_TRANSFER if request.hidden_as_missing else None
    )


async def _require_transfers(
    scope: OwnerScope, ids: Sequence[bytes], consistency: Consistency | None = None, hidden_fault: Fault | None = None
) -> list[list[StoredTransfer]]:
    """Return all transfers with each of `ids`. Unless they exist and the role covers them, raise `CallFailed` with
    `hidden_fault`, or else with a denial.
    """
    records = []
    for lookup in await scope.look_up_transfers(posting.GetTransfersRequest(ids=ids, consistency=consistency)):
        if lookup.fault.code not in (0, NOT_FOUND) and (fault := fault_from_status(lookup.fault)):
            raise CallFailed(fault._replace(item=None))
        if not lookup.HasField("stored"):
            raise CallFailed(hidden_fault or scope.deny())
        records.append([lookup.stored, *lookup.duplicates])
    if not all(await scope.covers_transfers([stored.transfer for same_id in records for stored in same_id])):
        raise CallFailed(hidden_fault or scope.deny())
    return records


async def _check_transfer(scope: OwnerScope, request: GetTransferHistoryRequest) -> None:
    await _require_transfers(scope, [request.id], request.consistency)


async def _check_chain(scope: OwnerScope, request: posting.GetChainRequest) -> None:
    hidden_fault = _NO_TRANSFER if request.hidden_as_missing else None
    await _require_transfers(scope, [request.id], request.consistency, hidden_fault)


async def _check_legs(scope: OwnerScope, _: Message, chain: posting.GetChainResponse) -> None:
    """Remove hidden conditions. Deny a chain with another hidden leg, because the rest would look like the whole."""
    covers = await scope.covers_transfers([leg.transfer for leg in chain.legs])
    hidden_legs = {leg.leg: leg for leg, is_covered in zip(chain.legs, covers, strict=True) if not is_covered}
    _require(scope, (is_condition_message(leg.transfer) for leg in hidden_legs.values()))
    retain(chain.legs, lambda leg: leg.leg not in hidden_legs)


async def _filter_history(
    scope: OwnerScope, request: GetTransferHistoryRequest, history: GetTransferHistoryResponse
) -> None:
    """Remove state hashes, the balances of other owners' accounts, and the steps of other owners' refusals.

    A refused transfer between any accounts can have this transfer's id in another group, or name it as its original.
    """
    transfer = history.transfer.transfer
    _require(scope, await scope.covers_transfers([transfer]))
    visible = {transfer.id: history.transfer}
    if ids := sorted({event.transfer_id for event in history.events} - {transfer.id}):
        lookups = await scope.look_up_transfers(posting.GetTransfersRequest(ids=ids, consistency=request.consistency))
        records = [lookup.stored for lookup in lookups if not lookup.duplicates]
        covers = await scope.covers_transfers([stored.transfer for stored in records])
        visible |= {stored.transfer.id: stored for stored, covered in zip(records, covers, strict=True) if covered}

    def is_visible(event: Any) -> bool:
        if (stored := visible.get(event.transfer_id)) is None:
            return False
        if took_effect(stored.outcome) or not stored.outcome:
            return not event.outcome or took_effect(event.outcome)
        return event.group in (stored.group, stored.coordinator)

    retain(history.events, is_visible)
    sides = await scope.covers_accounts([transfer.debit_account, transfer.credit_account])
    hidden = [field for field, covers in zip(("debit_balance", "credit_balance"), sides, strict=True) if not covers]
    for event in history.events:
        for field in ("block_hash", *hidden):
            event.ClearField(field)


async def _check_balances(scope: OwnerScope, request: posting.GetTransferBalancesRequest) -> None:
    transfers = [stored.transfer for same_id in await _require_transfers(scope, request.ids) for stored in same_id]
    accounts = [account for transfer in transfers for account in (transfer.debit_account, transfer.credit_account)]
    _require(scope, await scope.covers_accounts(accounts), "both accounts of each transfer", "read one balance instead")


async def _check_annotations(scope: OwnerScope, request: AnnotateTransfersRequest) -> None:
    """Name the sides for which each change is made. A redaction needs both, because both owners lose the texts."""
    require_valid_changes(request)
    records = await _require_transfers(scope, [change.transfer for change in request.changes])
    limited = [
        (change, stored.transfer)
        for change, same_id in zip(request.changes, records, strict=True)
        for stored in reversed(same_id)  # The first record is the one that the change applies to.
        if not scope.rights.covers_ledger(stored.transfer.ledger)
    ]
    covers = await scope.covers_accounts(
        [account for _, transfer in limited for account in (transfer.debit_account, transfer.credit_account)]
    )
    for (change, _), covers_debit, covers_credit in zip(limited, covers[::2], covers[1::2], strict=True):
        change.sides = covers_debit * DEBIT_SIDE | covers_credit * CREDIT_SIDE
        is_allowed = change.sides == BOTH_SIDES or not change.redact
        _require(scope, [is_allowed], "both accounts of a transfer, which a redaction needs", _ASK_THE_BANK)


async def hide_balances(scope: OwnerScope, request: bytes, response: bytes) -> bytes:
    """Replace the balances in a response of PostTransfers with a denial, unless the role covers both accounts."""
    transfers = posting.PostTransfersRequest.FromString(request).transfers
    message = posting.PostTransfersResponse.FromString(response)
    items = [item for item, result in enumerate(message.results) if took_effect(result.outcome)]
    sides = [(transfers[item].debit_account, transfers[item].credit_account) for item in items]
    covers = await _find_covered(scope, [account for pair in sides for account in pair])
    for item, covers_debit, covers_credit in zip(items, covers[::2], covers[1::2], strict=True):
        if not (covers_debit and covers_credit):
            balances = message.results[item].balances
            balances.Clear()
            balances.fault.CopyFrom(fault_to_status(scope.deny("both accounts", "read one balance instead")))
    return message.SerializeToString() if scope.is_enforced else response


async def _check_transfer_search(scope: OwnerScope, search: ListTransfersRequest) -> None:
    if search.account:
        await _check_account(scope, search)
        search.visible_ledgers[:] = sorted(scope.rights.list_ledgers() - {ALL_LEDGERS})
    if search.owners or not search.account:
        await _narrow_to_owners(scope, search)


# Events.


async def _check_subscription(scope: OwnerScope, request: SubscribeRequest) -> None:
    _require(scope, await scope.covers_accounts(request.accounts))
    if request.owners or not request.accounts:
        request.ledgers[:] = _select_owners(scope, request.owners, request.ledgers)
    elif ALL_LEDGERS not in (ledgers := scope.rights.list_ledgers()):
        _require(scope, [ledgers.issuperset(request.ledgers)], "these ledgers")
        request.ledgers[:] = request.ledgers[:] or sorted(ledgers)


def _names_covered_ledgers(scope: OwnerScope, request: SubscribeRequest) -> bool:
    return bool(request.ledgers) and scope.rights.ledgers.issuperset(request.ledgers)


def _names_no_owner(_: OwnerScope, search: ListAccountsRequest | GetTotalsRequest) -> bool:
    return not search.owners


async def add_caller_owners(access: AccessControl, caller: str, serve: Serve, data: bytes, context: Any) -> bytes:
    """Serve ListLedgers with the caller's owners. It does so under the policy `trial` too, which counts denials."""
    owners = access.get_owner_rights(caller, Role.READ).owners if access.find_owner_role(caller, (Role.READ,)) else {}
    return await serve(data, context) + posting.ListLedgersResponse(caller_owners=sorted(owners)).SerializeToString()


_SHOWS_NO_ACCOUNT: Final = OwnerRule()
_PRIVATE: Final = OwnerRule()
"""`engine.access.private_subscriptions` confines the call to its caller's subscriptions."""
_CHECKED_PER_ITEM: Final = OwnerRule()
"""Each batch or read passes a check of its own, which denies a limited caller unless it has an `OwnerScope`."""

OWNER_RULES: Final[dict[str, OwnerRule]] = {
    **{PAYMENT_PREFIX + rpc: _CHECKED_PER_ITEM for rpc in PAYMENT_SERVICE_ROLES},
    POSTING_PREFIX + "CreateAccounts": OwnerRule(
        posting.CreateAccountsRequest, _check_creations, posting.CreateAccountsResponse, _hide_existing_accounts
    ),
    POSTING_PREFIX + "UpdateAccounts": OwnerRule(
        posting.UpdateAccountsRequest, _check_updates, posting.UpdateAccountsResponse, _hide_update_conflicts
    ),
    POSTING_PREFIX + "PostTransfers": _CHECKED_PER_ITEM,
    POSTING_PREFIX + "StreamTransfers": _CHECKED_PER_ITEM,
    POSTING_PREFIX + "PostPayments": _CHECKED_PER_ITEM,
    POSTING_PREFIX + "GetPayment": _CHECKED_PER_ITEM,
    STREAM_READS: _CHECKED_PER_ITEM,
    POSTING_PREFIX + "AnnotateTransfers": OwnerRule(AnnotateTransfersRequest, _check_annotations),
    POSTING_PREFIX + "GetAccounts": OwnerRule(
        posting.GetAccountsRequest, None, posting.GetAccountsResponse, _filter_accounts
    ),
    POSTING_PREFIX + "GetTransfers": OwnerRule(
        posting.GetTransfersRequest, None, posting.GetTransfersResponse, _filter_transfers
    ),
    POSTING_PREFIX + "GetTransferHistory": OwnerRule(
        GetTransferHistoryRequest, _check_transfer, GetTransferHistoryResponse, _filter_history
    ),
    POSTING_PREFIX + "GetChain": OwnerRule(
        posting.GetChainRequest, _check_chain, posting.GetChainResponse, _check_legs
    ),
    POSTING_PREFIX + "GetTransferBalances": OwnerRule(posting.GetTransferBalancesRequest, _check_balances),
    POSTING_PREFIX + "ListEntries": OwnerRule(posting.ListEntriesRequest, _check_account),
    POSTING_PREFIX + "GetBalanceAt": OwnerRule(posting.GetBalanceAtRequest, _check_account),
    POSTING_PREFIX + "ListAccountChanges": OwnerRule(ListAccountChangesRequest, _check_account),
    POSTING_PREFIX + "ListAccounts": OwnerRule(ListAccountsRequest, _narrow_to_owners, is_for_ledgers=_names_no_owner),
    POSTING_PREFIX + "GetTotals": OwnerRule(GetTotalsRequest, _narrow_to_owners, is_for_ledgers=_names_no_owner),
    POSTING_PREFIX + "ListTransfers": OwnerRule(
        ListTransfersRequest,
        _check_transfer_search,
        is_for_ledgers=lambda _, search: not (search.account or search.owners),
    ),
    POSTING_PREFIX + "Subscribe": OwnerRule(
        SubscribeRequest, _check_subscription, is_for_ledgers=_names_covered_ledgers
    ),
    POSTING_PREFIX + "KeepPlace": _PRIVATE,
    POSTING_PREFIX + "ListLedgers": _SHOWS_NO_ACCOUNT,
    POSTING_PREFIX + "MakeIds": _SHOWS_NO_ACCOUNT,
    ADMIN_PREFIX + "ReadDays": _SHOWS_NO_ACCOUNT,
    ADMIN_PREFIX + "ReadBookSettings": _SHOWS_NO_ACCOUNT,
    ADMIN_PREFIX + "DescribeCluster": _PRIVATE,
}
"""The rule of each RPC, by method path."""
