"""Authorizes calls against the roles stored in the replicated log.

A denied call gets a fault that names the missing role. Denials are counted, and logged at a limited rate.
"""

import logging
import shlex
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError, Message

from engine.core.records import Flag, Words
from engine.core.roles import ALL_LEDGERS, Policy, Role, Roles
from engine.rpc.faults import (
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Reason,
    fault_from_status,
    unavailable,
    with_item_index,
)
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscribeRequest, SubscriptionAction
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.history_pb2 import GetTransferHistoryResponse
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse

LOG: Final = logging.getLogger(__name__)

WARNING_INTERVAL_S: Final = 60.0
"""Minimum interval between warnings about the same caller and missing role."""
WARNING_ENTRIES_MAX: Final = 1000
"""Maximum number of (caller, role) pairs remembered for rate-limiting warnings."""
SMALL_BATCH_TRANSFERS_MAX: Final = 8
"""Largest batch of transfers whose authorization is checked with Python integers instead of NumPy arrays.

Python integers are faster at this size.
"""

UNSPECIFIED_LEDGER: Final = -1
"""Placeholder ledger number in an access denial for a request that does not say which ledger it concerns.

For such a request, only the response reveals the ledger.
"""
_LEDGER_WORD: Final = 14
_META_WORD: Final = 15
_LOW_HALF: Final = np.uint64(0xFFFFFFFF)
_FORCE_FLAGS_MASK: Final = int(Flag.FORCE | Flag.LIMIT_EXEMPT) << 24
"""Mask of the transfer flags that bypass limits and therefore require the `force` role."""
_NO_LEDGERS: Final[frozenset[int]] = frozenset()
_NO_GRANTS: Final[Mapping[Role, frozenset[int]]] = {}
_ROLES_NOT_LOADED: Final = unavailable(
    Reason.NOT_READY, "this router cannot load its callers' roles yet, because no node responds; retry shortly"
)


class AccessControl:
    """Checks the callers of one server against their granted roles."""

    def __init__(
        self,
        cluster_id: str,
        roles: Callable[[], Roles | None],
        wait_for_roles: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create the role checker for one server.

        `roles` returns the current role grants, or None while they are unknown. `wait_for_roles` waits for them to
        load.
        """
        self._cluster_uri_prefix = f"spiffe://{cluster_id}/"
        self._roles, self._wait_for_roles = roles, wait_for_roles
        self._indexed_roles: Roles | None = None
        self._grants_by_caller: dict[str, dict[Role, frozenset[int]]] = {}
        self._warned_at_s: dict[tuple[str, Role], float] = {}
        self.denied: Counter[tuple[Role, Policy]] = Counter()
        """Number of calls whose caller was missing a role, by role and enforcement policy.

        This includes calls that were allowed anyway, because the policy was not enforcing roles.
        """

    @property
    def has_roles(self) -> bool:
        """Whether the roles have been loaded."""
        return self._roles() is not None

    async def wait_until_loaded(self) -> None:
        """Wait until the roles are loaded. Raises `CallFailed` if they are still unknown after the wait."""
        if self._wait_for_roles is not None:
            await self._wait_for_roles()
        if not self.has_roles:
            raise CallFailed(_ROLES_NOT_LOADED)

    @property
    def policy(self) -> Policy:
        """The policy for callers that are missing a role. It is `OFF` while the roles are unknown."""
        roles = self._roles()
        return Policy.OFF if roles is None else roles.policy

    def is_unrestricted(self, name: str, accepted_roles: tuple[Role, ...]) -> bool:
        """Return whether the caller has one of `accepted_roles` in every ledger, or role checks are turned off."""
        if self.policy is Policy.OFF:
            return True
        grants = self._get_grants(name)
        return any(ALL_LEDGERS in grants.get(role, _NO_LEDGERS) for role in accepted_roles)

    def require(self, name: str, accepted_roles: tuple[Role, ...], ledgers: Iterable[int] = ()) -> bool:
        """Check that the caller has one of the roles in each of `ledgers`, or in any ledger if `ledgers` is empty.

        `ALL_LEDGERS` stands for every present and future ledger. Returns True if the check passes. Otherwise raises
        `CallFailed`, or returns False if the policy is not enforced.
        """
        grants = self._get_grants(name)
        has_no_role = not any(role in grants for role in accepted_roles)
        denied_ledgers = (
            candidate
            for candidate in ledgers
            if not any(_has_role_in_ledger(grants, role, candidate) for role in accepted_roles)
        )
        ledger = next(denied_ledgers, UNSPECIFIED_LEDGER if has_no_role else None)
        if ledger is None:
            return True
        fault = self._record_denial(name, accepted_roles[0], ledger)
        if fault is not None:
            raise CallFailed(fault)
        return False

    def granted_ledgers(self, name: str, accepted_roles: tuple[Role, ...]) -> frozenset[int]:
        """Return the ledgers in which the caller has one of the roles."""
        return _NO_LEDGERS.union(*(self._get_grants(name).get(role, _NO_LEDGERS) for role in accepted_roles))

    def may_post_anything(self, name: str) -> bool:
        """Return whether the caller may post any transfer, so that its batches need no inspection."""
        if self.policy is Policy.OFF:
            return True
        grants = self._get_grants(name)
        return _has_role_in_ledger(grants, Role.POST, ALL_LEDGERS) and _has_role_in_ledger(
            grants, Role.FORCE, ALL_LEDGERS
        )

    def denied_transfers(self, name: str, transfers: Words) -> list[Fault]:
        """Return a fault for each transfer that the caller may not post, and for the transfers linked to it.

        `transfers` has shape (n, 16). Raises `CallFailed` instead if every transfer is denied.
        """
        if self.may_post_anything(name):
            return []
        grants = self._get_grants(name)
        if len(transfers) <= SMALL_BATCH_TRANSFERS_MAX and _may_post(grants, transfers):
            return []
        ledgers = transfers[:, _LEDGER_WORD] & _LOW_HALF
        denied_by_role = {Role.POST: _mask_denied_ledgers(grants, Role.POST, ledgers)}
        is_forced = (transfers[:, _META_WORD] & np.uint64(_FORCE_FLAGS_MASK)) != 0
        if is_forced.any():
            denied_by_role[Role.FORCE] = is_forced & _mask_denied_ledgers(grants, Role.FORCE, ledgers)
        faults: dict[int, Fault] = {}
        for role, is_denied in denied_by_role.items():
            if not is_denied.any():
                continue
            fault = self._record_denial(name, role, int(ledgers[is_denied.argmax()]))
            if fault is not None:
                # Imported here because the module loads the compiled kernels, which a read-only process does not need.
                from engine.rpc.checks import spread_over_chains  # noqa: PLC0415

                items = np.flatnonzero(spread_over_chains(transfers, is_denied)).tolist()
                faults = {item: with_item_index(fault, item) for item in items} | faults
        if len(faults) == len(transfers):
            raise CallFailed(faults[0]._replace(item=None))
        return [faults[item] for item in sorted(faults)]

    def denied_read(self, name: str, ledger: int) -> Fault | None:
        """Return the fault for a caller who may not read the ledger, or None if the caller may."""
        if self.policy is Policy.OFF or _has_role_in_ledger(self._get_grants(name), Role.READ, ledger):
            return None
        return self._record_denial(name, Role.READ, ledger)

    # -- internals

    def _get_grants(self, name: str) -> Mapping[Role, frozenset[int]]:
        """Return the ledgers in which the caller has each of its roles."""
        roles = self._roles()
        if roles is not self._indexed_roles:
            grants: dict[str, dict[Role, frozenset[int]]] = {}
            for grant in () if roles is None else roles.grants:
                caller_grants = grants.setdefault(grant.name, {})
                caller_grants[grant.role] = caller_grants.get(grant.role, frozenset()) | {grant.ledger}
            self._grants_by_caller, self._indexed_roles = grants, roles
        return self._grants_by_caller.get(name, _NO_GRANTS)

    def _record_denial(self, name: str, role: Role, ledger: int) -> Fault | None:
        """Count and log a missing role. Return the fault for the call, or None if the policy is not enforced."""
        policy = self.policy
        self.denied[role, policy] += 1
        short_name = name.removeprefix(self._cluster_uri_prefix)
        scope = " for all ledgers" if role in self._get_grants(name) else ""
        ledger_option = ""
        if ledger == UNSPECIFIED_LEDGER:
            ledger_option = " --ledger LEDGER"
        elif ledger != ALL_LEDGERS:
            scope, ledger_option = f" in ledger {ledger}", f" --ledger {ledger}"
        problem = f"{short_name} lacks the role {role}{scope}"
        grant_command = f"posting-engine roles grant {shlex.quote(short_name)} {role}{ledger_option}"
        now_s = time.monotonic()
        if now_s - self._warned_at_s.get((name, role), -WARNING_INTERVAL_S) >= WARNING_INTERVAL_S:
            if len(self._warned_at_s) >= WARNING_ENTRIES_MAX:
                self._warned_at_s.clear()
            self._warned_at_s[name, role] = now_s
            LOG.warning("%s %s", problem, "and was denied" if policy is Policy.ENFORCED else "and would be denied")
        if policy is not Policy.ENFORCED:
            return None
        return Fault(
            PERMISSION_DENIED, Reason.ROLE_MISSING, f"{problem}: an administrator can grant it with `{grant_command}`"
        )


def _has_role_in_ledger(grants: Mapping[Role, frozenset[int]], role: Role, ledger: int) -> bool:
    ledgers = grants.get(role, _NO_LEDGERS)
    return ALL_LEDGERS in ledgers or ledger in ledgers


def _may_post(grants: Mapping[Role, frozenset[int]], transfers: Words) -> bool:
    """Return whether a caller's role grants allow it to post every transfer of a small batch."""
    post_ledgers, force_ledgers = grants.get(Role.POST, _NO_LEDGERS), grants.get(Role.FORCE, _NO_LEDGERS)
    for ledger_word, flags_word in transfers[:, _LEDGER_WORD:].tolist():
        ledger = ledger_word & 0xFFFFFFFF
        if ledger not in post_ledgers and ALL_LEDGERS not in post_ledgers:
            return False
        if flags_word & _FORCE_FLAGS_MASK and ledger not in force_ledgers and ALL_LEDGERS not in force_ledgers:
            return False
    return True


def _mask_denied_ledgers(
    grants: Mapping[Role, frozenset[int]], role: Role, ledgers: npt.NDArray[np.uint64]
) -> npt.NDArray[np.bool_]:
    """For each of `n` transfers' ledger numbers, return whether the caller is missing `role` there. Shape (n,)."""
    granted_ledgers = grants.get(role, _NO_LEDGERS)
    if ALL_LEDGERS in granted_ledgers:
        return np.zeros(len(ledgers), np.bool_)
    is_denied = np.ones(len(ledgers), np.bool_)
    for ledger in granted_ledgers:  # Usually one or two ledgers.
        is_denied &= ledgers != np.uint64(ledger)
    return is_denied


# The roles that each RPC requires, and in which ledgers. Nodes and routers share this table.
#
# Most requests name their ledgers. A read by id requires the role in the ledgers of the returned items. Transfers are
# checked where their batch is parsed (`AccessControl.denied_transfers`), so that no batch is parsed twice.

M = TypeVar("M", bound=Message)
LedgerExtractor = Callable[[bytes], Iterable[int]]
"""A function that extracts the ledgers from a serialized message."""


class RoleRequirement(NamedTuple):
    """The roles that an RPC requires, and how to find the ledgers in which the caller must have them."""

    accepted_roles: tuple[Role, ...]
    """The roles of which a caller needs any one to call the RPC. A denied caller's error message names the first."""
    request_ledgers: LedgerExtractor | None = None
    response_ledgers: LedgerExtractor | None = None
    build_account_lookup: Callable[[bytes], bytes] | None = None
    """Turns a request about one account into a GetAccounts request, to find the ledger in which the role is needed.

    It is used for RPCs whose request and response name no ledger.
    """
    filter_response: Callable[[bytes, Collection[int]], bytes] | None = None
    """Filters a response about all ledgers down to the ledgers in which the caller has the role."""


def require_all_ledgers(_: bytes) -> Iterable[int]:
    """Return `ALL_LEDGERS` for any request, for RPCs that require the role in every ledger."""
    return (ALL_LEDGERS,)


def _parse_or_empty(message_type: type[M], data: bytes) -> M:
    """Parse a message. A malformed message is returned as empty, because the RPC's handler rejects it later."""
    try:
        return message_type.FromString(data)
    except DecodeError:
        return message_type()


def _make_ledger_extractor(message_type: type[Message], field_name: str) -> LedgerExtractor:
    return lambda data: {item.ledger for item in getattr(_parse_or_empty(message_type, data), field_name)}


def _get_accounts_ledgers(response: bytes) -> Iterator[int]:
    parsed_message = _parse_or_empty(posting.GetAccountsResponse, response)
    return (result.state.account.ledger for result in parsed_message.accounts if result.HasField("state"))


def _get_transfers_ledgers(response: bytes) -> Iterator[int]:
    parsed_message = _parse_or_empty(posting.GetTransfersResponse, response)
    return (
        stored_transfer.transfer.ledger
        for result in parsed_message.transfers
        for stored_transfer in ([result.stored] if result.HasField("stored") else []) + list(result.duplicates)
    )


def _list_accounts_ledgers(response: bytes) -> Iterator[int]:
    parsed_message = _parse_or_empty(ListAccountsResponse, response)
    return (result.state.account.ledger for result in parsed_message.accounts if result.HasField("state"))


def _list_transfers_ledgers(response: bytes) -> Iterator[int]:
    return (
        stored_transfer.transfer.ledger
        for stored_transfer in _parse_or_empty(ListTransfersResponse, response).transfers
    )


def _history_ledgers(response: bytes) -> Iterable[int]:
    return (_parse_or_empty(GetTransferHistoryResponse, response).transfer.transfer.ledger,)


def _chain_ledgers(response: bytes) -> Iterator[int]:
    return (leg.transfer.ledger for leg in _parse_or_empty(posting.GetChainResponse, response).legs)


def _totals_ledgers(response: bytes) -> Iterator[int]:
    return (total.ledger.ledger for total in _parse_or_empty(GetTotalsResponse, response).ledgers)


def _totals_request_ledgers(request: bytes) -> Iterable[int]:
    ledger = _parse_or_empty(GetTotalsRequest, request).ledger
    return (ledger,) if ledger else ()


def _subscribe_ledgers(request: bytes) -> Iterable[int]:
    return _parse_or_empty(SubscribeRequest, request).ledgers or (ALL_LEDGERS,)


def _keep_place_ledgers(request: bytes) -> Iterable[int]:
    """Return the ledgers in which a caller needs a role to change a subscription's saved cursor (KeepPlace).

    Deleting a subscription requires all ledgers, because the subscription may cover ledgers that the request omits.
    """
    parsed_message = _parse_or_empty(KeepPlaceRequest, request)
    is_deletion = parsed_message.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
    return (ALL_LEDGERS,) if is_deletion else parsed_message.ledgers or (ALL_LEDGERS,)


def _make_account_lookup(message_type: Any) -> Callable[[bytes], bytes]:
    def ask(data: bytes) -> bytes:
        request = _parse_or_empty(message_type, data)
        lookup = posting.GetAccountsRequest(ids=[request.account])
        if "consistency" in message_type.DESCRIPTOR.fields_by_name:  # A stale read must not wait for a majority.
            lookup.consistency.CopyFrom(request.consistency)
        return lookup.SerializeToString()

    return ask


def ledger_of_account(response: bytes) -> int:
    """Return the ledger of the only account in a GetAccounts response. Raises `CallFailed` if the lookup failed."""
    (result,) = _parse_or_empty(posting.GetAccountsResponse, response).accounts
    if (fault := fault_from_status(result.fault)) is not None:
        raise CallFailed(fault._replace(item=None))
    return result.state.account.ledger


def _filter_audit_response(response: bytes, ledgers: Collection[int]) -> bytes:
    parsed_message = _parse_or_empty(admin.AuditResponse, response)
    for group in parsed_message.groups:
        for balances in (group.trial_balances, group.transit_balances):
            _retain_items(balances, [balance for balance in balances if balance.ledger in ledgers])
        _retain_items(
            group.reused_ids, [reused_id for reused_id in group.reused_ids if reused_id.own.transfer.ledger in ledgers]
        )
    return parsed_message.SerializeToString()


def _filter_list_open_response(response: bytes, ledgers: Collection[int]) -> bytes:
    parsed_message = _parse_or_empty(admin.ListOpenResponse, response)
    _retain_items(
        parsed_message.reservations,
        [reservation for reservation in parsed_message.reservations if reservation.ledger in ledgers],
    )
    _retain_items(
        parsed_message.chains,
        [
            transaction
            for transaction in parsed_message.chains
            if all(leg.ledger in ledgers for leg in transaction.legs)
        ],
    )
    return parsed_message.SerializeToString()


def _retain_items(items: Any, retained_items: list[Any]) -> None:
    if len(retained_items) < len(items):
        copies = [type(item).FromString(item.SerializeToString()) for item in retained_items]
        del items[:]
        items.extend(copies)


_ANY_ROLE: Final = (Role.READ, *(role for role in Role if role is not Role.READ))
_OPERATE: Final = RoleRequirement((Role.OPERATE,), require_all_ledgers)
_POSTING: Final = "/postingengine.v1.PostingService/"
_ADMIN: Final = "/postingengine.v1.AdminService/"

ROLE_REQUIREMENTS: Final[dict[str, RoleRequirement]] = {
    _POSTING + "CreateAccounts": RoleRequirement(
        (Role.ACCOUNTS,), _make_ledger_extractor(posting.CreateAccountsRequest, "accounts")
    ),
    _POSTING + "UpdateAccounts": RoleRequirement(
        (Role.ACCOUNTS,), _make_ledger_extractor(posting.UpdateAccountsRequest, "updates")
    ),
    _POSTING + "PostTransfers": RoleRequirement((Role.POST,)),
    _POSTING + "StreamTransfers": RoleRequirement((Role.POST,)),
    _POSTING + "GetAccounts": RoleRequirement((Role.READ,), response_ledgers=_get_accounts_ledgers),
    _POSTING + "GetTransfers": RoleRequirement((Role.READ,), response_ledgers=_get_transfers_ledgers),
    _POSTING + "GetTransferHistory": RoleRequirement((Role.READ,), response_ledgers=_history_ledgers),
    _POSTING + "GetChain": RoleRequirement((Role.READ,), response_ledgers=_chain_ledgers),
    _POSTING + "ListEntries": RoleRequirement(
        (Role.READ,), build_account_lookup=_make_account_lookup(posting.ListEntriesRequest)
    ),
    _POSTING + "GetBalanceAt": RoleRequirement(
        (Role.READ,), build_account_lookup=_make_account_lookup(posting.GetBalanceAtRequest)
    ),
    # The handler checks the ledger of each transfer (`AccessControl.denied_read`).
    _POSTING + "GetTransferBalances": RoleRequirement((Role.READ,)),
    _POSTING + "GetTotals": RoleRequirement((Role.READ,), _totals_request_ledgers, _totals_ledgers),
    _POSTING + "ListTransfers": RoleRequirement((Role.READ,), response_ledgers=_list_transfers_ledgers),
    _POSTING + "ListAccounts": RoleRequirement((Role.READ,), response_ledgers=_list_accounts_ledgers),
    _POSTING + "ListLedgers": RoleRequirement(_ANY_ROLE),
    _POSTING + "MakeIds": RoleRequirement(_ANY_ROLE),
    _POSTING + "Subscribe": RoleRequirement((Role.READ,), _subscribe_ledgers),
    _POSTING + "KeepPlace": RoleRequirement((Role.READ,), _keep_place_ledgers),
    _ADMIN + "DescribeCluster": RoleRequirement(_ANY_ROLE),
    _ADMIN + "ListOpen": RoleRequirement((Role.AUDIT, Role.OPERATE), filter_response=_filter_list_open_response),
    _ADMIN + "Audit": RoleRequirement((Role.AUDIT,), filter_response=_filter_audit_response),
    _ADMIN + "ReadDays": RoleRequirement(_ANY_ROLE),
    _ADMIN + "CloseDay": _OPERATE,
    _ADMIN + "ReportDay": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    _ADMIN + "SumEntries": RoleRequirement(
        (Role.AUDIT,), lambda data: (_parse_or_empty(SumEntriesRequest, data).ledger,)
    ),
    _ADMIN + "ChangeCalendar": _OPERATE,
    _ADMIN + "ReadSettings": RoleRequirement((Role.AUDIT, Role.OPERATE, Role.ADMIN), require_all_ledgers),
    _ADMIN + "ReportHeat": RoleRequirement((Role.OPERATE, Role.AUDIT), require_all_ledgers),
    _ADMIN + "SplitAccount": RoleRequirement(
        (Role.OPERATE,), build_account_lookup=_make_account_lookup(admin.SplitAccountRequest)
    ),
    _ADMIN + "MergeAccount": RoleRequirement(
        (Role.OPERATE,), build_account_lookup=_make_account_lookup(admin.MergeAccountRequest)
    ),
    _ADMIN + "TransferLeadership": _OPERATE,
    _ADMIN + "ChangeReplicas": _OPERATE,
    _ADMIN + "AddLedger": _OPERATE,
    _ADMIN + "RenameLedger": RoleRequirement(
        (Role.OPERATE,), lambda data: (_parse_or_empty(admin.RenameLedgerRequest, data).ledger,)
    ),
    _ADMIN + "MarkTime": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    _ADMIN + "ReadJournal": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    _ADMIN + "NoteBackup": RoleRequirement((Role.AUDIT,), require_all_ledgers),
    _ADMIN + "ChangeRoles": RoleRequirement((Role.ADMIN,), require_all_ledgers),
}
"""The role requirement of each RPC, by method path. Only nodes and routers may call an RPC that is not listed."""
